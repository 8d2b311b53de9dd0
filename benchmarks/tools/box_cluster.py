"""The test cluster (``testbed/box/``) for benchmarks: delayed links, disks in memory."""

from __future__ import annotations

import filecmp
import json
import os
import select
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.tools.report import Skipped
from testbed.box import Box, Cluster, Host, Process, missing, open_pidfd, wait_until
from testbed.dilation import dilated

ROUND_TRIP_MS = 0.5
START_MAX_S = 30.0
TRANSFER_MAX_S = 12 * 3600.0  # in real time; 32 dilated nodes with no cache take hours


@contextmanager
def delayed_box(
    nodes: int,
    rate_mbit: int | None,
    round_trip_ms: float,
    attr_timeout_s: float = 0.0,
    server_latency_ms: float = 0.0,
    *,
    factor: int = 1,
    request_latency_ms: float = 0.0,
    disk_mib: int = 2048,
) -> Iterator[Box]:
    """A box whose links have MTU 1500. Without delays it has no delay lines.

    Its time is dilated by ``factor``. ``request_latency_ms``: see ``Box.delay_requests``.
    Raises Skipped and DilationUnavailable.
    """
    lacks = missing() + _missing_for_delay_line()
    if lacks:
        raise Skipped(f"no test cluster: {'; '.join(lacks)}")
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm", prefix="swarmcache-bench-") as memory,
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as disk,  # /dev/shm may be noexec
        dilated(factor) as dilation,
    ):
        program = Path(disk, "delayline")
        source = Path(__file__).with_name("delayline.c")
        subprocess.run(["cc", "-O2", "-o", program, source], check=True)
        delay_line = (program, round_trip_ms) if round_trip_ms or server_latency_ms else None
        with Box(
            nodes,
            rate_mbit,
            directory=Path(memory),
            disk_mib=disk_mib,
            attr_timeout_s=attr_timeout_s,
            delay_line=delay_line,
            server_latency_ms=server_latency_ms,
            dilation=dilation,
        ) as box:
            if request_latency_ms:
                box.delay_requests(program, request_latency_ms)
            yield box


def _missing_for_delay_line() -> list[str]:
    """The reasons why this machine cannot run ``delayline.c``; empty if it can."""
    reasons = []
    if shutil.which("cc") is None:
        reasons.append("cc is not installed")
    if not os.path.exists("/dev/net/tun"):
        reasons.append("there is no /dev/net/tun")
    return reasons


def start_swarmcache(box: Box, command: Path | None = None, nodes: Sequence[Host] = ()) -> Cluster:
    """Start the tracker and the daemons with default settings, and wait until all are connected.

    Without ``nodes``, each node of the box gets a daemon.
    """
    nodes = nodes or box.nodes
    cluster = Cluster(box, forked=False, installed=command)
    cluster.start(nodes)
    for node in nodes:
        wait_until(partial(_is_connected, cluster, node), START_MAX_S, f"{node.name} to connect")
    return cluster


def _is_connected(cluster: Cluster, node: Host) -> bool:
    status = cluster.command(node, "status", "--json")
    wait_for_all([status])
    return bool(json.loads(status.stdout)["node"]["tracker_connected"])


def wait_for_all(processes: Sequence[Process]) -> None:
    """Return the moment the last process exits. Raises TimeoutError, ChildProcessError."""
    deadline_s = time.monotonic() + TRANSFER_MAX_S
    for process in processes:
        if process.returncode is None:
            pidfd = open_pidfd(process.pid)  # Popen.wait polls, up to 50 ms apart
            select.select([pidfd], [], [], max(0.0, deadline_s - time.monotonic()))
            os.close(pidfd)
        if process.wait(0) != 0:
            raise ChildProcessError(f"{process!r}: {process.stderr[-2000:]}")


def check_copy(copy: Path, file: Path) -> None:
    """Raise ChildProcessError unless ``copy`` is another file with the content of ``file``."""
    if copy == file or not filecmp.cmp(copy, file, shallow=False):
        raise ChildProcessError(f"{copy} is not a copy of {file}")
