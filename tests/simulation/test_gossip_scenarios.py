"""The gossip scenarios with 30 nodes, held to the limits that are promised for 1,000."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from simulations.__main__ import main
from simulations.gossip.cluster import GossipCluster, GossipSettings
from simulations.gossip.scenarios import GossipResult, run_scenarios

pytestmark = [pytest.mark.slow, pytest.mark.long]


def run(
    scenarios: str, duration_s: float, *, nodes: int = 30, loss: float = 0.1, seed: int = 1
) -> GossipResult:
    settings = GossipSettings(nodes, seed, loss, check_every=50)
    return run_scenarios(scenarios.split(), settings, duration_s)


def figure(result: GossipResult, name: str) -> float:
    value = result.figures[name]
    assert value is not None, f"{name}: not in time"
    return value


def test_a_status_is_hardly_older_than_a_period_and_costs_little() -> None:
    result = run("steady", 25.0)

    assert figure(result, "age_mean_s") <= 9.0
    assert figure(result, "age_p99_s") <= 20.0
    assert figure(result, "sent_mean_bytes_per_s") <= 1_500


@pytest.mark.parametrize(("scenario", "seed"), [("change", 1), ("leave", 13)])
def test_an_urgent_update_reaches_all_nodes_within_13_rounds(scenario: str, seed: int) -> None:
    # With seed 13, two copies of one message are lost.
    result = run(scenario, 5.0, loss=0.25, seed=seed)

    assert figure(result, f"{scenario}_99_max_rounds") <= 13


def test_crashes_are_known_to_all_within_20_seconds_and_are_for_good() -> None:
    result = run("leave crash", 10.0, nodes=17)

    assert figure(result, "crash_all_max_s") <= 20.0
    assert figure(result, "leave_came_back") == figure(result, "crash_came_back") == 0
    assert figure(result, "false_convictions") == 0


@pytest.mark.parametrize("scenario", ["stalls", "leave stalls", "sick_node"])
def test_faults_elsewhere_cause_no_false_deaths(scenario: str) -> None:
    result = run(scenario, 100.0, nodes=20)

    assert figure(result, "false_convictions") == 0


def test_a_stalled_node_resumes_without_incoming_datagrams() -> None:
    cluster = GossipCluster(GossipSettings(nodes=1, seed=1))
    (node,) = cluster.nodes
    cluster.start(node)

    cluster.stall(node, 5.0)
    cluster.run(60.0)

    assert (node.machine.wake_at_s() or 0.0) >= 60.0


def test_two_halves_know_each_other_again_within_30_seconds() -> None:
    result = run("partition", 90.0, nodes=20)

    assert figure(result, "known_apart_mean") == 9
    assert figure(result, "known_all_s") <= 30.0


def test_a_one_way_partition_causes_no_false_deaths() -> None:
    result = run("one_way_cut", 30.0, nodes=40, loss=0.0)

    assert figure(result, "false_convictions") == 0
    assert figure(result, "known_all_s") <= 30.0


def test_a_restarted_cluster_converges_within_a_minute() -> None:
    result = run("restart", 60.0)

    assert figure(result, "known_all_s") <= 50.0
    assert figure(result, "sent_p99_bytes_per_s") <= 16_000


def test_a_mass_join_sends_few_duplicates() -> None:
    result = run("restart", 60.0, nodes=60, loss=0.0)  # 11 s and 6.7 kB/s without introductions

    assert figure(result, "known_all_s") <= 6.0
    assert figure(result, "sent_p99_bytes_per_s") <= 4_000


def test_the_command_prints_json_that_repeats_and_draws(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "gossip.png"
    asked = ["gossip", "steady", "change", "--nodes", "6", "--duration", "12s", "--json"]

    assert main([*asked, "--plot", str(path)]) == 0
    assert main(asked) == 0

    first, second = capsys.readouterr().out.splitlines()
    assert first == second
    expected = {"age_mean_s", "change_99_max_s", "sent_p99_bytes_per_s", "trace_digest"}
    assert expected <= json.loads(first).keys()
    assert path.read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("asked", "message"),
    [
        ("steady restart", "can only come first"),
        ("steady --nodes 1", "expected 2 or more"),
        ("change --nodes 4", "expected 5 or more for change with --tries 5"),
        ("leave crash --nodes 8", "expected 12 or more for crash"),
        ("sick_node --duration 3s", "expected 10s or more"),
    ],
)
def test_invalid_settings_are_rejected(
    asked: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["gossip", *asked.split()])

    assert message in capsys.readouterr().err


def test_progress_is_shown_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")

    assert main(["gossip", "steady", "--nodes", "20", "--duration", "90s", "--json"]) == 0

    printed = capsys.readouterr()
    assert "each knows 19 or more" in printed.err
    assert json.loads(printed.out)["nodes"] == 20


def test_an_invalid_loss_rate_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["gossip", "quiet", "--loss", "1.5"])

    assert "expected a part from 0 to 1" in capsys.readouterr().err
