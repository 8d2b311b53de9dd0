"""Builds the code archive before a job starts its agents, so that they use it at once.

Of the jobs that start together, one builds. The others wait for it, since importing without the
archive would take them about as long, and load the file server.

The builder holds a *draft*: the file that becomes the archive. ``code_archive.output_of`` runs each
operation on it in a child process, because the file server may hang.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from swarmcache.run import code_archive
from swarmcache.run.archiving import directory

_CONTENTS_PROGRAM = "swarmcache.run.archiving.contents"
_POLL_S = 1.0
_WAIT_MAX_S = 180.0  # a build has about 6,000 operations, so it takes 120 s at 20 ms for each


def build_and_use() -> None:
    """Have this process import from a new archive. After any failure it goes on without one."""
    draft = directory.draft_name(time.time())
    deadline_s = time.monotonic() + _WAIT_MAX_S

    with suppress(OSError):
        while time.monotonic() < deadline_s:
            answer = code_archive.output_of(partial(directory.create_draft, draft))
            if answer == directory.CREATED:
                _build(draft)
            if answer != directory.BEING_BUILT:
                return

            time.sleep(_POLL_S)
            if code_archive.use(code_archive.CLIENT) != code_archive.MISSING:
                return


def _build(draft: str) -> None:
    """Build and publish the archive, as the holder of the draft."""
    is_built_meanwhile = code_archive.use(code_archive.CLIENT) == code_archive.IN_USE
    if is_built_meanwhile:
        code_archive.output_of(partial(directory.withdraw, draft))
        return

    try:
        if content := _collect(draft):
            code_archive.output_of(partial(directory.publish, draft, content))
            code_archive.use(code_archive.CLIENT)
    except KeyboardInterrupt:
        code_archive.output_of(partial(directory.withdraw, draft))
        raise

    if not code_archive.is_in_use():
        code_archive.output_of(partial(directory.give_up, draft))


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
                    content, _ = program.communicate(timeout=directory.HEARTBEAT_S)
                    return content if program.returncode == 0 else None
                code_archive.output_of(partial(directory.renew, draft))
        finally:
            program.kill()
