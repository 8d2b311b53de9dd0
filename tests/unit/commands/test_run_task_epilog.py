"""The task epilog, with a stand-in for squeue; see also tests/cluster/slurm/test_run_killed.py."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmcache.base.locations import swarm_prefix
from swarmcache.commands.run import task_epilog
from swarmcache.commands.run.workspace import owners, places
from tests.support.wheel import build_wheel, install_wheel
from tests.unit.commands.run.test_run import stand_in
from tests.unit.commands.run.workspace.test_leftovers import left_in


@pytest.fixture
def job():
    """An id that no job of a parallel test has."""
    return str(10**9 + os.getpid())


@pytest.fixture
def left(job, tmp_path, monkeypatch):
    """The directory of a killed agent, whose job is completing."""
    monkeypatch.setattr(places, "SWARMS_DIRS", [str(tmp_path)])
    monkeypatch.setenv("SLURM_JOB_ID", job)
    monkeypatch.setenv("PATH", stand_in(tmp_path, "squeue", f"echo {job}")["PATH"])
    path = left_in(tmp_path, f"{job}-ab")
    owners.set_owner(path, path.name)
    return path


def on_first_wait(monkeypatch, left, action):
    """Call ``action`` when the epilog waits, by which time it must have removed nothing."""

    def wait(_):
        assert (left / "file").exists()
        monkeypatch.setattr(task_epilog, "sleep", lambda _: None)
        action()

    monkeypatch.setattr(task_epilog, "sleep", wait)
    monkeypatch.setattr(task_epilog, "_WAIT_MAX_S", 60.0)


@pytest.mark.parametrize(
    "squeue", ["true", "echo {job}1", "echo {job}; exit 1"], ids=["running", "sibling", "failing"]
)
def test_nothing_is_removed_unless_slurm_says_that_the_job_is_completing(job, left, squeue):
    stand_in(left.parent, "squeue", squeue.format(job=job))

    task_epilog.main(job)

    assert (left / "file").exists()


def test_what_the_killed_swarm_of_another_job_has_left_stays(job, left):
    other = left_in(left.parent, "stable0.cache")
    owners.set_owner(other, f"{swarm_prefix(os.geteuid())}{job}1-cd")

    task_epilog.main(job)

    assert (left.exists(), (other / "file").exists()) == (False, True)


def test_the_removal_waits_for_a_task_that_still_saves_its_checkpoint(job, left, monkeypatch):
    task = [sys.executable, "-c", "print(flush=True); open(0).read()"]
    with subprocess.Popen(task, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        on_first_wait(monkeypatch, left, process.communicate)

        task_epilog.main(job)

        assert process.returncode == 0
    assert list(left.parent.glob(f"{swarm_prefix(os.geteuid())}*")) == []


def test_the_removal_waits_for_the_lock_of_an_agent_that_is_still_exiting(job, left, monkeypatch):
    fcntl.flock(fd := os.open(left, os.O_RDONLY), fcntl.LOCK_EX)
    on_first_wait(monkeypatch, left, lambda: os.close(fd))

    task_epilog.main(job)

    assert list(left.parent.glob(f"{swarm_prefix(os.geteuid())}*")) == []


@pytest.mark.parametrize(("owner", "starts"), [("7", True), ("77", False)])
def test_python_starts_only_if_the_job_has_left_something(owner, starts, tmp_path, monkeypatch):
    left_in(parent := tmp_path / "it's here", f"{owner}-ab")
    monkeypatch.setattr(task_epilog, "SWARMS_DIRS", ["/nowhere", str(parent)])
    monkeypatch.setattr(task_epilog, "python_module", lambda _: ["echo", "a $python"])

    said = subprocess.check_output(task_epilog.PROGRAM, env=task_epilog.variables("7"), text=True)

    assert said == ("a $python 7\n" if starts else "")


def test_a_program_that_cannot_be_run_is_not_named_to_srun(tmp_path, monkeypatch):
    (program := tmp_path / "program").touch()
    monkeypatch.setattr(task_epilog, "PROGRAM", program)

    assert task_epilog.srun_options() == []


@pytest.mark.slow
def test_an_installed_wheel_has_a_task_epilog(tmp_path):
    python = install_wheel(build_wheel(tmp_path), tmp_path / "venv").with_name("python")
    code = "from swarmcache.commands.run.task_epilog import srun_options; print(*srun_options())"

    option = subprocess.check_output([python, "-I", "-c", code], text=True)

    assert Path(option.removeprefix("--task-epilog=")).is_relative_to(tmp_path)
