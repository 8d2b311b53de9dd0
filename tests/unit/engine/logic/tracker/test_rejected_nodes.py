"""How long the tracker lists a daemon that it has rejected."""

from __future__ import annotations

import pytest

from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.errors import EncryptionMismatch, TurnedAway


@pytest.mark.parametrize(("cause", "listed"), [(EncryptionMismatch, []), (TurnedAway, ["a:1"])])
def test_a_rejection_for_encryption_ends_when_the_node_registers(cause, listed):
    nodes = TrackerNodes()
    nodes.remember_rejected("a:1", cause("why"), 0.0)

    nodes.add(Node(1, NodeAddress("a:1", 2), 1.0, 1.0, 1.0, disk=None))

    assert [name for name, _ in nodes.rejected(1.0)] == listed
