"""The ranking of nodes for new replicas, and the replacement of failed ones."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.tools.logic.placement import KnownNode, Placement, nodes_of_status, rank


def node(name: str, free_bytes: int | None = 100, cached_bytes: int = 0) -> KnownNode:
    return KnownNode(f"{name}:7381", name, free_bytes, cached_bytes)


def names(nodes: list[KnownNode]) -> str:
    return "".join(each.name for each in nodes)


def test_holders_rank_first_and_then_nodes_with_most_free_space() -> None:
    nodes = [node("a", 10), node("b", 30), node("c", 20), node("d", None), node("e", 20)]

    assert names(rank(nodes, [], {})) == "bcead"
    assert names(rank(nodes, [], {"a:7381": 1, "e:7381": 2})) == "eabcd"


def test_nodes_chosen_for_earlier_files_rank_above_all_others() -> None:
    nodes = [node("a", 10), node("b", 30), node("c", 20)]

    assert names(rank(nodes, ["c:7381", "a:7381"], {"a:7381": 1})) == "cab"


def test_a_node_whose_cache_is_too_small_is_skipped() -> None:
    full, fits, unknown = node("a", 10, 39), node("b", 10, 40), node("c", None)
    nodes = [each.lacking_room(50) for each in (full, fits, unknown)]

    assert names(rank(nodes, [], {})) == "bc"
    assert nodes[0].trouble == "its cache can hold at most 49 B"


def test_an_unmeasured_disk_has_unknown_free_space() -> None:
    fields = {"name": "", "free_bytes": 0, "used_bytes": 0}
    measured = {"node": "b:1", "name": "b", "capacity_bytes": 9, "free_bytes": 1, "used_bytes": 2}
    status = {"nodes": [{"node": "a:1", "capacity_bytes": 0, **fields}, measured]}

    assert nodes_of_status(status) == [KnownNode("a:1", "a:1"), KnownNode("b:1", "b", 1, 2)]
    assert nodes_of_status({}) == []


@given(
    st.integers(0, 8), st.none() | st.integers(1, 9), st.lists(st.booleans(), min_size=8), st.data()
)
def test_placement_ends_with_enough_copies_or_no_candidates(
    count: int, copies: int | None, ends: list[bool], data: st.DataObject
) -> None:
    nodes = [str(number) for number in range(count)]
    placement = Placement(nodes, copies)
    asked = placement.more()
    under_way = list(asked)
    succeeded = 0
    while under_way:
        placement.check()
        one = under_way.pop(data.draw(st.integers(0, len(under_way) - 1)))
        succeeded += ends[int(one)]
        more = placement.ended(one, succeeded=ends[int(one)])
        asked += more
        under_way += more

    placement.check()
    assert asked == nodes[: len(asked)]  # in order, and none twice
    wanted = count if copies is None else copies
    assert succeeded == wanted or (len(asked) == count and succeeded < wanted)
