"""Builds the code archive before a job starts its agents, so that they use it at once.

Of the jobs that start together, one builds. The others wait for it, since importing without the
archive would take them about as long, and load the file server.

A job becomes the builder by creating the *draft*, which becomes the archive. Its name has the
number of the current period, so the draft of a killed job expires without anyone taking it over.

Each operation on the user's directory of archives may hang. So it is a generator, which
``code_archive.output_of`` runs in a child process, and yields its answer or a sign of progress.
That child exits at once, which closes the descriptors that the operation leaves open.

Invariant: a file with an archive's name is complete, unless the file server has lost data.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from swarmcache.run import code_archive
from swarmcache.run.code_archive import BLOCK_BYTES, FILE_NAME, directory_path, open_private

_CONTENTS_PROGRAM = "swarmcache.run.archiving.contents"
_POLL_S = 1.0
_WAIT_MAX_S = 180.0  # a build has about 6,000 operations, so it takes 120 s at 20 ms for each
# The answers of ``_create_draft``.
_CREATED, _BEING_BUILT, _GIVEN_UP = b"created", b"being built", b"given up"

_HEARTBEAT_S = 3.0  # the builder renews its draft's mtime
_SILENCE_MAX_S = 5 * _HEARTBEAT_S  # after that, other jobs take the builder for killed
_DRAFT_PERIOD_S = 600  # so also the pause after a failure, such as a full quota
_ARCHIVES_MAX = 8  # more installations than a user has in use at a time
_DRAFT_SUFFIX = ".building"
_PROGRESS = b"."


def build_and_use() -> None:
    """Have this process import from a new archive. After any failure it goes on without one."""
    draft = _draft_name(time.time())
    deadline_s = time.monotonic() + _WAIT_MAX_S

    with suppress(OSError):
        while time.monotonic() < deadline_s:
            answer = code_archive.output_of(partial(_create_draft, draft))
            if answer == _CREATED:
                _build(draft)
            if answer != _BEING_BUILT:
                return

            time.sleep(_POLL_S)
            if code_archive.use(code_archive.CLIENT) != code_archive.MISSING:
                return


def _build(draft: str) -> None:
    """Build and publish the archive, as the holder of the draft."""
    is_built_meanwhile = code_archive.use(code_archive.CLIENT) == code_archive.IN_USE
    if is_built_meanwhile:
        code_archive.output_of(partial(_withdraw, draft))
        return

    try:
        if content := _collect(draft):
            code_archive.output_of(partial(_publish, draft, content))
            code_archive.use(code_archive.CLIENT)
    except KeyboardInterrupt:
        code_archive.output_of(partial(_withdraw, draft))
        raise

    if not code_archive.is_in_use():
        code_archive.output_of(partial(_give_up, draft))


def _collect(draft: str) -> bytes | None:
    """Run the program that makes the archive's content, and renew the draft meanwhile."""
    # The jobs that only wait do not import these from the file server.
    from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

    from swarmcache.run.processes import python_module

    command = python_module(_CONTENTS_PROGRAM)
    with Popen(command, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL) as program:
        try:
            while True:
                with suppress(TimeoutExpired):
                    content, _ = program.communicate(timeout=_HEARTBEAT_S)
                    return content if program.returncode == 0 else None
                code_archive.output_of(partial(_renew, draft))
        finally:
            program.kill()


def _draft_name(now_s: float) -> str:
    """The file that a job creates to become the builder at this time."""
    return f"{FILE_NAME}.{int(now_s // _DRAFT_PERIOD_S)}{_DRAFT_SUFFIX}"


def _create_draft(name: str) -> Iterator[bytes]:
    """Try to create the draft, and yield the answer. Raises OSError."""
    directory_fd = _open_or_create(directory_path())
    try:
        os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory_fd))
    except FileExistsError:
        yield _BEING_BUILT if _is_being_built(name, directory_fd) else _GIVEN_UP
    else:
        yield _CREATED


def _is_being_built(name: str, directory_fd: int) -> bool:
    try:
        # NFS refreshes its cached attributes when a file is opened.
        renewed_s = os.fstat(open_private(name, directory_fd)).st_mtime
    except FileNotFoundError:  # it has just become the archive
        return True
    return time.time() < renewed_s + _SILENCE_MAX_S


def _open_or_create(directory: str) -> int:
    """Open the directory of archives, after creating it if it is missing.

    Nothing is created in another user's home directory, which ``sudo`` may leave in ``HOME``.
    """
    cache = os.path.dirname(directory)
    if os.stat(os.path.dirname(cache)).st_uid == os.geteuid():
        for each in (cache, directory):
            with suppress(FileExistsError):
                os.mkdir(each, 0o700)
    return open_private(directory)


def _renew(name: str) -> Iterator[bytes]:
    """Show the waiting jobs that the builder is alive. Raises OSError."""
    os.utime(name, dir_fd=open_private(directory_path()))
    yield _PROGRESS


def _publish(name: str, content: bytes) -> Iterator[bytes]:
    """Make the draft the archive, and remove old files. Yields progress. Raises OSError."""
    directory_fd = open_private(directory_path())
    with open(open_private(name, directory_fd, os.O_WRONLY), "wb") as file:
        for start in range(0, len(content), BLOCK_BYTES):
            file.write(content[start : start + BLOCK_BYTES])
            file.flush()
            os.fsync(file)  # or else a slow server would cause one long silence at the end
            yield _PROGRESS
    os.rename(name, FILE_NAME, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)

    with suppress(FileNotFoundError):  # another job removes them too
        with os.scandir(directory_fd) as entries:
            written_s = {entry.name: entry.stat().st_mtime for entry in entries}
        for each in obsolete(written_s, time.time()):
            os.unlink(each, dir_fd=directory_fd)
            yield _PROGRESS


def obsolete(written_s: dict[str, float], now_s: float) -> list[str]:
    """Given when each file was written: all but the newest archives, and the expired drafts."""
    newest_first = sorted(written_s, key=written_s.__getitem__, reverse=True)
    archives = [name for name in newest_first if name.endswith(".code")]
    drafts = [name for name in newest_first if name.endswith(_DRAFT_SUFFIX)]
    expired = [name for name in drafts if written_s[name] + _DRAFT_PERIOD_S < now_s]
    return [*archives[_ARCHIVES_MAX:], *expired]


def _withdraw(name: str) -> Iterator[bytes]:
    """Remove the draft, so that the next job builds. Raises OSError."""
    os.unlink(name, dir_fd=open_private(directory_path()))
    yield _PROGRESS


def _give_up(name: str) -> Iterator[bytes]:
    """Leave an empty, old draft: no job waits for it, or builds in this period. Raises OSError."""
    directory_fd = open_private(directory_path())
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    os.close(os.open(name, flags, 0o600, dir_fd=directory_fd))
    os.utime(name, (0, 0), dir_fd=directory_fd)
    yield _PROGRESS
