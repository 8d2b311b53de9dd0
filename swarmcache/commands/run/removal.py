"""Removes a tree that a job may have nested deeply or made read-only."""

from __future__ import annotations

import heapq
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmcache.storage.disk_calls import OPEN_DIRECTORY

# Deeper directories are moved to the top first. That bounds the recursion and the descriptors.
_DEPTH_MAX = 32
# A larger file is removed as soon as it is found, since the search alone can take long.
_LARGE_BYTES = 1 << 20
# Files up to this size all free one block, and are removed faster directory by directory.
_BLOCK_BYTES = 4096
_SORTED_FILES_MAX = 100_000  # bounds the memory


class _Top(NamedTuple):
    """The directory that is being removed, and the names in it that are still to do."""

    fd: int
    names: list[str]
    on_progress: Callable[[], None]


def remove_tree(path: Path, on_progress: Callable[[], None] = lambda: None) -> None:
    """Remove as much as possible. Follows no links, and enters no other file system.

    The largest files go first, since the scheduler may kill a long removal.
    """
    with suppress(OSError):
        path.chmod(0o700)
        for _, file in heapq.nlargest(_SORTED_FILES_MAX, _remove_large_files(path, on_progress)):
            on_progress()
            with suppress(OSError):
                os.unlink(file)
        top_fd = os.open(path, OPEN_DIRECTORY)
        try:
            names = os.listdir(top_fd)
            while names:
                _remove(names.pop(), top_fd, 0, _Top(top_fd, names, on_progress))
        finally:
            os.close(top_fd)
        path.rmdir()


def _remove_large_files(top: Path, on_progress: Callable[[], None]) -> Iterator[tuple[int, str]]:
    """Yield the sizes and paths of the medium ones.

    What this cannot reach by its path, or may not remove yet, is left to ``_remove``.
    """
    device, directories = top.lstat().st_dev, [str(top)]
    while directories:
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                on_progress()
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    directories += [entry.path] if status.st_dev == device else []
                elif status.st_size > _LARGE_BYTES:
                    os.unlink(entry.path)
                elif status.st_size > _BLOCK_BYTES:
                    yield status.st_size, entry.path


def _remove(name: str, parent_fd: int, depth: int, top: _Top) -> None:
    top.on_progress()
    with suppress(OSError):
        try:
            os.unlink(name, dir_fd=parent_fd)
            return
        except IsADirectoryError:
            status = os.lstat(name, dir_fd=parent_fd)
        if status.st_dev != os.fstat(top.fd).st_dev:
            return
        if ~status.st_mode & stat.S_IRWXU:
            os.chmod(name, stat.S_IRWXU, dir_fd=parent_fd)
        if depth == _DEPTH_MAX:
            moved = os.urandom(8).hex()
            os.rename(name, moved, src_dir_fd=parent_fd, dst_dir_fd=top.fd)
            top.names.append(moved)
            return
        fd = os.open(name, OPEN_DIRECTORY, dir_fd=parent_fd)
        try:
            for below in os.listdir(fd):
                _remove(below, fd, depth + 1, top)
        finally:
            os.close(fd)
        os.rmdir(name, dir_fd=parent_fd)
