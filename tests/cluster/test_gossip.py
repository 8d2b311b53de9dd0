"""Gossip between hosts: a flood of garbage, secret rotation, and the loss of most nodes.

``FLOOD_S=10 pytest tests/cluster/test_gossip.py -k flood -s`` floods for that long and also
compares the wall times of two transfers, which needs an idle machine.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.wire.auth import ClusterKey
from swarmcache.membership.logic.failover import order_of
from swarmcache.membership.logic.gossip.datagram_auth import KEY_TAG_BYTES
from testbed.box import Box, Cluster, Host, Process, wait_until
from tests.support.swarm_helpers import MIB, PATIENCE_S, TRANSFER_S, Swarm

pytestmark = [pytest.mark.box, pytest.mark.slow]

FLOOD_PER_S = 20_000
FLOOD_S = int(os.environ.get("FLOOD_S", "4"))
# The allowed slowdown of a transfer. The limit on CPU time follows from it: in the worst case, a
# transfer stands still while the event loop handles the flood.
SLOWER_MAX = 1.2 if FLOOD_S >= 10 else 1.6
# Two nodes take some 25 s to find that six others are dead.
DETECTION_MAX_S = 90.0
# Half of the datagrams have a valid header, so the kernel's filter passes them. They are small, to
# take only 8% of the 200 Mbit/s link. The flood lasts until it has the given count and SIGUSR1 has
# come. A starved flooder takes longer: a burst to catch up would overflow the link's queue.
FLOODER = """
import random, signal, socket, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
host, tag, (port, per_s, count) = *sys.argv[1:3], map(int, sys.argv[3:])
head = b"\\x01" + bytes.fromhex(tag)
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.connect((host, port))
rng = random.Random(1)
noise = [rng.randbytes(rng.randrange(20, 80)) for _ in range(500)]
noise += [head + rng.randbytes(rng.randrange(30, 80)) for _ in range(500)]
print("flooding", file=sys.stderr, flush=True)
sent, due_s = 0, time.monotonic()
while sent < count or not signal.sigpending():
    for _ in range(per_s // 1000):
        sock.send(noise[sent % len(noise)])
        sent += 1
    now_s = time.monotonic()
    due_s = max(due_s + 0.001, now_s - 0.01)
    time.sleep(max(due_s - now_s, 0))
print(sent)
"""


def gossip(swarm: Swarm, node: Host) -> dict[str, Any]:
    found: dict[str, Any] = swarm.status(node)["node"]["gossip"]
    return found


def wait_for_others(swarm: Swarm, nodes: Iterable[Host]) -> None:
    nodes = list(nodes)
    for node in nodes:
        swarm.wait_for(
            node,
            lambda status: status["node"]["gossip"]["others"] == len(nodes) - 1,
            "all others by gossip",
        )


def has_read_again(process: Process, times: int) -> bool:
    return process.stderr.count("again:") == times


def assert_no_member_was_lost(swarm: Swarm) -> None:
    for process in swarm.cluster.daemons.values():
        assert "is gone" not in process.stderr


def memory_bytes(process: Process, field: str) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024


def received_by(host: Host) -> int:
    """The number of UDP datagrams and ICMP messages that a host has received."""
    rows = [line.split() for line in host.run(["cat", "/proc/net/snmp"]).stdout.splitlines()]
    tables = {
        names[0]: dict(zip(names[1:], map(int, values[1:]), strict=True))
        for names, values in pairwise(rows)
        if names[0] == values[0]
    }
    return tables["Udp:"]["InDatagrams"] + tables["Udp:"]["NoPorts"] + tables["Icmp:"]["InMsgs"]


def loop_cpu_s(daemon: Process) -> float:
    """The CPU time of the main thread, which runs the event loop."""
    fields = Path(f"/proc/{daemon.pid}/task/{daemon.pid}/stat").read_text().rpartition(")")[2]
    return sum(map(int, fields.split()[11:13])) / os.sysconf("SC_CLK_TCK")


def timed_get(swarm: Swarm, node: Host, file: Path) -> float:
    began_s = time.monotonic()
    swarm.assert_all_cached([swarm.cluster.get(node, file, options=["--strict"])], file)
    return time.monotonic() - began_s


def test_a_flood_of_garbage_gets_no_reply_and_slows_no_transfer(tmp_path: Path) -> None:
    with Box(hosts=3, directory=tmp_path) as box:
        # Chunks of a whole run, so that the first transfer has filled the receive buffers.
        swarm = Swarm(box, {"transfer.chunk_size": "8MiB"})
        swarm.start()
        victim, *holders = box.nodes
        wait_for_others(swarm, box.nodes)
        timed_get(swarm, victim, held_by(swarm, holders, "first"))
        daemon = swarm.cluster.daemons[victim.name]
        before_bytes = memory_bytes(daemon, "VmRSS")
        answers = received_by(box.head)
        Path(f"/proc/{daemon.pid}/clear_refs").write_text("5")  # resets VmHWM

        key = ClusterKey.from_secret(swarm.cluster.secret_file.read_bytes().strip(), "default")
        command = [sys.executable, "-c", FLOODER, victim.address, key.key_id[:KEY_TAG_BYTES].hex()]
        command += map(str, (Cluster.DAEMON_PORT, FLOOD_PER_S, FLOOD_PER_S * FLOOD_S))
        quiet, busy = (held_by(swarm, holders, name) for name in ("quiet", "busy"))
        before_s = loop_cpu_s(daemon)
        undisturbed_s = timed_get(swarm, victim, quiet)
        between_s = loop_cpu_s(daemon)
        flooder = box.head.start(command)
        flooder.wait_for_stderr("flooding", PATIENCE_S)
        disturbed_s = timed_get(swarm, victim, busy)
        flooder.signal(signal.SIGUSR1)
        assert flooder.wait(TRANSFER_S) == 0

        sent = int(flooder.stdout)
        flood_cpu_s = (loop_cpu_s(daemon) - between_s) - (between_s - before_s)
        loop_share = flood_cpu_s / (sent / FLOOD_PER_S)
        grown_bytes = memory_bytes(daemon, "VmHWM") - before_bytes
        refused = gossip(swarm, victim)["refused"]
        print(f"{sent} sent, {refused}, get {undisturbed_s:.2f} s, then {disturbed_s:.2f} s,")
        print(f"{loop_share:.0%} of the event loop's time,")
        print(f"memory {grown_bytes / MIB:+.1f} MiB of {before_bytes / MIB:.0f} MiB")
        assert sent >= FLOOD_PER_S * FLOOD_S
        assert sum(refused.values()) > 0.5 * sent
        assert grown_bytes <= 8 * MIB
        assert loop_share <= 1 - 1 / SLOWER_MAX
        if FLOOD_S >= 10:
            assert disturbed_s <= SLOWER_MAX * undisturbed_s
        assert received_by(box.head) == answers
        assert_no_member_was_lost(swarm)
        assert all(gossip(swarm, node)["others"] == 2 for node in box.nodes)


def held_by(swarm: Swarm, holders: list[Host], name: str) -> Path:
    """A file that these nodes hold, and whose transfer lasts for much of a flood."""
    file = swarm.put(name, FLOOD_S * 10 * MIB)
    swarm.assert_all_cached(swarm.get_everywhere(file, holders), file)
    return file


def test_the_secret_of_a_running_cluster_is_changed_and_nothing_is_dropped(tmp_path: Path) -> None:
    with Box(hosts=8, directory=tmp_path) as box:
        swarm = Swarm(box)
        swarm.start()
        wait_for_others(swarm, box.nodes)
        secret_file = swarm.cluster.secret_file
        old = secret_file.read_text().strip()
        new = "b" * 64
        assert swarm.cluster.tracker is not None
        processes = [swarm.cluster.tracker, *swarm.cluster.daemons.values()]
        for number, secrets in enumerate(([old, new], [new, old], [new]), 1):
            file = swarm.put(f"corpus{number}", 32 * MIB)
            gets = swarm.get_everywhere(file)
            swarm.wait_for_done(box.nodes[0], MIB)
            secret_file.write_text("\n".join(secrets))
            for process in processes:
                process.signal(signal.SIGHUP)
                wait_until(
                    partial(has_read_again, process, number), PATIENCE_S, "the secret read again"
                )
            swarm.assert_all_cached(gets, file)
            small = swarm.put(f"small{number}", MIB)
            swarm.assert_all_cached(swarm.get_everywhere(small), small)

        assert_no_member_was_lost(swarm)
        wait_for_others(swarm, box.nodes)
        swarm.wait_for_tracker(box.nodes)


@pytest.mark.timeout(3 * DETECTION_MAX_S + 60)
def test_two_survivors_of_eight_declare_the_rest_dead_and_continue(
    tmp_path: Path,
) -> None:
    with Box(hosts=8, directory=tmp_path) as box:
        swarm = Swarm(box)
        swarm.start()
        wait_for_others(swarm, box.nodes)
        # The lowest-ranked nodes: neither may take over while the others count as alive.
        nodes = sorted(box.nodes, key=lambda node: order_of("default", swarm.node_id(node)))
        daemons = [swarm.cluster.daemons[node.name] for node in nodes]
        assert swarm.cluster.tracker is not None

        def know_all_addresses() -> bool:
            """A node counts among the others before its address arrives, but is not logged."""
            return all(daemon.stderr.count(" is alive") >= 7 for daemon in daemons[6:])

        wait_until(know_all_addresses, DETECTION_MAX_S, "the addresses of all nodes")
        for process in (swarm.cluster.tracker, *daemons[:6]):
            process.signal(signal.SIGKILL)

        def all_are_dead() -> bool:
            return all(daemon.stderr.count(" is gone") >= 6 for daemon in daemons[6:])

        wait_until(all_are_dead, DETECTION_MAX_S, "six deaths")
        file = swarm.put("corpus", MIB)
        swarm.assert_all_cached(swarm.get_everywhere(file, nodes[6:]), file)
