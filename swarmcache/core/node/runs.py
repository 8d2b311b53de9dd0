"""Runs: consecutive chunks that travel in one request.

Python's cost is per request, not per byte: a thread hand-off, a write, a journal record, an event
and an announcement. A run is therefore as long as what the node receives in a few milliseconds. A
node can pass a chunk on only when its whole run has arrived, so long runs slow a swarm down, the
more the larger it is. On a slow link a run is one chunk.
"""

from __future__ import annotations

from swarmcache.chunks import range_mask

# The time in which the node's link delivers a run. The last node of a large swarm finishes about 70
# runs after the first, and that of a small one about 5.
RUN_S = 0.004
SMALL_SWARM_RUN_S = 0.02
# Each stream has a buffer of this size. Python then costs less than hashing.
RUN_MAX_BYTES = 8 << 20
# A peer that is much slower than the link gets shorter runs, so that none takes longer than this.
RUN_MAX_S = 0.2
# The rate is sampled whenever requests have been outstanding for this long.
SAMPLE_S = 0.01


class RateMeter:
    """The rate at which a node receives from all peers, while it has requests outstanding."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0  # until the first sample
        self._busy_since_s = 0.0
        self._busy_s = 0.0
        self._received_bytes = 0

    def resume(self, now_s: float) -> None:
        """A request begins, and no other is outstanding."""
        self._busy_since_s = now_s

    def request_ended(self, received_bytes: int, now_s: float) -> None:
        self._busy_s += now_s - self._busy_since_s
        self._busy_since_s = now_s
        self._received_bytes += received_bytes
        if received_bytes and self._busy_s >= SAMPLE_S:
            self.bytes_per_s = smooth(self.bytes_per_s, self._received_bytes / self._busy_s)
            self._busy_s, self._received_bytes = 0.0, 0


def run_length(bytes_per_s: float, chunk_size_bytes: int, *, small_swarm: bool) -> int:
    """The most chunks of a run, for a node that receives at this rate."""
    run_s = SMALL_SWARM_RUN_S if small_swarm else RUN_S
    return max(1, int(min(bytes_per_s * run_s, RUN_MAX_BYTES)) // chunk_size_bytes)


def run_around(chunk: int, candidates: int, count_max: int) -> tuple[int, int]:
    """The first chunk and the length of a run of ``candidates`` that contains ``chunk``.

    A longer stretch of candidates is divided from its start, which leaves few short remainders.
    """
    start = (~candidates & range_mask(0, chunk)).bit_length()
    first = chunk - (chunk - start) % count_max
    gaps = ~(candidates >> first)
    return first, min((gaps & -gaps).bit_length() - 1, count_max)


def smooth(old: float, new: float) -> float:
    """Exponential smoothing with weight 1/4, from the first value on."""
    return new if old == 0.0 else old + (new - old) / 4
