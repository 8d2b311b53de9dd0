"""Expands patterns, and pairs sources with destinations, by fsspec's rules with one exception: a
name that exists is never a pattern. Nor is a directory that exists at the start of a pattern."""

from __future__ import annotations

import glob
import os
from functools import partial
from itertools import compress
from typing import Any

from fsspec.utils import other_paths, stringify_path

from swarmcache.tools.fsspec.overlapping import map_steps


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
