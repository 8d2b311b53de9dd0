"""One download, as in BitTorrent: turns its events into requests to peers, and announcements.

``downloads.py`` feeds in the events and returns the resulting messages as effects. ``Download``
passes each event to the parts that it concerns. A part keeps its own state and its own fields of
each ``PeerView``, and uses only the parts above it in this table:

| part | decides or knows |
| --- | --- |
| ``OpenMembers`` | how much memory a group takes |
| ``ChunkStates`` | which chunks are missing, in flight, being read or held |
| ``Backoffs`` | when a busy or failing peer may be asked again |
| ``Window`` | which requests are outstanding, and whether another pipeline may begin |
| ``Availability`` | who has which chunk, and with which digest |
| ``RackView`` | which chunks others are fetching into this rack |
| ``Pace`` | how fast peers are, and how much to request at once |
| ``PeerPicker`` | which peer gets the next pipeline |
| ``SpanPicker`` | which chunks it is asked for |
| ``Endgame`` | which late request is repeated at a second peer |
| ``Announcements`` | what the partners are told |

Invariant: a chunk is requested only from a peer that announced it with the expected digest, at most
once per peer, and from two peers concurrently only when nothing else is left to request.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from random import Random

from swarmcache.chunks import ChunkLayout, FileVersion, mask_of, range_mask
from swarmcache.engine.logic.groups import BaseGroup
from swarmcache.engine.logic.node.events import FetchChunk, SendToPeer
from swarmcache.engine.logic.node.torrenting.announcements import Announcements
from swarmcache.engine.logic.node.torrenting.availability import Availability, ChunkStates
from swarmcache.engine.logic.node.torrenting.open_members import open_members_of
from swarmcache.engine.logic.node.torrenting.pace import Pace
from swarmcache.engine.logic.node.torrenting.peer_view import Backoffs, PeerView
from swarmcache.engine.logic.node.torrenting.pickers import (
    Endgame,
    PeerPicker,
    RackView,
    SpanPicker,
)
from swarmcache.engine.logic.node.torrenting.pipelines import Pipeline
from swarmcache.engine.logic.node.torrenting.spans import PeerRates
from swarmcache.engine.logic.node.torrenting.window import Span, Window
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.values.ids import Digest

STALL_S = 2.0
DEADLINE_S = 5.0
DEADLINE_RATE_BYTES_PER_S = 256 * 1024


class Download:
    """The download of one file version from its partners, the ``peers``."""

    def __init__(
        self,
        version: FileVersion,
        layout: ChunkLayout,
        rng: Random,
        window: int,
        rack: str,
        peer_rates: PeerRates,
        patience: float = 1.0,
    ) -> None:
        """``window``: the ``size`` of its ``Window``. ``rack``: this node's rack. ``patience``: a
        factor for the timeouts of requests."""
        self.version = version
        self.layout = layout
        self.chunk_count = layout.chunk_count
        self.peers: dict[str, PeerView] = {}
        self.from_peers_bytes = 0
        self.from_file_server_bytes = 0
        self.recovered_bytes = 0
        self._version_id = version.version_id
        self._patience = patience

        self.open_members = members = open_members_of(version)
        self._chunks = ChunkStates(self.chunk_count, members)
        self._window = Window(window, self.peers)
        self._backoffs = Backoffs()
        self.availability = Availability(self.chunk_count, self._chunks, self.peers, rng)
        self._rack = RackView(rack)
        of_packs = members is not None and members.unpacks
        is_group = isinstance(version, BaseGroup)
        self.pace = Pace(layout, None if is_group else peer_rates, of_packs=of_packs)
        self._peer_picker = PeerPicker(self.peers, self._chunks, self._window, self._rack, rng)
        self.span_picker = SpanPicker(layout, self.availability, self.pace, members)
        self.endgame = Endgame(
            self._chunks, self.availability.picker, self._peer_picker, self._window, self.pace
        )
        self._announcements = Announcements(
            self._version_id, layout, self.availability.digests, self.peers, rack, rng
        )

    @property
    def held(self) -> int:
        """Mask of the chunks that are on disk and verified."""
        return self._chunks.held

    @property
    def complete(self) -> bool:
        """All chunks are held."""
        return self._chunks.held == self._chunks.full

    @property
    def digests(self) -> tuple[Digest, ...]:
        """The digests of all chunks of a complete download."""
        assert self.complete, "digests of a file that is not complete"
        return tuple(self.availability.digests)

    # --- partners ---------------------------------------------------------------------------------

    def add_peer(
        self, address: NodeAddress, *, source: bool, busy: bool = False, again: bool = False
    ) -> list[SendToPeer]:
        """Add a partner (again) and announce all held chunks to it.

        ``source``: chunks may be requested from it. ``busy``: it has no free upload slot.
        ``again``: ask it to repeat its own announcements, which were ignored.
        """
        node = address.node
        is_new = node not in self.peers
        if is_new:
            near = self._rack.meet(node, address.rack)
            pipelines = self._window.pipelines_to(node)  # it may reconnect before they have ended
            peer = PeerView(address, source=source, was_full=busy, pipelines=pipelines, near=near)
            self.peers[node] = peer
            self._announcements.partners_changed(address.rack)
            self.pace.count_partners(len(self.peers))
        return self._announcements.greet(self.peers[node], self.held, first=is_new, again=again)

    def remove_peer(self, node: str) -> None:
        """Remove a partner. Its requests in flight end in their own events."""
        peer = self.peers.pop(node, None)
        if peer is not None:
            self.availability.remove(peer, peer.mask)
            self._peer_picker.stop_preferring(peer)
            self._rack.part(node)
            self._announcements.partners_changed(peer.address.rack)

    def distrust(self, node: str) -> None:
        """Stop requesting chunks from this partner. It may still request them from this node."""
        peer = self.peers.get(node)
        if peer is not None and peer.source:
            self.availability.distrust(peer)
            self._peer_picker.stop_preferring(peer)

    def peer_has(self, node: str, chunks: Sequence[int], digests: bytes) -> bool:
        """Record a partner's announcement. Returns whether there may be something to request."""
        peer = self.peers.get(node)
        if peer is None:
            return False

        new = self.availability.add(peer, chunks, digests)
        if peer.near:
            self._rack.came(new)

        lacking = new & ~self._chunks.held
        if not peer.source or not lacking & (self._chunks.missing | self._window.retried):
            return False
        return self._window.has_room or peer.depth > 1

    def peer_brings(self, node: str, chunks: Sequence[int], now_s: float) -> None:
        """A partner in this rack has requested chunks from another rack; see ``RackView``."""
        self._rack.brings(node, [chunk for chunk in chunks if chunk < self.chunk_count], now_s)

    def peer_unchoked(self, node: str) -> None:
        """The partner has a free upload slot again."""
        if node in self.peers:
            self._backoffs.unchoke(self.peers[node])

    def peer_delays(self, node: str) -> bool:
        """The partner reports a delay. Returns whether its requests should wait for it.

        They had better time out if they keep the download from asking another partner.
        """
        self._backoffs.delayed(self.peers[node])
        idle = [peer for peer in self.peers.values() if peer.source and not peer.pipelines]
        ready = [peer for peer in idle if not (peer.choked or peer.delays or peer.error)]
        return not any(peer.mask & ~self._chunks.held for peer in ready)

    def span_late(self, chunk: int, node: str) -> None:
        """The partner has kept the request for this span waiting; see ``SpanLate``."""
        self._window.mark_late(chunk, node)

    # --- sharing pipelines with the node's other downloads
    # ------------------------------------------

    def share_window(self, other_pipelines: int, other_downloads: int) -> None:
        """Leave pipelines to the node's other downloads; see ``Window.share``."""
        self._window.share(other_pipelines, other_downloads)

    def lacks_pipeline_to(self, peer: PeerView) -> bool:
        """Whether the download has no pipeline, although it has something to ask this peer for."""
        if self._window.pipelines or peer.error or not peer.source:
            return False
        return self._chunks.wanted(peer.mask) != 0

    def drain(self, pipeline: int) -> None:
        """Let this pipeline end with its outstanding requests."""
        if pipeline in self._window.pipelines:
            self._window.pipelines[pipeline].draining = True

    def has_hedge_on(self, pipeline: int) -> bool:
        """Whether this pipeline repeats a request that is still outstanding."""
        return self._window.has_hedge_on(pipeline)

    def take_over_slot(self, node: str) -> None:
        """Another download has freed an upload slot of this node. Ask it next, if it was busy."""
        peer = self.peers.get(node)
        if peer is not None and peer.choked and peer.source:
            self._backoffs.end_wait(peer)
            self._peer_picker.prefer(peer)

    # --- chunks from the disk and the file server -------------------------------------------------

    def recovered(self, digests: dict[int, Digest]) -> None:
        """Take over the chunks that an earlier attempt left on disk."""
        self.availability.restore_digests(digests)
        chunks = mask_of(digests)
        self._hold(chunks)
        self.recovered_bytes += self.layout.mask_bytes(chunks)

    def read_begins(self, first: int, count: int) -> None:
        """This node starts to read a leased range, including any chunks of it that it holds."""
        self._chunks.read_begins(range_mask(first, count))

    def read_ends(self, first: int, count: int) -> None:
        """The lease has ended; its unread chunks are missing again."""
        unread = self._chunks.read_ends(range_mask(first, count))
        self.availability.forget_digests(unread)

    def chunks_read(self, digests: Mapping[int, Digest]) -> None:
        """Leased chunks are on disk. Their digests override what peers have announced."""
        self.availability.set_digests(digests)
        chunks = mask_of(digests)
        self._hold(chunks)
        self.from_file_server_bytes += self.layout.mask_bytes(chunks)

    def _hold(self, chunks: int) -> None:
        if new := self._chunks.hold(chunks):
            offered = self.availability.stop_counting(new)
            self._announcements.add(new, offered=offered)

    # --- the end of a request, which is named by its first chunk ----------------------------------

    def chunk_arrived(
        self,
        chunk: int,
        node: str,
        now_s: float,
        turnaround_s: float = 0.0,
        receive_s: float = 0.0,
        *,
        reused: bool = False,
    ) -> None:
        """Hold a span that is now on disk, and update the peer's speed and pipeline depth."""
        span = self._window.spans.get(chunk)
        assert span is not None and node in span.asked, "a chunk arrived that was not asked for"
        self._hold(span.chunks)
        request_s = span.request_s(node, now_s)
        self._end_request(chunk, node, now_s)

        length_bytes = self.layout.span_bytes(chunk, span.count)
        if reused:  # from an older local copy, which says nothing about the peer
            self.recovered_bytes += length_bytes
            return

        self.from_peers_bytes += length_bytes
        self.pace.measure(node, span.count, length_bytes, request_s, receive_s, now_s)
        peer = self.peers.get(node)
        if peer is not None:
            self._backoffs.delivered(peer)
            if self.pace.measure_peer(peer, span.count, request_s, turnaround_s):
                self._peer_picker.prefer(peer)

    def span_cut(self, chunk: int, node: str, count: int, now_s: float) -> None:
        """Hold the first ``count`` chunks of a span that was cut, which is no failure of the peer.

        The others are missing again, and the peer is not preferred for them.
        """
        span = self._window.spans[chunk]
        span.is_begun |= count > 0
        request_s = span.request_s(node, now_s)
        written = range_mask(chunk, count)
        self._hold(written)
        self._end_request(chunk, node, now_s)
        self.from_peers_bytes += self.layout.mask_bytes(written)
        self.pace.forget_rate(node)

        peer = self.peers.get(node)
        if peer is None:
            return

        self.pace.stop_pipelining(peer)
        self._peer_picker.stop_preferring(peer)
        if count:
            self._backoffs.delivered(peer)
            self.pace.measure_cut(peer, count, request_s)

    def chunk_absent(self, chunk: int, node: str, now_s: float) -> None:
        """The peer does not have the span after all."""
        span = self._window.spans.get(chunk)
        self._end_request(chunk, node, now_s)
        peer = self.peers.get(node)
        if peer is not None:
            self._backoffs.replied(peer)
            self.availability.remove(peer, 0 if span is None else span.chunks)

    def peer_busy(self, chunk: int, node: str, now_s: float) -> None:
        """The peer has no free upload slot: wait until it reports one, and for a backoff."""
        is_pipelined = self._window.is_pipelined(chunk, node)
        self._end_request(chunk, node, now_s)
        peer = self.peers.get(node)
        if peer is None:
            return

        self.pace.stop_pipelining(peer)
        self._backoffs.choke(peer, self._chunks.missing)
        if not is_pipelined:  # the refusals of one pipeline count as one
            self._backoffs.wait_for_busy(peer, self.pace.request_s, now_s)
            self._peer_picker.stop_preferring(peer)

    def peer_failed(self, chunk: int, node: str, now_s: float, reason: str = "failed") -> None:
        """The request stalled, was reset or was refused: back off exponentially."""
        elapsed_s = self._window.elapsed_s(chunk, node, now_s)
        self._end_request(chunk, node, now_s)
        self._window.stop_sharing()
        self.pace.forget_rate(node)
        peer = self.peers.get(node)
        if peer is None:
            return

        self.pace.stop_pipelining(peer)
        if self._backoffs.failed(peer, reason, elapsed_s, now_s):
            self._peer_picker.stop_preferring(peer)

    def chunk_corrupt(self, chunk: int, node: str, now_s: float) -> None:
        """The peer delivered corrupt data: stop using it."""
        self._end_request(chunk, node, now_s)
        self.distrust(node)

    def _end_request(self, first: int, node: str, now_s: float) -> None:
        """Its chunks are missing again, unless they are held, being read or in a second request."""
        lacking = self._window.end(first, node, now_s) & ~self._chunks.held
        if lacking:
            self._announcements.stop_bringing(lacking)
            missing = self._chunks.request_ends(lacking)
            self.availability.forget_digests(missing)

    # --- messages to send -------------------------------------------------------------------------

    def requests(self, now_s: float, pipelines_max: int) -> list[FetchChunk]:
        """The requests to send now: the first of up to ``pipelines_max`` new pipelines, then
        those that fill the open ones. They count as in flight from here on."""
        requests: list[FetchChunk] = []
        while len(requests) < pipelines_max and self._window.has_room:
            choice = self._take_new_span(now_s) or self.endgame.take_hedge(now_s)
            if choice is None:
                break
            span, chosen = choice
            requests.append(self._ask(span, chosen, now_s, None))

        for pipeline in self._window.pipelines.values():
            peer = self.peers.get(pipeline.node)
            if peer is not None and len(pipeline.requests) < peer.depth:
                requests += self._fill_pipeline(pipeline, peer, now_s)
        return requests

    def announcements(self, now_s: float) -> list[SendToPeer]:
        """The announcements to send now. At an infinite time, all that are left."""
        return self._announcements.take_due(self._chunks.held, self.pace.request_s, now_s)

    def announce_at_s(self) -> float:
        """When ``announcements`` may have something new without any event; infinite if never."""
        return self._announcements.wake_at_s()

    def wake_at_s(self, now_s: float) -> float | None:
        """When ``requests`` or ``announcements`` may have something new without any event."""
        at_s = min(self.announce_at_s(), self.endgame.wake_at_s(now_s))
        if self._rack.partners:
            self._rack.coming(now_s)
            at_s = min(at_s, self._rack.wake_at_s() or math.inf)

        # With a full window, the next request follows the end of another one.
        backoff_ends_s = self._backoffs.wake_at_s(now_s)
        if backoff_ends_s < at_s and self._window.has_room:
            at_s = backoff_ends_s
        return None if at_s == math.inf else at_s

    def _take_new_span(self, now_s: float) -> tuple[Span, PeerView] | None:
        """A span of missing chunks for a new pipeline, and the peer to ask for it."""
        wanted = self._chunks.wanted(self.availability.picker.available)
        if not wanted or not self._window.is_within_share:
            return None
        choice = self._peer_picker.pick(wanted, now_s)
        if choice is None:
            return None

        peer, wanted = choice
        span = self.span_picker.pick(peer, wanted)
        self._chunks.request_begins(span.chunks)
        return span, peer

    def _fill_pipeline(self, pipeline: Pipeline, peer: PeerView, now_s: float) -> list[FetchChunk]:
        """Request the peer's rarest chunks until the pipeline has the peer's depth."""
        if pipeline.draining or not peer.source or peer.not_before_s > now_s:
            return []
        available = self.availability.picker.available
        if peer.pipelines > 1 and self._peer_picker.untried(self._chunks.wanted(available), now_s):
            return []  # so that a pipeline ends, and goes to that peer

        wanted = self._chunks.wanted(available & peer.mask)
        if wanted and not peer.near:
            wanted = self._peer_picker.wanted_elsewhere(wanted, now_s)

        requests = []
        while len(pipeline.requests) < peer.depth and (wanted := self._chunks.wanted(wanted)):
            span = self.span_picker.pick(peer, wanted)
            self._chunks.request_begins(span.chunks)
            requests.append(self._ask(span, peer, now_s, pipeline))
        return requests

    def _ask(
        self, span: Span, peer: PeerView, now_s: float, pipeline: Pipeline | None
    ) -> FetchChunk:
        """Request a span on ``pipeline``, or on a new one."""
        pipeline = self._window.begin(span, peer, now_s, pipeline)
        self.pace.requested(peer.address.node, span.count, now_s)
        held = self._chunks.held
        if self._rack.partners and not peer.near:
            self._announcements.bring(span.chunks & ~held)

        length_bytes = self.layout.span_bytes(span.first, span.count)
        return FetchChunk(
            self._version_id,
            span.first,
            length_bytes,
            b"".join(self.availability.digests[span.first : span.first + span.count]),
            peer.address,
            held.bit_count(),
            deadline_s=DEADLINE_S * self._patience + length_bytes / DEADLINE_RATE_BYTES_PER_S,
            stall_s=STALL_S * self._patience,
            pipeline=pipeline.number,
            section_max_bytes=self.pace.buffer_max_bytes,
        )

    def check(self) -> None:
        """Assert the invariants of all parts."""
        self._window.check()
        self._chunks.check(self._window.requested())
        self.availability.check()
        self._rack.check()
        self._announcements.check(self._window.requested())
        near = {node for node, peer in self.peers.items() if peer.near}
        assert near == self._rack.partners, "a partner has moved to another rack"
