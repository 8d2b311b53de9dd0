"""Smoke tests of the benchmarks. The measured values are not checked."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.report import Figure, Spread, in_turns, table

ROOT = Path(__file__).resolve().parents[2]


def run_benchmarks(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "benchmarks", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "count"),
    [
        pytest.param("pair", 2, marks=pytest.mark.box),
        ("encryption", 2),
        ("single", 2),
        ("hit", 6),
        ("api", 4),
        ("memory", 3),
        ("many_files", 18),
        ("directory_costs", 3),
        ("sizes --file-sizes 4KiB", 5),
        ("lists", 3),
        pytest.param("directories", 12, marks=pytest.mark.box),
        pytest.param("swarm", 4, marks=pytest.mark.box),
        pytest.param("slow_reads", 2, marks=pytest.mark.box),
        pytest.param("compare --tools swarmcache pipeline cp", 6, marks=pytest.mark.box),
    ],
)
def test_every_benchmark_runs_in_its_smallest_variant(name: str, count: int) -> None:
    done = run_benchmarks(*name.split(), "--quick", "--json")

    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["skipped"], result["failed"]) == ({}, [])
    assert len(result["figures"]) == count
    assert all(figure["value"]["median"] > 0 for figure in result["figures"])


def test_an_unknown_name_lists_the_known_ones() -> None:
    done = run_benchmarks("pairs")

    assert done.returncode == 2
    assert "pairs: expected one of compare, swarm, pair" in done.stderr


def test_the_table_marks_a_missed_target() -> None:
    slow = Figure(
        "a hit",
        Spread.of([30.0, 40.0, 20.0]),
        "ms",
        "nothing",
        Spread.of([10.0]),
        "ratio <= 2",
        False,
    )

    cells = re.split(r" {2,}", table([slow]).splitlines()[2])
    assert cells == [
        "a hit",
        "30.0 (20.0..40.0) ms",
        "nothing: 10.0 ms",
        "3.00",
        "ratio <= 2",
        "NOT MET",
    ]


def test_measurements_take_turns_at_going_first() -> None:
    order: list[str] = []

    def note(name: str) -> float:
        order.append(name)
        return float(len(order))

    first, second = in_turns(lambda: note("a"), lambda: note("b"), 2)

    assert order == ["a", "b", "b", "a"]
    assert (first, second) == ([1.0, 4.0], [2.0, 3.0])
