"""Finds what a killed job has written into the copies from ``get``, in a cache of ``run``.

Those copies are in no view, and have no lock file. So a job leaves a *mark* beside the cache from
the start of its command until it has saved its files:

    CACHE/.unsaved-SWARM    an empty file that is as old as the job
    CACHE/.saved-states     in a shared or kept cache: the files that need no saving any more

A mark in a cache that no job uses is therefore that of a killed job. ``killed_files`` removes it.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.run.workspace.added_files import (
    REPLACED_COPIES,
    AddedFile,
    Search,
    is_rescued,
    is_same_file,
)
from swarmcache.run.workspace.kept_cache import FILES_NAME
from swarmcache.store.records.written import opened_directory
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.values.locations import VIEW_PREFIX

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


def marks_in(directory: Path) -> list[Path]:
    """The marks beside a cache, the oldest first. Raises OSError."""
    return sorted(directory.glob(_MARK_PREFIX + "*"), key=lambda mark: mark.lstat().st_mtime_ns)


def written_since(mark: Path, on_progress: Callable[[], None]) -> list[AddedFile]:
    """What jobs have written outside the views since the job of a mark began. Raises OSError."""
    cache = mark.with_name(FILES_NAME)
    views = [bytes(path) for path in cache.glob(f"*/{os.fsdecode(VIEW_PREFIX)}*/")]

    def is_in_view(file: AddedFile) -> bool:
        """An edit of a tree's hard link shows at the shared path too."""
        return any(is_same_file(file.path, view + file.original) for view in views)

    files = Search([], [], bytes(cache), mark.lstat().st_mtime_ns).files(on_progress)
    saved = set()
    with suppress(FileNotFoundError):
        saved.update(mark.with_name(SAVED_STATES_NAME).read_bytes().splitlines())
    return [file for file in files if not (_state_of(file.path) in saved or is_in_view(file))]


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
        if os.path.lexists(target) and not is_same_file(path, target):
            return False

        if os.path.lexists(target):  # the job's tree had a hard link to it
            return True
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
