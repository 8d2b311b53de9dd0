"""Read-ahead for uploads: asks the kernel for all data of a span, pack or batch at once.

The kernel's own read-ahead is 128 KiB per file by default. The reads of concurrent uploads would
alternate in steps of that size, and a hard disk would seek for each. So an upload first queues all
its reads, and then sends the data as it arrives. On a rotating disk, one upload at a time queues
its reads. It does not wait for them meanwhile.

Read-ahead is only advice. Errors are left to the read that follows.

Invariant: only the requested bytes are read, and an upload waits only for others on its own disk.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import TypeVar

from swarmcache.base.page_cache import is_in_memory, request_pages

Extent = tuple[int, int, int]  # a file descriptor, an offset and a length in bytes, not 0
Part = TypeVar("Part")

BLOCK_DEVICES = Path("/sys/dev/block")


@dataclass(frozen=True, slots=True, eq=False)
class DiskQueue:
    """The request queue of a block device.

    ``lock``: held while an upload queues its reads. ``step_bytes``: the most that the kernel reads
    ahead for one call.
    """

    lock: AbstractContextManager[object]
    step_bytes: int


def queue_of(fd: int) -> DiskQueue | None:
    """The queue of the disk that has an open file. Raises OSError.

    None if the file system is not on a single block device, as with tmpfs, btrfs and ZFS. Those
    have no disk, or schedule their reads themselves.
    """
    return _queue_of_device(os.fstat(fd).st_dev)


@cache
def _queue_of_device(device: int) -> DiskQueue | None:
    directory = BLOCK_DEVICES / f"{os.major(device)}:{os.minor(device)}"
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
    lock = threading.Lock() if number("rotational") else nullcontext()
    return DiskQueue(lock, 1024 * step_kib)


def queue_to_read(
    parts: Sequence[Part], opened: Callable[[Part], AbstractContextManager[Extent]]
) -> DiskQueue | None:
    """The disk that must be read for the first or the last part of an upload, if any.

    Asking about each of many small files would slow down the uploads from memory.
    """
    for part in [*parts[:1], *parts[1:][-1:]]:
        with suppress(OSError), opened(part) as extent:
            if not is_in_memory(*extent):
                return queue_of(extent[0])
    return None


def read_ahead(
    parts: Sequence[Part], opened: Callable[[Part], AbstractContextManager[Extent]]
) -> None:
    """Queue the reads for the parts of one upload, in order, unless they are in memory.

    ``opened(part)`` gives the extent of a part, or raises OSError.
    """
    if queue_to_read(parts, opened) is None:
        return

    with suppress(OSError):
        for queue, extents in groupby(_extents(parts, opened), lambda extent: queue_of(extent[0])):
            if queue is not None:
                with queue.lock:
                    for extent in extents:
                        request_pages(*extent, queue.step_bytes)


def _extents(
    parts: Sequence[Part], opened: Callable[[Part], AbstractContextManager[Extent]]
) -> Iterable[Extent]:
    """The extent of each part, which stays open until the next is asked for."""
    for part in parts:
        with opened(part) as extent:
            yield extent
