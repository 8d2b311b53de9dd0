"""The choice of the span that a download requests from a given peer."""

from __future__ import annotations

from swarmcache.chunks import ChunkLayout, range_mask
from swarmcache.engine.logic.node.torrenting.availability import Availability
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers
from swarmcache.engine.logic.node.torrenting.pace import Pace
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.spans import SPAN_PACKS_MAX, span_around
from swarmcache.engine.logic.node.torrenting.window import Span
from swarmcache.values.ids import Digest


class SpanPicker:
    """Picks the spans of one download."""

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

        while count > 1 and self._layout.run_bytes(first, count) > self._pace.span_max_bytes:
            count -= 1  # the chunks of a group differ in size
        return count
