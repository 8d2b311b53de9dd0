"""Which disk evicts for a new copy."""

from random import Random

import pytest
from msgspec.structs import replace

from swarmcache.store.logic.eviction import Candidate, Offer, choose_victims, order_offers

NOW_S = 1e6


def aged(age_s, **fields):
    return Candidate(b"%f" % age_s, 1, NOW_S - age_s, **fields)


@pytest.mark.parametrize("seed", range(20))
def test_several_disks_evict_the_copies_that_one_disk_would(seed):
    rng = Random(seed)
    disks = [
        [
            aged(2 ** rng.uniform(0, 18), replicas_elsewhere=rng.randrange(2))
            for _ in range(rng.randrange(12))
        ]
        for _ in range(rng.randint(2, 4))
    ]
    while copies := [copy for disk in disks for copy in disk]:
        offers = [Offer(choose_victims(disk, 1, NOW_S) or None) for disk in disks]
        order = order_offers(offers, NOW_S)

        assert sorted(order) == list(range(len(disks)))
        assert offers[order[0]].victims == choose_victims(copies, 1, NOW_S)
        disks[order[0]].remove(offers[order[0]].victims[0])


def test_the_most_valuable_victim_decides():
    offers = [None, [aged(9000), aged(10)], [aged(500), aged(400)], []]

    assert order_offers([Offer(victims) for victims in offers], NOW_S) == [3, 2, 1, 0]


def test_an_old_copy_goes_before_a_young_one_that_other_nodes_have():
    young = aged(400, replicas_elsewhere=3, young=True)

    assert order_offers([Offer([young]), Offer([aged(700)])], NOW_S) == [1, 0]
    assert order_offers([Offer([replace(young, young=False)]), Offer([aged(700)])], NOW_S) == [0, 1]


@pytest.mark.parametrize(("other_age_s", "first"), [(190, 1), (210, 0)])
def test_siblings_stay_together_unless_other_copies_are_twice_as_old(other_age_s, first):
    offers = [Offer([aged(other_age_s)]), Offer([aged(100)], has_siblings=True)]

    assert order_offers(offers, NOW_S)[0] == first
