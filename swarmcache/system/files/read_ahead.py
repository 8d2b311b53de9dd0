"""Read-ahead for uploads: asks the kernel for all data of a span, pack or batch at once.

The kernel's own read-ahead is 128 KiB per file by default. The reads of concurrent uploads would
alternate in steps of that size, and a hard disk would seek for each. So an upload first queues all
its reads, and then sends the data as it arrives. On a slow disk, one upload at a time queues its
reads. It does not wait for them meanwhile.

Read-ahead is only advice. Errors are left to the read that follows.

Invariant: only the requested bytes are read, and an upload waits only for others on its own disk.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import TypeVar

from swarmcache.system.devices import device_number
from swarmcache.system.page_cache import absent_pages, is_in_memory, request_pages

Extent = tuple[int, int, int]  # a file descriptor, an offset and a length in bytes, not 0
Part = TypeVar("Part")
Opener = Callable[[Part], AbstractContextManager[Extent]]

BLOCK_DEVICES = Path("/sys/dev/block")


class DiskQueue:
    """The request queue of a block device.

    ``step_bytes``: the most that the kernel reads ahead for one call.
    """

    def __init__(self, step_bytes: int, *, rotates: bool) -> None:
        self.step_bytes = step_bytes
        self._rotates = rotates
        self._lags = True
        self._lock = threading.Lock()

    def queueing_lock(self) -> AbstractContextManager[object]:
        """The lock to hold while an upload queues its reads; for a fast disk, one that is a no-op.

        A fast disk reads faster than one thread can queue, so there all uploads queue at once.
        """
        return self._lock if self._rotates or self._lags else nullcontext()

    def note_queued(self, first: Extent) -> None:
        """Record that an upload has queued its reads, and whether the first is still pending.

        If it is, the disk counts as slow. That also finds a hard disk which its controller does not
        report as rotating.
        """
        fd, offset_bytes, _ = first
        self._lags = bool(absent_pages(fd, offset_bytes, 1))


def queue_of(fd: int) -> DiskQueue | None:
    """The queue of the disk that has an open file. Raises OSError.

    None if the file system is not on a single block device, as with tmpfs, btrfs and ZFS. Those
    have no disk, or schedule their reads themselves.
    """
    return _queue_of_device(os.fstat(fd).st_dev)


@cache
def _queue_of_device(device: int) -> DiskQueue | None:
    directory = BLOCK_DEVICES / device_number(device)
    if not directory.exists():
        return None

    disk = directory / ".." if (directory / "partition").exists() else directory
    return _queue_of_disk(disk.resolve())


@cache
def _queue_of_disk(disk: Path) -> DiskQueue:
    """The queue of a whole disk, given by its directory in sysfs. Its partitions share it."""

    def number(name: str) -> int:
        return int((disk / "queue" / name).read_text())

    step_kib = max(number("read_ahead_kb"), number("max_sectors_kb"))
    return DiskQueue(1024 * step_kib, rotates=bool(number("rotational")))


def read_ahead(
    parts: Sequence[Part], opened: Opener[Part], request_all: Callable[[int], object] | None = None
) -> bool:
    """Queue the reads for the parts of one upload, in order. Returns False if none is needed.

    ``opened(part)`` gives the extent of a part, or raises OSError. ``request_all(step_bytes)``
    queues the reads in another way, for parts that are all on one disk.
    """
    queue = _queue_to_read(parts, opened)
    if queue is None:
        return False

    with suppress(OSError):
        if request_all is None:
            _request_each(parts, opened)
        else:
            with queue.queueing_lock():
                request_all(queue.step_bytes)

        with opened(parts[0]) as first:
            queue.note_queued(first)
    return True


def _queue_to_read(parts: Sequence[Part], opened: Opener[Part]) -> DiskQueue | None:
    """The disk that must be read for the first or the last part, if any.

    Asking about each of many small files would slow down the uploads from memory.
    """
    ends = parts if len(parts) <= 2 else (parts[0], parts[-1])
    for part in ends:
        with suppress(OSError), opened(part) as extent:
            if not is_in_memory(*extent):
                return queue_of(extent[0])
    return None


def _request_each(parts: Sequence[Part], opened: Opener[Part]) -> None:
    """Queue the reads of each part, while holding the lock of the disk that has it."""
    for queue, extents in groupby(_extents(parts, opened), lambda extent: queue_of(extent[0])):
        if queue is not None:
            with queue.queueing_lock():
                for extent in extents:
                    request_pages(*extent, queue.step_bytes)


def _extents(parts: Sequence[Part], opened: Opener[Part]) -> Iterable[Extent]:
    """The extent of each part, which stays open until the next is asked for."""
    for part in parts:
        with opened(part) as extent:
            yield extent
