"""The tracker's counters, since its start and since its last report.

A *wait* is the time that a ticket spends in its file server's queue without holding a slot. It is
counted when it ends with a grant, unless its length is zero.

Nodes report hits and bytes from peers as totals of their incarnation. The tracker adds the increase
since the node's previous report. The first report of a node or incarnation, and one with a smaller
total, only sets the baseline, so no restart counts anything twice or backwards. Fallbacks,
evictions and the bytes of hits arrive as increases, and need no baseline.

Invariants: counters never decrease; a ticket waits only while it is queued and holds no slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, TypeVar

from msgspec import Struct, field
from msgspec.structs import asdict

from swarmcache.engine.logic.eviction_figures import combined, describe_evictions
from swarmcache.engine.logic.tracker.slot_ledger import LedgerWatch
from swarmcache.engine.wire.control import EvictionReport, NodeIncrease, NodeTotals
from swarmcache.engine.wire.status import ServerReport, Statistics
from swarmcache.errors import REASON_CODES, known_reason_code

# Baselines are kept for this many nodes, including lost ones, at 100 bytes each.
NODES_MAX = 1 << 16


class ServerCounters(Struct):
    """The counters of one file server."""

    reads: int = 0  # granted read leases
    read_bytes: int = 0
    writes: int = 0  # granted write leases
    ran_out: int = 0  # leases that have expired
    failed: int = 0  # leases that their node has aborted
    waits: int = 0  # waits that have ended with a grant
    wait_s: float = 0.0  # their total length
    wait_max_s: float = 0.0  # the longest of them


class NodeCounters(Struct):
    """The sum of all nodes' ``NodeTotals`` and ``NodeIncrease.hit_bytes``."""

    requests: int = 0
    hits: int = 0
    hit_bytes: int = 0
    from_peers_chunks: int = 0
    from_peers_bytes: int = 0


class ServerStatistics(Struct, LedgerWatch):
    """Collects one file server's counters."""

    owner: TrackerStatistics
    counters: ServerCounters = field(default_factory=ServerCounters)
    reported: ServerCounters = field(default_factory=ServerCounters)  # as of the last report
    _queued: set[bytes] = field(default_factory=set)  # the tickets in the queue
    _slots: Counter[bytes] = field(default_factory=Counter)  # how many slots each ticket has
    _waiting_since_s: dict[bytes, float] = field(default_factory=dict)
    _wait_max_s: float = 0.0  # since the last report

    # --- called by the ledger ---------------------------------------------------------------------

    def queued(self, ticket: bytes) -> None:
        self._queued.add(ticket)
        self._maybe_waits(ticket)

    def withdrawn(self, ticket: bytes) -> None:
        self._queued.discard(ticket)
        self._waiting_since_s.pop(ticket, None)

    def held(self, ticket: bytes) -> None:
        self._slots[ticket] += 1
        since_s = self._waiting_since_s.pop(ticket, None)
        if since_s is not None and self.owner.now_s > since_s:
            wait_s = self.owner.now_s - since_s
            self.counters.waits += 1
            self.counters.wait_s += wait_s
            self.counters.wait_max_s = max(self.counters.wait_max_s, wait_s)
            self._wait_max_s = max(self._wait_max_s, wait_s)

    def released(self, ticket: bytes) -> None:
        self._slots[ticket] -= 1
        if not self._slots[ticket]:
            del self._slots[ticket]
            self._maybe_waits(ticket)

    def _maybe_waits(self, ticket: bytes) -> None:
        if ticket in self._queued and ticket not in self._slots:
            self._waiting_since_s.setdefault(ticket, self.owner.now_s)

    # --- called by the tracker --------------------------------------------------------------------

    def waits_for_reader(self, ticket: bytes) -> None:
        """A slot is free but no member can read. That does not count as a wait."""
        self._waiting_since_s.pop(ticket, None)

    def read_begins(self) -> None:
        self.counters.reads += 1
        self.owner.schedule_report()

    def write_begins(self) -> None:
        self.counters.writes += 1
        self.owner.schedule_report()

    def read(self, size_bytes: int) -> None:
        self.counters.read_bytes += size_bytes
        self.owner.schedule_report()

    def ran_out(self) -> None:
        self.counters.ran_out += 1
        self.owner.schedule_report()

    def failed(self) -> None:
        self.counters.failed += 1
        self.owner.schedule_report()

    # --- reports ----------------------------------------------------------------------------------

    def take_increase(self) -> ServerCounters:
        """The increase since the last report."""
        increase = _increase(self.reported, self.counters)
        increase.wait_max_s, self._wait_max_s = self._wait_max_s, 0.0
        self.reported = ServerCounters(**asdict(self.counters))
        return increase

    def describe(self, name: str, counters: ServerCounters) -> ServerReport:
        """The status entry for ``counters``, with the current waits."""
        longest_s = self.owner.now_s - min(self._waiting_since_s.values(), default=self.owner.now_s)
        return {
            "name": name,
            "reads": counters.reads,
            "read_bytes": counters.read_bytes,
            "writes": counters.writes,
            "ran_out": counters.ran_out,
            "failed": counters.failed,
            "waits": counters.waits,
            "wait_s": round(counters.wait_s, 3),
            "wait_max_s": round(counters.wait_max_s, 3),
            "wait_mean_s": round(counters.wait_s / counters.waits, 3) if counters.waits else 0.0,
            "waiting": len(self._waiting_since_s),
            "waiting_longest_s": round(longest_s, 3),
        }

    def check(self) -> None:
        """Assert the invariants."""
        _check_monotonic(self.reported, self.counters)
        for ticket, since_s in self._waiting_since_s.items():
            assert since_s <= self.owner.now_s, "a wait starts in the future"
            assert ticket in self._queued, "an unqueued ticket waits"
            assert ticket not in self._slots, "a ticket with a slot waits"
        assert all(count > 0 for count in self._slots.values()), "slots miscounted"


class TrackerStatistics:
    """All counters of one tracker process."""

    def __init__(self, interval_s: float | None, now_s: float) -> None:
        """A report is due ``interval_s`` after the first change; None disables reports."""
        self.now_s = now_s
        self._interval_s = interval_s
        self._started_s = now_s
        self._reported_s = now_s
        self._due_s: float | None = None
        self._servers: dict[str, ServerStatistics] = {}
        self._baselines: dict[str, NodeTotals] = {}
        self._nodes = NodeCounters()
        self._nodes_reported = NodeCounters()
        self._fallbacks: Counter[str] = Counter()
        self._fallbacks_reported: Counter[str] = Counter()
        self._evictions = self._evictions_reported = EvictionReport()
        self._files_by_holders: Counter[int] = Counter()
        self._replicas = 0

    def at(self, now_s: float) -> None:
        """Advance the clock. Call this first for every event."""
        self.now_s = now_s

    def schedule_report(self) -> None:
        """Schedule a report, unless one is scheduled."""
        if self._interval_s is not None and self._due_s is None:
            self._due_s = self.now_s + self._interval_s

    def of_server(self, name: str) -> ServerStatistics:
        server = self._servers.get(name)
        if server is None:
            server = self._servers[name] = ServerStatistics(self)
        return server

    def forget_server(self, name: str) -> None:
        """Drop a long-idle file server. Its counters restart at zero if it is used again."""
        del self._servers[name]

    def add_node_totals(self, node: str, totals: NodeTotals) -> None:
        """Add the increase of a node's totals.

        If a node reports 100 hits and then 130, and after a restart 5 and then 15, that adds 40.
        """
        former = self._baselines.pop(node, totals)
        if len(self._baselines) >= NODES_MAX:
            del self._baselines[next(iter(self._baselines))]
        self._baselines[node] = totals
        if totals.life != former.life or totals == former:
            return
        # Spelt out, because this runs for every heartbeat.
        requests, hits = totals.requests - former.requests, totals.hits - former.hits
        chunks = totals.from_peers_chunks - former.from_peers_chunks
        size_bytes = totals.from_peers_bytes - former.from_peers_bytes
        if min(requests, hits, chunks, size_bytes) >= 0:
            self._nodes.requests += requests
            self._nodes.hits += hits
            self._nodes.from_peers_chunks += chunks
            self._nodes.from_peers_bytes += size_bytes
            self.schedule_report()

    def add_node_increase(self, increase: NodeIncrease) -> None:
        """Add what a node has counted since its last report. Unknown reasons count as one."""
        self._nodes.hit_bytes += increase.hit_bytes
        for code, count in increase.fallbacks.items():
            self._fallbacks[known_reason_code(code)] += count
        if increase.evictions:
            self._evictions = combined(self._evictions, increase.evictions)
        self.schedule_report()

    def holders_changed(self, before: int, after: int, files: int = 1) -> None:
        """Record that ``files`` file versions have gone from ``before`` holders to ``after``."""
        for count, step in ((before, -files), (after, files)):
            if count:
                self._files_by_holders[count] += step
                if not self._files_by_holders[count]:
                    del self._files_by_holders[count]
        self._replicas += (after - before) * files

    # --- reports ----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When the next report is due."""
        return self._due_s

    def take_report(self, node_count: int) -> Statistics | None:
        """The increase since the last report, or None if no report is due."""
        if self._due_s is None or self.now_s < self._due_s:
            return None
        self._due_s = None
        increase = _increase(self._nodes_reported, self._nodes)
        self._nodes_reported = NodeCounters(**asdict(self._nodes))
        servers = {name: server.take_increase() for name, server in self._servers.items()}
        fallbacks = self._fallbacks - self._fallbacks_reported
        self._fallbacks_reported = self._fallbacks.copy()
        evictions = combined(self._evictions, self._evictions_reported, -1)
        self._evictions_reported = self._evictions
        period_s = self.now_s - self._reported_s
        report = self._describe(period_s, node_count, increase, fallbacks, evictions, servers)
        self._reported_s = self.now_s
        return report

    def since_start(self, node_count: int) -> Statistics:
        """The totals of this tracker process."""
        servers = {name: server.counters for name, server in self._servers.items()}
        period_s = self.now_s - self._started_s
        return self._describe(
            period_s, node_count, self._nodes, self._fallbacks, self._evictions, servers
        )

    def _describe(
        self,
        period_s: float,
        node_count: int,
        nodes: NodeCounters,
        fallbacks: Counter[str],
        evictions: EvictionReport,
        servers: Mapping[str, ServerCounters],
    ) -> Statistics:
        files = self._files_by_holders.total()
        return {
            "period_s": round(period_s, 3),
            "requests": nodes.requests,
            "hits": nodes.hits,
            "hit_bytes": nodes.hit_bytes,
            "fallbacks": {code: fallbacks[code] for code in REASON_CODES},
            "evictions": describe_evictions(evictions),
            "from_peers_chunks": nodes.from_peers_chunks,
            "from_peers_bytes": nodes.from_peers_bytes,
            "nodes": node_count,
            "files": files,
            "replicas": self._replicas,
            "replicas_per_file_mean": round(self._replicas / files, 3) if files else 0.0,
            "replicas_per_file_max": max(self._files_by_holders, default=0),
            "file_servers": [
                self._servers[name].describe(name, counters)
                for name, counters in sorted(servers.items())
            ],
        }

    def check(self, holder_counts: Collection[int]) -> None:
        """Assert the invariants against the number of holders of each indexed version."""
        assert self._files_by_holders == Counter(holder_counts), "files miscounted"
        assert self._replicas == sum(holder_counts), "replicas miscounted"
        _check_monotonic(self._nodes_reported, self._nodes)
        for server in self._servers.values():
            server.check()


Counters = TypeVar("Counters", ServerCounters, NodeCounters)


def _check_monotonic(before: Counters, after: Counters) -> None:
    for name in after.__struct_fields__:
        assert getattr(after, name) >= getattr(before, name) >= 0, f"{name} has decreased"


def _increase(before: Counters, after: Counters) -> Counters:
    grown = {name: getattr(after, name) - getattr(before, name) for name in after.__struct_fields__}
    return type(after)(**grown)


def statistics_line(report: Statistics) -> str:
    """Format a report as one log line."""
    parts = [
        f"{report['requests']} requests, {report['hits']} of them hits",
        f"{report['from_peers_chunks']} chunks with {report['from_peers_bytes']} bytes from peers",
        f"{report['nodes']} nodes",
        f"{report['files']} files with {report['replicas_per_file_mean']:g} replicas"
        f" (at most {report['replicas_per_file_max']})",
    ]
    if fallbacks := [f"{count} {code}" for code, count in report["fallbacks"].items() if count]:
        parts.append(f"fallbacks: {', '.join(fallbacks)}")
    if (evictions := report["evictions"])["count"] or evictions["refetched_bytes"]:
        parts.append(
            f"{evictions['count']} evictions with {evictions['evicted_bytes']} bytes,"
            f" {evictions['refetched_bytes']} bytes fetched again"
        )
    parts += [_server_text(server) for server in report["file_servers"] if _active(server)]
    return f"in {report['period_s']:.0f} s: {'; '.join(parts)}"


def _active(server: Mapping[str, Any]) -> bool:
    return any(server[name] for name in ServerCounters.__struct_fields__) or server["waiting"] > 0


def _server_text(server: ServerReport) -> str:
    return (
        f"{server['name']}: {server['reads']} ranges with {server['read_bytes']} bytes read,"
        f" {server['writes']} write leases, {server['ran_out']} expired,"
        f" {server['failed']} failed, {server['waits']} waits"
        f" (mean {server['wait_mean_s']:g} s, longest {server['wait_max_s']:g} s),"
        f" {server['waiting']} waiting (longest {server['waiting_longest_s']:g} s)"
    )
