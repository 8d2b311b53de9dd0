"""The choice of a swarm's network, in virtual time."""

from random import Random

import pytest

from swarmcache.engine.logic.networks import OFFERS_MAX, Interface, ranked
from swarmcache.run.logic import events
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.coordinator import Coordinator
from swarmcache.system.logic.time_passed import TimePassed
from tests.support.run.plans import PLAN, TIMEOUT_S

SPEEDS = {"docker0": 0, "eth1": 1000, "eth0": 1000, "eth10": 25_000, "ib0": None}


@pytest.mark.parametrize(
    ("setting", "nccl", "first"),
    [
        (None, "", "ib0"),
        (None, "eth1", "eth10"),
        (None, "=eth1", "eth1"),
        (None, "=eth1,eth0", "eth0"),
        (None, "^ib,docker", "eth10"),
        (None, "^=ib", "ib0"),
        ("absent", "absent,", "ib0"),
        ("eth1", "ib0", "eth1"),
    ],
)
def test_the_setting_comes_first_then_nccl_then_speed(setting, nccl, first):
    found = {name: Interface(name, name, speed) for name, speed in SPEEDS.items()}

    assert ranked(found["eth0"], found.values(), setting, nccl)[0].name == first


def test_the_host_names_interface_is_offered_however_many_are_faster():
    slow = Interface("eth0", "", 1000)
    best = ranked(slow, [Interface(f"ib{number}", "") for number in range(40)])

    assert (len(best), best[-1]) == (OFFERS_MAX, slow)


@pytest.mark.parametrize("seed", range(200))
def test_all_nodes_join_on_the_best_network_that_all_reach(seed):
    rng, state, joins = Random(seed), Coordinator(PLAN, TIMEOUT_S), []
    offers = [f"net{number}:1" for number in range(rng.randint(1, 4))]
    default = rng.choice(offers)
    kinds = rng.choices(["answers", "dies", "silent"], [6, 1, 1], k=rng.randint(1, 4))
    lines, failed = [], set()
    for node, kind in enumerate(kinds, 1):
        if kind == "answers":
            own = {offer for offer in offers if rng.random() < 0.2}
            lines += [(node, messages.Probed(offer, offer not in own)) for offer in offers]
            failed |= own
        elif kind == "dies":
            lines.append((node, messages.Exited()))
    rng.shuffle(lines)

    def handle(event, now_s=0.0):
        for effect in state.handle(event, now_s) + state.handle(TimePassed(), now_s):
            if isinstance(effect, events.Send) and isinstance(effect.message, messages.Join):
                joins.append(effect.message)

    handle(events.Launched(0, [f"n{node}" for node in range(len(kinds) + 1)]))
    for node, line in [(0, messages.Hello("n0", default, offers)), *lines]:
        handle(events.Heard(0, node, line))
    working = [offer for offer in offers if offer not in failed]
    if "silent" in kinds:
        handle(TimePassed(), TIMEOUT_S / 2)
        working.sort(key=lambda offer: offer != default)

    trial = [messages.Join(default, offers)] if len(offers) > 1 else []
    assert joins == [*trial, messages.Join(next(iter(working), default))]
