"""The tracker's state machine: it grants the leases that enforce each file server's slot limit.

It has no I/O, clock or randomness of its own. ``net/tracker_server.py`` and the simulator feed it
events and carry out its effects.

All state is soft: nodes announce their downloads, replicas and leases whenever they connect.

The parts are ``admission.py`` (pacing), ``nodes.py`` (sessions), ``replicas.py`` (complete copies),
``torrents.py`` (downloads), ``writes.py``, ``scans.py``, ``grants.py`` (leases), ``slot_ledger.py``
(the queue of each file server) and ``view.py`` (status).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from random import Random

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.tracker import events as ev
from swarmcache.engine.logic.tracker.admission import SLICE_GAP_S, Admission
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.file_servers import (
    FileServers,
    hung_by_file_server,
    with_file_servers,
)
from swarmcache.engine.logic.tracker.grants import CHUNK_COUNT_MAX, Grants, holder_deadline_s
from swarmcache.engine.logic.tracker.groups import TrackerGroups, TrackerPackGroups
from swarmcache.engine.logic.tracker.handover import LEASE_S, Handover
from swarmcache.engine.logic.tracker.nodes import Node, Roster, TrackerNodes
from swarmcache.engine.logic.tracker.replicas import TrackerReplicas
from swarmcache.engine.logic.tracker.scans import TrackerScans
from swarmcache.engine.logic.tracker.statistics import TrackerStatistics
from swarmcache.engine.logic.tracker.torrents import TrackerTorrents
from swarmcache.engine.logic.tracker.view import TrackerView
from swarmcache.engine.logic.tracker.writes import TrackerWrites
from swarmcache.engine.wire import control
from swarmcache.engine.wire import status as doc
from swarmcache.errors import EncryptionMismatch, TurnedAway
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.ids import VersionId

SEEDS_PER_REPLY = 3
# A quarter of a slow core. In a cluster with more nodes, those without a lease are asked to
# heartbeat less often.
HEARTBEATS_PER_S = 2500


class TrackerState:
    """Call ``handle`` with an event, carry out the effects, then ask ``wake_at_s``."""

    def __init__(
        self,
        rng: Random,
        *,
        slots_max: Callable[[str], int],  # returns the slot limit of a file server
        peers_max: int = 40,  # the most partners of a node in one torrent
        stall_s: float = 0.0,  # the nodes' ``get.stall``
        # The node of each lease that the journal shows as outstanding.
        earlier_leases: Mapping[int, str] | None = None,
        first_lease_id: int = 1,  # greater than every id used before
        away_s: float | None = None,  # the downtime before this start; None for the first start
        roster: Collection[str] = (),  # the nodes that the journal lists
        grants_from_s: float = 0.0,  # when an acting tracker may begin to grant
        slots_table: Mapping[str, int] | None = None,  # sent to nodes as ``Registered.slots_max``
        statistics_interval_s: float | None = None,  # the period of ``ReportStatistics``, if any
        wall_offset_s: float = 0.0,  # the cluster's wall clock minus ``now_s``
        now_s: float = 0.0,
    ) -> None:
        self._handover = Handover(now_s, away_s, grants_from_s, roster)
        self._roster = Roster(roster, now_s)
        self._slots_table = dict(slots_table or {})
        self._wall_offset_s = wall_offset_s
        self._statistics = TrackerStatistics(statistics_interval_s, now_s)
        self._servers = FileServers(slots_max, self._statistics)
        self._nodes = TrackerNodes()
        self._replicas = TrackerReplicas(rng, self._nodes, self._statistics)
        self._torrents = TrackerTorrents(
            rng,
            self._nodes,
            self._servers.ledger,
            self._replicas.holders,
            peers_max=peers_max,
            stall_s=stall_s,
        )
        self._groups = TrackerGroups(self._nodes, self._replicas, self._torrents)
        self._pack_groups = TrackerPackGroups(self._groups, self._replicas, self._torrents)
        # After a restart, the holders need this long to reconnect and announce their packs.
        self._holders_known_s = now_s if away_s is None else now_s + LEASE_S
        self._writes = TrackerWrites(self._servers.ledger)
        self._scans = TrackerScans(self._replicas.holders, self._nodes.send)
        parts = (self._servers, self._nodes, self._torrents, self._writes, self._scans)
        self._grants = Grants(*parts, self._handover, earlier_leases or {}, first_lease_id, now_s)
        self._corrupt: dict[str, int] = {}  # how often peers have reported each node's data
        self._admission = Admission()
        self._slice_at_s: float | None = None  # set while work is left for the next slice
        self._wake_at_s = self._next_deadline_s()

    # --- the state machine interface --------------------------------------------------------------

    def handle(self, event: ev.TrackerEvent, now_s: float) -> list[TrackerEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[TrackerEffect] = []
        self._statistics.at(now_s)
        self._handover.at(now_s)
        match event:
            case ev.MessageReceived():
                session, message = event.session, event.message
                if not self._nodes.touch(session, now_s):
                    return effects
                if isinstance(message, control.Heartbeat) and (
                    node := self._nodes.of_session(session)
                ):
                    # Never queued. It only postpones deadlines, so the timer can stay as it is,
                    # unless a hung node frees a slot.
                    if message.hung or node.hung:
                        for name in self._set_hung(node, message.hung):
                            self._grants.grant(name, now_s, effects)
                        self._wake_at_s = self._next_deadline_s()
                    self._heartbeat(node, message, now_s, effects)
                    self._admission.count_heartbeat()
                    return effects
                if self._admission.admit(session, message):
                    self._handle_message(session, message, now_s, effects)
                    self._admission.charge(message, len(effects))
            case ev.NodeConnected():
                self._nodes.connect(event.session, event.remote, now_s)
            case ev.NodeRejected():
                self._nodes.remember_rejected(event.node, event.why, now_s)
            case ev.NodeLost():
                self._admission.discard(event.session)
                node = self._nodes.disconnect(event.session)
                if node is not None:
                    node.timed_out = event.timed_out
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
        times_s = self._grants.deadlines_s()
        times_s += (self._nodes.wake_at_s(), self._torrents.wake_at_s(), self._scans.wake_at_s())
        times_s += (self._handover.present_at_s, self._slice_at_s, self._groups.wake_at_s())
        return min([at_s for at_s in times_s if at_s is not None])

    def check(self) -> None:
        """Assert the invariants."""
        assert self._wake_at_s <= self._next_deadline_s(), "a deadline would be missed"
        self._admission.check()
        self._handover.check()
        self._roster.check()
        self._nodes.check()
        self._replicas.check()
        self._groups.check()
        self._writes.check()
        self._scans.check()
        self._servers.check()
        self._grants.check()

    # --- messages -------------------------------------------------------------------------------

    def _handle_message(
        self, session: int, message: control.ToTracker, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        node = self._nodes.of_session(session)
        message = with_file_servers(message, self._slots_table)
        if isinstance(message, control.Register):
            self._register(session, message, now_s, effects)
            return
        if isinstance(
            message, control.StatusRequest
        ):  # also from a command, which does not register
            status = control.Status(message.request_id, dict(self.status(now_s)))
            effects.append(ev.SendMessage(session, status))
            return
        if node is None:
            effects.append(ev.CloseSession(session, "the first message must be a registration"))
            return
        match message:
            case control.Join():
                self._join(node, message, now_s, effects)
            case control.Leave():
                self._leave(node, message.version_id, now_s, effects)
            case control.Replicas():
                self._add_replicas(node, message, now_s, effects)
            case control.RangeRead():
                self._grants.range_read(node, message, now_s, effects)
            case control.RangeFailed():
                self._grants.range_failed(node, message, now_s, effects)
            case control.WantWrite():
                file_server = self._writes.want(node.address.node, message)
                if file_server is not None:
                    self._grants.grant(file_server, now_s, effects)
            case control.EndWrite():
                self._grants.end_write(node, message, now_s, effects)
            case control.WantScan():
                self._scans.want(node.address.node, message, now_s, effects)
            case control.EndScan():
                self._scans.end(node.address.node, message, now_s, effects)
            case control.Holding():
                torrent = self._torrents.holding(node.address.node, message, now_s, effects)
                self._grants.grant_torrent(torrent, now_s, effects)
            case control.Missing():
                leased = self._grants.leased_chunks(message.version_id, with_void=False)
                torrent = self._torrents.missing(node.address.node, message, now_s, effects, leased)
                # The chunks may have had no able reader until now.
                self._grants.grant_torrent(torrent, now_s, effects)
            case control.ReportCorrupt():
                self._report_corrupt(message, now_s, effects)
            case control.Locate():
                located = self._replicas.located(node.address.node, message)
                effects.append(ev.SendMessage(session, located))
            case control.WhoHas():
                own, new = node.address.node, self._handover.holding
                held_by = self._groups.answer(own, message, now_s, effects, new=new)
                effects.append(ev.SendMessage(session, held_by))
            case control.DividePacks():
                new = self._handover.holding or now_s < self._holders_known_s
                divided = self._pack_groups.divide(
                    node.address.node, message, now_s, effects, new=new
                )
                effects.append(ev.SendMessage(session, divided))
            case control.PauseReading():
                torrent = self._torrents.pause_reading(node.address.node, message)
                self._grants.grant_torrent(torrent, now_s, effects)

    # --- nodes ----------------------------------------------------------------------------------

    def _register(
        self, session: int, message: control.Register, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Accept or reject a registration, adopt the node's leases, and reply."""
        name = message.address.node
        known = self._nodes.of_session(session)
        if known is not None and known.address.node != name:
            effects.append(ev.CloseSession(session, "a second node registered on this connection"))
            return

        node = Node(session, message.address, now_s, message.clock_s, now_s, message.disk)
        node.key_tags = message.key_tags
        node.remote = self._nodes.remote(session)
        node.life = message.totals.life
        node.version = message.version
        node.report_site(message.site)
        if not self._replace_former(node, now_s, effects):
            return

        self._handover.registered(name, message.from_acting, now_s)
        if report := message.failover:
            leases_until_s = now_s + report.leases_until_s - message.clock_s
            self._handover.reported(name, report.acting_trackers, leases_until_s, now_s)
        self._roster.registered(name, effects)
        self._nodes.add(node)
        self._set_hung(node, message.hung)
        self._statistics.add_node_totals(name, message.totals)

        adopted = self._grants.adopt(node, message, now_s, effects)
        registered = control.Registered(
            holder_deadline_s(node, now_s),
            adopted,
            self._nodes.seeds(node, control.SEEDS_MAX, now_s),
            self._wall_offset_s + now_s,
            slots_max=self._slots_table,
        )
        effects.append(ev.SendMessage(session, registered))
        self._grants.grant_all(now_s, effects)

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

        # An incarnation that returns proves that two daemons run. The earlier one stays.
        both_run = node.inherit_history(former)
        if both_run and node.since_s > former.since_s:
            self._nodes.reject(node.session, name, reason, now_s, effects)
            return False
        self._nodes.unregister(former)
        self._lose_node(former, now_s, effects)
        if both_run:
            self._nodes.reject(former.session, name, reason, now_s, effects)
        elif former.session != node.session:
            effects.append(
                ev.CloseSession(former.session, "the node registered on a new connection")
            )
        return True

    def _heartbeat(
        self, node: Node, message: control.Heartbeat, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Record a node's report, renew its leases, and tell it what its downloads wait for."""
        node.clock_s = message.clock_s
        node.clock_at_s = now_s
        node.disk = message.disk
        node.disks_lost = message.disks_lost
        node.disk_full = message.disk_full
        node.usage = message.usage
        node.usage_age_s = message.usage_age_s
        node.recent_fallbacks = message.recent_fallbacks
        node.report_site(message.site)
        node.progress = message.progress
        node.key_tags = message.key_tags
        self._statistics.add_node_totals(node.address.node, message.totals)
        if message.increase:
            self._statistics.add_node_increase(message.increase)

        self._grants.renew(node, now_s)
        name = node.address.node
        waiting = [
            version_id
            for version_id in self._torrents.of(name)
            if self._grants.waits(version_id)
            or self._grants.waits_to_reread(version_id, name, now_s)
        ]
        waiting += self._admission.queued_joins(node.session)  # or the download would time out

        turns_over = self._writes.turns_over(name, now_s)
        until_s = holder_deadline_s(node, now_s)
        seeds = self._nodes.seeds_if_due(node, SEEDS_PER_REPLY, now_s)
        renewed = control.Renewed(
            until_s,
            sorted(waiting)[: control.WAITING_MAX],
            turns_over,
            seeds,
            self._wall_offset_s + now_s,
        )
        if (period_s := len(self._nodes) / HEARTBEATS_PER_S) > 1:
            renewed.period_s = period_s
        if slow := [
            torrent_id
            for torrent_id in self._torrents.of(name)
            if self._grants.waits_for_file_server(torrent_id, now_s)
        ]:
            renewed.slow = sorted(slow)[: control.WAITING_MAX]
        effects.append(ev.SendMessage(node.session, renewed))

    def _set_hung(self, node: Node, mounts: Iterable[control.HungMount]) -> list[str]:
        """Record all hung mounts of a node. Returns the file servers that may grant again."""
        hung = hung_by_file_server(mounts, self._slots_table)
        concerned = sorted({*node.hung, *hung})
        for name in concerned:
            self._servers.ledger(name).set_hung(node.address.node, hung.get(name))
        node.hung = tuple(hung)
        return concerned

    def _lose_node(self, node: Node, now_s: float, effects: list[TrackerEffect]) -> None:
        """Remove a lost node. Its slots stay occupied until its leases expire."""
        name = node.address.node
        self._handover.lost(name, now_s, len(self._nodes))
        self._roster.lost(name, now_s)
        self._set_hung(node, ())
        self._writes.lose_node(name)
        self._replicas.lose_node(name)
        self._scans.lose_node(name, now_s, effects)
        reading = self._grants.void_ranges(node)
        self._torrents.lose_node(name, reading, now_s, effects)
        self._grants.grant_all(now_s, effects)

    # --- torrents ---------------------------------------------------------------------------------

    def _join(
        self, node: Node, message: control.Join, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        version_id = message.version_id
        layout = ChunkLayout(message.size_bytes, message.chunk_size_bytes)
        if layout.chunk_count > CHUNK_COUNT_MAX:
            reason = (
                f"the file has {layout.chunk_count} chunks and the tracker allows"
                f" {CHUNK_COUNT_MAX}; increase transfer.chunk_size"
            )
            effects.append(ev.SendMessage(node.session, control.Refused(reason, version_id)))
            return
        name = node.address.node
        self._replicas.drop(name, version_id)  # a node that joins has lost its replica
        torrent = self._torrents.get(version_id)
        if torrent is None:
            torrent = self._torrents.create(message, layout)
            self._groups.torrent_created(torrent, now_s)
            self._grants.torrent_created(torrent)
        self._torrents.join(torrent, name, message, now_s, effects)
        self._grants.grant(torrent.file_server, now_s, effects)

    def _leave(
        self, node: Node, version_id: VersionId, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        name = node.address.node
        self._replicas.drop(name, version_id)
        torrent = self._torrents.leave(version_id, name, now_s, effects)
        self._groups.left(version_id)
        self._grants.grant_torrent(torrent, now_s, effects)

    def _add_replicas(
        self, node: Node, message: control.Replicas, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Index the announced replicas, and make the node a complete member of their torrents.

        ``more`` is None for new replicas. In a full announcement it is False for the last part.
        """
        name = node.address.node
        if message.more is not None:
            self._replicas.begin_announcement(name)
        self._replicas.add(name, message.version_ids)
        for version_id in self._torrents.among(message.version_ids):
            torrent = self._torrents.get(version_id)
            if torrent is not None:
                self._torrents.completed(torrent, name, now_s, effects)
                self._grants.grant(torrent.file_server, now_s, effects)
        if message.more is False:
            for version_id in self._replicas.end_announcement(name, self._torrents.of(name)):
                self._leave(node, version_id, now_s, effects)

    def _report_corrupt(
        self, message: control.ReportCorrupt, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        if message.node in self._nodes:
            self._corrupt[message.node] = self._corrupt.get(message.node, 0) + 1
        torrent = self._torrents.distrust(message, now_s, effects)
        self._grants.grant_torrent(torrent, now_s, effects)

    # --- time -----------------------------------------------------------------------------------

    def _handle_time(self, now_s: float, effects: list[TrackerEffect]) -> None:
        if self._handover.present(now_s):
            effects.append(ev.JournalPresent())
        self._roster.tick(now_s, effects)
        self._nodes.close_silent(now_s, effects)
        self._torrents.end_searches(now_s, effects)
        self._scans.tick(now_s, effects)
        self._groups.tick(now_s)
        self._grants.tick(now_s, effects)
        self._servers.set_idle_aside()
        report = self._statistics.take_report(len(self._nodes))
        if report is not None:
            effects.append(ev.ReportStatistics(report))

    # --- status -----------------------------------------------------------------------------------

    def status(self, now_s: float) -> doc.Cluster:
        return self.view().status(now_s)

    def rejected_for_encryption(self, now_s: float) -> list[str]:
        """The addresses of the daemons that were recently rejected for that reason."""
        rejected = self._nodes.rejected(now_s)
        return [node for node, why in rejected if isinstance(why, EncryptionMismatch)]

    def session_of(self, node: str) -> int:
        """The session of a connected node."""
        return self._nodes[node].session

    def is_idle(self, but_for: str) -> bool:
        """Whether no lease is outstanding, and no other node than this one is connected."""
        leased = any(server.ledger.leases for server in self._servers.active.values())
        return not leased and all(node.address.node == but_for for node in self._nodes)

    def view(self) -> TrackerView:
        """What the dashboard reads. Unlike ``status`` it costs nothing per node."""
        return TrackerView(
            self._statistics.since_start(len(self._nodes)),
            self._nodes,
            self._torrents,
            self._servers.active | self._servers.idle,
            self._replicas,
            self._writes,
            self._grants,
            self._corrupt,
        )
