"""Servers and commands with different network protocol numbers refuse each other."""

import json

import pytest

from swarmcache.system.version import software_version
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons, LocalNode

pytestmark = pytest.mark.slow

OWN = f"swarmcache {software_version()} (protocol {NETWORK_PROTOCOL})"
LATER = f"swarmcache 9.8.7 (protocol {NETWORK_PROTOCOL + 1})"
REMEDY = "install one release on all hosts, and restart the tracker and the daemons"
_PATCH = (
    "import swarmcache.values.protocol_numbers as numbers, swarmcache.system.version as version\n"
    "numbers.NETWORK_PROTOCOL += 1\n"
    "version.software_version = lambda: '9.8.7'\n"
)
LATER_COMMAND = [*COMMAND[:2], COMMAND[2].replace("\n", f"\n{_PATCH}", 1)]


@pytest.fixture
def site(tmp_path):
    (tmp_path / "export").mkdir()
    (tmp_path / "export/file").write_bytes(b"data")
    with LocalDaemons(tmp_path) as site:
        site.settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/export"]\n'
        yield site


def start_refused(site, directory, command):
    node = LocalNode(directory, "refused", site.tracker.address, site.settings, None, command, None)
    site._stack.callback(node.kill)
    wait_until(lambda: REMEDY in node.said(), PATIENCE_S, "the refusal")
    return node


def test_a_job_on_a_refused_node_gets_the_original_with_both_releases(site, tmp_path):
    site.start_tracker(command=LATER_COMMAND)
    node = start_refused(site, tmp_path, COMMAND)

    done = node.run("get", tmp_path / "export/file")

    assert (done.returncode, done.stdout) == (0, bytes(tmp_path / "export/file") + b"\n")
    assert f"the other side is {LATER}, and this is {OWN}: {REMEDY}" in done.stderr.decode()
    assert b"no progress" not in done.stderr  # it has not waited for get.stall


def test_the_tracker_lists_a_refused_node_with_both_releases(site, tmp_path):
    site.start_tracker()
    accepted = site.start_daemon("accepted", site.settings)
    start_refused(site, tmp_path, LATER_COMMAND)

    def listed():
        cluster = json.loads(accepted.run("status", "--json").stdout)["cluster"]
        return cluster and cluster["turned_away"] and cluster

    cluster = wait_until(listed, PATIENCE_S, "the list of rejected nodes")

    (refused,) = cluster["turned_away"]
    assert refused["reason"] == f"{refused['node']} runs {LATER}, and the tracker {OWN}: {REMEDY}"
    assert len(cluster["nodes"]) == 1
