"""`run` on three nodes that have eth0 with their host names, ib0, and the same docker0."""

import json
import os
import re
import subprocess
from contextlib import contextmanager

import pytest

from testbed.slurm import PATH
from tests.support.run.run_site import SCRATCH, site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow]

MIB = 1 << 20


def ip(host, *lines):
    host.run(["sh", "-ec", "; ".join(f"ip {line}" for line in lines)], env={"PATH": PATH})


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_with(3, tmp_path_factory.mktemp("networks")) as site:
        switch = site.box.fs
        ip(switch, "link add name fabric up type bridge")
        for number, node in enumerate(site.box.nodes, 1):
            cable = f"ib0 netns {node.keeper.pid} type veth peer name {node.name}"
            command = f"ip link add name {cable} netns {switch.keeper.pid}"
            subprocess.run(command.split(), env={"PATH": PATH}, check=True)
            ip(switch, f"link set {node.name} master fabric up")
            ip(node, f"addr add 10.78.0.{number}/24 dev ib0", "link set ib0 up")
            ip(node, "link add name docker0 type veth peer name inner", "link set inner up")
            ip(node, "addr add 172.17.0.1/16 dev docker0", "link set docker0 up")
        yield site


@contextmanager
def changed(host, change, back):
    ip(host, change)
    try:
        yield
    finally:
        ip(host, back)


def fabric_bytes(site):
    tables = (node.run(["cat", "/proc/net/dev"]).stdout for node in site.box.nodes)
    return sum(int(re.search(r"ib0: *(\d+)", table)[1]) for table in tables)


def network_of(site, options="", **env):
    """Copy a file to all nodes. Returns the network that `run` names, if the bytes took it."""
    file, before = site.box.put("data", os.urandom(MIB)), fabric_bytes(site)
    _, output = site.submit(f"swarmcache run {options} --prefetch {file} true; echo over", **env)
    text = wait_for_text(output, "over\n")
    assert re.search(r"3 nodes got .* MiB from peers", text) and "nothing from" not in text, text
    (network,) = re.findall(r"cache in .* free\), network (.*)", text)
    assert (fabric_bytes(site) - before > MIB) == network.startswith("ib0"), text
    return network


def test_the_chunks_take_the_fast_network(site):
    assert network_of(site) == "ib0"


def test_a_bridge_with_the_same_address_everywhere_is_passed_over(site):
    network = network_of(site, "--hosts node2,node3,node1", NCCL_SOCKET_IFNAME="docker,eth")
    assert network == "eth0"
    network = network_of(site, SWARMCACHE_RUN__INTERFACE="docker0")
    assert network == "ib0 (not all nodes answered on docker0)"


def test_all_fall_back_if_one_link_is_up_but_does_not_connect(site):
    with changed(site.box.fs, "link set node3 nomaster", "link set node3 master fabric"):
        assert network_of(site) == "eth0 (not all nodes answered on ib0)"


def test_all_fall_back_if_one_node_has_only_a_route_to_the_fast_network(site):
    node, route = site.box.nodes[2], "10.78.0.0/24 dev eth0"
    with (
        changed(node, "link set ib0 down", "link set ib0 up"),
        changed(node, f"route add {route}", f"route del {route}"),
    ):
        assert network_of(site) == "eth0 (not all nodes answered on ib0)"


def test_jobs_that_share_leave_the_host_names_network_only_if_told_to(site):
    env = {"XDG_STATE_HOME": str(site.shared), "NCCL_SOCKET_IFNAME": "ib0"}

    assert network_of(site, "--share a", **env).startswith("eth0 (with --share")
    assert network_of(site, "--share b", **env, SWARMCACHE_RUN__INTERFACE="ib0") == "ib0"


def test_doctor_in_a_job_shows_the_choices(site):
    report = json.loads(site.shell("swarmcache doctor --json", SLURM_JOB_ID="7").stdout)

    assert [each["where"] for each in report["notes"][1:]] == [
        SCRATCH,
        "ib0 (10.78.0.1), eth0 (10.77.1.1), docker0 (172.17.0.1)",
        "this node",
    ]


def test_setup_and_doctor_point_out_the_faster_interface(site):
    advice, home = "ib0 (10.78.0.1) looks faster than eth0", f"{SCRATCH}/home"
    setup = "mkdir -p ~; swarmcache setup --head --node"

    fast = site.shell(f"{setup} --dry-run --advertise 10.78.0.1", HOME=home)
    assert fast.returncode == 0 and "faster" not in fast.stdout, fast
    assert advice in site.shell(setup, HOME=home).stdout
    doctor = site.shell(
        "SWARMCACHE_DAEMON__ADVERTISE=node1 swarmcache doctor --socket ~/s", HOME=home
    )
    assert f"note: {advice}" in doctor.stdout
