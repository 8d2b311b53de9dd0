"""The campaign's directory phase notices faults in scans, requests and grants."""

import pytest

from simulations.campaign.planted_bugs import BUGS as ALL_BUGS
from simulations.campaign.planted_bugs import PlantedBug, planted
from simulations.campaign.seed_run import run_seed

BUGS = [
    (
        "engine.logic.tracker.scans:TrackerScans._answer",
        "began_s < request.oldest_s",
        "False",
        "outdated",
    ),
    (
        "engine.logic.node.tracker_queries:Scans.on_answer",
        "sent_s - message.age_s",
        "now_s",
        "newer than it is",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("function", "before", "after", "complaint"), BUGS)
def test_a_snapshot_that_is_too_old_is_noticed(function, before, after, complaint):
    with planted(PlantedBug("old snapshot", function, before, after)):
        failures = (run_seed(seed).failure for seed in range(1, 30, 3))
        assert complaint in next(filter(None, failures))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "first_seed", "failure"),
    [
        ("a grant outlasts its lease", 37, "all slots were in use"),
        ("the slot of a silent client is freed at once", 10, "all slots were in use"),
        ("a failed build keeps the memory of its packs", 10, "memory of packs"),
    ],
)
def test_clients_that_stall_or_die_in_a_pack_reveal_a_bug(name, first_seed, failure):
    """Which seeds reveal it depends on the timing of the protocols, so several may be tried."""
    (bug,) = [bug for bug in ALL_BUGS if bug.name == name]

    with planted(bug):
        seeds = range(first_seed, first_seed + 90, 3)  # those with a directory
        assert any(failure in (run_seed(seed).failure or "") for seed in seeds)


@pytest.mark.slow
def test_two_packs_that_fail_at_the_same_instant_lead_to_another_scan():
    assert run_seed(1165).failure is None
