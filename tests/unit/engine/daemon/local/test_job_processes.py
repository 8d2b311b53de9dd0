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
    monkeypatch.setattr(procfs, "cgroups_of", lambda _: ["/", top + below])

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
