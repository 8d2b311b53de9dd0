"""Jobs in their own mount namespace, with files in a directory that is closed to the daemon."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from testbed.box import REPOSITORY, Box, Cluster

pytestmark = [pytest.mark.box, pytest.mark.slow]

OWNER, MEMBER, PROJECT = 6001, 6002, 7000


def test_a_job_in_a_mount_namespace_gets_copies_and_slots(tmp_path: Path) -> None:
    with Box(hosts=1, rate_mbit=None, directory=tmp_path, root_squash=True) as box:
        project = box.export / "project"
        (project / "data").mkdir(parents=True)
        files = [box.put(f"project/data/{name}", os.urandom(300_000)) for name in "abc"]
        os.chown(project, OWNER, PROJECT)
        project.chmod(0o770)  # the job enters through a supplementary group
        cluster = Cluster(box)
        cluster.start()
        (node,) = box.nodes

        def job(*arguments: str | Path) -> str:
            command = ["unshare", "--mount", "setpriv", f"--reuid={MEMBER}", f"--regid={MEMBER}"]
            command += [f"--groups={PROJECT}", sys.executable, *Cluster.PROGRAM, *arguments]
            process = node.start(command, env={"PYTHONPATH": str(REPOSITORY)})
            assert process.wait(60) == 0, process.stderr
            assert "without a slot" not in process.stderr
            return process.stdout.strip()

        cache = str(node.disk / "cache")
        assert job("get", "--strict", files[0]).startswith(cache)
        assert job("get", "--strict", project / "data").startswith(cache)
        assert len(job("locate", *files).splitlines()) == len(files)
        job("cp", files[0], project / "result")
        assert (project / "result").read_bytes() == files[0].read_bytes()
