"""Tells ``env`` which paths ``run --prefetch`` has just scanned, through the job's environment.

The value is "BEGAN ENDED MARK...": two times since the epoch, and a checksum of each path. The
times are those of the coordinator; on a node whose clock is far from it, ``env`` scans again.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence

from swarmcache.system.lazy_imports import IMPORTING

VARIABLE = "_SWARMCACHE_PREFETCHED"
# How long after the prefetch its scans count. Tasks call ``env`` at their start; a later call, as
# in an interactive job, may follow an edit.
VALID_S = 300.0
PATHS_MAX = 256  # the size of a variable is limited


def describe(paths: Sequence[bytes], began_s: float, ended_s: float) -> str:
    """The value of ``VARIABLE`` for absolute paths."""
    return " ".join([f"{began_s:.3f}", f"{ended_s:.3f}", *map(_mark, paths[:PATHS_MAX])])


def age_s(spellings: Iterable[bytes], environ: Mapping[str, str], now_s: float) -> float | None:
    """How long ago the prefetch of a path began, or None if it had none that still counts.

    ``spellings``: the different names under which the path may have been prefetched.
    """
    words = environ.get(VARIABLE, "").split()
    try:
        began_s, ended_s = map(float, words[:2])
    except ValueError:
        return None

    if not began_s <= now_s <= ended_s + VALID_S:
        return None
    prefetched_marks = set(words[2:])
    if prefetched_marks.isdisjoint(map(_mark, spellings)):
        return None
    return now_s - began_s


def _mark(path: bytes) -> str:
    with IMPORTING:
        from blake3 import blake3

    return blake3(os.path.normpath(path)).hexdigest(8)
