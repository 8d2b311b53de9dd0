"""What predicts a user's wait: the formula, and the simulator's disks and CPU costs."""

import json
import re

import pytest

from simulations.__main__ import main
from simulations.formula import wait_with_swarmcache_s, wait_without_cache_s
from simulations.model import cpus
from simulations.model.settings import ClusterSettings
from simulations.scenarios.basic import flash_crowd, gray_nodes
from swarmcache.values.quantities import parse_size
from swarmcache.values.units import parse_rate
from tests.support.reference import DOCS

MIB = 1 << 20
PAGE = DOCS / "start/when-it-helps.md"


def worked_examples():
    rows = re.findall(r"(?m)^\| (\d+ GB .*) \|$", PAGE.read_text())
    return [row.split(" | ") for row in rows]


def seconds(cell):
    return int(re.sub(r"\D", "", cell))


def last_node_s_by_method(capsys, *options):
    assert main(["compare", "--nodes", "3", "--size", "4MiB", "--json", *options]) == 0
    return {row["method"]: row["last_node_s"] for row in json.loads(capsys.readouterr().out)}


def test_the_worked_examples_follow_from_the_formula_and_one_of_them_loses():
    wins = []
    for size, nodes, server, link, disk, without_cache, with_swarmcache in worked_examples():
        settings = ClusterSettings(
            int(nodes),
            seed=1,
            file_server_rate=parse_rate(server),
            node_rate=parse_rate(link),
            disk_rate=parse_rate(disk),
        )

        assert seconds(without_cache) == round(wait_without_cache_s(parse_size(size), settings))
        assert seconds(with_swarmcache) == round(wait_with_swarmcache_s(parse_size(size), settings))
        wins.append(seconds(with_swarmcache) < seconds(without_cache))

    assert wins == [True, False]


@pytest.mark.parametrize(
    ("slowest", "without_cache_s"), [("file_server_rate", 40), ("node_rate", 10), ("disk_rate", 4)]
)
def test_the_lowest_rate_sets_the_predicted_wait(slowest, without_cache_s):
    rates = {"file_server_rate": 100, "node_rate": 100, "disk_rate": 100, slowest: 10}
    settings = ClusterSettings(4, seed=1, **rates)

    assert wait_with_swarmcache_s(100, settings) == 10
    assert wait_without_cache_s(100, settings) == without_cache_s


@pytest.mark.parametrize("scenario", [flash_crowd, gray_nodes])
def test_a_slow_disk_sets_the_time_of_every_node(scenario):
    result = scenario(ClusterSettings(4, seed=1, disk_rate=MIB), 4 * MIB)

    assert result.bound_s == 4
    assert 4 <= result.first_node_s <= result.last_node_s < 5


def test_a_disk_that_is_faster_than_the_link_changes_nothing():
    plain = flash_crowd(ClusterSettings(3, seed=1), 4 * MIB)

    assert flash_crowd(ClusterSettings(3, seed=1, disk_rate=1e9), 4 * MIB) == plain


def test_a_slow_disk_delays_every_method_of_a_comparison(capsys):
    assert min(last_node_s_by_method(capsys, "--disk-rate", "1MiB/s").values()) >= 4


def test_cpu_time_delays_only_swarmcache_in_a_comparison(capsys):
    free = last_node_s_by_method(capsys)
    charged = last_node_s_by_method(capsys, "--cpu-cost", "100")

    assert charged.pop("swarmcache") > 2 * free.pop("swarmcache")
    assert charged == free


def test_a_disk_rate_of_zero_is_rejected(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["compare", "--disk-rate", "0"])

    assert "--disk-rate: '0': expected bytes per second" in capsys.readouterr().err


def test_the_cpu_costs_are_recovered_from_the_measurements_that_they_cause():
    pair = cpus.Measurement(serial_s=0.1 + 0.02 + 0.01, spans=100, refused_requests=0, messages=250)
    crowd = cpus.Measurement(
        serial_s=0.1 + 0.1 + 0.08, spans=400, refused_requests=100, messages=2000
    )

    costs_s = cpus.costs_from(pair, crowd)

    assert costs_s == pytest.approx(
        {"bytes": 0.1e-9, "messages": 20e-6, "requests": 100e-6}, abs=0, rel=1e-9
    )


def test_the_measurements_give_every_kind_of_work_a_positive_cost():
    assert min(cpus.COSTS_S.values()) > 0


@pytest.mark.parametrize("nodes", [1, 3])
def test_no_daemon_receives_faster_than_its_cpu_allows(nodes):
    settings = ClusterSettings(nodes, seed=1, node_rate=1e12, file_server_rate=1e12, cpu_cost=10)
    receiving_s = 10 * cpus.COSTS_S["bytes"] * 16 * MIB

    result = flash_crowd(settings, 16 * MIB)

    assert result.daemon_cpu_s["bytes"] >= 0.999 * receiving_s
    assert result.first_node_s >= receiving_s
