"""Removes a tree that a job may have nested deeply or made read-only."""

from __future__ import annotations

import heapq
import os
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from swarmcache.storage.fs.disk_calls import OPEN_DIRECTORY

# Deeper directories are moved to the top first. That bounds the recursion and the descriptors.
_DEPTH_MAX = 32
# A larger file is removed as soon as it is found, since the search alone can take long.
_LARGE_BYTES = 1 << 20
# Files up to this size all free one block, and are removed faster directory by directory.
_BLOCK_BYTES = 4096
_SORTED_FILES_MAX = 100_000  # bounds the memory
_THREADS = 16
_BATCH_FILES = 32
_STACK_BYTES = 256 << 10  # the default is ``ulimit -s``, which counts against ``ulimit -v``


class _Top(NamedTuple):
    """The directory that is being removed, and the names in it that are still to do."""

    fd: int
    names: list[str]
    on_progress: Callable[[], None]


def remove_tree(path: Path, on_progress: Callable[[], None] = lambda: None) -> None:
    """Remove as much as possible. Follows no links, and enters no other file system.

    The largest files go first, since the scheduler may kill a long removal.
    Several threads call ``on_progress``, one at a time.
    """
    with suppress(OSError):
        path.chmod(0o700)
        _unlink_concurrently(_largest_first(path, path.lstat().st_dev, on_progress))
        top_fd = os.open(path, OPEN_DIRECTORY)
        try:
            names = os.listdir(top_fd)
            while names:
                _remove(names.pop(), top_fd, 0, _Top(top_fd, names, on_progress))
        finally:
            os.close(top_fd)
        path.rmdir()


def _unlink_concurrently(batches: Iterator[list[str]]) -> None:
    """Uses threads, because an unlink may wait for the disk to read an inode or discard blocks."""
    lock = threading.Lock()

    def unlink_batches() -> None:
        while True:
            with lock:
                batch = next(batches, None)
            if batch is None:
                return
            for file in batch:
                with suppress(OSError):
                    os.unlink(file)

    with ExitStack() as stack:
        stack.callback(threading.stack_size, threading.stack_size(_STACK_BYTES))
        with suppress(RuntimeError):  # a limit on processes or memory is reached
            for _ in range(_THREADS - 1):
                (thread := threading.Thread(target=unlink_batches, daemon=True)).start()
                stack.callback(thread.join)
        unlink_batches()


def _largest_first(top: Path, device: int, on_progress: Callable[[], None]) -> Iterator[list[str]]:
    """Yield batches of paths: large files as they are found, medium ones by size, then the rest."""
    medium: list[tuple[int, str]] = []
    for entry in _files(top, device, on_progress):
        with suppress(OSError):
            if (size := entry.stat(follow_symlinks=False).st_size) > _LARGE_BYTES:
                yield [entry.path]
            elif size > _BLOCK_BYTES:
                push = heapq.heappush if len(medium) < _SORTED_FILES_MAX else heapq.heappushpop
                push(medium, (size, entry.path))
    by_size = (file for _, file in sorted(medium, reverse=True))
    rest = (entry.path for entry in _files(top, device, on_progress))
    for files in (by_size, rest):
        while batch := list(islice(files, _BATCH_FILES)):
            on_progress()
            yield batch


def _files(top: Path, device: int, on_progress: Callable[[], None]) -> Iterator[os.DirEntry[str]]:
    """What this cannot reach by its path is left to ``_remove``."""
    directories = [str(top)]
    while directories:
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                on_progress()
                if not entry.is_dir(follow_symlinks=False):
                    yield entry
                elif entry.stat(follow_symlinks=False).st_dev == device:
                    directories.append(entry.path)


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
