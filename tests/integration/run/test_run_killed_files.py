"""What a killed job has written into its tree stays on the node, and its user is told."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.values.views import TOLD_MARK
from tests.support.run.jobs import SWARMCACHE, node
from tests.support.run.overlapping_jobs import Job
from tests.support.trees import write

__all__ = ["node"]  # fixture

pytestmark = pytest.mark.slow

WRITE = "mkdir $C/out; echo 9 >$C/out/checkpoint; rm $C/log; echo new >$C/log"
WRITTEN = {"out/checkpoint": "9\n", "log": "new\n"}
OPTIONS = {"new": [], "kept": ["--keep-cache"], "shared": ["--share=s", "--interface=lo"]}


def needed_in_var_tmp(directory):
    """The quoted names in /var/tmp that hold the installation, its Python, or this directory."""
    paths = [Path(each).resolve() for each in (SWARMCACHE, __file__, sys.base_prefix, directory)]
    return {shlex.quote(path.parts[3]) for path in paths if path.is_relative_to("/var/tmp")}


class Node:
    """Runs the jobs and commands of one user, with one kind of cache."""

    def __init__(self, directory, stack, options, socket):
        self.directory, self._stack = directory, stack
        (directory / "var").mkdir()
        (directory / "home").mkdir()
        # With the common /var/tmp, the jobs of concurrent tests would get the messages.
        mounts = [
            f"mkdir -p var/{it}; mount --rbind /var/tmp/{it} var/{it}"
            for it in needed_in_var_tmp(directory)
        ]
        script = "; ".join([*mounts, "mount --rbind var /var/tmp", 'exec "$@"'])
        self._isolated = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, "sh"]
        self._run = [SWARMCACHE, "run", f"--cache-dir={directory}/cache", *options]
        self.environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": str(socket)}
        self.environ["HOME"] = str(directory / "home")  # for the secret of --share

    def start(self, given="--data=C=case"):
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        words = [*self._isolated, *self._run, given, "sh"]
        process = subprocess.Popen(
            words, env=self.environ, cwd=self.directory, text=True, start_new_session=True, **pipes
        )
        return Job(self._stack.enter_context(process))

    def kill_after(self, script, given="--data=C=case"):
        job = self.start(given)
        tree = Path(job.ask(f"{script}; realpath $C"))
        job.kill()
        (view,) = (it for it in tree.parents if it.name.startswith("swarmcache-view-"))
        os.utime(f"{view}.lock", (1, 1))  # the job has run for a while

    def call(self, *words, **variables):
        options = {"cwd": self.directory, "capture_output": True, "text": True}
        command = [*self._isolated, *words]
        return subprocess.run(command, env=self.environ | variables, check=False, **options)

    def run(self, *words, silent=False, **variables):
        redirection = ["sh", "-c", 'exec "$@" 2>/dev/null', "sh"] if silent else []
        done = self.call(*redirection, *self._run, *words, **variables)
        assert done.returncode == 0, done.stderr
        return done

    def named_in(self, text):
        """The directories of this test's killed jobs that a message names."""
        paths = map(Path, re.findall(r"/[^\s']*/swarmcache-killed-[\w-]+", text))
        return [path for path in paths if path.is_relative_to(self.directory.parent)]

    def written_in(self, top):
        case = Path(f"{top}{self.directory}/case")
        return {str(path.relative_to(case)): path.read_text() for path in results_in(top)}


def results_in(top):
    return [it for it in top.rglob("*") if it.is_file() and it != top / os.fsdecode(TOLD_MARK)]


@pytest.fixture
def here(request, tmp_path, user_namespaces):
    write(tmp_path, {"case/log": "old", "case/deep/input": "in", "case/large": "x" * (2 << 20)})
    is_permanent = request.param == "permanent"
    socket = request.getfixturevalue("node").socket if is_permanent else tmp_path / "none"
    with ExitStack() as stack:
        yield Node(tmp_path, stack, OPTIONS.get(request.param, []), socket)


def with_caches(*kinds):
    return pytest.mark.parametrize("here", kinds, indirect=True)


@with_caches("new", "kept", "permanent")
@pytest.mark.parametrize("next_inputs", [["--data=C=case"], []])
def test_the_next_job_says_once_where_the_files_are_and_rm_removes_them(here, next_inputs):
    here.kill_after(WRITE)

    (top,) = here.named_in(here.run(*next_inputs, "true").stderr)
    later = here.run("--data=C=case", "sh", "-c", "cat $C/log; ls $C")

    assert here.written_in(top) == WRITTEN
    assert (later.stdout, here.named_in(later.stderr)) == ("olddeep\nlarge\nlog\n", [])
    listing = here.call(SWARMCACHE, "ls")
    assert listing.returncode == 0 and top in here.named_in(listing.stderr), listing.stderr

    here.call(SWARMCACHE, "rm", top.parent, here.directory / "case")
    assert here.written_in(top) == WRITTEN
    assert (here.call(SWARMCACHE, "rm", top).returncode, top.exists()) == (0, False)


@with_caches("new", "kept", "shared")
def test_what_a_killed_job_has_written_into_a_copy_from_get_stays(here):
    job = here.start("--data=OTHER=case/deep")
    job.ask(f"C=$({SWARMCACHE} get --strict case); {WRITE}; chmod u+w $C/large; echo 1 >$C/large")
    job.kill()

    rerun = here.run("--data=C=case/deep", "sh", "-c", f"cat $({SWARMCACHE} get case)/out/*; :")

    (top,) = here.named_in(rerun.stderr)
    assert here.written_in(top) == WRITTEN | {"large": "1\n"}
    assert rerun.stdout == ("9\n" if list(here.directory.glob("cache/*-kept")) else "")


@with_caches("kept")
def test_a_write_into_a_copy_beside_the_tree_is_named_however_young_its_job_was(here):
    write(here.directory, {"other/input": "in"})
    job = here.start("--data=OTHER=other")
    job.ask(f"C=$({SWARMCACHE} get --strict case); {WRITE}; echo tree >$OTHER/result")
    job.kill()

    tops = here.named_in(here.run("true").stderr)

    found = {path.name: path.read_text() for top in tops for path in results_in(top)}
    assert found == {"checkpoint": "9\n", "log": "new\n", "result": "tree\n"}


@with_caches("new", "permanent")
def test_a_job_without_output_leaves_the_message_to_the_next(here):
    here.kill_after(WRITE)

    here.run("true", silent=True)

    (top,) = here.named_in(here.run("true").stderr)
    assert here.written_in(top) == WRITTEN


@with_caches("new", "kept", "permanent")
def test_a_killed_job_that_only_read_leaves_nothing(here):
    write(here.directory, {"other/small": "x", "other/large": "y" * (2 << 20), "single": "z"})
    here.kill_after(
        f"cat $C/log >/dev/null; {SWARMCACHE} get --strict other single >/dev/null;"
        " mkdir $C/__pycache__; touch $C/__pycache__/a $C/a.lock"
    )

    assert here.named_in(here.run("--data=C=case", "true").stderr) == []
    assert list(here.directory.glob("cache/swarmcache-killed-*")) == []


@with_caches("new", "permanent")
def test_of_an_unpacked_archive_only_the_results_stay(here):
    subprocess.run(["tar", "cf", "case.tar", "case"], cwd=here.directory, check=True)
    here.kill_after("echo 9 >$C/case/checkpoint", "--extract=C=case.tar")

    (top,) = here.named_in(here.run("true").stderr)

    assert [path.read_text() for path in results_in(top)] == ["9\n"]


@with_caches("new")
def test_the_files_expire_only_after_the_message(here):
    here.kill_after(WRITE)
    (top,) = here.named_in(here.run("true").stderr)
    (unsaved := top.with_name("swarmcache-unsaved-1")).mkdir()
    (mark := top / os.fsdecode(TOLD_MARK)).unlink()
    for path in (top, unsaved):
        os.utime(path, (1, 1))

    assert here.named_in(here.run("true").stderr) == [top]
    os.utime(mark, (1, 1), follow_symlinks=False)
    here.run("true", SWARMCACHE_CACHE__MAX_AGE="none")
    assert top.exists()
    here.run("true")
    assert os.listdir(top.parent) == [unsaved.name]


@with_caches("shared")
def test_the_last_job_of_a_shared_cache_does_not_remove_them_with_it(here):
    last = here.start()
    last.ask("true")
    here.kill_after(WRITE)

    last.end()

    (top,) = here.directory.glob("cache/*")
    assert here.written_in(top) == WRITTEN
