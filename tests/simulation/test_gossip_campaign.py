"""Gossip under random faults: seeds of ``campaign --gossip``, and the fault injector."""

from __future__ import annotations

import pytest

from simulations.campaign import command as campaign
from simulations.campaign.gossip_seed_run import run_seed
from simulations.campaign.planted_bugs import BUGS, PlantedBug, planted
from simulations.gossip.cluster import GossipSettings, Wire
from simulations.gossip.faults import GossipFaults
from simulations.gossip.scenarios import Run
from simulations.model.faults import Fault

pytestmark = [pytest.mark.slow, pytest.mark.long]

BY_NAME = {bug.name: bug for bug in BUGS}


@pytest.mark.parametrize(
    ("seed", "bug", "message"),
    [
        (35, "every dead claim is believed", "for dead"),
        (1, "a dead seed is contacted for ever", "go to nodes that are gone"),
        (39, "a dead seed is contacted for ever", "lacks the profile"),
        (68, "survivors ask the dead for help", "does not know that"),
        (689, "accusations are sent without an ack", "for dead"),
    ],
)
def test_a_seed_that_has_found_a_bug_fails_with_it_and_only_with_it(
    seed: int, bug: str, message: str
) -> None:
    assert run_seed(seed).failure is None
    with planted(BY_NAME[bug]):
        assert message in (run_seed(seed).failure or "")


def test_a_refutation_loop_needs_both_safeguards_removed() -> None:
    refutes = PlantedBug(
        "any record",
        "membership.logic.gossip.suspicion:Claims.receive",
        "view.seq(index)",
        "1 << 24",
    )
    spends = PlantedBug(
        "no budget",
        "membership.logic.gossip.state:GossipState._send_refutation",
        "-CLAIMS_DEBT",
        "-1e9",
    )

    assert run_seed(199).failure is None
    with planted(refutes), planted(spends):
        assert run_seed(199).failure is not None


def test_a_member_whose_address_is_lost_is_dropped() -> None:
    bug = PlantedBug(
        "kept",
        "membership.logic.gossip.state:GossipState._on_timer",
        "self._forget_unreachable(now_s)",
        "",
    )

    assert run_seed(5388).failure is None
    with planted(bug):
        assert "is gone" in (run_seed(5388).failure or "")


@pytest.mark.parametrize("asked", ["--gossip", "--gossip --nodes 5"])
def test_a_failure_is_shown_with_its_cause_and_its_command(
    asked: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with planted(BY_NAME["the daemon is not told of a death"]):
        assert campaign.main([*asked.split(), "--seeds", "20"]) == 1

    said = capsys.readouterr().err
    assert "fails with 1 of its" in said
    assert f"repeat it with: python -m simulations campaign {asked} --first-seed" in said


@pytest.mark.parametrize("asked", ["--nodes 8", "--gossip --nodes 1", "--gossip --nodes 101"])
def test_an_invalid_cluster_size_is_rejected(
    asked: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        campaign.main(asked.split())

    assert "expected 2 to 100, with --gossip" in capsys.readouterr().err


def test_the_end_of_one_fault_of_the_network_does_not_end_another() -> None:
    run = Run(GossipSettings(nodes=3, seed=1))
    node = run.cluster.nodes[0]
    GossipFaults(run, [Fault(0.0, "cut outwards", 0, 0, 2.0), Fault(0.0, "cut inwards", 1, 1, 4.0)])

    run.run(1.0)
    assert node.wire.cut == {1, 2}
    run.run(2.0)
    assert node.wire.cut == {1}
    run.run(2.0)
    assert node.wire == Wire()
