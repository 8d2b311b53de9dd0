"""Converts gossip membership records for ``status`` and for prefetch placement."""

from __future__ import annotations

from collections.abc import Iterable

from swarmcache.engine.wire import status as doc
from swarmcache.membership.logic.gossip.members import MemberRecord
from swarmcache.membership.logic.gossip.records import DiskHealth, MemberState
from swarmcache.tools.logic.placement import KnownNode

_TROUBLES = {DiskHealth.FULL: "its cache is full", DiskHealth.SICK: "its disk fails"}
_STATE_TROUBLES = {
    MemberState.SUSPECT: "it does not answer",
    MemberState.DEAD: "it is dead",
    MemberState.LEFT: "it was shut down",
}


def member_fields(members: Iterable[MemberRecord], now_s: float) -> list[doc.Member]:
    """The ``status`` rows of all members with a known address, sorted by address."""
    found: list[doc.Member] = []
    for member in members:
        profile, status = member.profile, member.status
        if profile is None:
            continue
        disk = status if status is not None and status.measured else None
        found.append(
            {
                "node": profile.address.node,
                "data_port": profile.address.data_port,
                "name": profile.address.name,
                "state": member.state.name.lower(),
                "age_s": round(member.age_s(now_s), 1),
                "rack": profile.rack,
                "version": profile.version,
                "capacity_bytes": profile.capacity_bytes,
                "disk": None if disk is None else disk.disk.name.lower(),
                "free_bytes": None if disk is None else disk.free_bytes,
                "used_bytes": None if disk is None else disk.used_bytes,
                "pinned_bytes": None if disk is None else disk.pinned_bytes,
                "uploads": None if status is None else status.uploads,
                "downloads": None if status is None else status.downloads,
                "standing_in": status is not None and status.is_acting,
            }
        )
    return sorted(found, key=lambda each: each["node"])


def known_nodes(members: Iterable[MemberRecord]) -> list[KnownNode]:
    """The members as candidates for placement. Free space is unknown until a disk is measured."""
    found = []
    for member in members:
        if member.profile is None:
            continue
        address, status = member.profile.address, member.status
        trouble = _STATE_TROUBLES.get(member.state, "")
        if status is None or not status.measured:
            found.append(KnownNode(address.node, address.name or address.node, trouble=trouble))
            continue
        found.append(
            KnownNode(
                address.node,
                address.name or address.node,
                status.free_bytes,
                status.used_bytes,
                trouble or _TROUBLES.get(status.disk, ""),
            )
        )
    return found
