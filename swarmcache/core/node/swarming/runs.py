"""Runs: consecutive chunks that travel in one request.

Python's cost is per request, not per byte: a thread hand-off, a write, a journal record, an event
and an announcement. A run is therefore as long as what the node receives in some milliseconds. A
node can pass a chunk on only when its whole run has arrived, so long runs slow a swarm down, the
more the larger it is. On a slow link a run is one chunk.
"""

from __future__ import annotations

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, range_mask

# The time in which the node's link delivers a run. The last node of a large swarm finishes about 70
# runs after the first, and that of a small one about 5.
RUN_S = 0.004
SMALL_SWARM_RUN_S = 0.05
# Each stream has a buffer of this size. Python then costs less than hashing.
RUN_MAX_BYTES = 8 << 20
# For a peer that is much slower than the link. A stream of a node that is short of CPU time must
# stay within it.
RUN_MAX_S = 2.0
COMMIT_MIN_S = 0.05
COMMIT_MAX_S = 0.25
RUN_CHUNKS_MAX = 255  # the count of a request has one byte
# The throughput is sampled whenever requests have been outstanding for this long.
SAMPLE_S = 0.01
BURST_RATE_FIRST_BYTES_PER_S = 25e6  # a slow link, until more is known


class RateMeter:
    """Estimates the rate of a node's link from two measurements, and takes the higher.

    The *throughput* is that from all peers while requests are outstanding. A node that is short of
    CPU time has a low one, and short runs would keep it low. The *burst rate* is that from the
    first to the last byte of a response. It is averaged geometrically, since a response that was
    waiting in the socket seems to arrive at any rate.
    """

    def __init__(self) -> None:
        self._throughput = 0.0
        self._burst_rate = 0.0
        self._busy_since_s = 0.0
        self._busy_s = 0.0
        self._received_bytes = 0

    @property
    def bytes_per_s(self) -> float:
        """0 until the first sample."""
        return max(self._throughput, self._burst_rate)

    def resume(self, now_s: float) -> None:
        """A request begins, and no other is outstanding."""
        self._busy_since_s = now_s

    def request_ended(self, received_bytes: int, receive_s: float, now_s: float) -> None:
        """``receive_s``: see ``ChunkArrived``."""
        self._busy_s += now_s - self._busy_since_s
        self._busy_since_s = now_s
        self._received_bytes += received_bytes
        if received_bytes and self._busy_s >= SAMPLE_S:
            self._throughput = smooth(self._throughput, self._received_bytes / self._busy_s)
            self._busy_s, self._received_bytes = 0.0, 0
        if received_bytes >= CHUNK_SIZE_MIN_BYTES and receive_s > 0:
            before = self._burst_rate or BURST_RATE_FIRST_BYTES_PER_S
            self._burst_rate = before**0.75 * (received_bytes / receive_s) ** 0.25


def run_length(bytes_per_s: float, chunk_size_bytes: int, *, small_swarm: bool) -> int:
    """The most chunks of a run, for a node that receives at this rate."""
    run_s = SMALL_SWARM_RUN_S if small_swarm else RUN_S
    count = int(min(bytes_per_s * run_s, RUN_MAX_BYTES)) // chunk_size_bytes
    return min(max(count, 1), RUN_CHUNKS_MAX)


def commit_interval_s(peak_bytes_per_s: float) -> float:
    """How long chunks that were read from a file server wait for the rest of a longest run.

    A commit is announced and then requested as one run. A reader whose peak rate would fill a run
    in time is only short of CPU time, and short runs would keep it so.
    """
    return COMMIT_MAX_S if peak_bytes_per_s * COMMIT_MIN_S >= RUN_MAX_BYTES else COMMIT_MIN_S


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
