"""Request pipelining: how many chunk requests a download keeps outstanding in each pipeline.

A *pipeline* is a sequence of requests to one peer on one connection. It occupies one upload slot
there and one receive buffer here, and it ends with its last outstanding request.

Between two chunks a pipeline would be idle for its *turnaround*: one round trip, plus the time to
hash and write. So it keeps enough further requests outstanding to cover that time at the measured
rate, which is the bandwidth-delay product. Where the turnaround is negligible the depth stays 1:
the later a chunk is chosen, the better rarest-first works.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

from msgspec import Struct, field

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES
from swarmcache.engine.logic.node.events import (
    ChunkArrived,
    ChunkMismatched,
    FetchChunk,
    PeerLacksChunk,
    PeerRefused,
    PeerUnreachable,
    SpanCut,
)
from swarmcache.engine.logic.node.torrenting.spans import RateMeter
from swarmcache.values.ids import VersionId

# The measured rate is limited by the current depth. A gain above 1 lets the depth grow until the
# link is the limit, as BBR's congestion window does.
GAIN = 2.0
# A turnaround below this fraction of a chunk's transfer time is not worth pipelining, since the
# download's other pipelines use the link meanwhile.
NEGLIGIBLE = 0.1
# Four pipelines of the smallest chunks then have 64 MiB outstanding: 100 Gbit/s for 5 ms.
DEPTH_MAX = 64
PIPELINES_MAX = 16
# By default the chunk size never limits the number of pipelines.
BUFFERS_MAX_BYTES = PIPELINES_MAX * CHUNK_SIZE_MAX_BYTES

PipelineId = tuple[VersionId, int]  # the version id, and the pipeline's number in that download
FetchEnded = (
    ChunkArrived | SpanCut | ChunkMismatched | PeerLacksChunk | PeerRefused | PeerUnreachable
)


class Pipeline(Struct, eq=False):
    """The requests of one download on one connection to a peer."""

    node: str
    number: int  # unique among the download's open pipelines
    # The first chunk of each outstanding request, with its position when it was sent, from 1.
    requests: dict[int, int] = field(default_factory=dict)
    free_since_s: float = -math.inf  # when the last request ended
    is_late: bool = False  # since then, the peer has used up the time planned for a long span
    draining: bool = False  # it gets no more requests

    def service_s(self, chunk: int, elapsed_s: float) -> float:
        """The mean time per chunk while this one was outstanding. Unlike the time between two
        arrivals, it is not distorted by bursts."""
        return elapsed_s / self.requests[chunk]


def pipeline_depth(turnaround_s: float, service_s: float) -> int:
    """How many requests keep a pipeline busy that delivers one chunk every ``service_s``.

    With 10 ms per chunk, that is one request for a turnaround of 0.5 ms, and three for 10 ms.
    """
    if service_s <= 0:
        return 1
    return 1 + math.ceil(min(max(GAIN * (turnaround_s / service_s - NEGLIGIBLE), 0), DEPTH_MAX - 1))


class InFlight:
    """The chunk requests of one node, within its budget of pipelines and receive buffers.

    All downloads share it. A pipeline needs one buffer, however many requests it has outstanding. A
    download that finds the budget exhausted is queued and resumed, FIFO, when a pipeline ends.
    ``preemption.py`` makes pipelines end.

    Invariant: there are at most ``PIPELINES_MAX`` pipelines, and their buffers are within the
    budget.
    """

    def __init__(self, buffers_bytes_max: int) -> None:
        self.buffers_bytes_max = buffers_bytes_max
        # By version id, first chunk and peer.
        self._flights: dict[tuple[VersionId, int, str], FetchChunk] = {}
        self._requests: dict[PipelineId, int] = {}  # how many each pipeline has outstanding
        self._buffers_bytes: dict[PipelineId, int] = {}
        self._total_bytes = 0
        self._starved: dict[VersionId, None] = {}
        self.rate = RateMeter()

    def capacity(self, buffer_bytes: int) -> int:
        """How many more pipelines with a buffer of this size may begin."""
        left_bytes = self.buffers_bytes_max - self._total_bytes
        return min(PIPELINES_MAX - len(self._requests), left_bytes // buffer_bytes)

    def is_open(self, pipeline: PipelineId) -> bool:
        """Whether a pipeline has outstanding requests."""
        return pipeline in self._requests

    def others_than(self, version_id: VersionId) -> tuple[int, int]:
        """The pipelines of all other downloads, and how many downloads have any."""
        owners = [owner for owner, _ in self._requests if owner != version_id]
        return len(owners), len(set(owners))

    def begin(self, request: FetchChunk, buffer_bytes: int, now_s: float) -> None:
        """Account for a request that is being sent."""
        if not self._flights:
            self.rate.resume(now_s)
        self._flights[request.version_id, request.chunk, request.address.node] = request
        pipeline = (request.version_id, request.pipeline)
        if pipeline not in self._requests:
            self._requests[pipeline] = 0
            self._buffers_bytes[pipeline] = buffer_bytes
            self._total_bytes += buffer_bytes
        self._requests[pipeline] += 1

    def end(self, event: FetchEnded, now_s: float) -> FetchChunk:
        """Account for a request that has ended, and return it."""
        version_id = event.version_id
        request = self._flights.pop((version_id, event.chunk, event.node))
        if isinstance(event, ChunkArrived) and not event.reused:
            self.rate.request_ended(request.length_bytes, event.receive_s, now_s)
        elif isinstance(event, SpanCut):
            self.rate.request_ended(event.size_bytes, 0.0, now_s)
        else:
            self.rate.request_ended(0, 0.0, now_s)
        pipeline = (version_id, request.pipeline)
        self._requests[pipeline] -= 1
        if not self._requests[pipeline]:
            del self._requests[pipeline]
            self._total_bytes -= self._buffers_bytes.pop(pipeline)
        return request

    def starve(self, version_id: VersionId) -> None:
        """Queue a download that has exhausted the budget."""
        self._starved[version_id] = None

    def forget(self, version_id: VersionId) -> None:
        """Remove an ended download from the queue."""
        self._starved.pop(version_id, None)

    def take_starved(self) -> Iterator[VersionId]:
        """Dequeue downloads for as long as buffers are free."""
        for version_id in list(self._starved):
            if self.capacity(1) <= 0:
                return
            del self._starved[version_id]
            yield version_id

    def check(self) -> None:
        """Assert the invariant."""
        assert len(self._requests) <= PIPELINES_MAX, "more pipelines than allowed"
        pipelines = Counter((each.version_id, each.pipeline) for each in self._flights.values())
        assert pipelines == self._requests, "the requests of a pipeline are miscounted"
        assert self._total_bytes == sum(self._buffers_bytes.values()), "buffers are miscounted"
        assert self._total_bytes <= self.buffers_bytes_max, "more buffers than allowed"
