"""A directory that is mounted whole lists as its original does, and no other job changes it."""

import os
import random
import subprocess
import sys

import pytest

from swarmcache.run.logic.mounts import BUDGET
from swarmcache.tools.cache.stored import POSTPONED
from testbed.box import wait_until
from tests.support.run.jobs import node, run
from tests.support.run.mounts import LARGE, crowd, put, started, unmount

__all__ = ["node"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

FIND = "test ! -w set/many/0.jpg && find set"


def patched(statement):
    """The command, whose agent first executes a statement."""
    program = f"""
from swarmcache.cli import run
from swarmcache.run import processes
*wrapper, code = processes.agent_command()
processes.agent_command = lambda: [*wrapper, {statement!r} + "\\n" + code]
run()"""
    return sys.executable, "-c", program


def found_in(directory):
    return subprocess.check_output(["find", "set"], cwd=directory, text=True)


@pytest.fixture
def socket(request):
    return request.getfixturevalue("node").socket if request.param == "permanent" else None


@pytest.mark.parametrize("socket", ["own", "permanent"], indirect=True)
def test_a_whole_mount_lists_in_the_order_of_its_original(tmp_path, socket):
    many = tmp_path / "set/many"
    names = [f"{number}.jpg" for number in range(BUDGET + 1)]
    names += [f"{top}/{name}" for top in ("a", "a.b", "a/b,c:d") for name in "xyz"]
    random.Random(0).shuffle(names)
    put(many, *names, "lock.mdb", "one/only")
    put(tmp_path, "outside/1", "outside/2", "outside/3", "set/top")
    (many / "link").symlink_to("0.jpg")
    (many / "out").symlink_to(tmp_path / "outside")
    (many / "empty").mkdir()
    task = "test ! -w set/many/0.jpg && find -L set && stat -f -c %T set/many"

    done = run(tmp_path, "--mount=set", "sh", "-c", task, socket=socket)

    expected = subprocess.check_output(["find", "-L", "set"], cwd=tmp_path, text=True)
    assert done.stdout == expected + "overlayfs\n", done.stderr
    assert "sort your" not in done.stderr


def test_an_environment_gets_no_overlay(tmp_path):
    crowd(tmp_path / "set/many")
    put(tmp_path / "set", "conda-meta/history")

    done = run(tmp_path, "--mount=set", "sh", "-c", f"{FIND} >/dev/null && cat /proc/mounts")

    assert done.returncode == 0 and "lowerdir=copy:names" not in done.stdout
    assert "sort your" not in done.stderr


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("ordering._OPTIONS = b'unknown'", "this node cannot mount an overlay"),
        ("ordering.memory_limit_bytes = lambda: 1 << 20", "over a tenth of the job's memory"),
        ("orders.Orders.encode = lambda _: b''", "has not recorded the order"),
    ],
)
def test_a_node_that_cannot_give_the_order_says_so_and_mounts_the_copy(tmp_path, statement, cause):
    crowd(tmp_path / "set/many")
    imports = "from swarmcache.run.mounts import ordering\n"
    imports += "from swarmcache.directories.logic import orders\n"

    done = run(tmp_path, "--mount=set", "sh", "-c", FIND, program=patched(imports + statement))

    assert sorted(done.stdout.split()) == sorted(found_in(tmp_path).split()), done.stderr
    (notice,) = (line for line in done.stderr.splitlines() if "sort your listings" in line)
    assert str(tmp_path / "set/many") in notice and cause in notice


@pytest.mark.parametrize("marker", ["data", "pyvenv.cfg"])
def test_another_job_takes_nothing_from_a_whole_mount(tmp_path, node, marker):
    crowd(tmp_path / "set/many")
    put(tmp_path / "set", marker)
    put(tmp_path, "set/many/large", "outside", size=LARGE)
    (tmp_path / "set/many/link").symlink_to(tmp_path / "outside")
    copy = os.fsdecode(*node.get(tmp_path / "set"))
    read = "cat set/many/* | cksum"
    task = f"rm -r {copy} {os.path.dirname(copy)}/outside; {FIND} >/dev/null; {read}"
    task += "; ! { echo >>set/many/link; }; realpath set/many/link"

    done = run(tmp_path, "--mount=set", "sh", "-ec", task, socket=node.socket)

    expected = subprocess.check_output(["sh", "-c", read], cwd=tmp_path, text=True)
    assert (done.returncode, done.stdout) == (0, f"{expected}{tmp_path}/outside\n"), done.stderr
    assert "saved" not in done.stderr


def test_the_jobs_own_data_tree_is_apart_from_its_whole_mount(tmp_path, node):
    crowd(tmp_path / "set/many")
    options = ["--mount=set", "--data=D=set"]

    done = run(tmp_path, *options, "sh", "-ec", f'rm -r "$D"/many; {FIND}', socket=node.socket)

    assert (done.returncode, done.stdout) == (0, found_in(tmp_path)), done.stderr
    assert "saved" not in done.stderr


@pytest.mark.parametrize(("removals", "is_mounted"), [(1, True), (3, False)])
def test_a_copy_that_loses_a_file_before_it_is_linked_is_requested_again(
    tmp_path,
    node,
    removals,
    is_mounted,
):
    crowd(tmp_path / "set/many")
    statement = f"""
import os
from swarmcache.run.fetcher.trees import OwnTrees
add, removals = OwnTrees.add, [b"/many/7.jpg"] * {removals}
def remove_and_add(self, copy):
    if removals:
        os.unlink(copy + removals.pop())
    return add(self, copy)
OwnTrees.add = remove_and_add"""
    task = ["sh", "-c", "find set; test ! -w set/many"]

    done = run(tmp_path, "--mount=set", *task, socket=node.socket, program=patched(statement))

    assert (done.stdout, done.returncode == 0) == (found_in(tmp_path), is_mounted), done.stderr
    assert ("its copy keeps changing" in done.stderr) != is_mounted


def test_a_process_that_outlives_the_job_never_sees_its_tree_emptied(tmp_path, node):
    crowd(tmp_path / "set")
    loop = "until [ -e go ]; do ls -U set | wc -l; done >counts; touch done"

    run(tmp_path, "--mount=set", "sh", "-c", f"({loop}) >log 2>&1 &", socket=node.socket)
    (tmp_path / "go").touch()

    wait_until((tmp_path / "done").exists, 60, "the process")
    assert set((tmp_path / "counts").read_text().split()) == {str(BUDGET + 1)}


def test_a_whole_mount_that_has_vanished_returns_with_its_order(tmp_path, node):
    crowd(tmp_path / "set/many")
    listing = "find set | cksum"

    with started(tmp_path, "--mount=set", socket=node.socket) as job:
        before = job.ask(listing)
        unmount(job, [tmp_path / "set/many"])

        wait_until(lambda: job.ask("stat -f -c %T set/many") == "overlayfs", 60, "the mount")
        assert job.ask(listing) == before


def test_the_removal_of_a_copy_waits_for_the_job_with_a_tree_of_it(tmp_path, node):
    crowd(tmp_path / "set")

    with started(tmp_path, "--mount=set", socket=node.socket) as job:
        job.ask("echo")

        assert POSTPONED in os.fsdecode(node.run("rm", tmp_path / "set").stderr)
