"""Operations on many paths: expands their patterns, and overlaps their steps and reads.

Patterns are expanded, and sources paired with destinations, by fsspec's rules with one exception: a
name that exists is never a pattern. Nor is a directory that exists at the start of a pattern.
"""

from __future__ import annotations

import glob
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import compress, groupby
from typing import Any, TypeVar

from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import other_paths, stringify_path
from msgspec import Struct

from swarmcache.api import Client
from swarmcache.engine.client.batches import LOOK_AHEAD_MAX, file_size_bytes
from swarmcache.engine.client.threads import (
    CLEANUP_S,
    CallState,
    TimedOut,
    call,
    check_cancelled,
    side_by_side,
)
from swarmcache.errors import SwarmcacheError
from swarmcache.values.batches import batches

# A batch of larger files could fill the cache before the first is read.
SMALL_FILE_MAX_BYTES = 1 << 20
# Each takes one of a user's 1,024 connections to the daemon, so these suffice for 128 workers.
LARGE_REQUESTS_MAX = 8

# Performs the read with this index, given the copy of its file if that is known.
Read = Callable[[int, str | None], Any]
_Indexes = dict[str | None, list[int]]  # of the reads of each path

_LOCAL = LocalFileSystem()
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class BulkReader(Struct, frozen=True):
    """Caches and reads files by their absolute paths, with one request for each distinct file.

    Small files are cached in batches, and large ones a few at a time. Both are only first attempts.
    A file that they do not cache is requested again by its own read, which reports the cause or
    falls back. So large files that fit the cache or the timeout only one at a time are still
    cached.

    ``timeout_s`` limits each request.
    """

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
            found = call(lambda _: side_by_side(file_size_bytes, names), names, self.timeout_s)
        except TimedOut:
            return [], []

        sizes = {path: size for path, size in zip(paths, found, strict=True) if size is not None}
        small = [path for path in sizes if sizes[path] <= SMALL_FILE_MAX_BYTES]
        large = [path for path in sizes if sizes[path] > SMALL_FILE_MAX_BYTES]
        return small, large


def map_steps(
    step: Callable[[_Item], _Result], items: Sequence[_Item], calls_max: int | None = None
) -> list[_Result]:
    """``side_by_side`` for methods of the file system, each of which keeps its own timeout.

    The caller's thread only waits, so that a signal cancels all steps even on a hung mount.
    """
    if len(items) <= 1:
        return list(map(step, items))

    def run_step(item: _Item) -> _Result:
        check_cancelled()
        return step(item)

    whole = CallState(supervises=True)
    (results,) = whole.results(
        lambda _: (side_by_side(run_step, items, calls_max),), None, None, CLEANUP_S
    )
    return results


def list_details(path: str) -> list[dict[str, Any]]:
    """``LocalFileSystem.ls`` with details. This must run in a call."""
    details = _LOCAL.info(path)
    if details["type"] != "directory":
        return [details]

    with os.scandir(path) as entries:
        return list(filter(None, side_by_side(_details_of, entries)))


def _details_of(entry: os.DirEntry[str]) -> Any:
    check_cancelled()
    try:
        return _LOCAL.info(entry)
    except FileNotFoundError:  # removed since the listing
        return None


def is_one_path(paths: Any) -> bool:
    """Whether an argument is a single path. Otherwise it is any iterable of paths."""
    return isinstance(paths, str | os.PathLike)


def literal_part(fs: Any, path: str) -> str:
    """The longest start of ``path`` that exists although it looks like a pattern, or ""."""
    while glob.has_magic(path):
        if fs.lexists(path):
            return path
        path = os.path.dirname(path)
    return ""


def is_pattern(fs: Any, path: str, *, removing: bool = False) -> bool:
    """Whether a path has wildcards after its part that exists.

    With ``removing``, brackets alone make no pattern. Otherwise the removal of a ``run[1]`` that is
    already gone would remove ``run1``.
    """
    path = fs._strip_protocol(path)
    rest = path.removeprefix(literal_part(fs, path))
    return "*" in rest or "?" in rest or ("[" in rest and not removing)


def expand(
    fs: Any,
    paths: Any,
    recursive: bool,
    maxdepth: int | None,
    *,
    literal: bool = False,
    removing: bool = False,
) -> list[str]:
    """The sorted paths that names and patterns stand for, as from fsspec's ``expand_path``.

    With ``literal``, nothing is a pattern. Raises FileNotFoundError if no path is left.
    """
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    paths = fs._strip_protocol([paths] if is_one_path(paths) else list(paths))

    def expand_one(path: str) -> set[str]:
        found: set[str] = set()
        if not literal and is_pattern(fs, path, removing=removing):
            names = fs.glob(path, maxdepth=maxdepth)
            found.update(names)
            depth = maxdepth and maxdepth - 1  # the pattern was the first level
        else:
            names, depth = [path], maxdepth
            if not recursive or fs.exists(path):
                found.add(path)
        if recursive and depth != 0:
            find = partial(fs.find, maxdepth=depth, withdirs=True)
            found.update(*map_steps(find, names))
        return found

    found = set[str]().union(*map_steps(expand_one, paths))
    if not found:
        raise FileNotFoundError(paths)
    return sorted(found)


def pair(
    fs: Any, source: Any, destination: Any, recursive: bool, maxdepth: int | None
) -> tuple[list[str], list[str]]:
    """Return the sources of a copy, and the destination of each."""
    if isinstance(source, list) and isinstance(destination, list):
        return source, destination
    sources = expand(fs, source, recursive, maxdepth)
    single = isinstance(source, str)
    if single and (not recursive or maxdepth is not None):
        directories = set(compress(sources, map_steps(fs.isdir, sources)))
        sources = [each for each in sources if each not in directories]
    if not sources:
        return [], []

    # Decide whether the source goes into the destination under its own name, or becomes it.
    destination = stringify_path(destination)
    if not single or not isinstance(destination, str):
        keeps_name = False
    elif is_pattern(fs, source):
        keeps_name = len(sources) == 1
    else:
        content_only = os.path.basename(source) in ("", "..")
        keeps_name = not content_only and (destination.endswith("/") or fs.isdir(destination))
    targets = fs._strip_protocol(destination if is_one_path(destination) else list(destination))
    return sources, other_paths(sources, targets, exists=keeps_name, flatten=not single)
