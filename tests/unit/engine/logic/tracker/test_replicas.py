"""The replica index."""

from __future__ import annotations

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.logic.tracker.replicas import SHARDS, TrackerReplicas
from swarmcache.engine.logic.tracker.statistics import TrackerStatistics
from swarmcache.engine.wire.control import DiskStatus, Locate, NodeAddress

FILES = [bytes([number]) * 32 for number in (0, 1, 130, 255)]


def replicas_of(*names: str) -> TrackerReplicas:
    """An empty index, with these nodes connected."""
    nodes = TrackerNodes()
    for session, name in enumerate(names):
        nodes.connect(session, "", 0.0)
        nodes.add(Node(session, NodeAddress(name, 7382), 0.0, 0.0, 0.0, DiskStatus()))
    return TrackerReplicas(Random(1), nodes, TrackerStatistics(None, 0.0))


def test_unrepeated_replicas_are_dropped_at_the_end_of_an_announcement() -> None:
    replicas = replicas_of("a")
    for file in FILES[:3]:
        replicas.add("a", [file])

    replicas.begin_announcement("a")
    replicas.add("a", [FILES[1]])
    assert all("a" in replicas.holders(file) for file in FILES[:3])
    replicas.drop("a", FILES[2])
    assert replicas.end_announcement("a", FILES) == [FILES[0]]
    assert replicas.end_announcement("a", FILES) == [], "dropped twice"


def test_holders_are_in_announcement_order_and_exclude_the_requester() -> None:
    replicas = replicas_of("c", "a", "b")
    for name in ("c", "a", "b"):
        replicas.add(name, [FILES[0]])

    (found,) = replicas.located("a", Locate(1, [FILES[0]], 8)).holders
    assert (found.count, [address.node for address in found.nodes]) == (2, ["c", "b"])


def test_lost_node_is_ignored_at_once_and_its_code_is_reused_only_after_the_sweep():
    names = [f"n{number}" for number in range(300)]
    replicas = replicas_of(*names, "new")
    for name in names:
        replicas.add(name, FILES[2:])
    for name in names[1:]:
        replicas.lose_node(name)
    assert list(replicas.holders(FILES[3])) == ["n0"]

    for _ in range(SHARDS):
        assert replicas.needs_sweep
        replicas.add("new", FILES[:1])
        assert list(replicas.holders(FILES[3])) == ["n0"]
        replicas.lose_node("new")
        replicas.sweep()
    replicas.check()
    assert replicas._statistics.since_start(1)["replicas_per_file_max"] < len(names)


STEPS = st.sampled_from(["add", "add", "drop", "begin", "end", "lose", "sweep"])


@settings(max_examples=60, derandomize=True)
@given(st.lists(st.tuples(STEPS, st.sampled_from("abc"), st.sampled_from(FILES)), min_size=20))
def test_index_matches_a_model(steps: list[tuple[str, str, bytes]]) -> None:
    replicas = replicas_of("a", "b", "c")
    held: dict[str, set[bytes]] = {name: set() for name in "abc"}
    unconfirmed: dict[str, set[bytes]] = {}
    for step, name, file in steps:
        match step:
            case "add":
                replicas.add(name, [file, file])
                held[name].add(file)
                unconfirmed.get(name, set()).discard(file)
            case "drop":
                replicas.drop(name, file)
                held[name].discard(file)
            case "begin":
                replicas.begin_announcement(name)
                unconfirmed.setdefault(name, set(held[name]))
            case "end":
                dropped = unconfirmed.pop(name, set()) & held[name]
                assert replicas.end_announcement(name, FILES) == sorted(dropped)
                held[name] -= dropped
            case "lose":
                replicas.lose_node(name)
                held[name].clear()
                unconfirmed.pop(name, None)
            case "sweep":
                for _ in range(100):
                    replicas.sweep()
        replicas.check()
        assert [replicas.count(node) for node in held] == [len(it) for it in held.values()]
        for each in FILES:
            assert sorted(replicas.holders(each)) == [node for node in held if each in held[node]]
    while replicas.needs_sweep:
        replicas.sweep()
    assert replicas._statistics.since_start(3)["replicas"] == sum(map(len, held.values()))
