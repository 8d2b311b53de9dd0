"""Chooses a download's next request: the partner, the span, and in the endgame what to repeat.

Sets of chunks are bit masks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from random import Random

from swarmcache.chunks import ChunkLayout, chunks_in, mask_of, range_mask
from swarmcache.engine.logic.node.torrenting.availability import Availability, ChunkStates
from swarmcache.engine.logic.node.torrenting.chunk_picker import ChunkPicker
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers
from swarmcache.engine.logic.node.torrenting.pace import Pace
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView, has_fallen_behind
from swarmcache.engine.logic.node.torrenting.pipelines import Pipeline
from swarmcache.engine.logic.node.torrenting.spans import (
    LONG_SPAN_PLANNED_S,
    SPAN_PACKS_MAX,
    span_around,
)
from swarmcache.engine.logic.node.torrenting.window import Span, Window
from swarmcache.engine.logic.timers import Timers
from swarmcache.values.ids import Digest

# How long an incoming chunk is left to a partner. Equal to the stall timeout of its transfer
# (``download.STALL_S``).
COMING_S = 2.0
# A request is overdue when it has taken this many times as long as a typical one.
HEDGE_FACTOR = 3.0
HEDGE_MIN_S = 0.2
HEDGES_MIN = 2  # and one more for every hundred chunks


class PeerPicker:
    """Picks the one of a download's ``peers`` that gets its next pipeline.

    If racks are configured, each chunk should enter a rack once. Peers in other racks are asked
    only for chunks that no partner in this rack has or is fetching (``RackView``); these are
    the rarest, so they come first.

    A peer keeps a second pipeline only when all others have been tried, so most bytes come from the
    fastest holder.
    """

    def __init__(
        self,
        peers: dict[str, PeerView],
        chunks: ChunkStates,
        window: Window,
        rack: RackView,
        rng: Random,
    ) -> None:
        self._peers = peers
        self._chunks = chunks
        self._window = window
        self._rack = rack
        self._rng = rng
        self._preferred: PeerView | None = None

    def prefer(self, peer: PeerView) -> None:
        """Try this peer first, once. It has just delivered, so it has a free upload slot; see
        ``upload_slots.py``."""
        self._preferred = peer

    def stop_preferring(self, peer: PeerView) -> None:
        """Undo ``prefer`` for a peer that must not be asked now."""
        if self._preferred is peer:
            self._preferred = None

    def pick(self, wanted: int, now_s: float) -> tuple[PeerView, int] | None:
        """The preferred peer or else the least loaded one, and the chunks that it may be asked for.

        A peer that was busy and has not delivered yet ranks below the others. An untried peer
        ranks above a preferred one that still has a pipeline.
        """
        elsewhere = self.wanted_elsewhere(wanted, now_s)
        peer, self._preferred = self._preferred, None
        if peer is not None and peer.pipelines:
            peer = self.untried(wanted, now_s) or peer
        if peer is None or not peer.mask & (wanted if peer.near else elsewhere):
            usable = self.usable(wanted, elsewhere, now_s)
            if not usable:
                return None
            peer = self._least_loaded(usable)
        return peer, wanted if peer.near else elsewhere

    def untried(self, wanted: int, now_s: float) -> PeerView | None:
        """A usable peer that has had no request yet, if there is one.

        The first holder to announce gets all pipelines. Without this it would keep them, however
        much faster another holder is.
        """
        if not any(peer.is_untried for peer in self._peers.values()):
            return None
        usable = self.usable(wanted, self.wanted_elsewhere(wanted, now_s), now_s)
        return next((peer for peer in usable if peer.is_untried), None)

    def wanted_elsewhere(self, wanted: int, now_s: float) -> int:
        """The wanted chunks that no partner in this rack has or is fetching."""
        if not self._rack.partners:
            return wanted
        here = self._rack.coming(now_s)
        for peer in self._peers.values():
            if peer.near and peer.source and not peer.failures:
                here |= peer.mask
        return wanted & ~here

    def usable(self, wanted: int, elsewhere: int, now_s: float) -> list[PeerView]:
        """The peers that can take a request now and have a wanted chunk. ``elsewhere``: the chunks
        wanted from other racks.

        A starving download asks busy peers again after their backoff, without being unchoked.
        """
        peers = self._peers.values()
        window, missing = self._window, self._chunks.missing
        may_retry = len(window.pipelines) < window.size
        is_starving = window.is_starving
        usable = [
            peer
            for peer in peers
            if peer.not_before_s <= now_s
            and (is_starving or not peer.choked or has_fallen_behind(peer, missing))
            and peer.source
            and peer.mask & (wanted if peer.near else elsewhere)
            and (may_retry or not peer.error)
        ]

        # One pipeline per peer, unless there are too few sources to fill the window that way.
        pipelines_max = 1
        if len(usable) < window.size:
            sources = sum([1 for peer in peers if peer.source and peer.mask])
            pipelines_max = -(-window.size // max(sources, 1))
        return [peer for peer in usable if peer.pipelines < pipelines_max]

    def fastest(self, peers: Iterable[PeerView], service_s: float) -> PeerView:
        """The peer that is expected to deliver first; ties are broken at random.

        ``service_s``: the usual time per chunk, or 0.
        """
        usual_s = service_s or 1.0
        random = self._rng.random
        return min(
            peers,
            key=lambda peer: (
                (peer.pipelines + 1) * (peer.service_s or usual_s) + 0.1 * usual_s * random()
            ),
        )

    def _least_loaded(self, peers: list[PeerView]) -> PeerView:
        """Peers in other racks come first, and ties are broken at random."""
        if self._rack.partners:
            peers = [peer for peer in peers if not peer.near] or peers
        random = self._rng.random
        loads = [
            peer.pipelines + (peer.was_full and not peer.service_s) + random() for peer in peers
        ]
        return peers[loads.index(min(loads))]


class SpanPicker:
    """Picks the span that a download requests from a given peer."""

    def __init__(
        self,
        layout: ChunkLayout,
        availability: Availability,
        pace: Pace,
        open_members: OpenMembers | None,
    ) -> None:
        # The digests of the file's older copies on this node, which the node sets.
        self.older: tuple[tuple[Digest, ...], ...] = ()
        self._layout = layout
        self._availability = availability
        self._pace = pace
        self._open_members = open_members

    def pick(self, peer: PeerView, wanted: int) -> Span:
        """A span around the rarest chunk of the mask ``wanted`` that the peer has."""
        wanted &= peer.mask
        first = self._availability.picker.pick(wanted)
        assert first is not None, "the peer has no wanted chunk"

        count = self._pace.span_length_of(peer)
        if count > 1:
            members = self._open_members
            if members is not None and members.unpacks:
                wanted &= members.block_of(first, SPAN_PACKS_MAX)
            first, count = span_around(first, wanted, count)
            count = self._cut(first, count)
        return Span(first, count, range_mask(first, count), {})

    def _cut(self, first: int, count: int) -> int:
        """Shorten a span until each older copy has all of it or none, and it is not too long."""
        digests = self._availability.digests
        for older in self.older:
            pairs = zip(older[first : first + count], digests[first : first + count], strict=False)
            same = [old == new for old, new in pairs]
            if any(same) and not all(same):
                count = same.index(not same[0])

        while count > 1 and self._layout.span_bytes(first, count) > self._pace.span_max_bytes:
            count -= 1  # the chunks of a group differ in size
        return count


class RackView:
    """The ``partners`` of one download in this node's rack. ``rack``: the rack's label.

    Links between racks have less capacity than those within one, so each chunk should enter a rack
    once and spread from there. This needs no leader. A node that requests a chunk from another rack
    announces that to its partners in its own rack, which leave the chunk to it. If the chunk does
    not arrive (the node died, or its peer is slow), the announcement expires and they may request
    it themselves.

    Invariant: every incoming chunk belongs to a partner in this rack and has an expiry time.
    """

    def __init__(self, rack: str) -> None:
        self.label = rack
        self.partners: set[str] = set()
        self._coming = 0
        self._by: dict[int, str] = {}  # the partner that fetches each incoming chunk
        self._timers: Timers[int] = Timers()

    def meet(self, node: str, rack: str) -> bool:
        """Add a partner if it is in this rack, and return whether it is. An empty label never
        matches."""
        if not rack or rack != self.label:
            return False
        self.partners.add(node)
        return True

    def part(self, node: str) -> None:
        """Remove a partner and its incoming chunks."""
        self.partners.discard(node)
        for chunk in [chunk for chunk, by in self._by.items() if by == node]:
            self._forget(chunk)

    def brings(self, node: str, chunks: Sequence[int], now_s: float) -> None:
        """Replace the set of chunks that a partner is fetching from other racks."""
        if node not in self.partners:
            return
        former = [chunk for chunk, by in self._by.items() if by == node]
        for chunk in former:
            if chunk not in chunks:
                self._forget(chunk)
        for chunk in chunks:
            if self._by.setdefault(chunk, node) == node:
                self._coming |= 1 << chunk
                self._timers.set(chunk, now_s + COMING_S)

    def coming(self, now_s: float) -> int:
        """Mask of the chunks that partners are fetching into this rack."""
        for chunk in self._timers.pop_due(now_s):
            self._forget(chunk)
        return self._coming

    def came(self, chunks: int) -> None:
        """These chunks have arrived in the rack."""
        for chunk in chunks_in(chunks & self._coming):
            self._forget(chunk)

    def wake_at_s(self) -> float | None:
        """When the next incoming chunk expires."""
        return self._timers.next_at_s()

    def _forget(self, chunk: int) -> None:
        del self._by[chunk]
        self._coming ^= 1 << chunk
        self._timers.set(chunk, None)

    def check(self) -> None:
        """Assert the invariant."""
        self._timers.check()
        assert self._coming == mask_of(self._by), "an incoming chunk without a partner"
        for chunk, node in self._by.items():
            assert node in self.partners, "an incoming chunk of a removed partner"
            assert self._timers.at_s(chunk) is not None, "an incoming chunk without an expiry time"


class Endgame:
    """Picks the late request that is *hedged*, that is, repeated at a second peer.

    The endgame begins when no partner offers a missing chunk. A retry (``window.py``) may be hedged
    at once, and any other request when it is overdue.

    A long span is expensive to repeat, and may only be waiting for this node's own disk. So it is
    overdue only when its peer has used up the time that was planned for it. Once a cut request has
    delivered its start, it is not repeated any more: a further one would be cut at the same place.
    """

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
