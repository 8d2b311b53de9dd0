"""Round robin of a node's pipelines over its downloads.

A download keeps asking the peer that has just delivered. So it would keep its pipeline, and the
peer's upload slot, until its file is complete. After a time slice it therefore hands one pipeline
over to a *successor*: a download that has none, because all of the node's pipelines are in use or
because the same peer has refused it. A pipeline that is cut (``span_cuts.py``) is handed over
whatever the slice.

For example, a model's shards have all pipelines when a job asks for a small file. After
``SLICE_S``, a shard sends no more requests on one pipeline. When the last reply on it has
arrived, the small file asks first.

Invariant: a download is the successor of at most one pipeline.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from swarmcache.engine.logic.node.events import FetchChunk
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.torrenting.in_flight import InFlight, PipelineId
from swarmcache.values.ids import VersionId

# A handover costs a round trip and a refused request. With 16 shards from one holder, each still
# gets a pipeline about once a second.
SLICE_S = 0.25


class PipelineRotation:
    """The handovers among the ``wanted`` downloads."""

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
