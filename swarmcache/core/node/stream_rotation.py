"""Round robin of a node's streams over its downloads.

A download keeps asking the peer that has just delivered, so it would keep its stream, and the
peer's upload slot, until its file is complete. After a time slice it therefore hands one stream
over to a download that has none and lacks either of the two. It sends no more requests on that
stream, and when the stream has ended, its *successor* asks first.

Invariant: a download is the successor of at most one stream.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from swarmcache.base.ids import VersionId
from swarmcache.core.node.events import FetchChunk
from swarmcache.core.node.fetching import Fetching
from swarmcache.core.node.torrenting.in_flight import InFlight, StreamId

# A handover costs a round trip and a refused request. With 16 shards from one holder, each still
# gets a stream about once a second.
SLICE_S = 0.25


class StreamRotation:
    """The handovers among the ``wanted`` downloads."""

    def __init__(self, wanted: Mapping[VersionId, Fetching], flights: InFlight) -> None:
        self._wanted = wanted
        self._flights = flights
        self._successors: dict[StreamId, VersionId] = {}

    def delivered(self, fetching: Fetching, request: FetchChunk, now_s: float) -> None:
        """A request has succeeded. If the time slice is over, choose its stream's successor."""
        queueing = fetching.queueing
        if queueing.slice_began_s == -math.inf:
            queueing.begin_slice(now_s)
        stream = (request.version_id, request.stream)
        if now_s < queueing.slice_began_s + SLICE_S or stream in self._successors:
            return
        queueing.begin_slice(now_s)

        excluded = {request.version_id, *self._successors.values()}
        waiting = [
            other
            for version_id, other in self._wanted.items()
            if version_id not in excluded and other.waits_for_stream_to(request.address.node)
        ]
        if waiting and fetching.download is not None:
            successor = min(waiting, key=lambda other: other.queueing.slice_began_s)
            self._successors[stream] = successor.version.version_id
            fetching.download.drain(request.stream)

    def hand_over(self, request: FetchChunk, now_s: float) -> VersionId | None:
        """If this request was the last of a stream with a successor, return the successor."""
        stream = (request.version_id, request.stream)
        if stream not in self._successors or self._flights.is_open(stream):
            return None

        version_id = self._successors.pop(stream)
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
