"""The endgame of a download: which late request is *hedged*, that is, repeated at a second peer.

It begins when no partner offers a missing chunk. A retry (``window.py``) may be hedged at once, and
any other request when it is overdue.

A long span is expensive to repeat, and may only be waiting for this node's own disk. So it is
overdue only when its peer has used up the time that was planned for it. Once a cut request has
delivered its start, it is not repeated any more: a further one would be cut at the same place.
"""

from __future__ import annotations

import math

from swarmcache.engine.logic.node.torrenting.chunk_picker import ChunkPicker
from swarmcache.engine.logic.node.torrenting.chunk_states import ChunkStates
from swarmcache.engine.logic.node.torrenting.pace import Pace
from swarmcache.engine.logic.node.torrenting.peer_picker import PeerPicker
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.pipelines import Pipeline
from swarmcache.engine.logic.node.torrenting.spans import LONG_SPAN_PLANNED_S
from swarmcache.engine.logic.node.torrenting.window import Span, Window

# A request is overdue when it has taken this many times as long as a typical one.
HEDGE_FACTOR = 3.0
HEDGE_MIN_S = 0.2
HEDGES_MIN = 2  # and one more for every hundred chunks


class Endgame:
    """The hedges of one download."""

    def __init__(
        self,
        chunks: ChunkStates,
        chunk_picker: ChunkPicker,
        peer_picker: PeerPicker,
        window: Window,
        pace: Pace,
    ) -> None:
        self.hedges = 0  # how many there have been
        self._hedges_max = HEDGES_MIN + chunks.full.bit_length() // 100
        self._chunks = chunks
        self._chunk_picker = chunk_picker
        self._peer_picker = peer_picker
        self._window = window
        self._pace = pace

    def take_hedge(self, now_s: float) -> tuple[Span, PeerView] | None:
        """The oldest late span that a second peer can serve, and that peer. Counts as a hedge."""
        if not self._may_hedge():
            return None

        late = [
            (overdue_at_s, first)
            for overdue_at_s, first in self._asked_once()
            if overdue_at_s <= now_s or self._window.retried >> first & 1
        ]
        for overdue_at_s, first in sorted(late):
            span = self._window.spans[first]
            others = [
                peer
                for peer in self._peer_picker.usable(span.chunks, span.chunks, now_s)
                if peer.address.node not in span.asked and peer.mask & span.chunks == span.chunks
                if overdue_at_s <= now_s or not peer.error
            ]
            if others:
                self.hedges += 1
                return span, self._peer_picker.fastest(others, self._pace.service_s)
        return None

    def wake_at_s(self, now_s: float) -> float:
        """When the next request becomes overdue; infinite if none may be hedged."""
        at_s = math.inf
        if self._may_hedge():
            for overdue_at_s, _ in self._asked_once():
                if now_s < overdue_at_s < at_s:
                    at_s = overdue_at_s
        return at_s

    def _may_hedge(self) -> bool:
        if not self._window.spans or self.hedges >= self._hedges_max:
            return False
        return not self._chunks.missing & self._chunk_picker.available

    def _patience_s(self, span: Span, pipeline: Pipeline) -> float:
        """After how long the request for this span is overdue."""
        usual_s = max(HEDGE_MIN_S, HEDGE_FACTOR * self._pace.request_s)
        if not self._pace.is_long(span.first, span.count):
            return usual_s
        return max(usual_s, LONG_SPAN_PLANNED_S) if pipeline.is_late else math.inf

    def _asked_once(self) -> list[tuple[float, int]]:
        """The candidates for a hedge: the incomplete spans that only one peer was asked for.

        Each is a pair: when it is overdue if its pipeline delivers nothing, and its first chunk.
        """
        held = self._chunks.held
        return [
            (max(since_s, pipeline.free_since_s) + self._patience_s(span, pipeline), span.first)
            for span in self._window.spans.values()
            if len(span.asked) == 1 and span.chunks & ~held and not span.is_begun
            for since_s, pipeline in span.asked.values()
        ]
