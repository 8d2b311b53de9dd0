"""The figures that tell whether a cache is too small: what it evicts, and what it fetches again.

Pure logic. The caller decides what counts as an eviction. A *ghost list*, as in ARC, remembers
what was evicted, so that a later fetch of the same is recognised.

Invariants: the figures never decrease; each evicted copy is in one age class; one eviction makes at
most one fetch count; the ghost list never grows.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate, zip_longest

from swarmcache.engine.wire import status as doc
from swarmcache.engine.wire.control import EVICTION_AGES_S, EvictionReport

AGE_CLASSES = len(EVICTION_AGES_S) + 1
# 2 MiB for half a million keys. About one fetch in 500 million is mistaken for a repeated one.
GHOST_SETS = 1 << 16
GHOST_WAYS = 8


class GhostList:
    """Recently added keys, which are hashes: a set-associative table of 32-bit fingerprints.

    A full set forgets its oldest key. The table is allocated with the first key.
    """

    def __init__(self, sets: int = GHOST_SETS) -> None:
        self._sets = sets
        self._table = array("I")

    def add(self, key: bytes) -> None:
        if not self._table:
            self._table = array("I", [0]) * (self._sets * GHOST_WAYS)
        self.take(key)

        ways, fingerprint = self._locate(key)
        self._table[ways] = array("I", [fingerprint]) + self._table[ways][:-1]

    def take(self, key: bytes) -> bool:
        """Forget a key; returns whether it was there."""
        ways, fingerprint = self._locate(key)
        fingerprints = self._table[ways]
        if fingerprint not in fingerprints:
            return False

        fingerprints.remove(fingerprint)
        fingerprints.append(0)
        self._table[ways] = fingerprints
        return True

    def _locate(self, key: bytes) -> tuple[slice, int]:
        """The set of a key, newest first, and its fingerprint. 0 marks an empty way."""
        start = int.from_bytes(key[:4]) % self._sets * GHOST_WAYS
        return slice(start, start + GHOST_WAYS), int.from_bytes(key[4:8]) or 1


class EvictionCounter:
    """The ``totals`` of one node."""

    def __init__(self) -> None:
        self.totals = EvictionReport()
        self._ghosts = GhostList()

    def evicted(self, keys: Iterable[bytes], size_bytes: int, age_s: float) -> None:
        """Count one copy. ``keys``: those under which its parts would be fetched."""
        age_s = max(age_s, 0.0)
        # A histogram with a single count, in the class of this age.
        by_age = (0,) * bisect_left(EVICTION_AGES_S, age_s) + (1,)
        self.totals = combined(self.totals, EvictionReport(size_bytes, 0, by_age, round(age_s)))
        for key in keys:
            self._ghosts.add(key)

    def fetched(self, key: bytes, size_bytes: int) -> None:
        """Count a fetch, if it follows an eviction of the same."""
        if self._ghosts.take(key):
            self.totals = combined(self.totals, EvictionReport(refetched_bytes=size_bytes))


def combined(totals: EvictionReport, more: EvictionReport, sign: int = 1) -> EvictionReport:
    """The sum of two sets of figures, or with a ``sign`` of -1 their difference."""
    by_age = zip_longest(totals.by_age, more.by_age, fillvalue=0)
    return EvictionReport(
        totals.evicted_bytes + sign * more.evicted_bytes,
        totals.refetched_bytes + sign * more.refetched_bytes,
        tuple([count + sign * added for count, added in by_age]),
        totals.age_sum_s + sign * more.age_sum_s,
    )


def describe_evictions(evictions: EvictionReport) -> doc.Evictions:
    """The figures as the status has them."""
    by_age = [*evictions.by_age, *[0] * AGE_CLASSES][:AGE_CLASSES]
    return {
        "count": sum(by_age),
        "evicted_bytes": evictions.evicted_bytes,
        "refetched_bytes": evictions.refetched_bytes,
        "ages": {
            "bounds_s": [float(bound_s) for bound_s in EVICTION_AGES_S],
            "counts": list(accumulate(by_age)),
            "sum_s": evictions.age_sum_s,
        },
    }
