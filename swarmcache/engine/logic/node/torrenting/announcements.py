"""What a download tells its partners, in ``Have`` messages. Sets of chunks are bit masks.

All partners hear of the chunks that it holds, at the times that the ``Announcer`` chooses. Those
in its rack also hear of the chunks that it *brings*: fetches from other racks (``pickers.py``).

Announcements omit what the receiver has, so completeness cannot be inferred from them. A complete
node therefore says so, and connections between complete nodes close.

Invariant: a chunk that is being brought is in flight, or waits to be announced.
"""

from __future__ import annotations

import math
from random import Random

from swarmcache.chunks import ChunkLayout, chunks_in
from swarmcache.engine.logic.node.events import SendToPeer
from swarmcache.engine.logic.node.torrenting.peer_view import ALL, PeerView
from swarmcache.engine.wire.control import HAVE_CHUNKS_MAX, Have
from swarmcache.values.ids import Digest, VersionId

FANOUT = 4
# The least time between two rounds. Spans that arrive meanwhile share the next.
ANNOUNCE_INTERVAL_S = 0.005
# Without new spans, rounds go on at this fraction of a request's time: half of their usual rate.
IDLE_ROUND_FRACTION = 0.5
DELAY_MAX_S = 0.3  # well below the second after which a partner reports chunks as missing
STAGGER_S = 0.1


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


class Announcer:
    """Decides when a download announces which chunks to which of its ``peers``.

    A node can upload to only a few partners at a time. So each span that arrives starts a *round*,
    in which the ``FANOUT`` partners that have waited longest hear of everything that is new to
    them. The messages per span thus do not grow with the partners. A chunk that no partner has is
    *urgent*, and goes to all at once; that happens about once per chunk in the whole torrent.

    The partners in another rack divide the chunks among them, so that they need not agree on which
    of them fetches one. Each hears of the others' chunks a little later, in case that one does not.

    Invariant: a partner that lacks a held chunk hears of it within ``DELAY_MAX_S``, or in another
    rack ``STAGGER_S`` later.
    """

    def __init__(self, peers: dict[str, PeerView], rng: Random) -> None:
        self.fresh = 0  # the chunks that have arrived since the last round
        self._peers = peers
        self._rng = rng
        self._urgent = 0
        self._round_s = -math.inf
        self._next_round_s = math.inf  # for the partners that the last round has left out
        self._staggers = False
        self._staggered = 0  # the chunks of which only one partner per other rack hears
        self._stagger_ends_s = math.inf

    def add(self, chunks: int, *, urgent: int) -> None:
        """These chunks have arrived. All partners are to hear of the ``urgent`` ones at once."""
        self.fresh |= chunks
        self._urgent |= urgent

    def divide_chunks(self, rack: str, chunk_count: int) -> None:
        """Divide the chunks among the partners in another rack, round-robin.

        Of two partners, one hears first of chunks 0, 2, 4, and the other of 1, 3, 5.
        """
        others = sorted(node for node, peer in self._peers.items() if peer.address.rack == rack)
        # One bit in every group of len(others) bits: all ones, divided by one group of ones.
        groups = -(-chunk_count // max(len(others), 1))
        every = ((1 << len(others) * groups) - 1) // ((1 << len(others)) - 1) if others else 0
        for position, node in enumerate(others):
            self._peers[node].allotted = every << position if len(others) > 1 else ALL
        self._staggers = any(peer.allotted != ALL for peer in self._peers.values())

    def wake_at_s(self) -> float:
        """When the next round is due; infinite if all partners are up to date."""
        earliest_s = self._round_s + ANNOUNCE_INTERVAL_S
        if self.fresh:
            return earliest_s
        return max(earliest_s, min(self._next_round_s, self._stagger_ends_s))

    def take_round(self, held: int, request_s: float, now_s: float) -> list[tuple[PeerView, int]]:
        """The partners to tell now, each with its chunks. At an infinite time, all of them.

        ``request_s``: how long a request of this download takes, or 0.
        """
        self._advance_stagger(now_s)
        self._round_s = now_s
        self._next_round_s = math.inf

        chosen: list[tuple[PeerView, int]] = []
        for since_s, _, peer, chunks in self._waiting(held, now_s):
            deadline_s = since_s + DELAY_MAX_S
            if len(chosen) < FANOUT or chunks & self._urgent or now_s >= deadline_s:
                peer.announced |= chunks
                peer.waiting_since_s = math.inf
                chosen.append((peer, chunks))
            elif self._next_round_s == math.inf:
                self._next_round_s = min(deadline_s, now_s + IDLE_ROUND_FRACTION * request_s)

        self.fresh = self._urgent = 0
        return chosen

    def _advance_stagger(self, now_s: float) -> None:
        """Limit fresh chunks to one partner per other rack, and lift that limit when due."""
        if self._staggers and self.fresh:
            self._staggered |= self.fresh
            self._stagger_ends_s = min(self._stagger_ends_s, now_s + STAGGER_S)
        if now_s >= self._stagger_ends_s:
            self._staggered = 0
            self._stagger_ends_s = math.inf

    def _waiting(self, held: int, now_s: float) -> list[tuple[float, float, PeerView, int]]:
        """The partners with chunks to hear of, as (waiting since, tie-breaker, peer, chunks).

        The longest wait comes first. Ties are broken at random, or the oldest partners would
        fill each other's upload slots.
        """
        waiting = []
        for peer in self._peers.values():
            chunks = held & ~(peer.mask | peer.announced)
            if self._staggered:
                chunks &= peer.allotted | ~self._staggered
            if chunks:
                peer.waiting_since_s = min(peer.waiting_since_s, now_s)
                waiting.append((peer.waiting_since_s, self._rng.random(), peer, chunks))
            else:
                peer.waiting_since_s = math.inf
        waiting.sort(key=lambda entry: entry[:2])
        return waiting
