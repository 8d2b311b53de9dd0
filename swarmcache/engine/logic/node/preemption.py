"""Decides when a download gives up a pipeline: after its time slice, or because a span is late."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from msgspec import Struct

from swarmcache.engine.logic.node.events import CutPipeline, FetchChunk
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.torrenting.pipelines import InFlight, PipelineId
from swarmcache.engine.logic.node.torrenting.spans import SPAN_MAX_S
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.values.ids import VersionId

# A handover costs a round trip and a refused request. With 16 shards from one holder, each still
# gets a pipeline about once a second.
SLICE_S = 0.25


class PipelineRotation:
    """Round robin of a node's pipelines over the ``wanted`` downloads.

    A download keeps asking the peer that has just delivered. So it would keep its pipeline, and the
    peer's upload slot, until its file is complete. After a time slice it therefore hands one
    pipeline over to a *successor*: a download that has none, because all of the node's pipelines
    are in use or because the same peer has refused it. A pipeline that is cut (``SpanCuts``) is
    handed over whatever the slice.

    For example, a model's shards have all pipelines when a job asks for a small file. After
    ``SLICE_S``, a shard sends no more requests on one pipeline. When the last reply on it has
    arrived, the small file asks first.

    Invariant: a download is the successor of at most one pipeline.
    """

    def __init__(self, wanted: Mapping[VersionId, Fetching], flights: InFlight) -> None:
        self._wanted = wanted
        self._flights = flights
        self._successors: dict[PipelineId, VersionId] = {}

    def delivered(self, fetching: Fetching, request: FetchChunk, now_s: float) -> None:
        """A request has succeeded. After the time slice, choose a successor for its pipeline."""
        queueing = fetching.queueing
        if queueing.slice_began_s == -math.inf:
            queueing.begin_slice(now_s)
        pipeline = (request.version_id, request.pipeline)
        if now_s < queueing.slice_began_s + SLICE_S or pipeline in self._successors:
            return
        queueing.begin_slice(now_s)

        if self.choose_successor(request) and fetching.download is not None:
            fetching.download.drain(request.pipeline)

    def choose_successor(self, request: FetchChunk) -> bool:
        """Promise this request's pipeline to a waiting download. Returns whether there is one."""
        pipeline = (request.version_id, request.pipeline)
        if pipeline in self._successors:
            return True

        excluded = {request.version_id, *self._successors.values()}
        waiting = [
            other
            for version_id, other in self._wanted.items()
            if version_id not in excluded and other.waits_for_pipeline_to(request.address.node)
        ]
        if waiting:
            successor = min(waiting, key=lambda other: other.queueing.slice_began_s)
            self._successors[pipeline] = successor.version.version_id
        return bool(waiting)

    def hand_over(self, request: FetchChunk, now_s: float) -> VersionId | None:
        """If this request was the last on its pipeline, return the successor, if there is one."""
        pipeline = (request.version_id, request.pipeline)
        if pipeline not in self._successors or self._flights.is_open(pipeline):
            return None

        version_id = self._successors.pop(pipeline)
        successor = self._wanted.get(version_id)
        if successor is None or successor.download is None:
            return None
        successor.queueing.begin_slice(now_s)
        successor.download.take_over_slot(request.address.node)
        return version_id

    def check(self) -> None:
        """Assert the invariant."""
        assert len(set(self._successors.values())) == len(self._successors), "a successor twice"
        assert all(map(self._flights.is_open, self._successors)), "a handover was missed"


class _Watched(Struct):
    """A pipeline that has long spans, and is not cut yet."""

    address: NodeAddress
    due_s: float  # when it is cut, unless one of its requests ends first
    long_spans: int = 0


class SpanCuts:
    """Decides when a pipeline with a long span (``torrenting/spans.py``) is *cut*.

    A long span is sized for a fraction of a second. If its peer or the local disk turns slow, it
    would keep its pipeline and the peer's upload slot for many seconds. So the pipeline is cut when
    the span has taken ``SPAN_MAX_S``, or when its download needs it no more. The section that is
    arriving is still written, so a download whose spans are all cut still completes.

    For example, a peer slows to 10 MB/s as it begins a span of eight sections of 16 MiB. The span
    ends after 3.4 s with two sections. The other six are missing again, and any peer may deliver
    them.

    Invariant: a pipeline is cut at most once, and only while it has a long span.
    """

    def __init__(self, flights: InFlight) -> None:
        self._flights = flights
        self._watched: dict[PipelineId, _Watched] = {}
        self._cut: set[PipelineId] = set()  # until their last request has ended

    def request_began(self, request: FetchChunk, now_s: float) -> None:
        """A request is being sent."""
        if not request.is_long:
            return

        pipeline = (request.version_id, request.pipeline)
        watched = self._watched.setdefault(pipeline, _Watched(request.address, now_s + SPAN_MAX_S))
        watched.long_spans += 1

    def request_ended(self, request: FetchChunk, now_s: float) -> bool:
        """Start the time of the pipeline's next request. Returns whether the pipeline was cut."""
        pipeline = (request.version_id, request.pipeline)
        if pipeline in self._cut:
            if not self._flights.is_open(pipeline):
                self._cut.remove(pipeline)
            return True

        if (watched := self._watched.get(pipeline)) is not None:
            watched.due_s = now_s + SPAN_MAX_S
            watched.long_spans -= request.is_long
            if not watched.long_spans:
                del self._watched[pipeline]
        return False

    def take_late(self, now_s: float, has_hedge: Callable[[PipelineId], bool]) -> list[CutPipeline]:
        """Cut the pipelines whose long span has taken too long.

        A hedge gets more time, since a cut would leave its chunks to the slower, first request.
        """
        late = [pipeline for pipeline, watched in self._watched.items() if watched.due_s <= now_s]

        cuts = []
        for pipeline in late:
            if has_hedge(pipeline):
                self._watched[pipeline].due_s = now_s + SPAN_MAX_S
            else:
                cuts.append(self._take(pipeline))
        return cuts

    def take_all_of(self, version_id: VersionId) -> list[CutPipeline]:
        """Cut the pipelines that have a long span of this file version."""
        unwanted = [pipeline for pipeline in self._watched if pipeline[0] == version_id]
        return [self._take(pipeline) for pipeline in unwanted]

    def wake_at_s(self) -> float | None:
        """When ``take_late`` has something new."""
        if not self._watched:
            return None
        return min([watched.due_s for watched in self._watched.values()])

    def _take(self, pipeline: PipelineId) -> CutPipeline:
        version_id, number = pipeline
        self._cut.add(pipeline)
        return CutPipeline(version_id, self._watched.pop(pipeline).address, number)

    def check(self) -> None:
        """Assert the invariant."""
        assert self._cut.isdisjoint(self._watched), "a pipeline got a long span after its cut"
        assert all(map(self._flights.is_open, [*self._watched, *self._cut])), "a pipeline has ended"
        assert all(each.long_spans > 0 for each in self._watched.values()), "no span to cut"
