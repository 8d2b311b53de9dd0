"""Slow, pausing and hung file servers, on the kernel's NFS. One slot makes a kept slot obvious."""

import json
import shlex

import pytest

from tests.support.nfs import MARKS, Host

pytestmark = MARKS
on_4_2 = pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
on_3 = pytest.mark.parametrize("nfs", ["3"], indirect=True)

WAIT_FOR_HUNG = """
import sys, time
from swarmcache.engine.client.daemon_client import BaseClient as Client

with Client() as client:
    while True:
        servers = client.status()["cluster"]["file_servers"]
        if [node["node"] for server in servers for node in server["hung"]] == sys.argv[1:]:
            break
        time.sleep(1)
"""
# A ``swarmcache`` that reads long pieces although the guest is slow. Before such a call in the
# second half of a file, it creates the file "reached" and waits for the file "hung".
READ_LONG_PIECES = """#!/usr/bin/env python
import os, time
from swarmcache import cli
from swarmcache.engine.logic import read_sizes

read_sizes.LONG_PIECE_S = read_sizes.TARGET_DELAY_MIN_S = 1000.0
os.environ["SWARMCACHE_TRANSFER__CHUNK_SIZE"] = "6MiB"  # so that each range has a long piece
real = os.preadv

def preadv(fd, buffers, offset):
    if len(buffers[0]) > 1 << 20 and offset > os.fstat(fd).st_size / 2:
        open("/local/long/reached", "w").close()
        while not os.path.exists("/local/long/hung"):
            time.sleep(0.1)
    return real(fd, buffers, offset)

os.preadv = preadv
cli.run()
"""


@pytest.fixture(scope="module")
def nfs_settings():
    return "[file_servers.default]\nslots_max = 1"


@pytest.fixture
def n3(nfs):
    """A further node, whose daemon reads long pieces."""
    nfs.server.run(f"""
        mkdir -m 777 /local/long; echo {shlex.quote(READ_LONG_PIECES)} >/local/long/swarmcache
        chmod +x /local/long/swarmcache; node n3; PATH=/local/long:$PATH daemon n3
    """)
    yield Host(nfs.guest, nfs.directory, "n3")
    print(nfs.server.run("reconnect n3; kill $(</local/n3/daemon.pid); cat /local/n3/log"))


def once_reading(nfs, script, fault):
    """Start a job on n1 over a slow link, and inject ``fault`` when the server has begun to send.

    One script waits and injects, so that the job cannot finish between two of them.
    """
    before = int(nfs.server.run("throttle n1 8mbit; served"))
    job = nfs.n1.start(script)
    nfs.server.run(f"sent() {{ (($(served) > {before + 300_000})); }}; wait_for 200 sent; {fault}")
    return job


def hung_nodes(nfs):
    servers = json.loads(nfs.n2.run("swarmcache status --json"))["cluster"]["file_servers"]
    return [node["node"] for server in servers for node in server["hung"]]


def wait_for_hung_nodes(nfs, nodes, timeout_s):
    """One process polls, since each ``status`` command takes the guest a second of CPU time."""
    nfs.n2.run(f"python -c {shlex.quote(WAIT_FOR_HUNG)} {' '.join(nodes)}", timeout_s=timeout_s)
    assert hung_nodes(nfs) == nodes


@on_4_2
def test_a_node_that_hangs_in_a_read_holds_up_no_other_and_is_reported(nfs):
    nfs.server.run("head -c 12000000 /dev/urandom >large; echo other >other")
    job = once_reading(nfs, 'cmp large "$(swarmcache get --strict large)"', "cut_off n1")

    nfs.n2.run("""
        { read -r large; read -r other; } < <(swarmcache get --strict --timeout 200 large other)
        cmp large "$large"; cmp other "$other"
    """)

    assert hung_nodes(nfs) == ["n1:7381"]
    assert "hung for" in nfs.n1.start("swarmcache doctor", user="root").wait().stdout
    assert "in: n1:7381" in nfs.n2.start("swarmcache doctor", user="root").wait().stdout
    nfs.server.run("reconnect n1")
    assert (job.wait().returncode, job.stderr) == (0, "")
    assert hung_nodes(nfs) == []


@on_3
def test_a_node_that_hangs_in_a_pack_holds_up_no_other(nfs):
    """The hung reader is n1's client, which exits once it can get the pack from n2. So n1 is
    reported only until then, and n2 first shows with another directory that the slot is free."""
    nfs.server.run("""
        mkdir data other; echo other >other/file
        head -c 8000000 /dev/urandom | split -b 200000 - data/
    """)
    job = once_reading(nfs, 'diff -r data "$(swarmcache get --strict data)"', "cut_off n1")

    nfs.n2.run('diff -r other "$(swarmcache get --strict --timeout 200 other)"')
    assert hung_nodes(nfs) == ["n1:7381"]
    nfs.n2.run('diff -r data "$(swarmcache get --strict --timeout 200 data)"')

    nfs.server.run("reconnect n1")
    assert (job.wait().returncode, job.stderr) == (0, "")


@on_3
def test_a_node_that_hangs_in_cp_holds_up_no_other_and_finishes_later(nfs):
    nfs.server.run("echo other >other")
    to_server = "on n1 tc qdisc change dev eth0 parent 1:4 netem"
    nfs.server.run(f"cut_off n1; {to_server} rate 4mbit")
    job = nfs.n1.start("head -c 9000000 /dev/urandom >/var/tmp/out; swarmcache cp /var/tmp/out out")
    written = "written() { find . -size +400k | grep -q .; }"
    nfs.server.run(f"{written}; wait_for 200 written; {to_server} loss 100%")

    nfs.n2.run("swarmcache get --strict --timeout 200 other")

    assert hung_nodes(nfs) == ["n1:7381"]
    nfs.server.run("reconnect n1")
    assert job.wait().returncode == 0, job.stderr
    nfs.server.run("cmp out /local/n1/tmp/out")


@on_3
def test_a_pause_of_the_server_causes_no_fallback(nfs):
    """It outlasts the stall timeouts of files and packs, and the client's 30 s for a daemon."""
    nfs.server.run("""
        head -c 6000000 /dev/urandom >large
        mkdir data; head -c 2000000 /dev/urandom | split -b 100000 - data/
    """)
    both = """
        swarmcache get --strict large >/var/tmp/large.$$ & file=$!
        diff -r data "$(swarmcache get --strict data)"
        wait $file; cmp large "$(</var/tmp/large.$$)"
    """
    nfs.server.run("throttle n2 8mbit")
    jobs = [nfs.n2.start(both), once_reading(nfs, both, "server_stop")]

    nfs.server.run("reconnect n1; reconnect n2; sleep 35; server_start")

    assert [(job.wait().returncode, job.stderr) for job in jobs] == [(0, "")] * 2


@on_4_2
def test_a_hung_mount_without_transfers_is_found(nfs):
    nfs.n1.run("echo a >file; swarmcache get --strict file")
    nfs.server.run("cut_off n1")

    report = nfs.n1.start("swarmcache doctor", user="root").wait()

    assert report.returncode == 1
    assert "did not respond within 5 s\n   in: /nfs, /nfs3" in report.stdout
    assert hung_nodes(nfs) == []
    nfs.n1.run(f"swarmcache get --timeout 1 {nfs.directory}/file", user="root")
    wait_for_hung_nodes(nfs, ["n1:7381"], 120)
    nfs.server.run("reconnect n1")
    wait_for_hung_nodes(nfs, [], 240)


@on_4_2
def test_a_copy_is_right_after_a_long_piece_has_hung_beyond_its_lease(nfs, n3):
    nfs.server.run("head -c 30000001 /dev/urandom >large; echo other >other")
    job = n3.start('cmp large "$(swarmcache get --strict large)"')
    nfs.server.run("wait_for 200 test -e /local/long/reached; cut_off n3; : >/local/long/hung")

    nfs.n2.run("swarmcache get --strict --timeout 200 other")  # needs the only slot
    assert job.returncode is None
    nfs.server.run("reconnect n3")

    assert (job.wait().returncode, job.stderr) == (0, "")
    assert n3.run("swarmcache verify large").endswith("ok")
