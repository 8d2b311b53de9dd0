"""BitTorrent-style chunk scheduling for one download: requests to peers, and announcements.

``downloads.py`` feeds in the events and returns the resulting messages as effects.
``announcer.py`` times the announcements.

A chunk is missing, in flight (requested from one or more peers), being read (in a range leased to
this node) or held (on disk and verified). Sets of chunks are bit masks. A request is for a span of
chunks (``spans.py``), is named by the first of them, and succeeds or fails as a whole.

A *stream* is a pipeline of requests to one peer on one connection. To *hedge* a request is to
repeat it at a second peer.

If racks are configured, each chunk should enter a rack once. Peers in other racks are asked only
for chunks that no partner in this rack has or is fetching (``rack_view.py``); these are the
rarest, so they come first.

A *retry* is a request to a peer whose last one failed, and will probably time out too. So that it
does not delay the other peers, they get one more stream meanwhile, and it may be hedged at once.

Invariant: every chunk is in exactly one of the four states; a chunk is requested only from a peer
that announced it with the expected digest, at most once per peer, and from two peers concurrently
only when nothing else is left to request.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from random import Random

from swarmcache.chunks import (
    DIGEST_BYTES,
    ChunkLayout,
    FileVersion,
    chunks_in,
    full_mask,
    range_mask,
)
from swarmcache.core.node.events import FetchChunk, SendToPeer
from swarmcache.core.node.torrenting.announcer import Announcer
from swarmcache.core.node.torrenting.chunk_picker import ChunkPicker
from swarmcache.core.node.torrenting.open_members import open_members_of
from swarmcache.core.node.torrenting.peer_view import ALL, PeerView
from swarmcache.core.node.torrenting.rack_view import RackView
from swarmcache.core.node.torrenting.spans import (
    SPAN_MAX_BYTES,
    SPAN_MAX_S,
    SPAN_PACKS_MAX,
    smooth,
    span_around,
    span_bytes,
    span_length,
)
from swarmcache.core.node.torrenting.streams import Stream, pipeline_depth
from swarmcache.core.node.torrenting.upload_slots import LAG_CHUNKS
from swarmcache.protocol.control import HAVE_CHUNKS_MAX, Have, NodeAddress

# The peer that has just delivered is preferred, unless it is this many times slower than average.
SLOW_FACTOR = 2.0
# Hedged requests: when nothing else is left to request, a request that has taken this many typical
# chunk times is repeated at another peer.
HEDGE_FACTOR = 3.0
HEDGE_MIN_S = 0.2
HEDGES_MIN = 2  # and one more for every hundred chunks
STALL_S = 2.0
DEADLINE_S = 5.0
DEADLINE_RATE_BYTES_PER_S = 256 * 1024
# Backoff from a busy peer. Its upload slots change hands as fast as chunks arrive, so the backoff
# starts at this many typical chunk times and doubles while the peer stays busy. Simulated with 60
# nodes against a fixed 50 ms: at 10 Gbit/s the last node gets 1 GiB 1.5 % sooner, and at 1 Gbit/s a
# third fewer requests are refused.
BUSY_FACTOR = 1.5
BUSY_BACKOFF_S = 0.01  # until the first chunk has arrived
BUSY_BACKOFF_MIN_S = 0.002
BUSY_BACKOFF_MAX_S = 0.15
FAILURE_BACKOFF_S = 1.0
FAILURE_BACKOFF_MAX_S = 30.0
# The digest of a chunk that no partner has announced.
UNKNOWN = b""


class Download:
    """The chunks of one file version, and the partners that have them."""

    def __init__(
        self,
        version: FileVersion,
        layout: ChunkLayout,
        rng: Random,
        window: int,
        rack: str,
        patience: float = 1.0,
    ) -> None:
        """``window``: the most streams without a retry, equal to a peer's number of upload slots.
        ``rack``: this node's rack. ``patience``: a factor for the timeouts of requests."""
        self._patience = patience
        self.version = version
        self._version_id = version.version_id
        self.layout = layout
        self.chunk_count = layout.chunk_count
        self.open_members = open_members_of(version)
        self._span_max_bytes = SPAN_MAX_BYTES
        self.peers: dict[str, PeerView] = {}
        self._partners_most = 0  # the peak, since complete partners leave

        self.held = 0
        self.from_peers_bytes = 0
        self.from_file_server_bytes = 0
        self.recovered_bytes = 0
        self.hedges = 0
        self._hedges_max = HEDGES_MIN + self.chunk_count // 100
        self.conflicts = 0  # announced chunks with a wrong digest or number

        self._full = full_mask(self.chunk_count)
        self._missing = self._full
        self._reading = 0
        # By the first chunk of each span in flight: when it was requested from each peer.
        self._flights: dict[int, dict[str, float]] = {}
        self._span_lengths: dict[int, int] = {}  # by first chunk too
        self._retried = 0  # the chunks in flight that were requested in a retry
        self.span_length = 1  # of new requests, at most
        self.older: tuple[tuple[bytes, ...], ...] = ()  # the digests of older copies on this node
        self._streams: dict[int, Stream] = {}
        self._stream_of: dict[tuple[int, str], Stream] = {}
        self._digests = [UNKNOWN] * self.chunk_count

        self._picker = ChunkPicker(self.chunk_count, rng)
        self._rng = rng
        self._window = window
        self._share = window  # of the window, beside the node's other downloads
        self._has_failures = False
        self._last_source: PeerView | None = None

        self._rack = RackView(rack)
        self._bringing = 0  # requested from other racks, not yet announced in this one
        self._told_bringing = 0  # ``_bringing``, as this rack was last told
        self._announcer = Announcer(self.peers, rng)
        self._service_s = 0.0  # a stream's time per chunk
        self._request_s = 0.0  # and per request
        self._backoff_ends_s: list[float] = []

    # --- queries ----------------------------------------------------------------------------------

    @property
    def complete(self) -> bool:
        """All chunks are held."""
        return self.held == self._full

    @property
    def digests(self) -> tuple[bytes, ...]:
        """The digests of all chunks of a complete download."""
        assert self.complete, "digests of a file that is not complete"
        return tuple(self._digests)

    def unreachable(self, now_s: float) -> int:
        """Mask of the missing chunks that no usable partner has."""
        reach = 0
        for peer in self.peers.values():
            if peer.source and peer.not_before_s <= now_s:
                reach |= peer.mask
        return self._missing & ~reach

    def stranded(self, *, trust_untried: bool) -> int:
        """Mask of the chunks that are neither held, being read nor offered by a responsive peer.

        With ``trust_untried``, every peer counts as responsive until a request to it fails.
        """
        stranded = self._full & ~self.held & ~self._reading
        for peer in self.peers.values():
            if peer.source and (peer.responsive or (trust_untried and not peer.error)):
                stranded &= ~peer.mask
        return stranded

    # --- partners ---------------------------------------------------------------------------------

    def add_peer(
        self, address: NodeAddress, *, source: bool, busy: bool = False, again: bool = False
    ) -> list[SendToPeer]:
        """Add a partner (again) and announce all held chunks to it.

        ``source``: chunks may be requested from it. ``busy``: it has no free upload slot.
        ``again``: ask it to repeat its own announcements, which were ignored.
        """
        is_new = address.node not in self.peers
        if is_new:
            near = self._rack.meet(address.node, address.rack)
            # It may reconnect before its earlier requests have ended.
            streams = sum([each.node == address.node for each in self._streams.values()])
            self.peers[address.node] = PeerView(
                address, source=source, busy=busy, streams=streams, near=near
            )
            self._take_turns(address.rack)
            self._partners_most = max(self._partners_most, len(self.peers))
        self.peers[address.node].announced = told = self.held & ~self._announcer.fresh
        haves = self._haves(told)
        haves[0].again, haves[0].first = again, is_new
        return [SendToPeer(address.node, have) for have in haves]

    def remove_peer(self, node: str) -> None:
        """Remove a partner. Its requests in flight end in their own events."""
        peer = self.peers.pop(node, None)
        if peer is not None:
            self._forget_chunks(peer, peer.mask)
            self._stop_preferring(peer)
            self._rack.part(node)
            self._take_turns(peer.address.rack)

    def distrust(self, node: str) -> None:
        """Stop requesting chunks from this partner. It may still request them from this node."""
        peer = self.peers.get(node)
        if peer is not None and peer.source:
            self._forget_chunks(peer, peer.mask)
            peer.source = False
            self._stop_preferring(peer)

    def peer_restarted(self, node: str) -> bool:
        """Discard a partner's announcements. Returns whether there were any: those chunks were
        never announced to it."""
        peer = self.peers[node]
        has_announced = peer.complete or peer.mask != 0
        if has_announced:
            self._forget_chunks(peer, peer.mask)
            peer.complete = False
        return has_announced

    def peer_has(
        self, node: str, chunks: Sequence[int], digests: bytes, *, spans: bool = False
    ) -> bool:
        """Record a partner's announcement; ``digests`` are in the order of ``chunks``.

        The first digest announced for a chunk holds until all its announcers are gone. A partner
        with a different digest does not count as a holder. Returns whether there may be something
        new to request.
        """
        peer = self.peers.get(node)
        if peer is None:
            return False
        peer.spans |= spans
        known = self._digests
        mask = 0
        start = 0
        for chunk in chunks:
            digest = digests[start : start + DIGEST_BYTES]
            start += DIGEST_BYTES
            if chunk >= self.chunk_count:
                self.conflicts += 1
            elif known[chunk] == digest:
                mask |= 1 << chunk
            elif known[chunk] == UNKNOWN and peer.source:
                known[chunk] = digest
                mask |= 1 << chunk
            else:
                self.conflicts += 1

        mask &= ~peer.mask
        peer.mask |= mask
        if peer.near:
            self._rack.came(mask)
        mask &= ~self.held
        if not mask or not peer.source:
            return False
        self._picker.add(mask)
        may_request = len(self._streams) < self._streams_max or peer.depth > 1
        return may_request and bool(mask & (self._missing | self._retried))

    def peer_brings(self, node: str, chunks: Sequence[int], now_s: float) -> None:
        """A partner in this rack has requested chunks from another rack; see ``RackView``."""
        here = [chunk for chunk in chunks if chunk < self.chunk_count]
        self._rack.brings(node, here, now_s)

    def peer_completed(self, node: str) -> None:
        """The partner has announced that it holds every chunk."""
        peer = self.peers.get(node)
        if peer is not None:
            peer.complete = True

    def peer_unchoked(self, node: str) -> None:
        """The partner has a free upload slot again."""
        peer = self.peers.get(node)
        if peer is not None:
            peer.choked = False

    def peer_is_complete(self, node: str) -> bool:
        """This partner holds every chunk."""
        peer = self.peers.get(node)
        return peer is not None and (peer.complete or peer.mask == self._full)

    # --- chunk events -----------------------------------------------------------------------------

    def recovered(self, digests: dict[int, bytes]) -> None:
        """Take over the chunks that an earlier attempt left on disk."""
        for chunk, digest in digests.items():
            self._digests[chunk] = digest
            self._hold(chunk)
            self.recovered_bytes += self.layout.length_bytes(chunk)

    def read_begins(self, first: int, count: int) -> None:
        """This node starts to read a leased range, including any chunks of it that it holds."""
        mask = range_mask(first, count) & self._full & self._missing
        self._missing ^= mask
        self._reading |= mask
        if self.open_members is not None and self.open_members.unpacks:  # files are read gradually
            self.open_members.begin(mask)

    def read_ends(self, first: int, count: int) -> None:
        """The lease has ended; its unread chunks are missing again."""
        mask = range_mask(first, count) & self._reading
        self._reading ^= mask
        self._missing |= mask
        self._missing_again(mask)

    def chunk_read(self, chunk: int, digest: bytes) -> None:
        """A leased chunk is on disk. Its digest overrides what peers have announced."""
        known = self._digests[chunk]
        if known not in (UNKNOWN, digest):
            self.conflicts += 1
            for peer in self.peers.values():
                self._forget_chunks(peer, peer.mask & 1 << chunk)
        self._digests[chunk] = digest
        self.from_file_server_bytes += self.layout.length_bytes(chunk)
        self._hold(chunk)

    def chunk_arrived(
        self,
        chunk: int,
        node: str,
        now_s: float,
        turnaround_s: float = 0.0,
        *,
        reused: bool = False,
    ) -> None:
        """Hold a span that is now on disk, and update the peer's speed and pipeline depth."""
        assert node in self._flights.get(chunk, {}), "a chunk arrived that was not asked for"
        count = self._span_lengths[chunk]
        for each in range(chunk, chunk + count):
            self._hold(each)
        request_s = self._stream_of[chunk, node].service_s(
            chunk, now_s - self._flights[chunk][node]
        )
        self._end_request(chunk, node, now_s)
        length_bytes = self.layout.run_bytes(chunk, count)
        if reused:  # from an older local copy, which says nothing about the peer
            self.recovered_bytes += length_bytes
            return

        self.from_peers_bytes += length_bytes
        service_s = request_s / count
        self._request_s = smooth(self._request_s, request_s)
        self._service_s = smooth(self._service_s, service_s)
        peer = self.peers.get(node)
        if peer is not None:
            peer.replied()
            peer.failures = 0
            peer.choked = False
            peer.busy_backoff_s = 0.0
            peer.service_s = smooth(peer.service_s, service_s)
            if peer.source and peer.service_s < SLOW_FACTOR * self._service_s:
                self._last_source = peer
                peer.turnaround_s = smooth(peer.turnaround_s, turnaround_s / count)
                peer.depth = pipeline_depth(peer.turnaround_s, peer.service_s)
            else:
                peer.depth = 1

    def chunk_absent(self, chunk: int, node: str, now_s: float) -> None:
        """The peer does not have the span after all."""
        span = self._span(chunk)
        self._end_request(chunk, node, now_s)
        peer = self.peers.get(node)
        if peer is not None:
            peer.replied()
            self._forget_chunks(peer, peer.mask & span)

    def peer_busy(self, chunk: int, node: str, now_s: float) -> None:
        """The peer has no free upload slot: wait until it reports one, and for a backoff."""
        stream = self._stream_of.get((chunk, node))
        self._end_request(chunk, node, now_s)
        peer = self.peers.get(node)
        if peer is not None:
            peer.replied()
            peer.choked = True
            peer.lead_when_choked = (peer.mask & self._missing).bit_count()
            peer.depth = 1
            if stream is not None and stream.requests:
                return  # the refusals of one pipeline count as one
            usual_s = max(BUSY_FACTOR * self._request_s or BUSY_BACKOFF_S, BUSY_BACKOFF_MIN_S)
            peer.busy_backoff_s = min(max(2 * peer.busy_backoff_s, usual_s), BUSY_BACKOFF_MAX_S)
            self._back_off(node, now_s + peer.busy_backoff_s)

    def peer_failed(self, chunk: int, node: str, now_s: float, reason: str = "failed") -> None:
        """The request stalled, was reset or was refused: back off exponentially."""
        elapsed_s = self._end_request(chunk, node, now_s)
        self._has_failures = True
        peer = self.peers.get(node)
        if peer is None:
            return
        if not peer.error:
            peer.failing_since_s = now_s - elapsed_s
        peer.responsive = False
        peer.choked = False
        peer.depth = 1
        peer.error = reason
        # Concurrent requests fail together, which counts as one failure.
        if peer.not_before_s <= now_s:
            peer.failures += 1
            wait_s = FAILURE_BACKOFF_S * 2 ** (peer.failures - 1)
            self._back_off(node, now_s + min(wait_s, FAILURE_BACKOFF_MAX_S))

    def chunk_corrupt(self, chunk: int, node: str, now_s: float) -> None:
        """The peer delivered corrupt data: stop using it."""
        self._end_request(chunk, node, now_s)
        self.distrust(node)

    # --- scheduling -------------------------------------------------------------------------------

    def set_rate(self, bytes_per_s: float, downloads: int, max_bytes: int = SPAN_MAX_BYTES) -> None:
        """Size the following spans for the rate at which this node receives.

        Its other ``downloads`` count as further work of this size.
        """
        work_bytes = self.layout.size_bytes * downloads
        self._span_max_bytes = max_bytes
        size_bytes = span_bytes(bytes_per_s, work_bytes, self._partners_most, max_bytes)
        if self.open_members is not None and self.open_members.unpacks:
            size_bytes += size_bytes // 2  # packs vary in size, and a span that is too long is cut
        self.span_length = span_length(size_bytes, self.layout.chunk_size_bytes)

    def share_window(self, other_streams: int, other_downloads: int) -> None:
        """Limit the streams to an equal share of the window, or to what the others leave of it.

        Peers have one window of upload slots each, so in a crowd further streams would be refused.
        Once a request has failed, more peers may be gone, and they must not be tried one by one.
        """
        equal_share = math.ceil(self._window / (other_downloads + 1))
        unused = self._window - other_streams
        self._share = self._window if self._has_failures else max(equal_share, unused)

    def requests(self, now_s: float, streams_max: int) -> list[FetchChunk]:
        """The requests to send now: the first of up to ``streams_max`` new streams, then those that
        fill the pipelines. They count as in flight from here on."""
        requests: list[FetchChunk] = []
        while len(requests) < streams_max and len(self._streams) < self._streams_max:
            is_within_share = len(self._streams) < self._share + bool(self._retried)
            request = self._next_request(now_s) if is_within_share else None
            request = request or self._next_hedge(now_s)
            if request is None:
                break
            requests.append(request)
        for stream in self._streams.values():
            peer = self.peers.get(stream.node)
            if peer is not None and len(stream.requests) < peer.depth:
                requests += self._fill_pipeline(stream, peer, now_s)
        return requests

    def announcements(self, now_s: float) -> list[SendToPeer]:
        """The announcements to send now. At an infinite time, all that are left."""
        messages = self._tell_rack() if self._bringing != self._told_bringing else []
        announcer = self._announcer
        if now_s < announcer.wake_at_s():
            return messages

        self._bringing &= ~announcer.fresh  # announced chunks are no longer incoming
        self._told_bringing &= ~announcer.fresh
        haves: dict[int, list[Have]] = {}
        for peer, chunks in announcer.take_round(self.held, self._request_s, now_s):
            if chunks not in haves:
                haves[chunks] = self._haves(chunks)
            messages += [SendToPeer(peer.address.node, have) for have in haves[chunks]]
        return messages

    def wake_at_s(self, now_s: float) -> float | None:
        """When ``requests`` or ``announcements`` may have something new without any event."""
        at_s = self._announcer.wake_at_s()
        if self._rack:
            self._rack.coming(now_s)
            at_s = min(at_s, self._rack.wake_at_s() or math.inf)
        ends_s = self._backoff_ends_s
        while ends_s and ends_s[0] <= now_s:
            heapq.heappop(ends_s)
        # With a full window, the next request follows the end of another one.
        if ends_s and ends_s[0] < at_s and len(self._streams) < self._streams_max:
            at_s = ends_s[0]
        may_hedge = self._flights and self.hedges < self._hedges_max
        if may_hedge and not self._missing & self._picker.available:
            after_s = self._hedge_after_s()
            for since_s, _ in self._asked_once():
                if now_s < since_s + after_s < at_s:
                    at_s = since_s + after_s
        return None if at_s == math.inf else at_s

    # --- internals --------------------------------------------------------------------------------

    @property
    def _streams_max(self) -> int:
        return self._window + bool(self._retried)

    @property
    def _is_starving(self) -> bool:
        """Whether the download has no stream, or is more than one short of its share.

        It then asks busy peers again after their backoff, without waiting to be unchoked.
        """
        return len(self._streams) < max(self._share - 1, 1)

    def _has_fallen_behind(self, peer: PeerView) -> bool:
        """Whether a busy peer's lead has grown since it refused.

        A node that lags behind may take over a slot, but only by asking; see ``upload_slots.py``.
        """
        return (peer.mask & self._missing).bit_count() > peer.lead_when_choked + LAG_CHUNKS

    def _haves(self, mask: int) -> list[Have]:
        """The messages that announce these chunks; one empty message if there are none."""
        chunks = chunks_in(mask)
        return [
            Have(
                self._version_id,
                part,
                b"".join([self._digests[chunk] for chunk in part]),
                chunk_size_bytes=self.layout.chunk_size_bytes,
                spans=True,
            )
            for start in range(0, max(len(chunks), 1), HAVE_CHUNKS_MAX)
            for part in (chunks[start : start + HAVE_CHUNKS_MAX],)
        ]

    def _tell_rack(self) -> list[SendToPeer]:
        """Announce to this rack the chunks that this node is fetching from other racks."""
        self._told_bringing = self._bringing
        have = Have(self._version_id, [], b"", coming=chunks_in(self._bringing))
        return [SendToPeer(node, have) for node, peer in self.peers.items() if peer.near]

    def _take_turns(self, rack: str) -> None:
        if rack and rack != self._rack.label:
            self._announcer.take_turns(rack, self.chunk_count)

    def _hold(self, chunk: int) -> None:
        """Mark a chunk as held, and queue its announcement."""
        bit = 1 << chunk
        if self.held & bit:
            return
        self.held |= bit
        self._missing &= ~bit
        self._reading &= ~bit
        if not self.peers:
            self._bringing &= ~bit  # a new partner gets the full list anyway
        else:
            is_only_holder = bool(self._bringing & bit) or not self._picker.holders(chunk)
            self._announcer.add(bit, urgent=is_only_holder)
        self._picker.forget(chunk)
        if self.open_members is not None:
            self.open_members.arrived(chunk, self.held)

    def _end_request(self, chunk: int, node: str, now_s: float) -> float:
        """End a request and return its duration. Its chunks are missing again unless they are
        held, being read or requested from another peer."""
        flights = self._flights.get(chunk, {})
        since_s = flights.pop(node, None)
        if since_s is None:
            return 0.0
        if not flights:
            lacking = self._span(chunk) & ~self.held
            self._retried &= ~self._span(chunk)
            del self._flights[chunk], self._span_lengths[chunk]
            self._bringing &= ~lacking
            if lacking := lacking & ~self._reading:
                self._missing |= lacking
                self._missing_again(lacking)
        stream = self._stream_of.pop((chunk, node))
        stream.free_since_s = now_s
        del stream.requests[chunk]
        if not stream.requests:
            del self._streams[stream.number]
            if node in self.peers:
                self.peers[node].streams -= 1
        return now_s - since_s

    def _missing_again(self, mask: int) -> None:
        self._forget_digests(mask)
        if self.open_members is not None:
            self.open_members.cancel(mask)

    def _wanted(self) -> int:
        """Mask of the missing chunks that a partner offers, and for which there is memory."""
        offered = self._missing & self._picker.available
        return offered if self.open_members is None else self.open_members.allowed(offered)

    def _span(self, first: int) -> int:
        """Mask of the span that is requested from this chunk on."""
        return range_mask(first, self._span_lengths.get(first, 0))

    def _forget_chunks(self, peer: PeerView, mask: int) -> None:
        """Stop counting a peer as a holder of these chunks."""
        peer.mask &= ~mask
        if not peer.source:
            return
        self._picker.remove(mask & ~self.held)
        self._forget_digests(mask)

    def _forget_digests(self, mask: int) -> None:
        """Forget the digests of missing chunks that have lost all their announcers."""
        for chunk in chunks_in(mask & ~self._picker.available & self._missing):
            self._digests[chunk] = UNKNOWN

    def _stop_preferring(self, peer: PeerView) -> None:
        if self._last_source is peer:
            self._last_source = None

    def _back_off(self, node: str, until_s: float) -> None:
        peer = self.peers.get(node)
        if peer is not None:
            peer.not_before_s = until_s
            self._stop_preferring(peer)
            heapq.heappush(self._backoff_ends_s, until_s)

    def _wanted_elsewhere(self, wanted: int, now_s: float) -> int:
        """The wanted chunks that no partner in this rack has or is fetching."""
        if not self._rack:
            return wanted
        here = self._rack.coming(now_s)
        for peer in self.peers.values():
            if peer.near and peer.source and not peer.failures:
                here |= peer.mask
        return wanted & ~here

    def _usable(self, now_s: float, wanted: int, elsewhere: int) -> list[PeerView]:
        """The peers that can take a request now and have a wanted chunk. ``elsewhere``: the chunks
        wanted from other racks."""
        peers = self.peers.values()
        may_retry = len(self._streams) < self._window
        is_starving = self._is_starving
        usable = [
            peer
            for peer in peers
            if peer.not_before_s <= now_s
            and (is_starving or not peer.choked or self._has_fallen_behind(peer))
            and peer.source
            and peer.mask & (wanted if peer.near else elsewhere)
            and (may_retry or not peer.error)
        ]
        # One stream per peer, unless there are too few sources to fill the window that way.
        streams_max = 1
        if len(usable) < self._window:
            sources = sum([1 for peer in peers if peer.source and peer.mask])
            streams_max = -(-self._window // max(sources, 1))
        return [peer for peer in usable if peer.streams < streams_max]

    def _next_request(self, now_s: float) -> FetchChunk | None:
        """Request the rarest chunk of the peer that has just delivered, or else of the least loaded
        peer. Chunks that are not yet in this rack come first.

        A peer that has just delivered has a free upload slot; see ``upload_slots.py``. A peer that
        was busy and has not delivered yet ranks below the others.
        """
        wanted = self._wanted()
        if not wanted:
            return None
        elsewhere = self._wanted_elsewhere(wanted, now_s)
        last, self._last_source = self._last_source, None
        if last is not None and last.mask & (wanted if last.near else elsewhere):
            return self._ask_rarest(last, wanted if last.near else elsewhere, now_s)
        usable = self._usable(now_s, wanted, elsewhere)
        if not usable:
            return None
        if self._rack:
            usable = [peer for peer in usable if not peer.near] or usable
        random = self._rng.random
        loads = [peer.streams + (peer.busy and not peer.service_s) + random() for peer in usable]
        peer = usable[loads.index(min(loads))]
        return self._ask_rarest(peer, wanted if peer.near else elsewhere, now_s)

    def _fill_pipeline(self, stream: Stream, peer: PeerView, now_s: float) -> list[FetchChunk]:
        """Request the peer's rarest chunks until the stream has the peer's depth."""
        if not peer.source or peer.not_before_s > now_s:
            return []
        wanted = self._wanted() & peer.mask
        if wanted and not peer.near:
            wanted = self._wanted_elsewhere(wanted, now_s)
        requests = []
        while len(stream.requests) < peer.depth and (wanted := wanted & self._wanted()):
            requests.append(self._ask_rarest(peer, wanted, now_s, stream))
        return requests

    def _ask_rarest(
        self, peer: PeerView, wanted: int, now_s: float, stream: Stream | None = None
    ) -> FetchChunk:
        """Request a span around the rarest wanted chunk that the peer has."""
        chunk = self._picker.pick(wanted & peer.mask)
        assert chunk is not None, "the peer has no wanted chunk"
        count = self._span_length_of(peer)
        members = self.open_members
        if count > 1:
            if members is not None and members.unpacks:
                wanted &= members.block_of(chunk, SPAN_PACKS_MAX)
            chunk, count = span_around(chunk, wanted & peer.mask, count)

        for digests in self.older:  # an older copy has all of a span or none of it
            pairs = zip(
                digests[chunk : chunk + count], self._digests[chunk : chunk + count], strict=False
            )
            same = [old == new for old, new in pairs]
            if any(same) and not all(same):
                count = same.index(not same[0])
        while count > 1 and self.layout.run_bytes(chunk, count) > self._span_max_bytes:
            count -= 1  # the chunks of a group differ in size

        self._missing ^= range_mask(chunk, count)
        if members is not None:
            members.begin(range_mask(chunk, count))
        self._span_lengths[chunk] = count
        return self._ask(chunk, peer, now_s, stream)

    def _span_length_of(self, peer: PeerView) -> int:
        """The most chunks to request from this peer at once.

        A slow peer gets shorter spans. One that has failed may have missed a span's deadline.

        A short span takes longer per chunk, so a peer that was unlucky once would keep looking
        slow. So it may also take its share of ``SPAN_MAX_S``, which is less in a large torrent.
        """
        count = self.span_length if peer.spans and not peer.failures else 1
        if count > 1 and peer.service_s:
            usual_s = count * self._service_s
            allowed_s = max(SLOW_FACTOR * usual_s, SPAN_MAX_S / self._partners_most**2)
            count = min(count, int(min(allowed_s, SPAN_MAX_S) / peer.service_s))
        return max(count, 1)

    def _next_hedge(self, now_s: float) -> FetchChunk | None:
        """With nothing new to request, repeat the oldest overdue request at a second peer."""
        if self._missing & self._picker.available or self.hedges >= self._hedges_max:
            return None
        overdue_s = now_s - self._hedge_after_s()
        late = [
            (since_s, chunk)
            for since_s, chunk in self._asked_once()
            if since_s <= overdue_s or self._retried >> chunk & 1
        ]
        for since_s, chunk in sorted(late):
            asked, span = self._flights[chunk], self._span(chunk)
            others = [
                peer
                for peer in self._usable(now_s, span, span)
                if peer.address.node not in asked and peer.mask & span == span
                if peer.spans or span == 1 << chunk
                if since_s <= overdue_s or not peer.error
            ]
            if others:
                self.hedges += 1
                return self._ask(chunk, self._best(others), now_s)
        return None

    def _asked_once(self) -> list[tuple[float, int]]:
        """The candidates for a hedge: the incomplete spans that only one peer was asked for.

        Each is a pair: since when its stream has delivered nothing, and its first chunk.
        """
        return [
            (max(since_s, self._stream_of[chunk, node].free_since_s), chunk)
            for chunk, flights in self._flights.items()
            if len(flights) == 1 and self._span(chunk) & ~self.held
            for node, since_s in flights.items()
        ]

    def _hedge_after_s(self) -> float:
        return max(HEDGE_MIN_S, HEDGE_FACTOR * self._request_s)

    def _best(self, peers: Iterable[PeerView]) -> PeerView:
        """The peer that is expected to deliver first; ties are broken at random."""
        usual_s = self._service_s or 1.0
        random = self._rng.random
        return min(
            peers,
            key=lambda peer: (
                (peer.streams + 1) * (peer.service_s or usual_s) + 0.1 * usual_s * random()
            ),
        )

    def _ask(
        self, chunk: int, peer: PeerView, now_s: float, stream: Stream | None = None
    ) -> FetchChunk:
        """Request the span from ``chunk`` on, on ``stream`` or on a new one."""
        node, count = peer.address.node, self._span_lengths[chunk]
        if stream is None:
            number = next(each for each in range(self._streams_max) if each not in self._streams)
            stream = self._streams[number] = Stream(node, number)
            peer.streams += 1
        self._flights.setdefault(chunk, {})[node] = now_s
        self._stream_of[chunk, node] = stream
        stream.requests[chunk] = len(stream.requests) + 1
        if peer.error:
            self._retried |= self._span(chunk)
        if self._rack and not peer.near:
            self._bringing |= self._span(chunk) & ~self.held
        length_bytes = self.layout.run_bytes(chunk, count)
        return FetchChunk(
            self._version_id,
            chunk,
            length_bytes,
            b"".join(self._digests[chunk : chunk + count]),
            peer.address,
            self.held.bit_count(),
            deadline_s=DEADLINE_S * self._patience + length_bytes / DEADLINE_RATE_BYTES_PER_S,
            stall_s=STALL_S * self._patience,
            stream=stream.number,
        )

    def check(self) -> None:
        """Assert the invariant."""
        self._picker.check()
        self._rack.check()
        if self.open_members is not None:
            self.open_members.check()
        assert self._flights.keys() == self._span_lengths.keys(), "a request has no length"
        requested = 0
        for chunk in self._flights:
            assert not requested & self._span(chunk), "two spans overlap"
            requested |= self._span(chunk)
        assert not self._retried & ~requested, "a retry has no request"
        known = requested | self._announcer.fresh
        assert not self._bringing & ~known, (
            "an incoming chunk is neither in flight nor waiting to be announced"
        )
        for node, peer in self.peers.items():
            streams = sum(each.node == node for each in self._streams.values())
            assert peer.streams == streams, "a partner's streams are miscounted"
            assert peer.near == (node in self._rack), "a partner has moved to another rack"
            assert peer.turns == ALL or not peer.near, "announcements within the rack are delayed"
        flying = requested & ~self.held & ~self._reading
        assert not self.held & self._missing, "a held chunk is missing"
        assert not self.held & self._reading, "a held chunk is being read"
        assert not self._reading & self._missing, "a chunk being read is missing"
        assert not flying & self._missing, "a chunk in flight is missing"
        assert self.held | self._missing | self._reading | flying == self._full, "a chunk is lost"
        asked = {(chunk, node) for chunk, flights in self._flights.items() for node in flights}
        assert asked == set(self._stream_of), "a request has no stream"
        requests = {stream: len(stream.requests) for stream in self._streams.values()}
        assert Counter(self._stream_of.values()) == requests, "a stream's requests are miscounted"
        for chunk in chunks_in(self.held):
            assert self._digests[chunk] != UNKNOWN, "a held chunk without a digest"
        available = 0
        for peer in self.peers.values():
            available |= peer.mask if peer.source else 0
        assert available & ~self.held == self._picker.available, "the picker miscounts"
