"""Works through a long list of paths in batches, within which the file server's calls overlap."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TypeVar

from swarmcache.engine.client.files.source import Source, open_source
from swarmcache.engine.client.threads import check_cancelled, enter_directories_of, side_by_side
from swarmcache.errors import SourceUnreadable
from swarmcache.system.side_by_side import CALLS_MAX
from swarmcache.values.batches import batches

# Few enough that the kernel still has a file's attributes when the consumer gets to it.
LOOK_AHEAD_MAX = 4 * CALLS_MAX

Item = TypeVar("Item")
Result = TypeVar("Result")


def looking_ahead(function: Callable[[Item], Result], items: Iterable[Item]) -> Iterator[Result]:
    """``side_by_side`` as an iterator, which is at most one batch ahead of its consumer."""
    for batch in batches(items, LOOK_AHEAD_MAX):
        yield from side_by_side(function, batch)


def file_size_bytes(path: bytes) -> int | None:
    """The size of a regular file; None for any other path. Raises Cancelled."""
    check_cancelled()
    with suppress(OSError, ValueError):
        status = os.stat(path)
        return status.st_size if stat.S_ISREG(status.st_mode) else None
    return None


@contextmanager
def opened_sources(paths: Sequence[bytes]) -> Iterator[list[Source | SourceUnreadable]]:
    """The open file or the error for each path, in order. The files are closed afterwards."""
    sources: list[Source] = []

    def open_one(path: bytes) -> Source | SourceUnreadable:
        try:
            source = open_source(path)
        except SourceUnreadable as error:
            return error

        sources.append(source)
        return source

    try:
        enter_directories_of(paths)
        yield side_by_side(open_one, paths)
    finally:
        side_by_side(_close, sources)  # a round trip on NFSv4


def _close(source: Source) -> None:
    with suppress(OSError):  # nothing was written, and the other files must be closed too
        source.close()
