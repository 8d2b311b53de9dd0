"""Whether the next `run` may remove or reuse a killed swarm's files. squeue is a stand-in."""

import errno
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from swarmcache.run.job_processes import SWARM_VARIABLE
from swarmcache.run.workspace import directories, leftovers, owners, places
from swarmcache.system import schedulers
from tests.support.programs import stand_in
from tests.support.run.workspaces import PREFIX, left_in

# Ids that no job of a parallel test has.
JOB, NEXT_JOB = (str(base + os.getpid()) for base in (2 * 10**9, 3 * 10**9))
SWARM, NO_JOBS_SWARM = f"{PREFIX}{JOB}-ab", f"{PREFIX}none-{JOB}-ab"


@pytest.fixture
def squeue(tmp_path, monkeypatch):
    """Sets what squeue does, and returns the file that gets a line for each call."""

    def does(script):
        (calls := tmp_path / "calls").touch()
        programs = stand_in(tmp_path, "squeue", f"echo >> {calls}; {script}")
        monkeypatch.setenv("PATH", programs["PATH"])
        return calls

    return does


@contextmanager
def process_with(environ):
    task = [sys.executable, "-c", "print(flush=True); open(0).read()"]
    with subprocess.Popen(task, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        run.stdout.readline()
        yield


def left_by(swarm, parent, name="stable0.cache"):
    owners.set_owner(path := left_in(parent, name), swarm)
    return path


def start_run(parent, job=NEXT_JOB):
    swarm = f"{PREFIX}{job}-ef"
    with ExitStack() as stack:
        leftovers.remove_in_background([parent], swarm, owners.needed_by_jobs(swarm), stack)


@pytest.mark.parametrize(
    ("swarm", "environ", "next_job", "stays"),
    [
        (SWARM, {"SLURM_JOB_ID": JOB}, NEXT_JOB, True),
        (SWARM, {"PBS_JOBID": f"{JOB}.server"}, NEXT_JOB, True),
        (SWARM, {SWARM_VARIABLE: SWARM}, NEXT_JOB, True),
        (SWARM, {SWARM_VARIABLE: SWARM, "SLURM_JOB_ID": NEXT_JOB}, NEXT_JOB, False),
        (SWARM, {SWARM_VARIABLE: SWARM, "SLURM_JOB_ID": JOB}, JOB, True),
        (SWARM, {"SLURM_JOB_ID": JOB}, JOB, False),
        (NO_JOBS_SWARM, {SWARM_VARIABLE: NO_JOBS_SWARM}, "none-1", True),
        (NO_JOBS_SWARM, {}, "none-1", False),
    ],
    ids=[
        "slurm task",
        "pbs task",
        "ssh task",
        "job that it submitted",
        "parallel run in the job",
        "later run in the job",
        "command without a scheduler",
        "unrelated process",
    ],
)
def test_files_stay_while_a_process_may_use_them(swarm, environ, next_job, stays, squeue, tmp_path):
    squeue("exit 1")
    left = left_by(swarm, tmp_path)

    with process_with(environ):
        start_run(tmp_path, next_job)

    assert (left / "file").exists() == stays


@pytest.mark.parametrize(
    ("script", "stays"),
    [(f"echo {JOB}", True), ("true", False), (f"echo {JOB}1", False), ("exit 1", False)],
    ids=["running", "ended", "sibling", "unknown"],
)
def test_slurm_is_asked_once_about_a_job_without_a_process(script, stays, squeue, tmp_path):
    calls = squeue(script)
    left = [left_by(SWARM, tmp_path, name) for name in ("stable0.cache", "stable0.paths")]

    start_run(tmp_path)

    assert [path.exists() for path in left] == [stays, stays]
    assert calls.read_text() == "\n"


def test_a_requeued_job_removes_the_files_of_its_earlier_attempt(squeue, tmp_path):
    squeue(f"echo {JOB}")
    left = left_by(SWARM, tmp_path)

    start_run(tmp_path, JOB)

    assert not left.exists()


def test_a_controller_that_does_not_answer_is_waited_for_once(tmp_path, monkeypatch):
    def times_out(words, **options):
        calls.append(words)
        raise subprocess.TimeoutExpired(words, options["timeout"])

    calls = []
    monkeypatch.setattr(schedulers.subprocess, "check_output", times_out)
    left = [left_by(f"{PREFIX}{JOB}{n}-ab", tmp_path, f"stable{n}.cache") for n in range(2)]

    start_run(tmp_path)

    assert ([path.exists() for path in left], len(calls)) == ([True, True], 1)


def test_an_interrupted_removal_is_finished_without_asking_again(squeue, tmp_path):
    squeue(f"echo {JOB}")
    left_by(SWARM, tmp_path)
    with ExitStack() as locks:
        (seized,) = leftovers.seize([tmp_path], locks, owners.needed_unless_of(JOB))

    start_run(tmp_path)

    assert not seized.exists()


def gets_kept_cache(parent, job, stack):
    swarm = f"{PREFIX}{job}-ef"
    return bool(directories._kept(places.Place(parent), swarm, owners.needed_by_jobs(swarm), stack))


def kept_by(swarm, parent):
    (path := parent / places.kept_name()).mkdir(0o700)
    owners.set_owner(path, swarm)


def test_a_job_that_was_refused_the_kept_cache_does_not_block_the_next_one(squeue, tmp_path):
    squeue("exit 1")
    kept_by(SWARM, tmp_path)

    with ExitStack() as refused, ExitStack() as later:
        with process_with({"SLURM_JOB_ID": JOB}):
            assert not gets_kept_cache(tmp_path, NEXT_JOB, refused)

        assert gets_kept_cache(tmp_path, f"{NEXT_JOB}1", later)


def test_a_swarm_that_ends_frees_the_kept_cache_while_its_job_continues(squeue, tmp_path):
    calls = squeue(f"echo {JOB}")
    with ExitStack() as stack:
        assert gets_kept_cache(tmp_path, JOB, stack)

    with ExitStack() as stack:
        assert gets_kept_cache(tmp_path, NEXT_JOB, stack)
    assert calls.read_text() == ""


def test_the_kept_cache_names_the_swarm_that_took_it_over(squeue, tmp_path):
    squeue("true")
    kept_by(SWARM, tmp_path)

    with ExitStack() as stack:
        assert gets_kept_cache(tmp_path, NEXT_JOB, stack)

        stack.callback(os.close, fd := os.open(tmp_path / places.kept_name(), os.O_RDONLY))
        assert owners.owner_of(fd) == f"{PREFIX}{NEXT_JOB}-ef"


def test_the_kept_cache_is_used_on_a_disk_that_is_too_full_for_the_link(tmp_path, monkeypatch):
    def disk_is_full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "symlink_to", disk_is_full)

    with ExitStack() as stack:
        assert gets_kept_cache(tmp_path, JOB, stack)
