"""What a download knows of each chunk: its state, its holders and its digest.

Sets of chunks are bit masks.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from random import Random

from swarmcache.chunks import DIGEST_BYTES, chunks_in, full_mask, range_mask, split_digests
from swarmcache.engine.logic.node.torrenting.chunk_picker import ChunkPicker
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.values.ids import NO_DIGEST, Digest


class Availability:
    """Which partner of a download has which chunk, and the digest that each chunk must have.

    The first digest announced for a chunk holds until all its announcers are gone. A partner with a
    different digest does not count as a holder.

    Invariant: the picker counts the chunks that trusted partners have and this node does not; every
    held chunk has a digest.
    """

    def __init__(
        self, chunk_count: int, chunks: ChunkStates, peers: dict[str, PeerView], rng: Random
    ) -> None:
        self.digests = [NO_DIGEST] * chunk_count  # until a partner announces it
        self.picker = ChunkPicker(chunk_count, rng)
        self.conflicts = 0  # how many announced chunks had a wrong digest or number
        self._chunk_count = chunk_count
        self._chunks = chunks
        self._peers = peers

    def unreachable(self, now_s: float) -> int:
        """The missing chunks that no usable partner has."""
        reach = 0
        for peer in self._peers.values():
            if peer.source and peer.not_before_s <= now_s:
                reach |= peer.mask
        return self._chunks.missing & ~reach

    def stranded(self, *, trust_untried: bool, bypassed: Collection[str] = ()) -> int:
        """The chunks that are neither held, being read nor offered by a responsive peer.

        With ``trust_untried``, every peer counts as responsive until a request to it fails. The
        ``bypassed`` peers never do.
        """
        stranded = self._chunks.full & ~self._chunks.held & ~self._chunks.reading
        for node, peer in self._peers.items():
            if node in bypassed:
                continue
            if peer.source and (peer.responsive or (trust_untried and not peer.error)):
                stranded &= ~peer.mask
        return stranded

    def is_complete(self, node: str) -> bool:
        """Whether this partner holds every chunk."""
        peer = self._peers.get(node)
        return peer is not None and (peer.complete or peer.mask == self._chunks.full)

    def all_complete(self) -> bool:
        """Whether every partner holds every chunk."""
        return all(map(self.is_complete, self._peers))

    def add(self, peer: PeerView, chunks: Sequence[int], digests: bytes) -> int:
        """Count a peer as a holder of these chunks; ``digests`` are in their order.

        Returns those that it was not known to have, and that have the expected digest.
        """
        mask = self._accept_run(peer, chunks, digests) or self._accept_each(peer, chunks, digests)
        mask &= ~peer.mask
        peer.mask |= mask
        lacking = mask & ~self._chunks.held
        if lacking and peer.source:
            self.picker.add(lacking)
        return mask

    def _accept_run(self, peer: PeerView, chunks: Sequence[int], digests: bytes) -> int:
        """The fast path of ``_accept_each``, for consecutive chunks whose digests are all as
        expected or all new. Returns 0 for any others."""
        count = len(chunks)
        if count < 2 or len(digests) != count * DIGEST_BYTES:
            return 0
        first, end = chunks[0], chunks[0] + count
        if chunks != list(range(first, end)):
            return 0

        known = self.digests[first:end]
        if peer.source and known.count(NO_DIGEST) == count:
            self.digests[first:end] = split_digests(digests)
        elif b"".join(known) != digests:
            return 0
        return range_mask(first, count)

    def _accept_each(self, peer: PeerView, chunks: Sequence[int], digests: bytes) -> int:
        """Learn the digests that are new, and return the chunks that have the expected one."""
        known = self.digests
        mask = 0
        start = 0
        for chunk in chunks:
            digest = digests[start : start + DIGEST_BYTES]
            start += DIGEST_BYTES
            if chunk >= self._chunk_count:
                self.conflicts += 1
            elif known[chunk] == digest:
                mask |= 1 << chunk
            elif known[chunk] == NO_DIGEST and peer.source:
                known[chunk] = Digest(digest)
                mask |= 1 << chunk
            else:
                self.conflicts += 1
        return mask

    def remove(self, peer: PeerView, chunks: int) -> None:
        """Stop counting a peer as a holder of these chunks."""
        chunks &= peer.mask
        peer.mask ^= chunks
        if peer.source:
            self.picker.remove(chunks & ~self._chunks.held)
            self.forget_digests(chunks)

    def distrust(self, peer: PeerView) -> None:
        """Stop counting a peer as a holder, now and later."""
        self.remove(peer, peer.mask)
        peer.source = False

    def discard_announcements(self, node: str) -> bool:
        """Discard a partner's announcements. Returns whether there were any: those chunks were
        never announced to it."""
        peer = self._peers[node]
        has_announced = peer.complete or peer.mask != 0
        if has_announced:
            self.remove(peer, peer.mask)
            peer.complete = False
        return has_announced

    def mark_complete(self, node: str) -> None:
        """A partner has announced that it holds every chunk."""
        if node in self._peers:
            self._peers[node].complete = True

    def stop_counting(self, chunks: int) -> int:
        """This node now holds these chunks. Returns those that a trusted partner has too."""
        offered = chunks & self.picker.available
        self.picker.forget(offered)
        return offered

    def restore_digests(self, digests: dict[int, Digest]) -> None:
        """Take the digests of the chunks that an earlier attempt left on disk."""
        for chunk, digest in digests.items():
            self.digests[chunk] = digest

    def set_digests(self, digests: Mapping[int, Digest]) -> None:
        """Override what peers have announced with the digests of the source."""
        for chunk, digest in digests.items():
            if self.digests[chunk] not in (NO_DIGEST, digest):
                self.conflicts += 1
                for peer in self._peers.values():
                    self.remove(peer, 1 << chunk)
            self.digests[chunk] = digest

    def forget_digests(self, chunks: int) -> None:
        """Forget the digests of those chunks that are missing and have lost all announcers."""
        for chunk in chunks_in(chunks & ~self.picker.available & self._chunks.missing):
            self.digests[chunk] = NO_DIGEST

    def check(self) -> None:
        """Assert the invariant."""
        self.picker.check()
        held = self._chunks.held
        for chunk in chunks_in(held):
            assert self.digests[chunk] != NO_DIGEST, "a held chunk without a digest"

        available = 0
        for peer in self._peers.values():
            available |= peer.mask if peer.source else 0
        assert available & ~held == self.picker.available, "the picker miscounts"


class ChunkStates:
    """The state of each chunk of one download.

    A chunk is missing, in flight (requested from one or more peers), being read (in a range leased
    to this node) or held (on disk and verified). The chunks of a group take memory as soon as they
    are no longer missing, so every change of state is passed on to ``OpenMembers``.

    Invariant: every chunk is in exactly one of the four states.
    """

    def __init__(self, chunk_count: int, open_members: OpenMembers | None) -> None:
        self.full = full_mask(chunk_count)
        self.missing = self.full
        self.reading = 0
        self.held = 0
        self._open_members = open_members

    def wanted(self, offered: int) -> int:
        """Those of the ``offered`` chunks that are missing, and for which there is memory."""
        offered &= self.missing
        return offered if self._open_members is None else self._open_members.allowed(offered)

    def request_begins(self, chunks: int) -> None:
        """These missing chunks are in flight."""
        self.missing ^= chunks
        if self._open_members is not None:
            self._open_members.begin(chunks)

    def request_ends(self, chunks: int) -> int:
        """These chunks are no longer in flight. Returns those that are missing again."""
        chunks &= ~(self.held | self.reading)
        if chunks:
            self._miss_again(chunks)
        return chunks

    def read_begins(self, chunks: int) -> None:
        """Those of these chunks that are missing are being read."""
        chunks &= self.missing
        self.missing ^= chunks
        self.reading |= chunks
        members = self._open_members
        if members is not None and members.unpacks:  # files are read gradually
            members.begin(chunks)

    def read_ends(self, chunks: int) -> int:
        """These chunks are no longer being read. Returns those that are missing again."""
        chunks &= self.reading
        self.reading ^= chunks
        self._miss_again(chunks)
        return chunks

    def hold(self, chunks: int) -> int:
        """These chunks are on disk. Returns those that are new."""
        new = chunks & ~self.held
        self.held |= new
        self.missing &= ~new
        self.reading &= ~new
        if self._open_members is not None:
            self._open_members.arrived(new, self.held)
        return new

    def check(self, requested: int) -> None:
        """Assert the invariant, given the chunks of all outstanding requests."""
        flying = requested & ~self.held & ~self.reading
        assert not self.held & self.missing, "a held chunk is missing"
        assert not self.held & self.reading, "a held chunk is being read"
        assert not self.reading & self.missing, "a chunk being read is missing"
        assert not flying & self.missing, "a chunk in flight is missing"
        assert self.held | self.missing | self.reading | flying == self.full, "a chunk is lost"
        if self._open_members is not None:
            self._open_members.check()

    def _miss_again(self, chunks: int) -> None:
        self.missing |= chunks
        if self._open_members is not None:
            self._open_members.cancel(chunks)
