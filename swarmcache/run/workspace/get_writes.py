"""Finds what a killed job has written into the copies from ``get``, in a cache of ``run``.

Those copies are in no view, and have no lock file. So a job leaves a *mark* beside the cache from
the start of its command until it has saved its files:

    CACHE/.unsaved-SWARM    an empty file that is as old as the job
    CACHE/.saved-states     in a shared or kept cache: the files that need no saving any more

A mark whose job no longer uses the cache is therefore that of a killed job. ``killed_files``
removes it once no job uses the cache.
"""

from __future__ import annotations

import os
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from swarmcache.run.workspace.added_files import (
    REPLACED_COPIES,
    AddedFile,
    Search,
    is_rescued,
    is_same_file,
)
from swarmcache.run.workspace.kept_cache import FILES_NAME
from swarmcache.store.records.killed import links_of
from swarmcache.store.records.written import opened_directory
from swarmcache.system.confined import status_within
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.values.locations import VIEW_PREFIX
from swarmcache.values.views import LOCK_SUFFIX

_MARK_PREFIX = ".unsaved-"
SAVED_STATES_NAME = ".saved-states"


class UnsavedMark:
    """The mark of one job. ``directory`` has the cache, and ``began_ns`` is the job's start."""

    def __init__(self, directory: Path, swarm: str, began_ns: int) -> None:
        self._path = directory / (_MARK_PREFIX + swarm)
        self._began_ns = began_ns

    def set(self) -> None:
        with suppress(OSError):
            self._path.touch()
            os.utime(self._path, ns=(self._began_ns, self._began_ns))

    def clear(self) -> None:
        with suppress(OSError):
            self._path.unlink()


def note_saved(directory: Path, paths: Iterable[bytes]) -> None:
    """Record that these files of a cache are saved, so that they pass for no later killed job's."""
    with suppress(OSError), open(directory / SAVED_STATES_NAME, "ab", 0) as file:
        file.write(b"".join(_state_of(path) + b"\n" for path in paths))


def _state_of(path: bytes) -> bytes:
    """A line that changes with a file's content; empty if the file is gone."""
    with suppress(OSError):
        status = os.lstat(path)
        return b"%d %d %d" % (status.st_ino, status.st_size, status.st_mtime_ns)
    return b""


class KilledWrites(NamedTuple):
    """The marks of a cache's killed jobs, the oldest first, and the files that those have left."""

    marks: list[Path]
    files: list[AddedFile]


def find(
    directory: Path, on_progress: Callable[[], None], running: Collection[str] = ()
) -> KilledWrites:
    """What killed jobs have written outside the views, and nobody has saved. Raises OSError.

    ``running``: the swarms that still use the cache. Each of them saves all that is written after
    its own start, so only earlier files count. Later ones may also be unfinished.
    """
    began_ns = _starts_of_marks(directory)
    running_marks = {directory / (_MARK_PREFIX + swarm) for swarm in running} & began_ns.keys()
    marks = sorted(began_ns.keys() - running_marks, key=began_ns.__getitem__)
    if not marks:
        return KilledWrites([], [])

    since_ns = began_ns[marks[0]]
    if not running:
        return KilledWrites(marks, _written_since(since_ns, directory, on_progress))

    until_ns = min((began_ns[mark] for mark in running_marks), default=time.time_ns())
    files = _written_since(since_ns, directory, on_progress) if since_ns < until_ns else []
    return KilledWrites(marks, [file for file in files if _is_unchanged_since(until_ns, file)])


def _starts_of_marks(directory: Path) -> dict[Path, int]:
    """When the job of each mark beside a cache began. Raises OSError."""
    began_ns = {}
    for mark in directory.glob(_MARK_PREFIX + "*"):
        with suppress(FileNotFoundError):  # its job has just ended
            began_ns[mark] = mark.lstat().st_mtime_ns
    return began_ns


def _is_unchanged_since(time_ns: int, file: AddedFile) -> bool:
    with suppress(FileNotFoundError):
        return os.lstat(file.path).st_ctime_ns <= time_ns
    return False


def _written_since(
    since_ns: int, directory: Path, on_progress: Callable[[], None]
) -> list[AddedFile]:
    """The unsaved files that jobs have written since a time, and that no view keeps."""
    files = Search([], [], bytes(directory / FILES_NAME), since_ns).files(on_progress)
    saved = set()
    with suppress(FileNotFoundError):
        saved.update((directory / SAVED_STATES_NAME).read_bytes().splitlines())
    unsaved = [file for file in files if _state_of(file.path) not in saved]

    views = unsaved_views(directory)
    return [file for file in unsaved if not any(_has_hard_link(view, file) for view in views)]


def unsaved_views(directory: Path) -> list[bytes]:
    """The views of a cache whose jobs have not saved their files. Raises OSError."""
    views = []
    for lock in directory.glob(f"{FILES_NAME}/*/{os.fsdecode(VIEW_PREFIX + b'*' + LOCK_SUFFIX)}"):
        view = bytes(lock).removesuffix(LOCK_SUFFIX)
        with closing_fd(os.open(lock.parent, OPEN_DIRECTORY)) as user_fd:
            if links_of(os.path.basename(view), user_fd):
                views.append(view)
    return views


def _has_hard_link(view: bytes, file: AddedFile) -> bool:
    """Whether a view has its own name for a shared file, as after an edit in a tree.

    The symbolic links of a view do not count. They lead to the copies from ``get`` themselves, or
    to a file server.
    """
    with suppress(OSError), closing_fd(os.open(view, OPEN_DIRECTORY)) as view_fd:
        in_view = status_within(file.original.removeprefix(b"/"), view_fd)
        return os.path.samestat(in_view, os.lstat(file.path))
    return False


def move_into(
    top: bytes, files: Sequence[AddedFile], on_progress: Callable[[], None], *, cache_stays: bool
) -> None:
    """Move files to their originals' paths below a killed job's directory. Raises OSError.

    If the job's tree has left another file at such a path, they go below ``replaced-copies``.
    If the ``cache_stays``, they also stay in it, since a rerun may rely on what it finds there.
    """
    for file in files:
        on_progress()
        for place in _places_for(file):
            if _move(file.path, top, place + file.original, cache_stays):
                break


def _places_for(file: AddedFile) -> Iterator[bytes]:
    """The directories in which to try a file's original path. The last one is new."""
    if not is_rescued(file):
        yield b""
    yield b"/" + REPLACED_COPIES
    yield b"/" + REPLACED_COPIES + b"-" + os.urandom(4).hex().encode()


def _move(path: bytes, top: bytes, below: bytes, cache_stays: bool) -> bool:
    """Move a file below a directory; False if its place is taken. Follows no link of the job."""
    *directories, name = below.split(b"/")[1:]
    with ExitStack() as stack:
        fd = os.open(top, OPEN_DIRECTORY)
        stack.callback(os.close, fd)
        for directory in directories:
            with suppress(FileExistsError):
                os.mkdir(directory, stat.S_IRWXU, dir_fd=fd)
            if not stat.S_ISDIR(os.lstat(directory, dir_fd=fd).st_mode):
                return False
            fd = stack.enter_context(opened_directory(directory, fd))

        target = b"/proc/self/fd/%d/%s" % (fd, name)
        if os.path.lexists(target):
            return is_same_file(path, target)  # the job's tree may have had a hard link to it

        if not cache_stays:
            parent = os.path.dirname(path)
            os.chmod(parent, os.lstat(parent).st_mode | stat.S_IRWXU)
            os.rename(path, target)
        elif os.lstat(path).st_nlink == 1:
            os.link(path, target, follow_symlinks=False)
        else:  # it may be a replica, which the daemon repairs in place
            _copy_whole(path, target)
    return True


def _copy_whole(path: bytes, target: bytes) -> None:
    """Copy a file, and leave no part of it on a full disk. Raises OSError."""
    scratch = os.path.dirname(target) + b"/.swarmcache-copy"
    try:
        shutil.copy2(path, scratch, follow_symlinks=False)
        os.rename(scratch, target)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(scratch)
