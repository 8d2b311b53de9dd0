"""Partner selection: the overlay graph of one torrent. ``TrackerTorrents`` notifies the nodes.

A small torrent is a full mesh. In a large one a new member gets random partners. If its rack is
known, most are in that rack and a few in others: biased peer selection keeps torrents as fast
and most traffic local (Bindal et al., ICDCS 2006). A member without a rack label is alone in its
rack. It uses only a part of its limit, and keeps the rest in reserve for when it stalls. A node
with many downloads, such as the shards of a directory, gets the same few partners in each.

With a ``peers_max`` of 40 and no rack labels, a member's limit is 24. The first 13 members form a
full mesh, and each later one starts with 6 partners.

A partner is *near* if it is in the member's rack, and otherwise *far*.

Invariants: the partner relation is symmetric and irreflexive; ``racks`` lists each labelled
member under its label.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain
from random import Random

from msgspec import Struct, field

# A new member gets ``peers_max / FAR_DIVISOR`` partners in other racks. A few suffice to bring one
# copy into each rack, and a larger number tolerates more failures.
FAR_DIVISOR = 10
# The part of ``peers_max`` that a member without a rack label uses. More partners cost connections
# and hardly speed up a crowd. A rack needs the rest for its full mesh.
ACTIVE_FRACTION = 0.6
# A node with more downloads than this fills its link even if each of them has one source. It then
# gets ``FEW_PARTNERS`` per torrent, since each partner costs messages in every torrent.
DOWNLOADS_WITH_ALL_PARTNERS = 4
FEW_PARTNERS = 3


class Position(Struct):
    """A member's place in the graph."""

    rack: str  # its rack label; empty if it has none
    partners: set[str] = field(default_factory=set)
    far: int = 0  # how many of its partners are in other racks


class PartnerGraph:
    """The graph. ``peers_max`` limits the degree of each member."""

    def __init__(self, rng: Random, peers_max: int) -> None:
        self._rng = rng
        self._peers_max = peers_max
        self._active_max = math.ceil(ACTIVE_FRACTION * peers_max)
        self._near_wanted = math.ceil(peers_max / 4)  # for a new member of a large rack
        self._far_wanted = math.ceil(peers_max / FAR_DIVISOR)
        self._draws_max = 8 * peers_max  # ends a random search among members that are mostly full
        self._positions: dict[str, Position] = {}
        self._racks: dict[str, list[str]] = {}

    @property
    def racks(self) -> Mapping[str, Sequence[str]]:
        """The members of each labelled rack."""
        return self._racks

    def rack_of(self, name: str) -> str:
        """A member's rack label, or the empty string."""
        return self._positions[name].rack

    def of(self, name: str) -> AbstractSet[str]:
        return self._positions[name].partners

    def add(self, name: str, rack: str) -> None:
        """Add a member without partners."""
        self._positions[name] = Position(rack)
        if rack:
            self._racks.setdefault(rack, []).append(name)

    def remove(self, name: str) -> list[str]:
        """Remove a member and return its former partners."""
        gone = self._positions.pop(name)
        for other in gone.partners:
            position = self._positions[other]
            position.partners.discard(name)
            position.far -= self._are_far(gone, position)
        if gone.rack:
            self._racks[gone.rack].remove(name)
            if not self._racks[gone.rack]:
                del self._racks[gone.rack]
        return sorted(gone.partners)

    def link(self, name: str, other: str) -> None:
        """Make two members partners."""
        one, two = self._positions[name], self._positions[other]
        if other not in one.partners:
            one.partners.add(other)
            two.partners.add(name)
            far = self._are_far(one, two)
            one.far += far
            two.far += far

    def lacks(self, name: str) -> bool:
        """Whether a member of a large torrent has too few partners, in total or in other racks."""
        position = self._positions[name]
        partners_min = self._limit(position) // 4
        if len(self._positions) <= partners_min:
            return False

        far_members = len(self._positions) - self._rack_size(position)
        far_min = min(self._far_wanted, far_members)
        return len(position.partners) < partners_min or position.far < far_min

    def choose(
        self, name: str, members: Sequence[str], familiar: Iterable[str] = (), downloads: int = 1
    ) -> list[str]:
        """Choose new partners for ``name`` among ``members``, the whole torrent.

        The ``familiar`` nodes come first, because it probably has connections to them.
        ``downloads``: how many it has, in all torrents.

        Existing members must keep spare capacity for later ones, or the graph would split into
        components. With a quarter of the limit per new member, a member is full only when the
        torrent has grown twentyfold (e cubed) since it joined.
        """
        position = self._positions[name]
        present = (other for other in familiar if other in self._positions)
        drawn = chain(present, self._drawn(members, self._draws_max))
        limit = self._limit(position)

        if downloads > DOWNLOADS_WITH_ALL_PARTNERS and not position.rack:
            return self._pick(name, drawn, min(FEW_PARTNERS, limit) - len(position.partners))
        if len(members) - 1 <= limit // 2:  # a small torrent: full mesh
            return self._pick(name, members, limit - len(position.partners))

        # A large torrent: fill a quarter of the limit, from the member's own rack first.
        near = self._choose_near(name, position)
        far_count = math.ceil(limit / 4) - len(position.partners) - len(near)
        if self._rack_size(position) > 1:  # near partners alone would isolate the rack
            far_count = max(far_count, self._far_wanted - position.far)

        far = (other for other in drawn if self._are_far(position, self._positions[other]))
        return near + self._pick(name, far, max(far_count, 0))

    def choose_one(self, name: str, members: Sequence[str]) -> list[str]:
        """Choose one more partner at random, or none if the member is full."""
        if len(self._positions[name].partners) >= self._peers_max:
            return []
        return self._pick(name, self._drawn(members, self._draws_max), 1)

    def _choose_near(self, name: str, position: Position) -> list[str]:
        """Choose partners in the member's rack: all of a small rack, or some at random."""
        rack = self._racks.get(position.rack, [])
        if len(rack) - 1 <= self._peers_max // 2:
            return self._pick(name, rack, self._peers_max)

        near_count = len(position.partners) - position.far
        count = self._near_wanted - near_count
        return self._pick(name, self._drawn(rack, self._draws_max), max(count, 0))

    def _pick(self, name: str, candidates: Iterable[str], count: int) -> list[str]:
        """The first ``count`` candidates that have spare capacity and are not partners yet."""
        position = self._positions[name]
        chosen: dict[str, None] = {}
        for other in candidates:
            if len(chosen) >= count:
                break
            taken = other == name or other in position.partners
            if not taken and self._has_capacity(self._positions[other], position):
                chosen[other] = None
        return list(chosen)

    def _has_capacity(self, position: Position, other: Position) -> bool:
        """Whether the member at ``position`` can take ``other`` as a further partner.

        A member with a rack label reserves capacity both for its own rack and for others.
        """
        degree = len(position.partners)
        if degree >= self._limit(position):
            return False
        if not position.rack:
            return True

        if self._are_far(position, other):
            is_alone = self._rack_size(position) == 1
            reserved_for_near = self._near_wanted if is_alone else self._peers_max // 2
            return position.far < self._peers_max - reserved_for_near

        near_count = degree - position.far
        return near_count < self._peers_max - self._far_wanted

    def _limit(self, position: Position) -> int:
        """The most partners of a member that has not stalled."""
        return self._peers_max if position.rack else self._active_max

    def _rack_size(self, position: Position) -> int:
        return len(self._racks[position.rack]) if position.rack else 1

    @staticmethod
    def _are_far(one: Position, two: Position) -> bool:
        return not one.rack or one.rack != two.rack

    def _drawn(self, names: Sequence[str], tries: int) -> Iterator[str]:
        """Draw names at random, with replacement."""
        for _ in range(tries):
            yield names[int(self._rng.random() * len(names))]

    def check(self) -> None:
        """Assert the invariants."""
        for name, position in self._positions.items():
            assert name not in position.partners, "a node is its own partner"
            far = 0
            for other in position.partners:
                assert name in self._positions[other].partners, "partners on one side only"
                far += self._are_far(position, self._positions[other])
            assert far == position.far, "partners in other racks miscounted"
        listed = {rack: set(names) for rack, names in self._racks.items()}
        expected: dict[str, set[str]] = {}
        for name, position in self._positions.items():
            if position.rack:
                expected.setdefault(position.rack, set()).add(name)
        assert listed == expected, "a member is listed under the wrong rack"
