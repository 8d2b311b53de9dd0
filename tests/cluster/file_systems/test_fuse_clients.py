"""The file system suite on real CephFS and GlusterFS, with root's daemons and two users."""

import os
import shlex
import subprocess
import sys

import pytest

from testbed.box import REPOSITORY, Box
from testbed.file_systems import MOUNT_POINT, start_cephfs, start_glusterfs
from tests.file_systems.checks import CHECKS

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(1200)]


def launcher_for(box):
    """A command that enters the host whose name replaces {host}."""
    for host in (box.fs, *box.nodes):
        (box.directory / host.name).symlink_to(f"/proc/{host.keeper.pid}/ns")
    files = {"net": "net", "mount": "mnt", "uts": "uts", "pid": "pid_for_children"}
    options = [f"--{kind}={box.directory}/{{host}}/{file}" for kind, file in files.items()]
    return shlex.join(["nsenter", *options])


@pytest.mark.parametrize("start", [start_cephfs, start_glusterfs])
def test_all_checks_pass_and_leave_nothing_behind(tmp_path, start):
    with Box(hosts=2, rate_mbit=None, directory=tmp_path) as box:
        served = start(box)
        launcher = launcher_for(box)
        command = [sys.executable, "-m", "tests.file_systems", MOUNT_POINT, "--hosts=node1,node2"]
        command += ["--users=daemon,bin", f"--launcher={launcher}"]
        command += [f"--served={launcher.format(host='fs')} {served}"]
        environ = {"PATH": f"{sys.prefix}/bin:/usr/sbin:{os.defpath}", "TMPDIR": "/var/tmp"}

        suite = subprocess.run(
            command, cwd=REPOSITORY, env=environ, capture_output=True, text=True, check=False
        )

        print(suite.stdout, suite.stderr)
        assert (suite.returncode, suite.stdout.count("| ok |")) == (0, len(CHECKS))
        for node in box.nodes:
            assert "swarmcache-test" not in node.run(["ls", MOUNT_POINT, "/var/tmp"]).stdout
