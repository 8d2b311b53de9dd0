"""Which processes belong to a job."""

import os
import subprocess

import pytest

from swarmcache.engine.daemon.local import job_processes
from swarmcache.engine.daemon.local.jobs import Jobs
from swarmcache.engine.logic.claims import Job
from swarmcache.system import procfs
from tests.support.directories.cached_trees import open_cache

__all__ = ["open_cache"]  # fixture

JOB = Job(os.geteuid(), f"{os.getpid()}7")
SLURM = "/system.slice/slurmstepd.scope"
OCS = "/ocs6444.slice/ocs6444-jobs.slice"  # Open Cluster Scheduler


@pytest.mark.parametrize(
    ("scheduler_id", "top", "below"),
    [
        ("47", "/slurm/uid_1000/job_47", "/step_batch/task_0"),
        ("47", f"{SLURM}/job_47", "/step_0/user/task_3"),
        ("47", f"{SLURM}/s5K1KKYAYG5D00", "/step_0/user/task_3"),
        ("47", "/pbs_jobs.service/jobid/47.server", ""),
        ("47_3", "/UGE/47.3", ""),
        ("lsf_47_0", "/lsf/cluster/job.47.2281.1700000000", ""),
        ("47_undefined", f"{OCS}/ocs6444.47.scope", ""),
        ("47_3", f"{OCS}/ocs6444.47.3.scope", ""),
        ("47_undefined", f"{OCS}/ocs6444-jobs-47.slice", "/ocs6444.47.master.scope"),
        ("47_3", f"{OCS}/ocs6444-jobs-47.3.slice", "/ocs6444.47.3.1.node2.scope"),
        ("47_undefined", "/site.slice/site-jobs.slice/site.47.scope", ""),
        ("47_undefined", "", f"{OCS}/ocs6444.48.scope"),
        ("6444_undefined", "", "/ocs6444.slice/ocs6444-shepherds.scope"),
        ("47", "", "/system.slice/other.47.scope"),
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

        found = job_processes.find({JOB: anchors}).running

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
    return found


def test_one_search_finds_the_jobs_and_sessions_of_all_users(processes):
    shell, ended = Job(1, session=11), Job(1, session=10)
    running = {Job(1, "1"): 12, Job(2, "2"): 13, Job(1, session=12): 12, Job(2, session=12): 12}
    jobs = {job: set() for job in (ended, shell, *running, Job(1, "2"))}
    jobs[Job(2, "3")], running[Job(2, "3")] = {13}, 13  # by its process group

    found = job_processes.find(jobs)

    assert found == (running, {*running, shell})


@pytest.mark.parametrize(
    ("pid", "session", "is_witness"),
    [(12, 12, True), (13, 12, False), (11, 11, False), (10, 10, False)],
    ids=["member", "stranger", "interactive shell", "exited"],
)
def test_only_a_program_of_a_session_shows_that_it_runs(processes, pid, session, is_witness):
    assert job_processes.is_witness(pid, Job(1, session=session), set()) == is_witness


@pytest.mark.parametrize(
    ("cgroup", "runs"),
    [("/job_5/step_0", True), ("/job_6/step_0", False), ("/user.slice", False)],
    ids=["srun --pty", "in another job", "salloc"],
)
def test_an_interactive_shell_counts_only_in_its_jobs_cgroup(processes, monkeypatch, cgroup, runs):
    processes[11].environ["SLURM_JOB_ID"] = "5"
    monkeypatch.setattr(procfs, "cgroups_of", lambda pid: [cgroup] * (pid == 11))
    job, anchors = Job(1, "5"), {11, "/job_5"}

    assert job_processes.find({job: anchors}) == ({job: 11} if runs else {}, {job})
    assert job_processes.is_witness(11, job, anchors) == runs


def test_a_shells_cgroup_counts_wherever_it_comes_among_its_ties(processes, monkeypatch):
    """They are a set, whose order depends on the names."""
    monkeypatch.setattr(procfs, "cgroups_of", lambda _: [f"{cgroup}/step_0"])
    for number in map(str, range(30)):
        processes[11].environ["SLURM_JOB_ID"] = number
        cgroup = f"/job_{number}"

        assert job_processes.is_witness(11, Job(1, number), {11, cgroup})


def test_a_search_for_a_session_reads_only_its_processes(processes, monkeypatch):
    job, read = Job(1, session=12), []
    monkeypatch.setattr(procfs, "read_process", lambda pid: read.append(pid) or processes[pid])

    assert job_processes.find({job: set()}).running == {job: 12}
    assert read == [12]


def test_a_process_that_gets_stuck_still_shows_that_its_job_runs(processes):
    processes[12] = procfs.Process(12, 12, 0, {}, is_stuck=True)

    assert job_processes.is_witness(12, Job(1, "1"), set())


def test_a_round_reads_each_process_once_and_forgets_only_absent_jobs(
    processes, monkeypatch, open_cache
):
    cache, read = open_cache(), []
    jobs = Jobs(cache, pause_max_s=0.0)
    cache.hooks.running_among = jobs.running_among
    shell, ended = Job(1, session=11), [Job(1, "8"), Job(2, "9"), Job(1, session=10)]
    for job in (shell, *ended):
        cache.disks.all[0].registry.claims.claim(job, [b"/a"])
    monkeypatch.setattr(procfs, "read_process", lambda pid: read.append(pid) or processes[pid])

    assert jobs.drop_ended()

    assert read == list(processes)
    assert cache.claiming_jobs().keys() == {shell}
