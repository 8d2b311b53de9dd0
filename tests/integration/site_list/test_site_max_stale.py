"""``site.max_stale`` spares requests the scan, but never gives a job two versions."""

import os
import re
import signal
import subprocess
import sys

import pytest

from swarmcache.run.logic.mounts import BUDGET
from tests.support.directories.site_list import site, wait_for_log
from tests.support.local_daemons import COMMAND
from tests.support.programs import write_program
from tests.support.trees import put
from tests.support.users import ANN

__all__ = ["site"]  # fixture

pytestmark = pytest.mark.slow

EARLIER_STATE = re.compile(r"using its state of \d+s ago, as site.max_stale allows")


def start(site, *paths, name="a"):
    node = site.start(name, *paths, more='max_stale = "2h"\n')
    wait_for_log(node, "is cached and pinned", len(paths))
    return node


def run(site, node, *words):
    environ = {"SWARMCACHE_SOCKET": node.socket, "PATH": f"{site.directory}:{os.defpath}"}
    done = subprocess.run(
        [*COMMAND, "run", *words],
        env=environ,
        cwd=site.directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.fixture
def outdated(site):
    """A node whose copy of the listed ``sources/data`` lacks the file ``small/new``."""
    tree = site.tree("data")
    put(tree / "meta/labels", b"1")
    put(site.sources / "other/file", b"1")
    node = start(site, tree, site.sources / "other")

    node.get(tree / "small")
    put(tree / "small/new")
    return node


def list_small(site, node, *options):
    return run(site, node, "--data=D=sources/data/small", *options, "--", "ls", "{D}/")


@pytest.mark.as_root
def test_a_user_relies_on_the_last_check_unless_told_to_scan(site):
    tree = site.tree("data")
    node = start(site, tree)

    def sees(name, *options):
        (copy,) = node.get(*options, tree / "small", uid=ANN)
        return name.encode() in os.listdir(copy)

    assert sees("0")
    put(tree / "small/new")
    assert not sees("new")
    assert sees("new", "--max-stale=0")

    put(tree / "small/newer")
    node.process.send_signal(signal.SIGHUP)
    wait_for_log(node, "read site.paths again")
    assert sees("newer")


@pytest.mark.parametrize("prefetched", ["meta", "meta/labels"])
def test_a_prefetch_of_a_part_ends_the_earlier_state_on_each_node(site, prefetched):
    tree = site.tree("data")
    put(tree / "meta/labels", b"1")
    nodes = [start(site, tree, name=name) for name in "ab"]
    for node in nodes:
        node.get(tree / "small")
    put(tree / "small/new")

    assert nodes[0].run("prefetch", "--all", tree / prefetched).returncode == 0

    for node in reversed(nodes):
        assert b"new" in os.listdir(node.get(tree / "small")[0])


def test_a_job_with_one_input_in_the_listed_path_is_told_the_age_of_its_state(site, outdated):
    done = list_small(site, outdated, "--data=O=sources/other/file")

    assert "new" not in done.stdout
    assert len(EARLIER_STATE.findall(done.stderr)) == 1


def test_a_job_that_has_scanned_is_told_of_no_earlier_state(site, outdated):
    done = run(site, outdated, "--data=D=sources/data/meta", "--", "true")

    assert "max_stale" not in done.stderr


def test_a_job_is_told_of_the_earlier_state_of_its_environment(site):
    venv = site.sources / "venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    node = start(site, venv)
    run(site, node, "--env", venv, "--", "true")

    assert EARLIER_STATE.search(run(site, node, "--env", venv, "--", "true").stderr)


@pytest.mark.parametrize("other", ["sources/data/meta", "sources/data/meta/labels", "link"])
def test_a_job_with_two_inputs_in_the_listed_path_scans(site, outdated, other):
    (site.directory / "link").symlink_to("sources/data/meta/labels")

    done = list_small(site, outdated, f"--data=O={other}")

    assert "new" in done.stdout
    assert "max_stale" not in done.stderr


def test_each_match_of_a_pattern_counts_as_an_input(site, outdated, user_namespaces):
    tree = site.sources / "data"
    outdated.get(tree / "meta")
    for number in range(BUDGET + 1):  # so that it is mounted whole
        put(tree / f"many/{number}", b"1")
    run(site, outdated, "--mount", tree / "many", "--", "true")
    put(tree / "many/0", b"2")

    done = run(site, outdated, "--mount", tree / "m*", "--", "cat", tree / "many/0")

    assert done.stdout == "2"


def test_a_job_with_two_nodes_scans(site, outdated):
    write_program(site.directory / "ssh", '#!/bin/bash\nexec sh -c "${@: -1}"')

    done = run(site, outdated, "--prefetch=sources/data/small", "--hosts=one,two", "--", "true")

    (copy,) = outdated.get(site.sources / "data/small")
    assert b"new" in os.listdir(copy)
    assert "max_stale" not in done.stderr


def test_a_job_that_relies_on_the_last_check_sees_one_version(site, user_namespaces):
    tree = site.sources / "data"
    for name in ("labels", *(f"samples/{number}" for number in range(BUDGET + 1))):
        put(tree / name, b"1")
    node = start(site, tree)

    def job():
        done = run(site, node, "--mount", tree, "--", "cat", tree / "labels", tree / "samples/0")
        return done.stdout, bool(EARLIER_STATE.search(done.stderr))

    node.get(tree)
    put(tree / "samples/0", b"2")
    assert job() == ("11", True)

    put(tree / "labels", b"2")
    assert job() == ("22", False)
