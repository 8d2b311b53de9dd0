"""Checks for hung mounts: those that the daemons report, and those that fail a probe here."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Collection, Iterable
from contextlib import closing, suppress

from swarmcache.engine.config import Config
from swarmcache.engine.wire.status import Cluster, Document
from swarmcache.system.files.mount_table import Mount, MountTable
from swarmcache.tools.doctor.findings import Finding, Found, name_list
from swarmcache.values.file_servers import file_server_of

PROBE_MAX_S = 5.0
PROBES_MAX = 64  # they run concurrently
REMEDY = "if other nodes can read it, check the network and the kernel log there, or mount it again"


def check_mounts(config: Config, status: Document) -> Found:
    """Report the hung mounts that this node's daemon or a probe finds; then the other nodes'."""
    node, cluster = status["node"], status.get("cluster")
    for each in node.get("hung", []):
        what = f"this node's mount of a file server has hung for {each['hung_s']:.0f} s"
        yield Finding(what, name_list([each["file_server"]]), REMEDY)
    if cluster is None:
        return

    # Probe the file servers that the cluster uses, except those that were just reported.
    reported = {
        file_server_of(it["file_server"], config.file_servers) for it in node.get("hung", [])
    }
    used = {each["name"] for each in cluster.get("file_servers", [])} - reported
    if silent := _silent(_mounts_of(config, used)):
        what = f"these mounts did not respond within {PROBE_MAX_S:g} s"
        yield Finding(what, name_list(os.fsdecode(mount.point) for mount in silent), REMEDY)
    yield from check_hung_nodes(cluster, node.get("address", ""))


def check_hung_nodes(cluster: Cluster, own: str = "") -> Found:
    """Report the nodes other than ``own`` that have a hung mount."""
    for server in cluster.get("file_servers", []):
        if nodes := [each["node"] for each in server.get("hung", []) if each["node"] != own]:
            what = f"the mount of {name_list([server['name']])} hangs on these nodes"
            yield Finding(what, name_list(nodes), REMEDY)


def _mounts_of(config: Config, file_servers: Collection[str]) -> list[Mount]:
    """This node's network mounts of these file servers. Other mounts do not concern swarmcache."""
    with closing(MountTable()) as table:
        mounts = [mount for mount in table.current().values() if mount.remote]
    return [
        mount
        for mount in mounts
        if config.file_server_for_path(mount.point) in file_servers
        or file_server_of(mount.source, config.file_servers) in file_servers
    ][:PROBES_MAX]


def _silent(mounts: Iterable[Mount]) -> list[Mount]:
    """The mounts on which ``statfs``, which no client caches, does not return in time.

    Each probe is a process, since a thread that waits for FUSE would keep this one from exiting.
    """
    probes: dict[Mount, subprocess.Popen[bytes]] = {}
    for mount in mounts:
        with suppress(OSError):  # no ``stat`` or no process: nothing is known then
            probes[mount] = subprocess.Popen(
                [b"stat", b"-f", b"--", mount.point],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
            )
    end_s, silent = time.monotonic() + PROBE_MAX_S, []
    for mount, probe in probes.items():
        try:
            probe.wait(max(end_s - time.monotonic(), 0.0))
        except subprocess.TimeoutExpired:
            probe.kill()
            silent.append(mount)
    return silent
