"""Dialling and closing connections, for any order of events.

``test_state.py`` tests what a node exchanges with its neighbours.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.core.node.events import DialPeer, HangUp, NodeEffect
from swarmcache.core.node.swarming.neighbours import AWAITED_S, Neighbours
from swarmcache.protocol.control import NodeAddress

ME = "m:1"
LOWER = NodeAddress("a:1", 2)
HIGHER = NodeAddress("z:1", 2)
FILES = [b"a" * 32, b"b" * 32]
ACTIONS = ("meet", "part", "arrive", "break", "died", "came back", "wait")


class World:
    """The neighbours of one node, and the dials and connections that really exist."""

    def __init__(self) -> None:
        self.neighbours = Neighbours(ME)
        self.now_s = 100.0
        self.dialled: set[str] = set()
        self.connected: set[str] = set()
        self.wanted: set[bytes] = set()

    def carry_out(self, effects: list[NodeEffect]) -> None:
        for effect in effects:
            if isinstance(effect, DialPeer):
                node = effect.address.node
                assert node not in self.dialled | self.connected, "dialled twice"
                assert node > ME, "dialled by the wrong one of two"
                self.dialled.add(node)
            else:
                assert isinstance(effect, HangUp)
                self.connected.remove(effect.node)
        self.neighbours.check()

    def do(self, action: str, address: NodeAddress, version_id: bytes, wait_s: float) -> None:
        node = address.node
        effects: list[NodeEffect] = []
        match action:
            case "meet":
                self.neighbours.meet(address, version_id, 0, self.now_s, effects)
            case "part":
                self.neighbours.part(node, version_id, self.now_s)
            case "arrive":
                self.dialled.discard(node)
                self.connected.add(node)
                self.neighbours.connected(address, self.now_s)
            case "break":
                self.dialled.discard(node)
                self.connected.discard(node)
                self.neighbours.lost(node, "reset", self.wanted, self.now_s)
            case "died":
                if self.neighbours.died(node, effects):
                    self.neighbours.lost(node, "reset", self.wanted, self.now_s)
            case "came back":
                self.neighbours.came_back(node, effects)
            case "wait":
                self.pass_time(wait_s)
        self.carry_out(effects)

    def pass_time(self, wait_s: float) -> None:
        until_s = self.now_s + wait_s
        while (at_s := self.neighbours.wake_at_s()) is not None and at_s <= until_s:
            self.now_s = max(self.now_s, at_s)
            effects: list[NodeEffect] = []
            self.neighbours.tick(self.now_s, effects)
            self.carry_out(effects)
        self.now_s = until_s


STEPS = st.lists(
    st.tuples(
        st.sampled_from(ACTIONS),
        st.sampled_from([LOWER, HIGHER]),
        st.sampled_from(FILES),
        st.floats(0.1, 40.0),
    ),
    max_size=25,
)


@given(STEPS, st.sets(st.sampled_from(FILES)))
def test_neighbours_in_a_swarm_are_dialled_and_the_others_dropped(
    steps: list[tuple[str, NodeAddress, bytes, float]], wanted: set[bytes]
) -> None:
    world = World()
    world.wanted = wanted
    for step in steps:
        world.do(*step)

    world.pass_time(AWAITED_S)

    for node in (LOWER.node, HIGHER.node):
        neighbour = world.neighbours.get(node)
        if neighbour is None or not neighbour.versions:
            assert node not in world.connected
        else:
            assert node in world.dialled | world.connected


def test_a_neighbour_that_never_dials_is_forgotten_despite_new_introductions() -> None:
    world = World()
    for number in range(100):
        world.do("meet", LOWER, b"%032d" % number, 0.0)
        world.pass_time(AWAITED_S / 10)

    neighbour = world.neighbours.get(LOWER.node)
    assert neighbour is None or len(neighbour.versions) <= 10


def test_a_seed_does_not_redial_a_lost_neighbour() -> None:
    world = World()
    seeded, fetched = FILES
    world.wanted = {fetched}
    for version_id in FILES:
        world.do("meet", HIGHER, version_id, 0.0)
    world.do("arrive", HIGHER, seeded, 0.0)

    assert world.neighbours.lost(HIGHER.node, "reset", world.wanted, world.now_s) == FILES
    assert [each.address for each in world.neighbours.of(fetched)] == [HIGHER]
    assert world.neighbours.of(seeded) == []

    assert world.neighbours.lost(HIGHER.node, "reset", set(), world.now_s) == [fetched]
    assert world.neighbours.get(HIGHER.node) is None
    assert world.neighbours.wake_at_s() is None
