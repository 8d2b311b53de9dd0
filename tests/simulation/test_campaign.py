"""The fault campaign: its seeds, regression plans, shrinking and planted bugs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from simulations.campaign import command as campaign
from simulations.campaign.plans import (
    ALSO_FIREWALLS,
    ALSO_HANGS,
    DISK_EVENT,
    DISK_TRAPS,
    ONLY_A_PAUSE,
    ONLY_FIREWALLS,
    ONLY_HUNG_MOUNTS,
    THEMES,
    WITHOUT_TRACKER,
    Plan,
    draw,
)
from simulations.campaign.planted_bugs import BUGS, PlantedBug, find, planted
from simulations.campaign.seed_run import run_in_full, run_plan, run_seed
from simulations.campaign.shrink import smallest
from simulations.engine.event_queue import SimulationFailed
from simulations.model.cluster import Cluster
from simulations.model.faults import Fault
from simulations.model.settings import ClusterSettings
from simulations.model.writers import Writer
from simulations.scenarios import disturbed
from simulations.scenarios.workloads import copy_storm
from swarmcache.engine.logic.node.events import AnswerSlot
from swarmcache.engine.logic.node.torrenting.download import Download
from tests.support.found_plans import FOUND

REPOSITORY = Path(__file__).parents[2]


def with_other_choices(seed: int, machines_seed: int) -> Plan:
    """A seed's jobs and faults, with other random choices of the state machines."""
    plan = draw(seed)
    return replace(plan, settings=replace(plan.settings, seed=machines_seed))


@pytest.fixture
def oldest_ticket_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Grant slots in order of arrival, for a seed that reaches its race between nodes only so."""
    monkeypatch.setattr(
        "swarmcache.engine.logic.tracker.user_queue.UserQueue.served", lambda *_: None
    )


@pytest.mark.slow
@pytest.mark.parametrize("what", FOUND)
def test_a_regression_plan_passes(what: str) -> None:
    assert run_plan(FOUND[what]).failure is None


@pytest.mark.slow
@pytest.mark.usefixtures("oldest_ticket_first")
def test_an_announcement_from_before_both_downloads_restarted_is_ignored() -> None:
    """Identified by its seed, because it needs 64 faults."""
    bug = PlantedBug(
        "it counts", "engine.logic.node.torrents:Torrents.receive_have", "message.first", "False"
    )

    plan = draw(9327)
    faults = tuple(fault for fault in plan.faults if fault.kind not in (*DISK_TRAPS, DISK_EVENT))
    plan = replace(plan, faults=faults, outputs=(), queries=())

    assert run_plan(plan).failure is None
    with planted(bug):
        assert run_plan(plan).failure is not None


@pytest.mark.slow
def test_a_wait_for_a_slot_between_two_polls_restarts_the_stall_timeout() -> None:
    """Identified by its seed, because it needs 31 faults."""
    assert run_seed(700365).failure is None


@pytest.mark.slow
def test_a_resumed_node_does_not_take_the_end_of_its_old_session_for_that_of_the_new() -> None:
    assert run_seed(1100095).failure is None


@pytest.mark.slow
@pytest.mark.usefixtures("oldest_ticket_first")
def test_a_node_that_retries_a_lost_peer_gets_the_chunk_from_another() -> None:
    """Identified by its seed, because it depends on the timing of many jobs."""
    bug = PlantedBug(
        "it waits",
        "engine.logic.node.torrenting.window:Window.begin",
        "if peer.error:",
        "if False:",
    )

    assert run_seed(700333).failure is None

    plan = with_other_choices(700333, 32)
    assert run_plan(plan).failure is None
    with planted(bug):
        assert "reads chunks that a peer holds" in (run_plan(plan).failure or "")


@pytest.mark.slow
def test_a_restarted_tracker_waits_for_a_lease_that_an_acting_tracker_did_not_adopt() -> None:
    """Identified by its seed, which also draws the requests for a directory."""
    bug = PlantedBug(
        "it is not reported",
        "engine.logic.node.session:Session._failover_report",
        "self._given_up_until_s",
        "0.0",
    )

    assert run_seed(980722).failure is None
    with planted(bug):
        assert "all slots were in use" in (run_seed(980722).failure or "")


@pytest.mark.slow
def test_two_trackers_have_their_own_slots_until_shortly_after_a_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert run_seed(810403).failure is None

    def readers_peak(seed: int) -> int:
        settings = ClusterSettings(8, seed, node_rate=1e6, file_server_rate=1e6, slots_max=2)
        return disturbed.partition(settings, 64 << 20).readers_peak

    monkeypatch.setattr(disturbed, "APART_S", 20.0)  # long enough for a failover
    assert readers_peak(1) == 4

    monkeypatch.setattr("simulations.model.control_plane.HANDOVER_S", 0.0)
    with pytest.raises(SimulationFailed, match="but 2 slots"):
        list(map(readers_peak, range(1, 10)))


@pytest.mark.slow
def test_the_campaign_command_passes_and_reports_its_totals(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert campaign.main(["--seeds", "12", "--first-seed", "40", "--json"]) == 0

    result = json.loads(capsys.readouterr().out)
    assert result["seeds"] == 12
    assert result["failed_seed"] is None
    assert result["faults_total"] > 0
    assert result["invariants_total"] > 10_000


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 40, 10))
def test_campaign_seeds_keep_every_invariant(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 10):
        assert run_seed(seed).failure is None, f"seed {seed}"


@pytest.mark.slow
def test_the_campaign_has_long_spans_and_cuts_some() -> None:
    outcomes = [run_in_full(seed) for seed in (40, 42, 57)]

    assert [outcome.failure for outcome in outcomes] == [None] * 3
    assert sum(outcome.evaluated["long spans that were cut"] for outcome in outcomes) > 0


def _campaign(hash_seed: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "simulations", "campaign", "--json", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(
        command, env=environment, cwd=REPOSITORY, capture_output=True, text=True, check=True
    )
    return done.stdout


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("of_what", [[], ["--gossip"]])
def test_seeds_give_the_same_traces_in_one_process_and_in_several(of_what: list[str]) -> None:
    seeds = (*of_what, "--first-seed", "7", "--seeds", "6")

    alone = _campaign("1", *seeds)

    assert _campaign("2", *seeds, "--processes", "2") == alone
    assert (
        json.loads(alone)["trace_digest"]
        != json.loads(_campaign("1", *seeds, "--first-seed", "8"))["trace_digest"]
    )


@pytest.mark.slow
def test_a_seed_is_always_the_same_plan_and_all_themes_are_drawn() -> None:
    assert draw(5) == draw(5)
    assert {draw(seed).theme for seed in range(200)} == {
        *THEMES,
        WITHOUT_TRACKER,
        ONLY_FIREWALLS,
        ALSO_FIREWALLS,
        ONLY_HUNG_MOUNTS,
        ONLY_A_PAUSE,
        ALSO_HANGS,
    }


def test_shrinking_keeps_exactly_the_necessary_faults() -> None:
    faults = [Fault(float(number), "chunk reset") for number in range(40)]
    needed = {faults[3], faults[17], faults[39]}
    tried = 0

    def fails(some: Sequence[Fault]) -> bool:
        nonlocal tried
        tried += 1
        return needed <= set(some)

    assert set(smallest(faults, fails)) == needed
    assert tried < 100
    assert smallest(faults, lambda _: True) == []


def test_every_planted_bug_applies_and_is_reverted() -> None:
    """A bug stops applying when its function changes."""
    former = Download.chunk_corrupt.__code__

    for bug in BUGS:
        with planted(bug):
            pass

    assert len({bug.name for bug in BUGS}) == len(BUGS) >= 20
    assert Download.chunk_corrupt.__code__ is former


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "a chunk whose request failed is forgotten",
        "a request that has ended still counts",
        "an old replica is not offered",
        "heartbeats renew nothing",
        "the last chunk is not waited for",
        "a file without holders stays in its batch",
    ],
)
def test_a_planted_bug_is_found_within_a_few_seeds(name: str) -> None:
    """``python -m simulations planted_bugs`` tries all of them, with up to 1,000 seeds each."""
    (bug,) = [bug for bug in BUGS if bug.name == name]

    assert find(bug, range(20)) is not None


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "seed", "failure"),
    [
        ("a hung reader keeps its lease", 6, "wait for the hung mounts of others"),
        ("a hung writer keeps its lease", 181, "wait for the hung mounts of others"),
        ("hung nodes occupy no slots", 55, "nodes wait for the file server"),
        ("a slow read of another node is a stall", 6, "original path during a hang"),
    ],
)
def test_the_checkers_of_hangs_find_their_bug(name: str, seed: int, failure: str) -> None:
    (bug,) = [bug for bug in BUGS if bug.name == name]

    assert run_seed(seed).failure is None
    with planted(bug):
        assert failure in (run_seed(seed).failure or "")


def test_copies_share_the_slots_with_a_crowd_and_finish() -> None:
    """The file server model fails the run if the slot limit is exceeded."""
    settings = ClusterSettings(nodes=8, seed=1, node_rate=25e6, file_server_rate=25e6, slots_max=2)

    result = copy_storm(settings, 4 << 20)

    assert result.copies == 2
    assert result.last_copy_s > 0
    assert result.readers_peak == 2
    assert result.amplification == 1.0


def test_flooding_an_unresponsive_writer_fails_the_run() -> None:
    """The checker must be able to fail."""
    cluster = Cluster(ClusterSettings(nodes=1, seed=1, originals=True))
    cluster.connect_all()
    writer = Writer(cluster.node_list[0], 1 << 20)
    cluster.writers.write(writer)
    cluster.writers.stop(writer)
    assert writer.request is not None
    for until_s in (None, 1.0):
        cluster.writers.notify(writer.node, AnswerSlot(writer.request, until_s))

    with pytest.raises(SimulationFailed, match="does not answer"):
        cluster.writers.notify(writer.node, AnswerSlot(writer.request, 2.0))
