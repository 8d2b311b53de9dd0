"""The open descriptors of an idle daemon, by kind, compared with those that it started with."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from benchmarks.cases.soak.site import NODES
from benchmarks.tools.report import Figure, Spread
from swarmcache.engine.net.chunk_connections import IDLE_PER_PEER_MAX

FILES = "files"
DATA_CONNECTIONS = "data connections"
# A daemon pools its connections to each peer, and accepts those of each peer's pool.
POOLED_MAX = 2 * (NODES - 1) * IDLE_PER_PEER_MAX


def count_by_kind(pid: int, data_ports: Container[int]) -> Counter[str]:
    targets = _targets(pid)
    data_sockets = _sockets_at(pid, data_ports)
    return Counter(_kind_of(target, data_sockets) for target in targets)


def open_files(pid: int) -> Counter[str]:
    """The number of descriptors for each path that a process has open."""
    return Counter(target for target in _targets(pid) if _kind_of(target, ()) == FILES)


def excess(idle: Counter[str], at_start: Counter[str]) -> Counter[str]:
    """The descriptors that an idle daemon should have closed."""
    return idle - at_start - Counter({DATA_CONNECTIONS: POOLED_MAX})


def kinds_table(idle: Counter[str], at_start: Counter[str]) -> str:
    leaked = excess(idle, at_start)
    lines = [f"{'descriptors':24}  start   idle excess"]
    for kind in sorted(idle | at_start):
        lines.append(f"{kind:24}{at_start[kind]:7}{idle[kind]:7}{leaked[kind]:7}")
    return "\n".join(lines)


def files_table(at_start: Counter[str], idle: Counter[str], later: Counter[str]) -> str:
    """The further files that the idle daemon has open, and whether each was closed ``later``."""
    staying = later - at_start
    lines = []
    for path, count in sorted((idle - at_start).items()):
        fate = "stays open" if path in staying else "closed later"
        lines.append(f"{fate}: {path} ({count} more than at the start)")
    return "\n".join(lines)


def idle_figure(idle: Counter[str], at_start: Counter[str]) -> Figure:
    return Figure(
        "soak: descriptors of the idle daemon",
        Spread.of([idle.total()]),
        compared_with="at its start",
        compared_value=Spread.of([at_start.total()]),
        target="no excess of any kind",
        met=not excess(idle, at_start),
    )


def _targets(pid: int) -> list[str]:
    """What each descriptor of a process refers to, as ``/proc/PID/fd`` names it."""
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.readlink(descriptor))
    return targets


def _kind_of(target: str, data_sockets: Container[str]) -> str:
    if target in data_sockets:
        return DATA_CONNECTIONS
    if target.startswith("socket:"):
        return "other sockets"
    if target.startswith("/memfd:"):
        return "shared memory"
    return FILES if target.startswith("/") else "pipes and events"


def _sockets_at(pid: int, ports: Container[int]) -> set[str]:
    """The TCP sockets with one of these ports at either end, as ``/proc/PID/fd`` names them."""
    sockets = set()
    _heading, *lines = Path(f"/proc/{pid}/net/tcp").read_text().splitlines()
    for fields in map(str.split, lines):
        ends, inode = fields[1:3], fields[9]
        if any(int(end.partition(":")[2], 16) in ports for end in ends):
            sockets.add(f"socket:[{inode}]")
    return sockets
