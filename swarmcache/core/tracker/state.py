"""The tracker's state machine: it grants the leases that enforce each file server's slot limit.

It has no I/O, clock or randomness of its own. ``net/tracker_server.py`` and the simulator feed it
events and carry out its effects.

All state is soft: nodes announce their downloads, replicas and leases whenever they connect. Only
the leases of nodes that have not reconnected cannot be learnt that way. So grants are journalled,
and a restarted tracker grants nothing until every journalled lease has been announced or must have
expired. ``handover.py`` covers the leases of an acting tracker, which are not in the journal.

The parts are ``admission.py`` (pacing), ``nodes.py`` (sessions), ``replicas.py`` (complete copies),
``swarms.py`` (downloads), ``writes.py``, ``scans.py`` and ``slot_ledger.py`` (the queue of each
file server).

Invariants: every outstanding lease occupies a slot in its file server's ledger; every occupied slot
belongs to one range or one write; a lease ends ``LEASE_MARGIN_S`` earlier on its holder's clock
than here.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from random import Random

from swarmcache.chunks import (
    ChunkLayout,
    mask_from_bytes,
    range_mask,
)
from swarmcache.core.tracker.admission import SLICE_GAP_S, Admission
from swarmcache.core.tracker.events import (
    CloseSession,
    JournalEnd,
    JournalGrant,
    JournalPresent,
    MessageReceived,
    NodeConnected,
    NodeLost,
    NodeRejected,
    ReportStatistics,
    SendMessage,
    TimePassed,
    TrackerEffect,
    TrackerEvent,
)
from swarmcache.core.tracker.file_servers import hung_by_file_server, with_file_servers
from swarmcache.core.tracker.groups import TrackerGroups
from swarmcache.core.tracker.handover import LEASE_S, Handover
from swarmcache.core.tracker.nodes import Node, TrackerNodes
from swarmcache.core.tracker.replicas import TrackerReplicas
from swarmcache.core.tracker.scans import TrackerScans
from swarmcache.core.tracker.slot_ledger import SlotLedger
from swarmcache.core.tracker.statistics import ServerStatistics, TrackerStatistics
from swarmcache.core.tracker.swarms import STRANDED_REPORT_MAX_S, Member, Swarm, TrackerSwarms
from swarmcache.core.tracker.view import TrackerView
from swarmcache.core.tracker.writes import TrackerWrites, Write
from swarmcache.errors import EncryptionMismatch, TurnedAway
from swarmcache.protocol import status as doc
from swarmcache.protocol.control import (
    PROTOCOL_VERSION,
    SEEDS_MAX,
    SLOW_READ_S,
    WAITING_MAX,
    EndScan,
    EndWrite,
    Heartbeat,
    HeldLease,
    Holding,
    HungMount,
    Join,
    Lease,
    Leave,
    Locate,
    Missing,
    RangeFailed,
    RangeRead,
    Refused,
    Register,
    Registered,
    Renewed,
    Replicas,
    ReportCorrupt,
    Status,
    StatusRequest,
    ToTracker,
    WantScan,
    WantWrite,
    WhoHas,
    WriteLease,
)

SEEDS_PER_REPLY = 3
# A quarter of a slow core. In a cluster with more nodes, those without a lease are asked to
# heartbeat less often.
HEARTBEATS_PER_S = 2500
# How much earlier the holder stops. It covers one read from a slow server, and clock drift (500
# ppm, the most that NTP corrects, is 1.5 ms here).
LEASE_MARGIN_S = 0.5
# The target time for reading one range. Longer ranges lose more when a holder dies; shorter ones
# need more round trips to the tracker.
RANGE_S = 0.5
# A lease costs several milliseconds of messages and threads, and its chunks travel in short runs if
# it has few. Readers may finish this much apart.
RANGE_MIN_S = 0.1
RANGE_FIRST_BYTES = 4 << 20  # until the file server's rate is measured
# A reader gets the next range too if it was at most this much slower than the previous reader,
# because the whole swarm waits for what it reads. With one node in twenty at a tenth of the rate,
# 40 simulated nodes took 4.07 s for 256 MiB with round-robin readers and 2.33 s with this rule
# (2.32 s without slow nodes).
FAST_READER_FACTOR = 1.5
# After this many consecutive failures a reader is skipped for a while, not for good: the file
# server may have been at fault.
READ_FAILURES_MAX = 3
READ_AGAIN_S = 10.0
CHUNK_COUNT_MAX = 1 << 21
# Rack-aware reader selection considers this many candidates: thirty times the default number of
# slots, scanned in a few hundred microseconds.
CANDIDATES_MAX = 256
# Every local disk and every user mount is a file server, so their number grows without bound. The
# status keeps this many idle ones.
IDLE_SERVERS_MAX = 256


@dataclass(slots=True)
class LeasedRange:
    """Chunks that a node is reading. ``void``: the lease keeps its slot, but the swarm no longer
    expects its chunks."""

    lease_id: int
    version_id: bytes
    file_server: str
    node: str
    first: int
    count: int
    since_s: float
    void: bool = False

    @property
    def mask(self) -> int:
        return range_mask(self.first, self.count)


@dataclass(slots=True)
class FileServer:
    """One file server: its slots, and the last measured rate of one slot."""

    ledger: SlotLedger
    statistics: ServerStatistics
    read_bytes_per_s: float = 0.0


class TrackerState:
    """The tracker's state machine: call ``handle``, carry out the effects, then ask ``wake_at_s``.

    * ``earlier_leases``: the holder of each lease that the journal shows as outstanding.
    * ``first_lease_id``: greater than every id used before.
    * ``away_s``: the downtime before this start; None for the first start.
    * ``grants_from_s``: when an acting tracker may begin to grant.
    * ``slots_table``: sent to nodes as ``Registered.slots_max``.
    * ``statistics_interval_s``: the period of ``ReportStatistics``; None disables it.
    * ``wall_offset_s``: the cluster's wall clock minus ``now_s``.
    """

    def __init__(
        self,
        rng: Random,
        *,
        slots_max: Callable[[str], int],
        peers_max: int = 40,
        earlier_leases: Mapping[int, str] | None = None,
        first_lease_id: int = 1,
        away_s: float | None = None,
        grants_from_s: float = 0.0,
        slots_table: Mapping[str, int] | None = None,
        statistics_interval_s: float | None = None,
        wall_offset_s: float = 0.0,
        now_s: float = 0.0,
    ) -> None:
        self._handover = Handover(now_s, away_s, grants_from_s)
        self._slots_table = dict(slots_table or {})
        self._slots_max = slots_max
        self._wall_offset_s = wall_offset_s
        self._earlier = dict(earlier_leases or {})
        self._quarantine_until_s = now_s + LEASE_S if self._earlier else now_s
        self._next_lease_id = first_lease_id
        self._statistics = TrackerStatistics(statistics_interval_s, now_s)
        self._nodes = TrackerNodes()
        self._replicas = TrackerReplicas(rng, self._nodes, self._statistics)
        self._swarms = TrackerSwarms(
            rng, self._nodes, self._ledger, self._replicas.holders, peers_max=peers_max
        )
        self._groups = TrackerGroups(self._nodes, self._replicas, self._swarms)
        self._servers: dict[str, FileServer] = {}  # with claims or leases, now or recently
        self._idle_servers: dict[str, FileServer] = {}  # all others, longest idle first
        self._ranges: dict[int, LeasedRange] = {}
        self._writes = TrackerWrites(self._ledger)
        self._scans = TrackerScans(self._replicas.holders, self._nodes.send)
        self._corrupt: dict[str, int] = {}
        self._admission = Admission()
        self._slice_at_s: float | None = None  # set while work is left for the next slice
        self._retries_at_s: deque[float] = deque()  # when skipped readers become eligible
        self._wake_at_s = self._next_deadline_s()

    # --- the state machine interface --------------------------------------------------------------

    def handle(self, event: TrackerEvent, now_s: float) -> list[TrackerEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[TrackerEffect] = []
        self._statistics.at(now_s)
        self._handover.at(now_s)
        match event:
            case MessageReceived():
                session, message = event.session, event.message
                if not self._nodes.touch(session, now_s):
                    return effects
                if isinstance(message, Heartbeat) and (node := self._nodes.of_session(session)):
                    # Never queued. It only postpones deadlines, so the timer can stay as it is,
                    # unless a hung node frees a slot.
                    if message.hung or node.hung:
                        for name in self._set_hung(node, message.hung or ()):
                            self._grant(name, now_s, effects)
                        self._wake_at_s = self._next_deadline_s()
                    self._heartbeat(node, message, now_s, effects)
                    self._admission.count_heartbeat()
                    return effects
                if self._admission.admit(session, message):
                    self._handle_message(session, message, now_s, effects)
                    self._admission.charge(message, len(effects))
            case NodeConnected():
                self._nodes.connect(event.session, event.remote, now_s)
            case NodeRejected():
                self._nodes.remember_rejected(event.node, event.why, now_s)
            case NodeLost():
                self._admission.discard(event.session)
                node = self._nodes.disconnect(event.session)
                if node is not None:
                    self._nodes.remember_lost(node, now_s)
                    self._lose_node(node, now_s, effects)
            case TimePassed():
                self._handle_time(now_s, effects)
                self._admission.begin_slice()
                self._slice_at_s = None
        if self._admission.pending or self._replicas.needs_sweep:
            self._run_backlog(now_s, effects)
        self._wake_at_s = self._next_deadline_s()
        return effects

    def _run_backlog(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Spend the rest of the slice on queued messages, then on sweeping the replica index."""
        admission = self._admission
        while (queued := admission.pop()) is not None:
            session, message = queued
            before = len(effects)
            if self._nodes.is_open(session):
                self._handle_message(session, message, now_s, effects)
            admission.charge(message, len(effects) - before)
            admission.delay_notifications(session, effects[before:])
        while admission.budget > 0 and self._replicas.needs_sweep:
            admission.budget -= self._replicas.sweep()
        if self._slice_at_s is None and (admission.pending or self._replicas.needs_sweep):
            self._slice_at_s = now_s + SLICE_GAP_S

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        report_at_s = self._statistics.wake_at_s()
        return self._wake_at_s if report_at_s is None else min(self._wake_at_s, report_at_s)

    def _next_deadline_s(self) -> float:
        times_s = [server.ledger.next_expiry_s() for server in self._servers.values()]
        times_s += (self._nodes.wake_at_s(), self._swarms.wake_at_s(), self._scans.wake_at_s())
        times_s += (self._handover.present_at_s, self._slice_at_s, self._groups.wake_at_s())
        if self._retries_at_s:
            times_s.append(self._retries_at_s[0])
        if self._earlier:
            times_s.append(self._quarantine_until_s)
        if self._handover.holding:
            times_s.append(self._handover.until_s)
        return min([at_s for at_s in times_s if at_s is not None])

    def check(self) -> None:
        """Assert the invariants."""
        assert self._wake_at_s <= self._next_deadline_s(), "a deadline would be missed"
        self._admission.check()
        self._handover.check()
        self._nodes.check()
        self._replicas.check()
        self._groups.check()
        self._writes.check()
        self._scans.check()
        for server in self._servers.values():
            server.ledger.check()
            for lease_id in server.ledger.leases:
                known = lease_id in self._ranges, self._writes.leased(lease_id) is not None
                assert any(known), "a slot has no range or write"
                assert not all(known), "a slot is taken twice"
            for claim, _ in server.ledger.waiting():
                known = self._writes.claimed(claim) is not None, self._swarms.get(claim) is not None
                assert any(known), "a claim has no swarm or write"
        for name, server in self._idle_servers.items():
            assert server.ledger.idle and name not in self._servers, "an idle file server is in use"
        leased: dict[bytes, int] = {}
        for lease_id, item in self._ranges.items():
            ledger = self._servers[item.file_server].ledger
            assert lease_id in ledger.leases, "a lease has no slot"
            if not item.void:
                leased[item.version_id] = leased.get(item.version_id, 0) | item.mask
        self._swarms.check(leased)

    # --- messages -------------------------------------------------------------------------------

    def _handle_message(
        self, session: int, message: ToTracker, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        node = self._nodes.of_session(session)
        message = with_file_servers(message, self._slots_table)
        if isinstance(message, Register):
            self._register(session, message, now_s, effects)
            return
        if isinstance(message, StatusRequest):  # also from a command, which does not register
            status = Status(message.request_id, dict(self.status(now_s)))
            effects.append(SendMessage(session, status))
            return
        if node is None:
            effects.append(CloseSession(session, "the first message must be a registration"))
            return
        match message:
            case Join():
                self._join(node, message, now_s, effects)
            case Leave():
                self._leave(node, message.version_id, now_s, effects)
            case Replicas():
                self._add_replicas(node, message, now_s, effects)
            case RangeRead():
                self._range_read(node, message, now_s, effects)
            case RangeFailed():
                self._range_failed(node, message, now_s, effects)
            case WantWrite():
                file_server = self._writes.want(node.address.node, message)
                if file_server is not None:
                    self._grant(file_server, now_s, effects)
            case EndWrite():
                self._end_write(node, message, now_s, effects)
            case WantScan():
                self._scans.want(node.address.node, message, now_s, effects)
            case EndScan():
                self._scans.end(node.address.node, message, now_s, effects)
            case Holding():
                swarm = self._swarms.holding(node.address.node, message, now_s, effects)
                self._grant_swarm(swarm, now_s, effects)
            case Missing():
                leased = self._leased_chunks(message.version_id, with_void=False)
                swarm = self._swarms.missing(node.address.node, message, now_s, effects, leased)
                # The chunks may have had no able reader until now.
                self._grant_swarm(swarm, now_s, effects)
            case ReportCorrupt():
                self._report_corrupt(message, now_s, effects)
            case Locate():
                located = self._replicas.located(node.address.node, message)
                effects.append(SendMessage(session, located))
            case WhoHas():
                own, new = node.address.node, self._handover.holding
                held_by = self._groups.answer(own, message, now_s, effects, new=new)
                effects.append(SendMessage(session, held_by))

    # --- nodes ----------------------------------------------------------------------------------

    def _register(
        self, session: int, message: Register, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        name = message.address.node
        known = self._nodes.of_session(session)
        if known is None and message.protocol != PROTOCOL_VERSION:
            reason = TurnedAway(
                f"{name} speaks protocol {message.protocol}, the tracker {PROTOCOL_VERSION}",
                remedy="install the same version of swarmcache on both",
            )
            self._nodes.reject(session, name, reason, now_s, effects)
            return
        if known is not None and known.address.node != name:
            effects.append(CloseSession(session, "a second node registered on this connection"))
            return
        node = Node(session, message.address, now_s, message.clock_s, now_s, message.disk)
        node.key_tags = message.key_tags
        node.remote = self._nodes.remote(session)
        node.life = message.totals.life
        node.version = message.version or ""
        node.serves_groups = message.groups is True
        if not self._replace_former(node, now_s, effects):
            return
        self._handover.registered(name, message.stood_in, now_s)
        self._nodes.add(node)
        self._set_hung(node, message.hung or ())
        self._statistics.add_node_totals(name, message.totals)
        adopted = [lease.lease_id for lease in message.leases if self._adopt(node, lease, now_s)]
        for held in message.writes:
            earlier = self._earlier.get(held.lease_id) == name and held.lease_id not in self._ranges
            if self._writes.adopt(name, held, now_s, now_s + LEASE_S, earlier=earlier):
                adopted.append(held.lease_id)
        for lease_id, holder in list(self._earlier.items()):
            if holder == name:
                del self._earlier[lease_id]
                if lease_id not in adopted:
                    effects.append(JournalEnd(lease_id))
        registered = Registered(
            LEASE_S,
            self._until_s(node, now_s),
            adopted,
            self._nodes.seeds(node, SEEDS_MAX, now_s),
            self._wall_offset_s + now_s,
            slots_max=self._slots_table,
            coordinates_scans=True,
        )
        effects.append(SendMessage(session, registered))
        self._grant_all(now_s, effects)

    def _replace_former(self, node: Node, now_s: float, effects: list[TrackerEffect]) -> bool:
        """Replace the node that had this address, if any. Returns False if that node stays and the
        new one is rejected."""
        name = node.address.node
        former = self._nodes.get(name)
        if former is None:
            node.since_s = node.incarnations[node.life] = now_s
            return True
        reason = TurnedAway(
            f"two daemons have the address {name}, on {former} and on {node}",
            remedy="give each node its own (daemon.advertise), and restart the daemons",
        )
        is_back = node.is_back(former)
        if is_back and node.since_s > former.since_s:
            self._nodes.reject(node.session, name, reason, now_s, effects)
            return False
        self._nodes.replace(former)
        self._lose_node(former, now_s, effects)
        if is_back:
            self._nodes.reject(former.session, name, reason, now_s, effects)
        elif former.session != node.session:
            effects.append(CloseSession(former.session, "the node registered on a new connection"))
        return True

    def _adopt(self, node: Node, lease: HeldLease, now_s: float) -> bool:
        """Accept a lease that a registering node reports; returns whether it is valid."""
        until_s = now_s + LEASE_S
        leased = self._ranges.get(lease.lease_id)
        name = node.address.node
        fits = lease.first + lease.count <= CHUNK_COUNT_MAX
        if leased is None and self._earlier.get(lease.lease_id) == name and fits:
            ledger = self._server(lease.file_server).ledger
            ledger.adopt(lease.lease_id, lease.version_id, name, lease.user, until_s)
            extent = (lease.first, lease.count)
            leased = self._ranges[lease.lease_id] = LeasedRange(
                lease.lease_id, lease.version_id, lease.file_server, name, *extent, now_s
            )
        elif leased is None or leased.node != name:
            return False
        leased.void = False
        node.leases.add(lease.lease_id)
        self._servers[leased.file_server].ledger.renew(leased.lease_id, until_s)
        swarm = self._swarms.get(leased.version_id)
        if swarm is not None:
            self._enter_range(swarm, leased)
            self._swarms.reclaim(swarm)
        return True

    def _enter_range(self, swarm: Swarm, leased: LeasedRange) -> None:
        """Mark an outstanding range as not unread. A range that does not fit the swarm's chunk size
        keeps its slot but is void."""
        if leased.first + leased.count > swarm.layout.chunk_count:
            leased.void = True
        elif not leased.void:
            swarm.unread &= ~leased.mask

    def _renew(self, node: Node, now_s: float) -> None:
        """Extend all leases of a node. The caller sends it the new deadline."""
        for lease_id in node.leases:
            ledger = self._servers[self._ranges[lease_id].file_server].ledger
            ledger.renew(lease_id, now_s + LEASE_S)
        self._writes.renew(node.address.node, now_s + LEASE_S)
        self._scans.renew(node.address.node, now_s)

    def _until_s(self, node: Node, now_s: float) -> float:
        """When a lease renewed now ends on the node's own clock."""
        return node.clock_s + (now_s - node.clock_at_s) + LEASE_S - LEASE_MARGIN_S

    def _heartbeat(
        self, node: Node, message: Heartbeat, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        node.clock_s = message.clock_s
        node.clock_at_s = now_s
        node.disk = message.disk
        node.disks_lost = message.disks_lost or 0
        node.progress = message.progress or None
        node.key_tags = message.key_tags
        self._statistics.add_node_totals(node.address.node, message.totals)
        if message.increase:
            self._statistics.add_node_increase(message.increase)
        self._renew(node, now_s)
        name = node.address.node
        waiting = [
            version_id
            for version_id in self._swarms.of(name)
            if self._waits(version_id) or self._waits_to_reread(version_id, name, now_s)
        ]
        waiting += self._admission.queued_joins(node.session)  # or the download would time out
        turns_over = self._writes.turns_over(name, now_s)
        until_s = self._until_s(node, now_s)
        seeds = self._nodes.seeds_if_due(node, SEEDS_PER_REPLY, now_s)
        renewed = Renewed(
            until_s,
            sorted(waiting)[:WAITING_MAX],
            turns_over,
            seeds,
            self._wall_offset_s + now_s,
        )
        if (period_s := len(self._nodes) / HEARTBEATS_PER_S) > 1:
            renewed.period_s = period_s
        if slow := [it for it in self._swarms.of(name) if self._waits_for_file_server(it, now_s)]:
            renewed.slow = sorted(slow)[:WAITING_MAX]
        effects.append(SendMessage(node.session, renewed))

    def _waits(self, version_id: bytes) -> bool:
        """Whether unread chunks of this swarm wait for a slot, a group or the grace period."""
        swarm = self._swarms.get(version_id)
        if swarm is None or not swarm.unread:
            return False
        if swarm.deferred:
            return True
        if self._handover.holding:
            return True
        ledger = self._server(swarm.file_server).ledger
        return not ledger.free and any(it.claim != version_id for it in ledger.leases.values())

    def _waits_for_file_server(self, version_id: bytes, now_s: float) -> bool:
        """Whether this swarm has a slow reader, or lacks a reader or a slot since nodes hang."""
        swarm = self._swarms[version_id]
        ledger = self._server(swarm.file_server).ledger
        for lease_id, lease in ledger.leases.items():
            if lease.claim == version_id and now_s >= self._ranges[lease_id].since_s + SLOW_READ_S:
                return True
        if not ledger.hung or not swarm.needs_slot:
            return False
        return not ledger.free or any(name in swarm.members for name in ledger.hung)

    def _set_hung(self, node: Node, mounts: Iterable[HungMount]) -> list[str]:
        """Record all hung mounts of a node. Returns the file servers that may grant again."""
        hung = hung_by_file_server(mounts, self._slots_table)
        concerned = sorted({*node.hung, *hung})
        for name in concerned:
            self._ledger(name).set_hung(node.address.node, hung.get(name))
        node.hung = tuple(hung)
        return concerned

    def _waits_to_reread(self, version_id: bytes, name: str, now_s: float) -> bool:
        """Whether this member is queued for chunks that it cannot get from peers."""
        swarm = self._swarms[version_id]
        stranded = swarm.stranded.get(name)
        if stranded is None or now_s > stranded.reported_s + STRANDED_REPORT_MAX_S:
            return False
        return self._can_reread(swarm, name, now_s)

    def _lose_node(self, node: Node, now_s: float, effects: list[TrackerEffect]) -> None:
        """Remove a lost node. Its slots stay occupied until its leases expire."""
        name = node.address.node
        self._handover.lost(name, now_s, len(self._nodes))
        self._set_hung(node, ())
        self._writes.lose_node(name)
        self._replicas.lose_node(name)
        self._scans.lose_node(name, now_s, effects)
        reading: dict[bytes, int] = {}
        for lease_id in node.leases:
            leased = self._ranges[lease_id]
            if not leased.void and leased.version_id in self._swarms.of(name):
                leased.void = True
                reading[leased.version_id] = reading.get(leased.version_id, 0) | leased.mask
        self._swarms.lose_node(name, reading, now_s, effects)
        self._grant_all(now_s, effects)

    # --- swarms ---------------------------------------------------------------------------------

    def _join(self, node: Node, message: Join, now_s: float, effects: list[TrackerEffect]) -> None:
        version_id = message.version_id
        layout = ChunkLayout(message.size_bytes, message.chunk_size_bytes)
        if layout.chunk_count > CHUNK_COUNT_MAX:
            reason = (
                f"the file has {layout.chunk_count} chunks and the tracker allows"
                f" {CHUNK_COUNT_MAX}; increase transfer.chunk_size"
            )
            effects.append(SendMessage(node.session, Refused(reason, version_id)))
            return
        name = node.address.node
        self._replicas.drop(name, version_id)  # a node that joins has lost its replica
        swarm = self._swarms.get(version_id)
        if swarm is None:
            swarm = self._swarms.create(message, layout)
            self._groups.swarm_created(swarm, now_s)
            for leased in self._ranges.values():
                if leased.version_id == version_id:
                    self._enter_range(swarm, leased)
        self._swarms.join(swarm, name, message, now_s, effects)
        self._grant(swarm.file_server, now_s, effects)

    def _leave(
        self, node: Node, version_id: bytes, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        name = node.address.node
        self._replicas.drop(name, version_id)
        swarm = self._swarms.leave(version_id, name, now_s, effects)
        self._groups.left(version_id)
        self._grant_swarm(swarm, now_s, effects)

    def _add_replicas(
        self, node: Node, message: Replicas, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        name = node.address.node
        if message.more is not None:
            self._replicas.begin_announcement(name)
        self._replicas.add(name, message.version_ids)
        for version_id in self._swarms.among(message.version_ids):
            swarm = self._swarms.get(version_id)
            if swarm is not None:
                self._swarms.completed(swarm, name, effects)
                self._grant(swarm.file_server, now_s, effects)
        if message.more is False:
            for version_id in self._replicas.end_announcement(name, self._swarms.of(name)):
                self._leave(node, version_id, now_s, effects)

    def _report_corrupt(
        self, message: ReportCorrupt, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        if message.node in self._nodes:
            self._corrupt[message.node] = self._corrupt.get(message.node, 0) + 1
        swarm = self._swarms.distrust(message, now_s, effects)
        self._grant_swarm(swarm, now_s, effects)

    # --- slots ----------------------------------------------------------------------------------

    def _server(self, name: str) -> FileServer:
        server = self._servers.get(name) or self._idle_servers.pop(name, None)
        if server is None:
            statistics = self._statistics.of_server(name)
            ledger = SlotLedger(self._slots_max(name), statistics)
            server = FileServer(ledger, statistics)
        self._servers[name] = server
        return server

    def _set_idle_servers_aside(self) -> None:
        """Move idle file servers out of the table that ``wake_at_s`` and ``_grant_all`` scan."""
        for name, server in list(self._servers.items()):
            if server.ledger.idle:
                self._idle_servers[name] = self._servers.pop(name)
        while len(self._idle_servers) > IDLE_SERVERS_MAX:
            oldest = next(iter(self._idle_servers))
            del self._idle_servers[oldest]
            self._statistics.forget_server(oldest)

    def _ledger(self, name: str) -> SlotLedger:
        return self._server(name).ledger

    def _grant_all(self, now_s: float, effects: list[TrackerEffect]) -> None:
        for name in list(self._servers):
            self._grant(name, now_s, effects)

    def _grant_swarm(self, swarm: Swarm | None, now_s: float, effects: list[TrackerEffect]) -> None:
        """Grant after a change in this swarm, which may have a reader now."""
        if swarm is not None:
            self._grant(swarm.file_server, now_s, effects)

    def _grant(self, file_server: str, now_s: float, effects: list[TrackerEffect]) -> None:
        """Grant free slots in queue order."""
        if self._earlier or self._handover.holding:
            return
        server = self._server(file_server)
        while server.ledger.free:
            for claim, user in server.ledger.waiting():
                write = self._writes.claimed(claim)
                if write is not None:
                    if not server.ledger.admits(write.node):
                        continue
                    self._lease_write(write, now_s, effects)
                    break
                swarm = self._swarms[claim]
                chosen = self._choose_reader(swarm, now_s) or self._choose_stranded(swarm, now_s)
                if chosen is not None:
                    self._lease(server, swarm, *chosen, user, now_s, effects)
                    break
                server.statistics.waits_for_reader(claim)
            else:
                return

    def _choose_reader(self, swarm: Swarm, now_s: float) -> tuple[str, int] | None:
        """Choose the next reader, and return it with the chunks that it may read.

        The first able member is chosen and moved to the back; ``_range_read`` moves it to the front
        again if it was fast. Where racks are known, the rack with the fewest readers goes first, so
        that each reads its share.
        """
        if not swarm.unread or swarm.deferred:
            return None
        able = self._able_to_read(swarm, now_s)
        if swarm.neighbourhood.racks:
            reading = Counter(self._racks_of_readers(swarm))
            first = islice(able, CANDIDATES_MAX)
            name = min(first, key=lambda it: reading[swarm.neighbourhood.rack_of(it)], default=None)
        else:
            name = next(able, None)
        if name is None:
            return None
        swarm.order.remove(name)
        swarm.order.append(name)
        return name, swarm.unread_by(swarm.members[name])

    def _choose_stranded(self, swarm: Swarm, now_s: float) -> tuple[str, int] | None:
        """The first stranded member that may read now, and the chunks that it may read."""
        for name in swarm.stranded:
            chunks = swarm.to_reread_by(name)
            if chunks and self._can_reread(swarm, name, now_s):
                return name, chunks
        return None

    def _can_reread(self, swarm: Swarm, name: str, now_s: float) -> bool:
        member = swarm.members[name]
        admitted = self._ledger(swarm.file_server).admits(name)
        return admitted and not member.reading and self._can_read(member, name, now_s)

    def _able_to_read(self, swarm: Swarm, now_s: float) -> Iterator[str]:
        """The candidate readers, in order. Hung nodes and untrusted members read only if no other
        member can, the latter for themselves, so that mutual distrust causes no deadlock."""
        ledger = self._ledger(swarm.file_server)
        last_resort = []
        others_read = False
        for name in swarm.order:
            member = swarm.members[name]
            if not self._can_read(member, name, now_s):
                continue
            if member.trusted and name not in ledger.hung:
                others_read = True
                if not member.reading:
                    yield name
            elif not member.reading and swarm.unread_by(member) and ledger.admits(name):
                last_resort.append(name)
        if not others_read:
            yield from last_resort

    def _can_read(self, member: Member, name: str, now_s: float) -> bool:
        able = member.can_read and not member.complete and not self._nodes[name].silent
        healthy = member.failures < READ_FAILURES_MAX
        return able and (healthy or member.failed_s + READ_AGAIN_S <= now_s)

    def _racks_of_readers(self, swarm: Swarm) -> Iterator[str]:
        """The rack of each current reader of this swarm."""
        for lease in self._ledger(swarm.file_server).leases.values():
            if lease.claim == swarm.version_id and lease.node in swarm.members:
                yield swarm.neighbourhood.rack_of(lease.node)

    def _lease(
        self,
        server: FileServer,
        swarm: Swarm,
        name: str,
        chunks: int,
        user: str,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        node = self._nodes[name]
        first, count = self._choose_range(server, swarm, node, chunks)
        lease_id = self._next_lease_id
        self._next_lease_id += 1
        extent = (first, count)
        leased = LeasedRange(lease_id, swarm.version_id, swarm.file_server, name, *extent, now_s)
        self._ranges[lease_id] = leased
        server.statistics.read_begins()
        self._handover.granted()
        server.ledger.grant(lease_id, swarm.version_id, name, user, now_s + LEASE_S)
        node.leases.add(lease_id)
        # A holder has one deadline for all its leases, and this grant moves it.
        self._renew(node, now_s)
        self._swarms.reading_begins(swarm, name, leased.mask, now_s)
        effects.append(JournalGrant(lease_id, name))
        until_s = self._until_s(node, now_s)
        self._nodes.send(name, Lease(lease_id, swarm.version_id, first, count, until_s), effects)

    def _lease_write(self, write: Write, now_s: float, effects: list[TrackerEffect]) -> None:
        node = self._nodes[write.node]
        lease_id = self._next_lease_id
        self._next_lease_id += 1
        if not write.scan:
            self._server(write.file_server).statistics.write_begins()
        self._handover.granted()
        self._writes.grant(write, lease_id, now_s, now_s + LEASE_S)
        self._renew(node, now_s)  # see _lease
        effects.append(JournalGrant(lease_id, write.node))
        until_s = self._until_s(node, now_s)
        self._nodes.send(write.node, WriteLease(lease_id, write.write_id, until_s), effects)

    def _end_write(
        self, node: Node, message: EndWrite, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        write = self._writes.end(node.address.node, message.write_id)
        if write is not None and write.lease_id is not None:
            effects.append(JournalEnd(write.lease_id))
            self._grant(write.file_server, now_s, effects)

    def _choose_range(
        self, server: FileServer, swarm: Swarm, node: Node, unread: int
    ) -> tuple[int, int]:
        """The first of the ``unread`` chunks, as many as take ``RANGE_S`` to read.

        A range is at most half of an equal share of the rest, so that all readers finish together.
        At the start the share assumes that all slots will be used, since more nodes may be about to
        join. Later ranges take at least ``RANGE_MIN_S``, unless that is more than one slot's part.

        The node's other downloads count as further work of this size. They keep the slots and the
        links busy, so the files of a directory need not each be spread over all readers.
        """
        rate = node.read_bytes_per_s or server.read_bytes_per_s
        readers = server.ledger.slots_max
        wanted_bytes = min(rate * RANGE_S or RANGE_FIRST_BYTES, swarm.layout.size_bytes)
        wanted = max(int(wanted_bytes / swarm.layout.chunk_size_bytes), 1)
        shortest = 1
        if rate and unread.bit_count() < swarm.layout.chunk_count:
            shortest_bytes = min(rate * RANGE_MIN_S, swarm.layout.size_bytes / readers)
            shortest = int(shortest_bytes / swarm.layout.chunk_size_bytes)
            readers = min(readers, len(swarm.members))
        work = unread.bit_count() * self._swarms.downloads_of(node.address.node)
        share = -(-work // (2 * readers)) if readers > 1 else wanted
        first = (unread & -unread).bit_length() - 1
        rest = ~(unread >> first)
        run = (rest & -rest).bit_length() - 1
        return first, min(wanted, max(share, shortest), run)

    def _end_range(
        self, node: Node, lease_id: int, held: int | None, effects: list[TrackerEffect]
    ) -> LeasedRange | None:
        """The holder releases its lease after reading the chunks ``held`` (None for all)."""
        leased = self._ranges.get(lease_id)
        if leased is None or leased.node != node.address.node:
            return None
        self._drop_lease(leased, effects)
        node.leases.discard(lease_id)
        swarm = self._swarms.get(leased.version_id)
        if swarm is not None and not leased.void:
            mask = leased.mask
            self._swarms.reading_ends(swarm, leased.node, mask, mask if held is None else held)
        return leased

    def _drop_lease(self, leased: LeasedRange, effects: list[TrackerEffect]) -> None:
        del self._ranges[leased.lease_id]
        self._servers[leased.file_server].ledger.release(leased.lease_id)
        effects.append(JournalEnd(leased.lease_id))

    def _range_read(
        self, node: Node, message: RangeRead, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        leased = self._end_range(node, message.lease_id, None, effects)
        if leased is None:
            return
        server = self._servers[leased.file_server]
        server.statistics.read(message.read_bytes)
        rate = message.read_bytes / message.elapsed_s if message.elapsed_s > 0 else 0.0
        fast = rate * FAST_READER_FACTOR >= server.read_bytes_per_s
        if rate:
            node.read_bytes_per_s = server.read_bytes_per_s = rate
        swarm = self._swarms.get(leased.version_id)
        name = node.address.node
        if swarm is not None and name in swarm.members:
            swarm.members[name].failures = 0
            if fast:
                swarm.order.remove(name)
                swarm.order.insert(0, name)
        self._grant(leased.file_server, now_s, effects)

    def _range_failed(
        self, node: Node, message: RangeFailed, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        held = mask_from_bytes(message.held)
        leased = self._end_range(node, message.lease_id, held, effects)
        if leased is None:
            return
        statistics = self._servers[leased.file_server].statistics
        if message.hung:
            statistics.ran_out()
        else:
            statistics.failed()
        swarm = self._swarms.get(leased.version_id)
        if swarm is not None:
            statistics.read(swarm.layout.mask_bytes(held & leased.mask))
            member = swarm.members.get(node.address.node)
            if member is not None and not held & leased.mask and not message.hung:
                member.read_failed(now_s)
                if member.failures >= READ_FAILURES_MAX:
                    self._retries_at_s.append(now_s + READ_AGAIN_S)
            if message.source_changed:
                self._swarms.revoke(swarm, message, effects)
        self._grant(leased.file_server, now_s, effects)

    # --- time -----------------------------------------------------------------------------------

    def _handle_time(self, now_s: float, effects: list[TrackerEffect]) -> None:
        if self._handover.present(now_s):
            effects.append(JournalPresent())
        if self._earlier and now_s >= self._quarantine_until_s:
            effects.extend(JournalEnd(lease_id) for lease_id in self._earlier)
            self._earlier.clear()
        self._nodes.close_silent(now_s, effects)
        self._swarms.end_searches(now_s, effects)
        self._scans.tick(now_s, effects)
        self._groups.tick(now_s)
        while self._retries_at_s and self._retries_at_s[0] <= now_s:
            self._retries_at_s.popleft()
        for server in self._servers.values():
            for lease in server.ledger.expired(now_s):
                server.statistics.ran_out()
                write = self._writes.leased(lease.lease_id)
                if write is None:
                    self._expire(self._ranges[lease.lease_id], now_s, effects)
                else:
                    self._writes.expire(write)
                    effects.append(JournalEnd(lease.lease_id))
        self._grant_all(now_s, effects)
        self._set_idle_servers_aside()
        report = self._statistics.take_report(len(self._nodes))
        if report is not None:
            effects.append(ReportStatistics(report))

    def _expire(self, leased: LeasedRange, now_s: float, effects: list[TrackerEffect]) -> None:
        """Drop an expired lease. The holder has already stopped by its own clock."""
        self._drop_lease(leased, effects)
        node = self._nodes.get(leased.node)
        if node is not None:
            node.leases.discard(leased.lease_id)
        swarm = self._swarms.get(leased.version_id)
        if swarm is not None and not leased.void:
            self._swarms.reading_ran_out(swarm, leased.node, leased.mask, now_s, effects)

    # --- status -----------------------------------------------------------------------------------

    def status(self, now_s: float) -> doc.Cluster:
        """The cluster's part of the status document."""
        return {
            "statistics": self._statistics.since_start(len(self._nodes)),
            "nodes": [self._node_status(node, now_s) for node in self._nodes.sorted()],
            "file_servers": [
                self._server_status(name, server, now_s)
                for name, server in sorted((self._servers | self._idle_servers).items())
            ],
            "swarms": [self._swarm_status(swarm) for swarm in self._swarms.sorted()],
            "corrupt": [
                {"node": node, "reports": reports}
                for node, reports in sorted(self._corrupt.items())
            ],
            "turned_away": [
                {"node": node, "reason": str(why), "remedy": why.remedy}
                for node, why in self._nodes.rejected(now_s)
            ],
        }

    def rejected_for_encryption(self, now_s: float) -> list[str]:
        """The addresses of the daemons that were recently rejected for that reason."""
        rejected = self._nodes.rejected(now_s)
        return [node for node, why in rejected if isinstance(why, EncryptionMismatch)]

    def session_of(self, node: str) -> int:
        """The session of a connected node."""
        return self._nodes[node].session

    def is_idle(self, but_for: str) -> bool:
        """Whether no lease is outstanding, and no other node than this one is connected."""
        leased = any(server.ledger.leases for server in self._servers.values())
        return not leased and all(node.address.node == but_for for node in self._nodes)

    def view(self) -> TrackerView:
        """What the dashboard reads. Unlike ``status`` it costs nothing per node."""
        servers = self._servers | self._idle_servers
        return TrackerView(
            self._statistics.since_start(len(self._nodes)),
            self._nodes,
            self._swarms,
            {name: server.ledger for name, server in servers.items()},
            self._corrupt,
        )

    def _node_status(self, node: Node, now_s: float) -> doc.ConnectedNode:
        return {
            "node": node.address.node,
            "name": node.address.name,
            "connected_s": round(now_s - node.connected_s, 3),
            "capacity_bytes": node.disk.capacity_bytes,
            "free_bytes": node.disk.free_bytes,
            "used_bytes": node.disk.used_bytes,
            "file_count": node.disk.file_count,
            "replicas": self._replicas.count(node.address.node),
            "leases": len(node.leases),
            "key_tags": node.key_tags,
        }

    def _server_status(self, name: str, server: FileServer, now_s: float) -> doc.FileServer:
        return {
            "name": name,
            "slots_max": server.ledger.slots_max,
            "slots_used": len(server.ledger.leases),
            "waiting": sum(1 for _ in server.ledger.waiting()),
            "read_bytes": server.statistics.counters.read_bytes,
            "writes": self._writes.count(name),
            "hung": [
                {"node": node, "transfers": mount.transfers, "hung_s": round(mount.hung_s, 3)}
                for node, mount in sorted(server.ledger.hung.items())
            ],
            "leases": [
                {
                    "lease_id": lease.lease_id,
                    "node": lease.node,
                    "remaining_s": round(lease.until_s - now_s, 3),
                    **self._leased_status(lease.lease_id),
                }
                for lease in server.ledger.leases.values()
            ],
        }

    def _leased_status(self, lease_id: int) -> doc.LeaseScope:
        """What a lease covers. The tracker does not know the name of a file being written."""
        leased = self._ranges.get(lease_id)
        if leased is None:
            write = self._writes.leased(lease_id)
            return {"kind": "scan" if write is not None and write.scan else "write"}
        version_id = leased.version_id.hex()
        return {
            "kind": "read", "version_id": version_id, "first": leased.first, "count": leased.count
        }  # fmt: skip

    def _leased_chunks(self, version_id: bytes, *, with_void: bool = True) -> int:
        leased = 0
        for item in self._ranges.values():
            if item.version_id == version_id and (with_void or not item.void):
                leased |= item.mask
        return leased

    def _swarm_status(self, swarm: Swarm) -> doc.Swarm:
        return {
            "version_id": swarm.version_id.hex(),
            "size_bytes": swarm.layout.size_bytes,
            "chunk_count": swarm.layout.chunk_count,
            "members": len(swarm.members),
            "complete": sum(member.complete for member in swarm.members.values()),
            "unread_chunks": swarm.unread.bit_count(),
            "leased_chunks": self._leased_chunks(swarm.version_id).bit_count(),
            "waiting": self._waits(swarm.version_id),
        }
