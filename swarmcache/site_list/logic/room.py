"""Decides which pins of the site list give way to a listed path that lacks room.

Only pins count. Whatever else fills the disks can be evicted once its jobs have ended, so it never
costs a later path its copy.

Invariant: a later path gives way only if that lets the earlier one fit.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet

from msgspec import Struct

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.wire.directories import Need


class CapacityAndPins(Struct, frozen=True):
    """The capacity of a node's cache, and the size of the copies that each set of owners pins."""

    capacity: Size
    pinned: dict[frozenset[int], Size]

    def fits(self, size: Size, unpinned: AbstractSet[int]) -> bool:
        """Whether ``size`` would fit after the pins of the owners in ``unpinned`` were removed."""
        staying = (taken for owners, taken in self.pinned.items() if not owners <= unpinned)
        return sum(staying, size) - self.capacity == NOTHING


def giving_way(
    room: CapacityAndPins, need: Need, owner: int, later: Sequence[int]
) -> frozenset[int]:
    """The owners whose pins must go, so that ``owner`` gets the current version of its path.

    ``later``: the owners of the paths that follow it, in the order of the list.
    """
    whole = Size(*need.whole)
    going = {owner, *later}
    if room.fits(whole, going):
        for other in later:
            if room.fits(whole, going - {other}):
                going.remove(other)
        if need.growth is not None and room.fits(Size(*need.growth), going - {owner}):
            going.remove(owner)
    else:
        going = {owner}

    return frozenset().union(*room.pinned) & going
