"""A user fills a node in each way. One command on the head names the cause, and one frees it."""

import os
import re
import sys
from pathlib import Path

import pytest

from swarmcache.tools.cf.install import install
from testbed.box import Box, Cluster, wait_until
from tests.support.swarm_helpers import MIB, PATIENCE_S, Swarm
from tests.support.users import ANN, BEN

pytestmark = [pytest.mark.box, pytest.mark.slow]

SIZE_BYTES = 32 * MIB
WRITE = f"head -c {SIZE_BYTES} /dev/zero >"
STAY = "echo filled >&2; exec sleep 1000"
# By reason: Ann's script, which gets a large file and a small directory, and whether ``forget``
# may free that room while the script runs.
WAYS = {
    "claimed": (f'swarmcache get --strict "$0"; {STAY}', True),
    "pinned": (f'swarmcache get --strict "$0"; swarmcache pin "$0"; {STAY}', True),
    "added": (f'{WRITE}"$(swarmcache get --strict "$1")/features"; {STAY}', False),
    "unfinished": (f'swarmcache get --timeout 1 "$0"; {STAY}', True),
    "job_trees": (f"""swarmcache run --data D="$1" -- sh -c '{WRITE}"$D/new"; {STAY}'""", False),
    "outputs": (f'{WRITE}"$(cf -d "$1/result")"; {STAY}', False),
}


class Head:
    """The commands of an admin on a head that runs no daemon."""

    def __init__(self, swarm):
        self._host = swarm.box.head
        self._settings = {
            "SWARMCACHE_CLUSTER__TRACKER": f"{self._host.address}:{Cluster.TRACKER_PORT}",
            "SWARMCACHE_CLUSTER__SECRET_FILE": str(swarm.cluster.secret_file),
        }

    def run(self, *arguments):
        command = [sys.executable, *Cluster.PROGRAM, *arguments]
        return self._host.run(command, env=self._settings, check=False)

    def blames(self, reason):
        """Whether ``status`` ranks Ann and her node first, for this reason."""
        size, reason = r"3\d\.\d MiB", reason.replace("_", " ")
        node = rf"node that keeps most.*\nnode2 +{size} +{size} {reason} +{ANN}: {size} {reason}"
        user = rf"user who keeps most.*\n{ANN} +{size} +{size} {reason} +node2: {size}"
        status = self.run("status")
        assert status.returncode == 0, status.stderr
        return bool(re.search(node, status.stdout) and re.search(user, status.stdout))


def used_bytes(node):
    disk = os.statvfs(node.disk)
    return (disk.f_blocks - disk.f_bfree) * disk.f_frsize


@pytest.mark.parametrize("reason", WAYS)
def test_the_head_names_the_cause_and_frees_what_may_be_freed(tmp_path, reason):
    script, may_be_freed = WAYS[reason]
    install(tmp_path / "usr")
    with Box(hosts=2, rate_mbit=None, directory=tmp_path, disk_mib=256) as box:
        swarm = Swarm(box, {"cache.min_free": 0, "cache.min_age": "0s"})
        swarm.start()
        head, node = Head(swarm), box["node2"]
        (box.export / "set").mkdir()
        large, small = swarm.put("large", SIZE_BYTES), swarm.put("set/small", 1000)
        bens_get = swarm.cluster.get(node, small, options=["--strict"], uid=BEN)
        (bens,) = swarm.paths([bens_get])
        if reason == "unfinished":
            box.fs.shape(up_mbit=1, down_mbit=None)

        before_bytes = used_bytes(node)
        programs = f"{tmp_path}/usr/bin:{Path(sys.executable).parent}:{os.defpath}"
        variables = {"PATH": programs, "SWARMCACHE_SOCKET": str(Cluster.SOCKET)}
        job = node.start(["sh", "-ec", script, large, small.parent], env=variables, uid=ANN)
        job.wait_for_stderr("filled", PATIENCE_S)

        wait_until(lambda: head.blames(reason), PATIENCE_S, f"Ann's {reason} in the status")
        if reason == "unfinished":
            # The reads in flight must end while ``forget`` waits, which it does for only 5 s.
            box.fs.shape(up_mbit=6, down_mbit=None)
        done = head.run("forget", "--node=node2", f"--user={ANN}", "--force")

        assert (used_bytes(node) - before_bytes < SIZE_BYTES // 2) == may_be_freed, done.stderr
        assert head.blames(reason) != may_be_freed
        assert done.returncode == (reason == "job_trees")  # the job holds its input
        assert bens.exists() and job.returncode is None
