"""Status rows and placement candidates from gossip membership."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip.members import MemberRecord
from swarmcache.membership.logic.gossip.records import (
    DiskHealth,
    MemberState,
    NodeProfile,
    NodeStatus,
)
from swarmcache.tools.logic.members import known_nodes, member_fields
from swarmcache.tools.logic.placement import KnownNode

PROFILE = NodeProfile(NodeAddress("b:7381", 7382, "b"), "rack 1", "1.2", 900)
STATUS = NodeStatus(500, 300, 20, 3, 1)
MEMBER = MemberRecord(PROFILE, STATUS, MemberState.ALIVE, 40.0)


def test_members_are_listed_by_address_with_their_age() -> None:
    other = replace(MEMBER, profile=replace(PROFILE, address=NodeAddress("a:7381", 1)))

    first, second = member_fields([MEMBER, other], 42.34)

    assert first["node"] == "a:7381"
    assert second == {
        "node": "b:7381",
        "data_port": 7382,
        "name": "b",
        "state": "alive",
        "age_s": 2.3,
        "rack": "rack 1",
        "version": "1.2",
        "capacity_bytes": 900,
        "disk": "ok",
        "free_bytes": 500,
        "used_bytes": 300,
        "pinned_bytes": 20,
        "uploads": 3,
        "downloads": 1,
        "standing_in": False,
    }


def test_a_member_without_status_has_no_metrics_and_one_without_address_no_row() -> None:
    silent, nameless = replace(MEMBER, status=None), replace(MEMBER, profile=None)

    (sent,) = member_fields([silent, nameless], 50.0)

    assert (sent["disk"], sent["free_bytes"], sent["uploads"]) == (None, None, None)
    assert known_nodes([silent, nameless]) == [KnownNode("b:7381", "b")]


@pytest.mark.parametrize("standing_in", [False, True])
def test_an_unmeasured_disk_has_unknown_usage(standing_in: bool) -> None:
    """Unknown free space must not be taken for a full disk."""
    fresh = replace(MEMBER, status=NodeStatus(uploads=1, is_acting=standing_in))

    (sent,) = member_fields([fresh], 50.0)
    assert (sent["disk"], sent["free_bytes"], sent["used_bytes"]) == (None, None, None)
    assert (sent["uploads"], sent["standing_in"]) == (1, standing_in)
    (known,) = known_nodes([fresh])

    assert known == KnownNode("b:7381", "b")
    assert known.lacking_room(1000).trouble == ""


@pytest.mark.parametrize(
    ("state", "disk", "trouble"),
    [
        (MemberState.ALIVE, DiskHealth.OK, ""),
        (MemberState.ALIVE, DiskHealth.FULL, "its cache is full"),
        (MemberState.ALIVE, DiskHealth.SICK, "its disk fails"),
        (MemberState.SUSPECT, DiskHealth.OK, "it does not answer"),
        (MemberState.DEAD, DiskHealth.SICK, "it is dead"),
        (MemberState.LEFT, DiskHealth.OK, "it was shut down"),
    ],
)
def test_an_unhealthy_member_is_no_candidate(
    state: MemberState, disk: DiskHealth, trouble: str
) -> None:
    member = replace(MEMBER, state=state, status=replace(STATUS, disk=disk))

    assert known_nodes([member]) == [KnownNode("b:7381", "b", 500, 300, trouble)]
