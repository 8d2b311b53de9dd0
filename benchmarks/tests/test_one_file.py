"""The case in which all nodes need one file: its rounds, the other user's reads, and its plot."""

import hashlib
import json
import re
import subprocess
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from benchmarks.plots import compare as plot
from benchmarks.tools import allocation, one_file
from benchmarks.tools.one_file import LAST_NODE, MEAN_READ, SLOWEST_READ, OtherUser
from benchmarks.tools.training import CORES_BUSY, SERVER_BYTES

IDLE_USER = SimpleNamespace(reads_while_idle=lambda: {MEAN_READ: 5.0})


def ended_user(tmp_path, output):
    (tmp_path / "reads").write_text(output)
    return OtherUser(tmp_path / "reads", lambda: False)


def write_results(file, nodes, size_mib=64, **times_s):
    case = one_file.case_name(size_mib, nodes, " at 200 Mbit/s and 0.5 ms")
    tools = {name: partial(dict, {LAST_NODE: time_s}) for name, time_s in times_s.items()}
    figures = one_file.compare(case, size_mib, tools, IDLE_USER, runs=1)
    file.write_text(json.dumps({"figures": [figure.as_dict() for figure in figures]}))
    return str(file)


@pytest.mark.parametrize(
    ("period_s", "mean_ms", "slowest_ms"),
    [((10.5, 12.5), 500, 750), ((11.2, 11.4), 750, 750)],
    ids=["two reads", "only the next read"],
)
def test_only_the_reads_of_a_period_count(tmp_path, period_s, mean_ms, slowest_ms):
    user = ended_user(tmp_path, "10 8\n11 0.25\n12 0.75\n13 9\n14")

    assert user.reads_between(*period_s) == {MEAN_READ: mean_ms, SLOWEST_READ: slowest_ms}


def test_a_period_has_no_figures_if_the_other_user_ended_within_it(tmp_path):
    user = ended_user(tmp_path, "10 1\n11 1\n")

    with pytest.raises(ChildProcessError):
        user.reads_between(10, 12)


def test_tools_take_turns_and_their_reads_stand_beside_idle_ones():
    order = []

    def run(name):
        order.append(name)
        return {LAST_NODE: len(order), MEAN_READ: 50.0}

    tools = {name: partial(run, name) for name in ("cp", "swarmcache")}
    figures = one_file.compare("case", 1, tools, IDLE_USER, runs=3)

    assert order == ["cp", "swarmcache", "swarmcache", "cp", "cp", "swarmcache"]
    assert [(each.what, each.compared_with, each.ratio) for each in figures[:2]] == [
        ("case, cp: last node", "swarmcache", 4 / 3),
        ("case, cp: another user's mean read", "idle server", 10),
    ]


@pytest.mark.parametrize(
    ("printed", "complaint"), [("good", ""), ("bad", "is corrupt"), ("file", "was not cached")]
)
def test_a_nodes_task_accepts_only_a_true_copy(tmp_path, printed, complaint):
    for name, data in {"file": b"data", "good": b"data", "bad": b"date"}.items():
        (tmp_path / name).write_bytes(data)
    task = f"swarmcache() {{ echo {printed}; }}; {allocation.TASKS[one_file.OURS]}"
    words = ["sh", "-ec", task, "sh", "file", hashlib.sha256(b"data").hexdigest()]

    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == (1 if complaint else 0)
    assert complaint in done.stderr


def test_the_plot_joins_results_and_keeps_its_labels_apart(tmp_path):
    one = write_results(tmp_path / "1.json", 1, cp=3, swarmcache=3, pipeline=3)
    many = write_results(tmp_path / "16.json", 16, cp=45, swarmcache=3.1, pipeline=3)

    plot.main(str(tmp_path / "plot.svg"), many, one)

    lines = ElementTree.parse(tmp_path / "plot.svg").findall("{*}g")
    labels = [line.find("{*}text") for line in lines]
    names = ["socket pipeline: 3.00 s", "swarmcache get: 3.10 s", "no cache: 45.0 s"]
    assert [label.text for label in labels] == names
    assert float(labels[0].get("y")) - float(labels[1].get("y")) == pytest.approx(plot.LINE_HEIGHT)
    assert labels[1].get("y") == lines[1].findall("{*}circle")[-1].get("cy")

    x1, y1, x16, y16 = map(float, re.split("[ ,]", lines[2].find("{*}polyline").get("points")))
    assert (x16 - plot.LEFT) / (x1 - plot.LEFT) == pytest.approx(16, rel=0.01)
    assert (plot.BOTTOM - y16) / (plot.BOTTOM - y1) == pytest.approx(45 / 3, rel=0.01)
    assert y16 >= plot.TOP


@pytest.mark.parametrize(
    ("nodes", "size_mib", "message"), [(2, 128, "one file size"), (1, 64, "a second time")]
)
def test_the_plot_refuses_results_that_do_not_fit_together(tmp_path, nodes, size_mib, message):
    first = write_results(tmp_path / "first.json", 1, 64, cp=3)
    second = write_results(tmp_path / "second.json", nodes, size_mib, cp=6)

    with pytest.raises(ValueError, match=message):
        plot.main(str(tmp_path / "plot.svg"), first, second)
    assert not (tmp_path / "plot.svg").exists()


def test_the_other_users_reads_are_in_dilated_time(tmp_path):
    user = replace(ended_user(tmp_path, "10 1\n11 3\n12 9\n"), factor=4)

    assert user.reads_between(10, 12) == {MEAN_READ: 500, SLOWEST_READ: 750}


def test_a_ratio_to_a_run_on_full_cores_is_no_result():
    tools = {
        "cp": lambda: {LAST_NODE: 3, CORES_BUSY: 10},
        "swarmcache": lambda: {LAST_NODE: 3, CORES_BUSY: 90, SERVER_BYTES: 64},
    }

    figures = one_file.compare("case", 64, tools, IDLE_USER, runs=1)

    assert [each.overloaded for each in figures] == [True, False, True, True, True]
    assert figures[-1].as_dict()["met"] is None


def test_one_run_on_full_cores_leaves_its_tool_without_a_result(tmp_path):
    loads = iter([10, 86, 10])
    tools = {
        "cp": lambda: {LAST_NODE: 3, CORES_BUSY: 85},
        "aria2": lambda: {LAST_NODE: 3, CORES_BUSY: next(loads)},
    }

    figures = one_file.compare(one_file.case_name(64, 2), 64, tools, IDLE_USER, runs=3)

    assert ["NO RESULT" in each.verdict() for each in figures] == [False, False, True, True]
    results = tmp_path / "results.json"
    results.write_text(json.dumps({"figures": [figure.as_dict() for figure in figures]}))
    with pytest.raises(ValueError, match="aria2: last node is no result"):
        plot.main(str(tmp_path / "plot.svg"), str(results))
