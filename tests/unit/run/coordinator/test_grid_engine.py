"""The cases of ``qrsh -inherit`` that ``tests/cluster/grid_engine/`` cannot set up."""

import os
import subprocess

import pytest

from swarmcache.run.coordinator.hosts import find_launchers
from swarmcache.run.coordinator.swarm import _Channel

QCONF = "echo SGE 8.1.9; echo control_slaves TRUE; echo job_is_first_task FALSE"


def ssh_launcher(directory, qconf, hosts="localhost\nother"):
    (directory / "qconf").write_text(f"#!/bin/sh\n{qconf}\n")
    (directory / "qconf").chmod(0o755)
    (directory / "hosts").write_text(hosts)
    environ = {"PATH": str(directory), "PE_HOSTFILE": str(directory / "hosts"), "PE": "mpi"}
    environ |= {"JOB_ID": os.urandom(4).hex(), "SGE_TASK_ID": "1"}
    return next(each for each in find_launchers(None, environ) if each.nodes == ["other"])


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ([QCONF.replace("SGE 8.1.9", "UGE 8.6.0")], "under UGE 8.6.0"),
        ([QCONF.replace("TRUE", "FALSE")], "lacks 'control_slaves TRUE'"),
        (["exit 1"], "fails on this host"),
        ([QCONF, "other\nlocalhost"], "not the job's first host"),
    ],
)
def test_qrsh_is_not_used_without_a_known_spare_task(arguments, reason, tmp_path):
    launcher = ssh_launcher(tmp_path, *arguments)

    assert launcher.fallback is None
    assert reason in launcher.hint


def test_a_hung_qrsh_is_not_killed_since_that_would_end_the_job(tmp_path):
    qrsh = ssh_launcher(tmp_path, QCONF).fallback

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as process:
        _Channel(0, qrsh, process).end(force=True)

    assert process.returncode == 0
