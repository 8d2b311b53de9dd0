"""Dialling and closing connections, for any order of events.

``test_state.py`` tests what a node exchanges with its partners.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.events import DialPeer, HangUp, NodeEffect
from swarmcache.engine.logic.node.torrenting.partners import AWAITED_S, REDIAL_MAX_S, Partners
from swarmcache.engine.wire.control import NodeAddress

ME = "m:1"
LOWER = NodeAddress("a:1", 2)
HIGHER = NodeAddress("z:1", 2)
FILES = [b"a" * 32, b"b" * 32]
ACTIONS = ("meet", "part", "arrive", "break", "died", "came back", "wait")


class World:
    """The partners of one node, and the dials and connections that really exist."""

    def __init__(self) -> None:
        self.partners = Partners(ME)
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
        self.partners.check()

    def do(self, action: str, address: NodeAddress, version_id: bytes, wait_s: float) -> None:
        node = address.node
        effects: list[NodeEffect] = []
        match action:
            case "meet":
                self.partners.meet(address, version_id, 0, self.now_s, effects)
            case "part":
                self.partners.part(node, version_id, self.now_s)
            case "arrive":
                self.dialled.discard(node)
                self.connected.add(node)
                self.partners.connected(address, self.now_s)
            case "break":
                self.dialled.discard(node)
                self.connected.discard(node)
                self.partners.lost(node, "reset", self.wanted, self.now_s)
            case "died":
                if self.partners.died(node, effects):
                    self.partners.lost(node, "reset", self.wanted, self.now_s)
            case "came back":
                self.partners.came_back(node, effects)
            case "wait":
                self.pass_time(wait_s)
        self.carry_out(effects)

    def pass_time(self, wait_s: float) -> None:
        until_s = self.now_s + wait_s
        while (at_s := self.partners.wake_at_s()) is not None and at_s <= until_s:
            self.now_s = max(self.now_s, at_s)
            effects: list[NodeEffect] = []
            self.partners.tick(self.now_s, effects)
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
def test_partners_in_a_torrent_are_dialled_and_the_others_dropped(
    steps: list[tuple[str, NodeAddress, bytes, float]], wanted: set[bytes]
) -> None:
    world = World()
    world.wanted = wanted
    for step in steps:
        world.do(*step)

    world.pass_time(AWAITED_S)

    for node in (LOWER.node, HIGHER.node):
        partner = world.partners.get(node)
        if partner is None or not partner.versions:
            assert node not in world.connected
        else:
            assert node in world.dialled | world.connected


def test_a_partner_that_never_dials_is_forgotten_despite_new_introductions() -> None:
    world = World()
    for number in range(100):
        world.do("meet", LOWER, b"%032d" % number, 0.0)
        world.pass_time(AWAITED_S / 10)

    partner = world.partners.get(LOWER.node)
    assert partner is None or len(partner.versions) <= 10


def test_a_partner_that_is_unreachable_for_hours_is_still_dialled() -> None:
    world = World()
    world.wanted = {FILES[0]}
    world.do("meet", HIGHER, FILES[0], 0.0)

    for _ in range(1100):  # 2 ** 1024 is too large for a float
        world.do("break", HIGHER, FILES[0], 0.0)
        world.pass_time(REDIAL_MAX_S)
        assert world.dialled == {HIGHER.node}


def test_a_seed_does_not_redial_a_lost_partner() -> None:
    world = World()
    seeded, fetched = FILES
    world.wanted = {fetched}
    for version_id in FILES:
        world.do("meet", HIGHER, version_id, 0.0)
    world.do("arrive", HIGHER, seeded, 0.0)

    assert world.partners.lost(HIGHER.node, "reset", world.wanted, world.now_s) == FILES
    assert [each.address for each in world.partners.of(fetched)] == [HIGHER]
    assert world.partners.of(seeded) == []

    assert world.partners.lost(HIGHER.node, "reset", set(), world.now_s) == [fetched]
    assert world.partners.get(HIGHER.node) is None
    assert world.partners.wake_at_s() is None
