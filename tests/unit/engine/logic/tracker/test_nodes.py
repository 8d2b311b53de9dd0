"""The tracker's session table and seed rotation."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.tracker.events import (
    CloseSession,
    JournalNode,
    SendMessage,
    TrackerEffect,
)
from swarmcache.engine.logic.tracker.nodes import (
    LOST_KEPT_S,
    NODE_SILENT_S,
    SEEDS_EVERY_S,
    Node,
    Roster,
    TrackerNodes,
)
from swarmcache.engine.wire.control import DiskStatus, NodeAddress, Revoked


def node(name: str, session: int) -> Node:
    return Node(session, NodeAddress(name, 7382), 0.0, 0.0, 0.0, DiskStatus())


def test_node_survives_the_end_of_its_old_session() -> None:
    nodes = TrackerNodes()
    nodes.connect(1, "", 0.0)
    nodes.add(node("a", 1))
    nodes.connect(2, "", 1.0)
    nodes.unregister(nodes["a"])
    nodes.add(node("a", 2))
    nodes.check()

    assert nodes.disconnect(1) is None
    nodes.check()
    effects: list[TrackerEffect] = []
    nodes.send("a", Revoked(b"f" * 32, "changed"), effects)
    assert effects == [SendMessage(2, Revoked(b"f" * 32, "changed"))]
    lost = nodes.disconnect(2)
    assert lost is not None and lost.address.node == "a" and "a" not in nodes


def test_only_idle_sessions_time_out() -> None:
    nodes = TrackerNodes()
    for session in (1, 2):
        nodes.connect(session, "", 0.0)
    nodes.add(node("a", 1))
    nodes["a"].silent = True
    assert nodes.touch(1, 10.0) and not nodes.touch(3, 10.0)
    assert not nodes["a"].silent

    effects: list[TrackerEffect] = []
    nodes.close_silent(NODE_SILENT_S, effects)
    assert [effect.session for effect in effects if isinstance(effect, CloseSession)] == [2]
    assert nodes.wake_at_s() == 10.0 + NODE_SILENT_S


def test_seeds_exclude_the_receiver_and_are_rate_limited() -> None:
    nodes = TrackerNodes()
    for session, name in enumerate("abcde"):
        nodes.connect(session, "", 0.0)
        nodes.add(node(name, session))
    named: Counter[str] = Counter()
    for turn in range(10):
        seeds = nodes.seeds_if_due(nodes["a"], 3, turn * SEEDS_EVERY_S)
        assert len(set(seeds)) == 3 and "a" not in seeds
        assert nodes.seeds_if_due(nodes["a"], 3, turn * SEEDS_EVERY_S + 1.0) == []
        named.update(seeds)
        nodes.check()

    assert max(named.values()) - min(named.values()) <= 1


@given(st.lists(st.tuples(st.sampled_from(["connect", "add", "lose"]), st.integers(0, 5))))
def test_invariants_hold_under_churn(steps: list[tuple[str, int]]) -> None:
    nodes = TrackerNodes()
    there: dict[int, str | None] = {}
    for step, session in steps:
        name = "ab"[session % 2]
        if step == "connect" and session not in there:
            nodes.connect(session, "", 0.0)
            there[session] = None
        elif step == "add" and there.get(session, "") is None:
            former = nodes.get(name)
            if former is not None:
                there[former.session] = None
                nodes.unregister(former)
            nodes.add(node(name, session))
            there[session] = name
        elif step == "lose" and session in there:
            lost = nodes.disconnect(session)
            assert (lost.address.node if lost else None) == there.pop(session)
        nodes.check()
        assert sorted(filter(None, there.values())) == [it.address.node for it in nodes.sorted()]


# The nodes that a restarted tracker waits for.


def test_a_node_stays_listed_until_it_has_been_lost_for_a_while():
    roster, effects = Roster(["absent", "back"], 0.0), []
    for node in ("back", "new", "new"):
        roster.registered(node, effects)
    roster.lost("new", 10.0)
    roster.tick(LOST_KEPT_S, effects)
    assert effects == [JournalNode("new", listed=True)]

    roster.tick(LOST_KEPT_S + 10.0, effects)
    assert effects[1:] == [JournalNode("absent", listed=False)]

    roster.tick(10 * LOST_KEPT_S, effects)
    assert effects[2:] == [JournalNode("new", listed=False)]
    roster.check()
