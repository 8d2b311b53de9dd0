"""Which processes belong to a job."""

import os
import subprocess

import pytest

from swarmcache.engine.daemon.local import job_processes
from swarmcache.engine.logic.claims import Job
from swarmcache.system import procfs

JOB = Job(os.geteuid(), f"{os.getpid()}7")
SLURM = "/system.slice/slurmstepd.scope"


@pytest.mark.parametrize(
    ("scheduler_id", "top", "below"),
    [
        ("47", "/slurm/uid_1000/job_47", "/step_batch/task_0"),
        ("47", f"{SLURM}/job_47", "/step_0/user/task_3"),
        ("47", f"{SLURM}/s5K1KKYAYG5D00", "/step_0/user/task_3"),
        ("47", "/pbs_jobs.service/jobid/47.server", ""),
        ("47_3", "/UGE/47.3", ""),
        ("lsf_47_0", "/lsf/cluster/job.47.2281.1700000000", ""),
        ("47", "", "/user.slice/user-47.slice/session-47.scope"),
        ("47", "", "/containers/48/init"),
    ],
)
def test_only_a_schedulers_cgroup_is_an_anchor(monkeypatch, scheduler_id, top, below):
    monkeypatch.setattr(procfs, "cgroups_of", lambda _: ["/", "/containers/9", top + below])

    anchors = job_processes.anchors_of(os.getpid(), Job(0, scheduler_id))

    assert anchors == {os.getpgrp(), *filter(None, [top])}


@pytest.mark.parametrize("tie", [None, "variable", "group", "cgroup"])
def test_a_process_belongs_to_a_job_by_its_environment_or_an_anchor(monkeypatch, tie):
    variables = {"SLURM_JOB_ID": JOB.scheduler_id} if tie == "variable" else {}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        ["cat"], env=variables, start_new_session=True, bufsize=0, **pipes
    ) as cat:
        cat.stdin.write(b"x")
        cat.stdout.read(1)
        monkeypatch.setattr(procfs, "cgroups_of", lambda pid: ["/job/step_1"] * (pid == cat.pid))
        anchors = {"group": {cat.pid}, "cgroup": {"/job"}}.get(tie, set())

        found = job_processes.find({JOB: anchors}, even_shells=False)

        assert found == ({JOB: cat.pid} if tie else {})
        assert job_processes.is_witness(cat.pid, JOB, anchors) == bool(tie)
        assert job_processes.ended_groups([cat.pid, "/job"]) == set()
    assert job_processes.ended_groups([cat.pid, "/job"]) == {cat.pid}


@pytest.fixture
def processes(monkeypatch):
    """Two users' programs, an interactive shell, and a process that has just exited."""
    found = {
        10: None,
        11: procfs.Process(11, 11, 0, {}, is_interactive_shell=True),
        12: procfs.Process(12, 12, 0, {"SLURM_JOB_ID": "1"}),
        13: procfs.Process(13, 13, 0, {"SLURM_JOB_ID": "2"}),
    }
    monkeypatch.setattr(procfs, "process_ids", lambda: list(found))
    monkeypatch.setattr(procfs, "read_process", found.get)
    monkeypatch.setattr(procfs, "owner_of", lambda pid: 2 if pid == 13 else 1)
    monkeypatch.setattr(procfs, "cgroups_of", lambda _: [])
    for name in ("getsid", "getpgid"):
        monkeypatch.setattr(os, name, lambda pid: pid)


@pytest.mark.parametrize("even_shells", [False, True])
def test_one_search_finds_the_jobs_and_sessions_of_all_users(processes, even_shells):
    shell, ended = Job(1, session=11), Job(1, session=10)
    running = {Job(1, "1"): 12, Job(2, "2"): 13, Job(1, session=12): 12, Job(2, session=12): 12}
    jobs = {job: set() for job in (ended, shell, *running, Job(1, "2"))}
    jobs[Job(2, "3")], running[Job(2, "3")] = {13}, 13  # by its process group

    found = job_processes.find(jobs, even_shells=even_shells)

    assert found == running | ({shell: 11} if even_shells else {})


@pytest.mark.parametrize(
    ("pid", "session", "is_witness"),
    [(12, 12, True), (13, 12, False), (11, 11, False), (10, 10, False)],
    ids=["member", "stranger", "interactive shell", "exited"],
)
def test_only_a_program_of_a_session_shows_that_it_runs(processes, pid, session, is_witness):
    assert job_processes.is_witness(pid, Job(1, session=session), set()) == is_witness
