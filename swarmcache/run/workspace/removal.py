"""Removes a tree that a job may have nested deeply or made read-only.

A fast pass unlinks the files by path, in threads if the disk is slow. A thorough pass then removes
the directories and whatever is left, through descriptors.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from swarmcache.engine.client.workers import Workers
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY

# Deeper directories are moved to the top first. That bounds the recursion and the descriptors.
_DEPTH_MAX = 32
_THREADS = 16
_BATCH_FILES = 32
# An unlink that does not wait takes 5 to 15 µs. More threads would only contend for the GIL.
_UNLINK_SLOW_S = 30e-6
_LAG_MAX_S = 0.02  # behind that pace; more than a busy node's scheduler causes
_ROUND_BATCHES = 16 * _THREADS
_STACK_BYTES = 256 << 10  # the default is ``ulimit -s``, which counts against ``ulimit -v``


class _Batch(NamedTuple):
    """Some files of one directory."""

    directory: bytes
    names: list[bytes]


class _Top(NamedTuple):
    """The directory that is being removed, and the names in it that are still to do."""

    fd: int
    names: list[str]
    on_progress: Callable[[], None]


def remove_tree(path: Path, on_progress: Callable[[], None] = lambda: None) -> None:
    """Remove as much as possible. Follows no links, and enters no other file system.

    Several threads call ``on_progress``, one at a time.
    """
    with suppress(OSError):
        path.chmod(0o700)
        _unlink_all(_batches(path, path.lstat().st_dev, on_progress))
        with closing_fd(os.open(path, OPEN_DIRECTORY)) as top_fd:
            names = os.listdir(top_fd)
            while names:
                _remove(names.pop(), top_fd, 0, _Top(top_fd, names, on_progress))
        path.rmdir()


def _unlink_all(batches: Iterator[_Batch]) -> None:
    """Unlink the files of all batches, with threads only while those help.

    An unlink may wait for the disk to read an inode or discard blocks, so this begins with a round
    of many threads. It then works alone, until it lags and needs another round.
    """
    for first in batches:
        _unlink_concurrently(islice(chain([first], batches), _ROUND_BATCHES))
        lag_s = 0.0
        for batch in batches:
            due_s = time.monotonic() + _UNLINK_SLOW_S * len(batch.names)
            _unlink(batch)
            if (lag_s := max(0.0, lag_s + time.monotonic() - due_s)) > _LAG_MAX_S:
                break


def _unlink(batch: _Batch) -> None:
    with suppress(OSError), closing_fd(os.open(batch.directory, OPEN_DIRECTORY)) as fd:
        for name in batch.names:
            os.unlink(name, dir_fd=fd)


def _unlink_concurrently(batches: Iterator[_Batch]) -> None:
    first_batches = list(islice(batches, _THREADS))  # a small tree needs fewer threads
    batches = chain(first_batches, batches)
    lock = threading.Lock()

    def unlink_batches() -> None:
        while True:
            with lock:
                batch = next(batches, None)
            if batch is None:
                return
            _unlink(batch)

    workers = Workers(_THREADS - 1)
    former_stack_bytes = threading.stack_size(_STACK_BYTES)
    try:
        for _ in first_batches[1:]:
            workers.submit(unlink_batches)
        unlink_batches()
    finally:
        workers.join()
        threading.stack_size(former_stack_bytes)


def _batches(top: Path, device: int, on_progress: Callable[[], None]) -> Iterator[_Batch]:
    """Yield the files below ``top`` on this device, in batches.

    What this cannot reach by its path, or ``_unlink`` fails on, is left to ``_remove``.
    """
    directories = [bytes(top)]
    while directories:
        with suppress(OSError), os.scandir(directory := directories.pop()) as listing:
            while entries := list(islice(listing, _BATCH_FILES)):
                on_progress()
                names = []
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        names.append(entry.name)
                    elif entry.stat(follow_symlinks=False).st_dev == device:
                        directories.append(entry.path)
                if names:
                    yield _Batch(directory, names)


def _remove(name: str, parent_fd: int, depth: int, top: _Top) -> None:
    """Remove one entry recursively, making directories accessible. Errors are ignored."""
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
        with closing_fd(os.open(name, OPEN_DIRECTORY, dir_fd=parent_fd)) as fd:
            for below in os.listdir(fd):
                _remove(below, fd, depth + 1, top)
        os.rmdir(name, dir_fd=parent_fd)
