"""The reads of one operation on many paths, with one request for each distinct file.

Small files are cached in batches, and large ones a few at a time. Both are only first attempts. A
file that they do not cache is requested again by its own read, which reports the cause or falls
back. So large files that fit the cache or the timeout only one at a time are still cached.
"""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from swarmcache.api import Client
from swarmcache.engine.client.batches import LOOK_AHEAD_MAX
from swarmcache.engine.client.calls.threads import TimedOut, call, check_cancelled, side_by_side
from swarmcache.errors import SwarmcacheError
from swarmcache.tools.fsspec.overlapping import map_steps
from swarmcache.values.batches import batches

# A batch of larger files could fill the cache before the first is read.
SMALL_FILE_MAX_BYTES = 1 << 20
# Each takes one of a user's 1,024 connections to the daemon, so these suffice for 128 workers.
LARGE_REQUESTS_MAX = 8

# Performs the read with this index, given the copy of its file if that is known.
Read = Callable[[int, str | None], Any]
_Indexes = dict[str | None, list[int]]  # of the reads of each path


@dataclass(frozen=True)
class BulkReader:
    """Caches and reads files by their absolute paths. ``timeout_s`` limits each request."""

    client: Client
    timeout_s: float | None

    def read_all(self, paths: list[str | None], read: Read) -> list[Any]:
        """The result of ``read`` for each path, in order. None stands for an invalid path."""
        if len(paths) == 1:
            return [read(0, None)]

        indexes: _Indexes = defaultdict(list)
        for index, path in enumerate(paths):
            indexes[path].append(index)

        results: dict[int, Any] = {}
        for batch in batches(indexes.items(), LOOK_AHEAD_MAX):
            results |= self._read_batch(dict(batch), read)
        return [results[index] for index in range(len(paths))]

    def cache_small_files(self, paths: list[str]) -> dict[str, str | None]:
        """The copy of each small file among several paths; None for one that is not cached."""
        if len(paths) <= 1:
            return {}

        small, _ = self._small_and_large(paths)
        return self._cache_together(small)

    def _read_batch(self, indexes: _Indexes, read: Read) -> dict[int, Any]:
        """The results of the reads of some paths, by index."""
        small, large = self._small_and_large(list(filter(None, indexes)))
        copies = {
            index: copy
            for path, copy in self._cache_together(small).items()
            for index in indexes[path]
        }

        def read_large(path: str) -> dict[int, Any]:
            return self._cache_and_read(path, indexes[path], read)

        results: dict[int, Any] = {}
        for of_one_file in map_steps(read_large, large, LARGE_REQUESTS_MAX):
            results |= of_one_file

        # Of the remaining reads, only those of small files overlap.
        left = sorted(index for each in indexes.values() for index in each if index not in results)
        for are_small, neighbours in groupby(left, copies.__contains__):
            apply = map_steps if are_small else map
            results.update(
                apply(lambda index: (index, read(index, copies.get(index))), list(neighbours))
            )
        return results

    def _cache_together(self, paths: list[str]) -> dict[str, str | None]:
        """The copy of each file, or None, from one request."""
        answers = zip(paths, self.client.get_many(paths, self.timeout_s), strict=True)
        return {path: answer.path if answer.cached else None for path, answer in answers}

    def _cache_and_read(self, path: str, indexes: list[int], read: Read) -> dict[int, Any]:
        """The results of all reads of one file, by index; none if it is not cached."""
        with ExitStack() as stack:
            try:
                copy = self.client.get(path, self.timeout_s, strict=True).path
                stack.enter_context(open(copy, "rb"))  # an open copy is not evicted
            except (SwarmcacheError, OSError):
                return {}

            results = {}
            for index in indexes:
                check_cancelled()
                results[index] = read(index, copy)
            return results

    def _small_and_large(self, paths: list[str]) -> tuple[list[str], list[str]]:
        """The distinct regular files among these paths, in two lists; none after a timeout."""
        names = list(map(os.fsencode, paths))
        try:
            found = call(lambda _: side_by_side(_file_size_bytes, names), names, self.timeout_s)
        except TimedOut:
            return [], []

        sizes = {path: size for path, size in zip(paths, found, strict=True) if size is not None}
        small = [path for path in sizes if sizes[path] <= SMALL_FILE_MAX_BYTES]
        large = [path for path in sizes if sizes[path] > SMALL_FILE_MAX_BYTES]
        return small, large


def _file_size_bytes(path: bytes) -> int | None:
    """The size of a regular file; None for any other path."""
    check_cancelled()
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None
