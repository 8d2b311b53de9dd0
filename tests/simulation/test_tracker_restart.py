"""A restart of the tracker costs about its downtime, and keeps the slot limit."""

from contextlib import nullcontext

import pytest

from simulations.campaign.planted_bugs import PlantedBug, planted
from simulations.engine.event_queue import SimulationFailed
from simulations.model.faults import Fault, Faults
from tests.support.directories.simulated_packs import Directory
from tests.support.engine.daemon.simulated_site import MIB, Site

pytestmark = pytest.mark.slow

SETTLE_S = 3.0
KILLED_AFTER_S = 1.5


def kill_tracker(site, downtime_s):
    killed_s = site.cluster.engine.now_s + KILLED_AFTER_S
    Faults(site.cluster, [Fault(killed_s, "tracker killed", duration_s=downtime_s)])


def crowd_s(is_directory, downtime_s):
    site = Directory(3, rate=3e6) if is_directory else Site(3, 12 * MIB, rate=3e6)
    site.run_for(SETTLE_S)
    began_s = site.cluster.engine.now_s
    if downtime_s:
        kill_tracker(site, downtime_s)

    site.get(*site.nodes)
    site.finish()

    assert is_directory or site.has(*site.nodes)
    assert site.read_bytes == pytest.approx(12 * MIB, rel=0.001)
    return site.cluster.engine.now_s - began_s


@pytest.mark.parametrize("is_directory", [False, True])
def test_a_crowd_loses_about_the_downtime(is_directory):
    undisturbed_s = crowd_s(is_directory, None)

    for downtime_s in (1.7, 3.0):  # without and with a grace period from the start
        assert crowd_s(is_directory, downtime_s) < undisturbed_s + downtime_s + 0.7


UNREPORTED_LEASES = PlantedBug(
    "an acting tracker reports no leases",
    "membership.logic.failover:Failover._end",
    "now_s + LEASE_S",
    "now_s",
)


@pytest.mark.parametrize("bug", [None, UNREPORTED_LEASES])
def test_the_tracker_waits_for_the_leases_of_an_acting_tracker(bug):
    failure = pytest.raises(SimulationFailed, match="slots") if bug else nullcontext()
    with planted(bug) if bug else nullcontext(), failure:
        site = Site(3, slots_max=1, rate=1e6)
        site.run_for(SETTLE_S)
        kill_tracker(site, 8.0)
        site.run_for(KILLED_AFTER_S + 6.0)
        writers = [site.write(node, 20) for node in site.nodes]

        site.run_until(lambda: all(writer.done_s is not None for writer in writers), 200.0)
