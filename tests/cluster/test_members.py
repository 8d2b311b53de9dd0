"""Membership as seen by all hosts of a cluster, also without a tracker."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from testbed.box import Box, Host, wait_until
from tests.support.swarm_helpers import PATIENCE_S, Swarm

pytestmark = [pytest.mark.box, pytest.mark.slow]

DEAD_S_MAX = 10.0
# A partitioned host may return and gets more time. One that has returned must be contacted first.
SILENT_S_MAX = 30.0
HEALED_S_MAX = 30.0
# With eight nodes, each publishes its status every few seconds.
NEWS_S_MAX = 20.0


def members(swarm: Swarm, node: Host) -> dict[str, dict[str, Any]]:
    """A node's view of all nodes, by address."""
    return {each["node"]: each for each in swarm.status(node)["members"]}


def seconds_until(
    swarm: Swarm, nodes: Iterable[Host], subjects: Iterable[Host], state: str, limit_s: float
) -> float:
    """The time until all these nodes see the other ``subjects`` in this state."""
    began_s = time.monotonic()
    pairs = [(node, subject) for node in nodes for subject in subjects if node is not subject]

    def believed() -> bool:
        while pairs:
            node, subject = pairs[0]
            known = members(swarm, node).get(swarm.node_id(subject))
            if known is None or known["state"] != state:
                return False
            del pairs[0]
        return True

    wait_until(believed, limit_s, f"all nodes to see {[*subjects]} as {state}")
    return time.monotonic() - began_s


def wait_for_news(swarm: Swarm, node: Host, subjects: Iterable[Host]) -> None:
    """Wait until this node has a new record of each of these."""
    began_s = time.monotonic()

    def heard() -> bool:
        since_s = time.monotonic() - began_s
        found = members(swarm, node)
        return all(found[swarm.node_id(each)]["age_s"] < since_s for each in subjects)

    wait_until(heard, NEWS_S_MAX, f"news of {[*subjects]} at {node}")


def test_deaths_and_rejoins_are_seen_also_without_a_tracker(
    tmp_path: Path,
) -> None:
    with Box(hosts=8, directory=tmp_path) as box:
        swarm = Swarm(box)
        swarm.start()
        seconds_until(swarm, box.nodes, box.nodes, "alive", PATIENCE_S)
        *alive, victim = box.nodes
        *others, unplugged = alive

        victim.kill(swarm.cluster.daemons[victim.name])
        dead_s = seconds_until(swarm, alive, [victim], "dead", DEAD_S_MAX)

        unplugged.cut_off()
        silent_s = seconds_until(swarm, others, [unplugged], "dead", SILENT_S_MAX)
        unplugged.heal()
        healed_s = seconds_until(swarm, alive, alive, "alive", HEALED_S_MAX)
        print(f"killed: {dead_s:.1f} s, cut off: {silent_s:.1f} s, healed: {healed_s:.1f} s")

        assert swarm.cluster.tracker is not None
        box.head.kill(swarm.cluster.tracker)
        for node in (others[0], unplugged):
            wait_for_news(swarm, node, alive)
            found = members(swarm, node)
            assert {found[swarm.node_id(each)]["state"] for each in alive} == {"alive"}
            assert all(found[swarm.node_id(each)]["capacity_bytes"] for each in alive)
            assert found[swarm.node_id(victim)]["state"] == "dead"
        shown = swarm.cluster.command(others[0], "status")
        as_json = swarm.cluster.command(others[0], "status", "--json")
        assert (shown.wait(PATIENCE_S), as_json.wait(PATIENCE_S)) == (0, 0)
        rows = re.findall(r"^(node\d+) +(\w+)", shown.stdout, re.MULTILINE)
        assert rows == [(victim.name, "dead"), *((node.name, "alive") for node in alive)]
        assert len(json.loads(as_json.stdout)["members"]) == len(box.nodes)
