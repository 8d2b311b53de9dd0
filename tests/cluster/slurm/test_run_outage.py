"""One of three nodes loses its network for 12 s while `run` copies."""

import os
import time

import pytest

from testbed.box import wait_until
from testbed.slurm import UID
from tests.support.run.run_site import SCRATCH, site_with

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(600)]

SIZE_BYTES = 8 << 20


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_with(3, tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.mark.parametrize("settings", [{}, {"SWARMCACHE_GET__STALL": "3s"}], ids=["usual", "short"])
def test_its_job_reads_the_copy(site, settings):
    node, file = site.box["node3"], site.box.put(os.urandom(4).hex(), os.urandom(SIZE_BYTES))
    os.utime(site.box.export, (0, 0))  # with whole seconds, the file might seem to be the job's
    task = f"until realpath {{F}} | grep ^{SCRATCH}; do sleep .5; done; cmp {{F}} {file}"
    words = ["swarmcache", "run", "--hosts=node1,node2,node3", f"--data=F={file}"]
    node.shape(up_mbit=None, down_mbit=8)
    before = node.bytes_received_so_far()
    # The node joins late, so it has neither a lease nor the tracker, which would grant it one. With
    # a lease it would wait for the file server instead of falling back.
    node.stop(site.ssh_servers[node.name])
    job = site.first.start(
        [*words, "ssh", node.name, f"{task} && echo same"], env=site.env | settings, uid=UID
    )
    wait_until(lambda: site.box.file_server.bytes_read(file) >= SIZE_BYTES, 120, "the read")
    node.cont(site.ssh_servers[node.name])
    wait_until(lambda: node.bytes_received_so_far() > before + SIZE_BYTES // 2, 120, "the copy")

    node.cut_off()
    time.sleep(12)
    node.heal()
    node.shape(up_mbit=None, down_mbit=None)

    assert job.wait(240) == 0 and job.stdout.endswith("same\n"), job.stderr
    assert not settings or "using the original path" in job.stderr
