"""``rm`` ends the caller's claim, and leaves what the user's other running jobs have."""

import os
import shlex
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache import Client
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = pytest.mark.slow
MIB = 1 << 20


class Job:
    """A shell in a session of its own."""

    def __init__(self, node, shell):
        self._node, self._shell = node, shell

    def run(self, command, *arguments):
        """The exit code and the lines of a swarmcache command."""
        words = [*COMMAND, command, f"--socket={self._node.socket}", *arguments]
        print(shlex.join(map(str, words)), "2>&1; echo exit $?", file=self._shell.stdin)
        self._shell.stdin.flush()
        lines = []
        while not (line := self._shell.stdout.readline()).startswith("exit "):
            lines.append(line.rstrip())
        return int(line.split()[1]), lines

    def get(self, *arguments):
        code, lines = self.run("get", "--strict", *arguments)
        assert code == 0, lines
        return Path(lines[-1])

    def end(self):
        self._shell.communicate()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        server = tmp_path_factory.getbasetemp()
        settings = f'[cache]\nmin_free = "0%"\n[file_servers.fs]\npaths = ["{server}"]\n'
        yield local.start_daemon(settings=settings, forked=True)


@pytest.fixture
def start_job(node):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        yield lambda: Job(
            node, stack.enter_context(subprocess.Popen("sh", start_new_session=True, **pipes))
        )


@pytest.fixture
def data(tmp_path):
    (top := tmp_path / "data/sub").mkdir(parents=True)
    (top / "small").write_text("small")
    (top / "large").write_bytes(os.urandom(2 * MIB))
    (top.parent / "other").write_text("other")
    return top.parent


def names(top):
    return [*sorted(str(each.relative_to(top)) for each in top.rglob("*")), top.exists()]


def remove(node, *arguments):
    """Call ``rm`` in a job of its own, and return its notes."""
    result = node.run("rm", *arguments)
    assert result.returncode == 0, result.stderr
    return result.stderr.decode().splitlines()


@pytest.mark.parametrize("name", ["", "sub/large"])
def test_only_the_last_job_removes_a_shared_copy(node, start_job, data, name):
    slow, fast = start_job(), start_job()
    path = slow.get(data / name)
    fast.get(data / name)

    code, (note,) = fast.run("rm", data / name)

    assert code == 0 and "it stays, since your session" in note
    assert names(path) == names(data / name)
    assert slow.run("rm", data / name) == (0, [])
    assert not path.exists()


@pytest.mark.parametrize(
    ("got", "removed"), [("", "sub"), ("", "sub/large"), ("sub", ""), ("sub", "sub/small")]
)
def test_a_job_keeps_its_directory_if_a_part_or_the_parent_is_removed(
    node, start_job, data, got, removed
):
    node.get(data)
    node.get(data / "sub")
    path = start_job().get(data / got)

    assert remove(node, data / removed)

    assert names(path) == names(data / got)


def test_a_job_with_one_file_of_a_directory_keeps_only_the_part_with_that_file(
    node, start_job, data
):
    node.get(data)
    path = start_job().get(data / "other")

    assert not remove(node, data / "sub")
    assert remove(node, data / "other")

    assert path.exists() and not list(path.parent.glob("sub/*"))


def test_a_job_keeps_its_unpacked_archive(node, start_job, data):
    with tarfile.open(archive := data.with_suffix(".tar"), "w") as file:
        file.add(data, ".")
    path = start_job().get("--extract", archive)

    assert remove(node, archive)

    assert names(path) == names(data)


@pytest.mark.parametrize("name", ["", "other", "sub/large"])
def test_a_copy_stays_for_another_job_that_holds_it(node, start_job, data, name):
    job = start_job()
    job.get(data)
    with Client(node.socket) as client, client.hold(data / name) as path:
        code, notes = job.run("rm", data)

        assert (code, len(notes)) == (0, 1)
        assert names(Path(path)) == names(data / name)


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_copy_goes_if_its_job_has_ended_or_with_force(node, start_job, data, is_forced):
    job = start_job()
    path = job.get(data)
    if not is_forced:
        job.end()

    assert not remove(node, *["--force"] * is_forced, data)

    assert not path.exists()
