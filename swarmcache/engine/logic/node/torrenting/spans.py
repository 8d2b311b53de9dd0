"""Spans: consecutive chunks that travel in one request.

Python's cost is per request, not per byte: a thread hand-off, a write, a journal record, an event
and an announcement. A span is therefore as long as what the node receives in some milliseconds. A
node can pass a chunk on only when its whole span has arrived, so long spans slow a torrent down,
the more the larger it is. On a slow link a span is one chunk.

A span of one file may be longer than a receive buffer, since it is verified and written in
*sections*. Only a peer that is known to be fast is asked for such a *long* span, and
``preemption.py`` ends one that takes too long.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES, range_mask

# The time in which the node's link delivers a span. The shortest bounds the requests per second.
SPAN_SHORT_S = 0.004
SPAN_LONG_S = 0.05
# In between, a download with n partners has this many spans, times n squared. The last node of a
# torrent finishes some spans after the first, and their number grows with about that square.
SPANS_FACTOR = 4
# The size of a receive buffer. Python then costs less than hashing.
SPAN_MAX_BYTES = 8 << 20
LONG_SPAN_MAX_BYTES = 128 << 20
# A long span is at most what one pipeline from its peer delivers in this time. A slow peer's rate
# varies widely, so a longer span from it would hold up the download.
LONG_SPAN_MAX_S = 0.1
# At least this fraction of a request's time counts as its peer's, because a response that was
# waiting in the socket seems to arrive at any rate.
PEER_FRACTION_MIN = 0.25
# So this is the time that is planned for a long span.
LONG_SPAN_PLANNED_S = LONG_SPAN_MAX_S / PEER_FRACTION_MIN
# A peer may have to assemble all packs of a span before it answers.
SPAN_PACKS_MAX = 4
SPAN_OF_PACKS_MAX_BYTES = 24 << 20  # which most spans of so many packs fit
# For a peer that is much slower than the link. A pipeline of a node that is short of CPU time must
# stay within it. A long span is cut after this time, and a peer's rate is old.
SPAN_MAX_S = 2.0
COMMIT_MIN_S = 0.05
COMMIT_MAX_S = 0.25
SPAN_CHUNKS_MAX = 255  # the count of a request has one byte
# The throughput is sampled whenever requests have been outstanding for this long.
SAMPLE_S = 0.01
BURST_RATE_FIRST_BYTES_PER_S = 25e6  # a slow link, until more is known
BURST_SAMPLES = 15
PEER_RATES_MAX = 1024


class RateMeter:
    """Estimates the rate of a node's link from two measurements, and takes the higher.

    The *throughput* is that from all peers while requests are outstanding. A node that is short of
    CPU time has a low one, and short spans would keep it low. The *burst rate* is that from the
    first to the last byte of a response. It is the median of the latest ones, since a response that
    was waiting in the socket seems to arrive at any rate, and a preempted thread seems slow.
    """

    def __init__(self) -> None:
        self._throughput = 0.0
        self._burst_rate = 0.0
        self._burst_rates = deque([BURST_RATE_FIRST_BYTES_PER_S], BURST_SAMPLES)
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
        """Update both rates. ``receive_s``: from the response's first byte to its last, or 0."""
        self._busy_s += now_s - self._busy_since_s
        self._busy_since_s = now_s
        self._received_bytes += received_bytes
        if received_bytes and self._busy_s >= SAMPLE_S:
            self._throughput = smooth(self._throughput, self._received_bytes / self._busy_s)
            self._busy_s, self._received_bytes = 0.0, 0
        if received_bytes >= CHUNK_SIZE_MIN_BYTES and receive_s > 0:
            self._burst_rates.append(received_bytes / receive_s)
            self._burst_rate = sorted(self._burst_rates)[(len(self._burst_rates) - 1) // 2]


class _Rate(NamedTuple):
    bytes_per_s: float
    measured_at_s: float


class PeerRates:
    """The rate of one pipeline from each peer, over all downloads of a node.

    A file of a dataset takes only a few requests, too few to find out which peer is slow.

    A peer may have slowed down since it last delivered. So a rate that is older than ``SPAN_MAX_S``
    is good for one request, and the other pipelines get short spans until the peer delivers again.
    """

    def __init__(self) -> None:
        self._rates: dict[str, _Rate] = {}  # by node; the latest to deliver is last

    def long_span_bytes(self, node: str) -> int:
        """The longest span that this peer should deliver in time; 0 if its rate is unknown."""
        rate = self._rates.get(node)
        return 0 if rate is None else int(rate.bytes_per_s * LONG_SPAN_MAX_S)

    def rely_on(self, node: str, now_s: float) -> None:
        """A span that was sized by this peer's rate is being requested. That uses up an old one."""
        rate = self._rates.get(node)
        if rate is not None and now_s > rate.measured_at_s + SPAN_MAX_S:
            self.forget(node)

    def measure(
        self, node: str, size_bytes: int, request_s: float, receive_s: float, now_s: float
    ) -> None:
        """A span has arrived from this peer. ``receive_s``: the time to receive it, or 0.

        The rest of ``request_s`` is mostly this node's own hashing and writing. If that counted,
        a node that is short of CPU time would get short spans, which would keep it so.
        """
        self.forget(node)
        peer_s = max(receive_s or request_s, PEER_FRACTION_MIN * request_s)
        if peer_s > 0:
            self._rates[node] = _Rate(size_bytes / peer_s, now_s)
        if len(self._rates) > PEER_RATES_MAX:
            self.forget(next(iter(self._rates)))

    def forget(self, node: str) -> None:
        """Ask this peer for no long span until it has delivered again."""
        self._rates.pop(node, None)


def shortest_span_bytes(bytes_per_s: float) -> int:
    """The size of a span in a torrent of any size, on a link of this rate."""
    return int(min(bytes_per_s * SPAN_SHORT_S, SPAN_MAX_BYTES))


def buffer_max_bytes(file_workers: int, *, of_packs: bool) -> int:
    """A node's largest receive buffer. With file workers it has the cores and memory for more."""
    longest_bytes = SPAN_OF_PACKS_MAX_BYTES if of_packs else CHUNK_SIZE_MAX_BYTES
    return min(SPAN_MAX_BYTES * max(file_workers, 1), longest_bytes)


def span_bytes(
    bytes_per_s: float, work_bytes: int, partners: int, max_bytes: int = SPAN_MAX_BYTES
) -> int:
    """The size of a span, for a node that receives ``work_bytes`` in all at this rate.

    With 1 GiB and eight partners, that is a 256th, or 4 MiB. But a link of 25 MB/s gets only the
    1.25 MB that it delivers in ``SPAN_LONG_S``.
    """
    harmless_bytes = work_bytes / (SPANS_FACTOR * max(partners, 1) ** 2)
    size_bytes = max(harmless_bytes, shortest_span_bytes(bytes_per_s))
    return int(min(size_bytes, bytes_per_s * SPAN_LONG_S, max_bytes))


def span_length(size_bytes: int, chunk_size_bytes: int) -> int:
    """The chunks in a span of at most this size.

    A span that one node has cut stays cut for the nodes behind it. With powers of two, nodes of
    similar rates agree, and the others leave no odd remainders.
    """
    count = max(size_bytes // chunk_size_bytes, 1)
    return min(1 << (count.bit_length() - 1), SPAN_CHUNKS_MAX)


def commit_interval_s(peak_bytes_per_s: float) -> float:
    """How long chunks that were read from a file server wait for the rest of a longest span.

    A commit is announced and then requested as one span. A reader whose peak rate would fill a span
    in time is only short of CPU time, and short spans would keep it so.
    """
    return COMMIT_MAX_S if peak_bytes_per_s * COMMIT_MIN_S >= SPAN_MAX_BYTES else COMMIT_MIN_S


def span_around(chunk: int, candidates: int, count_max: int) -> tuple[int, int]:
    """The first chunk and the length of a span of ``candidates`` that contains ``chunk``.

    A longer stretch of candidates is divided from its start, which leaves few short remainders.
    Candidates 2 to 11 in spans of four are 2-5, 6-9 and 10-11, so chunk 7 gives (6, 4).
    """
    # The stretch begins after the last chunk below this one that is no candidate.
    start = (~candidates & range_mask(0, chunk)).bit_length()
    first = chunk - (chunk - start) % count_max
    gaps = ~(candidates >> first)
    return first, min((gaps & -gaps).bit_length() - 1, count_max)


def smooth(old: float, new: float) -> float:
    """Exponential smoothing with weight 1/4, from the first value on."""
    return new if old == 0.0 else old + (new - old) / 4
