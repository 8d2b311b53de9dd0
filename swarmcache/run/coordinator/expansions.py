"""Recognises the words that a shell has made of a pattern: they are exactly its matches."""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Sequence
from itertools import groupby

from swarmcache.values.paths import common_start

# Shells sort by the locale, which may ignore case and punctuation.
_COLLATIONS: tuple[Callable[[str], str], ...] = (
    str,
    str.casefold,
    lambda word: "".join(filter(str.isalnum, word)).casefold(),
)


def expansions(words: Sequence[str]) -> list[list[str]]:
    """The runs of two or more words that a pattern such as ``d/*`` or ``d/*/*.sh`` gives."""
    runs = [list(run) for _, run in groupby(words, os.path.dirname)]
    runs += [list(run) for _, run in groupby(words, lambda word: word.count("/"))]
    return [run for run in runs if _is_expansion(run)]


def _is_expansion(words: list[str]) -> bool:
    """Whether the words may be sorted, and are exactly the matches of their narrowest pattern."""
    unmatched = set(words)
    if len(unmatched) < 2:
        return False
    if all(key(words[0]) > key(words[-1]) for key in _COLLATIONS):
        return False

    names_by_depth = zip(*(word.split("/") for word in words), strict=False)
    pattern = "/".join(map(_narrowest_pattern, names_by_depth))
    for match in glob.iglob(pattern):
        if match not in unmatched:
            return False
        unmatched.remove(match)
    return not unmatched


def _narrowest_pattern(names: Sequence[str]) -> str:
    """The pattern with at most one ``*`` that matches these names and the fewest others."""
    if len(set(names)) == 1:
        return glob.escape(names[0])
    prefix = common_start(names)
    reversed_ends = [name.removeprefix(prefix)[::-1] for name in names]
    suffix = common_start(reversed_ends)[::-1]
    return f"{glob.escape(prefix)}*{glob.escape(suffix)}"
