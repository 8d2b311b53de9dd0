"""Partner selection."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.engine.logic.tracker.partner_graph import ACTIVE_FRACTION, FAR_DIVISOR, PartnerGraph

PEERS_MAX = 40
# The largest torrent that is a full mesh with rack labels.
SMALL = PEERS_MAX // 2 + 1

LAYOUTS: dict[str, Callable[[int], str]] = {
    "none has a label": lambda number: "",
    "racks of sixteen": lambda number: f"rack {number // 16}",
    "racks of sixty": lambda number: f"rack {number // 60}",
    "by turns": lambda number: f"rack {number % 5}",
    "each in its own": lambda number: f"rack {number}",
    "all in one": lambda number: "rack",
    "one alone": lambda number: f"rack {min(number, 1)}",
    "every other has a label": lambda number: f"rack {number // 16}" if number % 2 else "",
}


class Bench:
    """Members get partners when they join, and again when they have too few."""

    def __init__(self, seed: int = 1, peers_max: int = PEERS_MAX) -> None:
        self.partner_graph = PartnerGraph(Random(seed), peers_max)
        self.members: list[str] = []

    def introduce(self, name: str) -> None:
        for other in self.partner_graph.choose(name, self.members):
            self.partner_graph.link(name, other)

    def come(self, name: str, rack: str) -> None:
        self.members.append(name)
        self.partner_graph.add(name, rack)
        self.introduce(name)

    def go(self, name: str) -> None:
        self.members.remove(name)
        for other in self.partner_graph.remove(name):
            if self.partner_graph.lacks(other):
                self.introduce(other)

    def near(self, name: str) -> int:
        rack = self.partner_graph.rack_of(name)
        others = self.partner_graph.of(name)
        return sum(bool(rack) and self.partner_graph.rack_of(other) == rack for other in others)

    def reached(self, within: Iterable[str] | None = None) -> int:
        """The number of members reachable from the first one through ``within``."""
        left = set(self.members if within is None else within)
        waiting = [min(left)]
        left.remove(waiting[0])
        count = 0
        while waiting:
            count += 1
            found = left.intersection(self.partner_graph.of(waiting.pop()))
            left -= found
            waiting += found
        return count


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("count", [2, SMALL, 200])
def test_graph_is_connected_for_any_rack_layout(layout: str, count: int) -> None:
    bench = Bench()
    for number in range(count):
        bench.come(f"n{number:03}", LAYOUTS[layout](number))
    bench.partner_graph.check()

    assert bench.reached() == count
    known = [len(bench.partner_graph.of(name)) for name in bench.members]
    for name, degree in zip(bench.members, known, strict=True):
        limit = PEERS_MAX if bench.partner_graph.rack_of(name) else ACTIVE_FRACTION * PEERS_MAX
        assert min(count - 1, limit // 4) <= degree <= limit


def test_a_member_gets_the_partners_that_it_has_in_other_torrents() -> None:
    bench = Bench()
    for number in range(100):
        bench.come(f"n{number:03}", "")
    bench.partner_graph.add("new", "")
    familiar = bench.members[-6:]

    assert bench.partner_graph.choose("new", bench.members, ["absent", *familiar]) == familiar


@pytest.mark.parametrize(("downloads", "rack", "count"), [(4, "", 8), (5, "", 3), (5, "rack", 8)])
def test_a_node_with_many_downloads_gets_few_partners_in_each(downloads, rack, count) -> None:
    bench = Bench()
    for number in range(8):
        bench.come(f"n{number}", rack)
    bench.partner_graph.add("new", rack)

    chosen = bench.partner_graph.choose("new", [*bench.members, "new"], ["n5"], downloads)

    assert len(chosen) == count
    assert "n5" in chosen


@pytest.mark.parametrize("layout", ["racks of sixteen", "racks of sixty", "by turns"])
def test_most_partners_are_in_the_same_rack_and_a_few_are_not(layout: str) -> None:
    bench = Bench()
    for number in range(240):
        bench.come(f"n{number:03}", LAYOUTS[layout](number))

    near = sum(bench.near(name) for name in bench.members)
    known = sum(len(bench.partner_graph.of(name)) for name in bench.members)
    assert near > known / 2
    for name in bench.members[60:]:  # the earlier ones had no other racks to choose from
        assert len(bench.partner_graph.of(name)) - bench.near(name) >= PEERS_MAX // FAR_DIVISOR
    for rack in bench.partner_graph.racks.values():
        assert bench.reached(rack) == len(rack), "a rack that falls apart fetches chunks twice"


def test_rack_of_twenty_is_a_full_mesh() -> None:
    bench = Bench()
    for number in range(100):
        bench.come(f"n{number:03}", f"rack {number % 5}")

    assert {bench.near(name) for name in bench.members} == {19}


def test_lost_partners_in_other_racks_are_replaced() -> None:
    bench = Bench()
    for number in range(64):
        bench.come(f"n{number:03}", LAYOUTS["racks of sixteen"](number))
    for number in range(16, 48):
        bench.go(f"n{number:03}")

    for name in bench.members:
        assert len(bench.partner_graph.of(name)) - bench.near(name) >= PEERS_MAX // FAR_DIVISOR
    assert bench.reached() == 32


@settings(max_examples=15)
@given(
    st.lists(st.tuples(st.booleans(), st.integers(0, 39), st.integers(0, 3)), max_size=120),
    st.sampled_from([2, 8, 40]),
)
def test_churn_keeps_the_graph_symmetric_and_no_member_isolated(
    steps: list[tuple[bool, int, int]], peers_max: int
) -> None:
    bench = Bench(peers_max=peers_max)
    for comes, number, rack in steps:
        name = f"n{number:02}"
        if comes and name not in bench.members:
            bench.come(name, f"rack {rack}" if rack else "")
        elif not comes and name in bench.members:
            bench.go(name)
        bench.partner_graph.check()
    if peers_max >= 8:
        for name in bench.members:
            assert bench.partner_graph.of(name) or len(bench.members) == 1
