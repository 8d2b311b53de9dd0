"""What a download tells its partners, in ``Have`` messages. Sets of chunks are bit masks.

All partners hear of the chunks that it holds, at the times that ``announcer.py`` chooses. Those in
its rack also hear of the chunks that it *brings*: fetches from other racks (``rack_view.py``).

Announcements omit what the receiver has, so completeness cannot be inferred from them. A complete
node therefore says so, and connections between complete nodes close.

Invariant: a chunk that is being brought is in flight, or waits to be announced.
"""

from __future__ import annotations

from random import Random

from swarmcache.chunks import ChunkLayout, chunks_in
from swarmcache.engine.logic.node.events import SendToPeer
from swarmcache.engine.logic.node.torrenting.announcer import Announcer
from swarmcache.engine.logic.node.torrenting.peer_view import ALL, PeerView
from swarmcache.engine.wire.control import HAVE_CHUNKS_MAX, Have
from swarmcache.values.ids import Digest, VersionId


class Announcements:
    """The announcements of one download to its ``peers``.

    ``digests``: those of its chunks, which ``Availability`` keeps. ``rack``: this node's rack.
    """

    def __init__(
        self,
        version_id: VersionId,
        layout: ChunkLayout,
        digests: list[Digest],
        peers: dict[str, PeerView],
        rack: str,
        rng: Random,
    ) -> None:
        self._version_id = version_id
        self._layout = layout
        self._digests = digests
        self._peers = peers
        self._rack = rack
        self._announcer = Announcer(peers, rng)
        self._bringing = 0
        self._told_bringing = 0  # ``_bringing``, as this rack was last told

    def partners_changed(self, rack: str) -> None:
        """A partner with this rack label has come or gone."""
        if rack and rack != self._rack:
            self._announcer.divide_chunks(rack, self._layout.chunk_count)

    def greet(self, peer: PeerView, held: int, *, first: bool, again: bool) -> list[SendToPeer]:
        """Announce all held chunks to a partner. ``first`` and ``again`` are those of ``Have``."""
        peer.announced = held & ~self._announcer.fresh
        haves = self._haves(peer.announced)
        haves[0].again, haves[0].first = again, first
        return [SendToPeer(peer.address.node, have) for have in haves]

    def bring(self, chunks: int) -> None:
        """These chunks have been requested from another rack."""
        self._bringing |= chunks

    def stop_bringing(self, chunks: int) -> None:
        """The requests for these chunks have ended without them."""
        self._bringing &= ~chunks

    def add(self, chunks: int, *, offered: int) -> None:
        """Queue the announcement of new chunks. ``offered``: those that a partner has too."""
        if not self._peers:
            self._bringing &= ~chunks  # a new partner gets the full list anyway
        else:
            only_here = chunks & (self._bringing | ~offered)  # in the rack, or among the partners
            self._announcer.add(chunks, urgent=only_here)

    def take_due(self, held: int, request_s: float, now_s: float) -> list[SendToPeer]:
        """The announcements to send now. ``request_s``: how long a request takes, or 0."""
        messages = self._tell_rack() if self._bringing != self._told_bringing else []
        announcer = self._announcer
        if now_s < announcer.wake_at_s():
            return messages

        self._bringing &= ~announcer.fresh  # announced chunks are no longer incoming
        self._told_bringing &= ~announcer.fresh
        haves: dict[int, list[Have]] = {}
        for peer, chunks in announcer.take_round(held, request_s, now_s):
            if chunks not in haves:
                haves[chunks] = self._haves(chunks)
            messages += [SendToPeer(peer.address.node, have) for have in haves[chunks]]
        return messages

    def wake_at_s(self) -> float:
        """When the next announcements are due; infinite if all partners are up to date."""
        return self._announcer.wake_at_s()

    def check(self, requested: int) -> None:
        """Assert the invariant, given the chunks of all outstanding requests."""
        known = requested | self._announcer.fresh
        assert not self._bringing & ~known, (
            "an incoming chunk is neither in flight nor waiting to be announced"
        )
        for peer in self._peers.values():
            assert peer.allotted == ALL or not peer.near, "announcements in the rack are delayed"

    def _haves(self, mask: int) -> list[Have]:
        """The messages that announce these chunks; one empty message if there are none."""
        chunks = chunks_in(mask)
        return [
            Have(
                self._version_id,
                part,
                b"".join([self._digests[chunk] for chunk in part]),
                chunk_size_bytes=self._layout.chunk_size_bytes,
            )
            for start in range(0, max(len(chunks), 1), HAVE_CHUNKS_MAX)
            for part in (chunks[start : start + HAVE_CHUNKS_MAX],)
        ]

    def _tell_rack(self) -> list[SendToPeer]:
        """Announce to this rack the chunks that this node is fetching from other racks."""
        self._told_bringing = self._bringing
        have = Have(self._version_id, [], b"", coming=chunks_in(self._bringing))
        return [SendToPeer(node, have) for node, peer in self._peers.items() if peer.near]
