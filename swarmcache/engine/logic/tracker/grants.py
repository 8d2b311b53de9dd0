"""Grants, renews and ends leases: which node gets a free slot, and for which range.

A restarted tracker cannot learn the leases of nodes that have not reconnected. So grants are
journalled, and it grants nothing until every journalled lease has been announced or must have
expired. ``handover.py`` covers the leases of an acting tracker, which are not in the journal.

A *torrent* is the nodes that exchange one file version, and sets of its chunks are bit masks. A
*stranded* member cannot reach the peers that have some chunks, and so reads them again.

Invariants: every outstanding lease occupies a slot in its file server's ledger; every occupied slot
belongs to one range or one write; a lease ends ``LEASE_MARGIN_S`` earlier on its holder's clock
than here.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from swarmcache.chunks import mask_from_bytes, range_mask
from swarmcache.engine.logic.tracker import events as ev
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.file_servers import FileServers, ServerRecord
from swarmcache.engine.logic.tracker.handover import LEASE_S, Handover
from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.logic.tracker.ranges import choose_range, least_busy
from swarmcache.engine.logic.tracker.scans import TrackerScans
from swarmcache.engine.logic.tracker.torrent_record import Member, TorrentRecord
from swarmcache.engine.logic.tracker.torrents import STRANDED_REPORT_MAX_S, TrackerTorrents
from swarmcache.engine.logic.tracker.writes import SlotWrite, TrackerWrites
from swarmcache.engine.wire import control
from swarmcache.values.ids import VersionId

# How much earlier the holder stops. It covers one read from a slow server, and clock drift (500
# ppm, the most that NTP corrects, is 1.5 ms here).
LEASE_MARGIN_S = 0.5
# A client reads a range of packs all at once, so only further leases keep a slow file server busy.
PACK_LEASES_PER_NODE_MAX = 8
# A node reads its leases on packs into memory. Each of its file workers justifies some more.
PACK_LEASES_MAX_BYTES = 32 << 20
PACK_LEASES_PER_WORKER_BYTES = 8 << 20
# A reader gets the next range too if it was at most this much slower than the previous reader,
# because the whole torrent waits for what it reads. Round robin would let one slow node delay all.
FAST_READER_FACTOR = 1.5
# After this many consecutive failures a reader is skipped for a while, not for good: the file
# server may have been at fault.
READ_FAILURES_MAX = 3
READ_AGAIN_S = 10.0
CHUNK_COUNT_MAX = 1 << 21
# The choice of a reader considers this many candidates: thirty times the default number of
# slots, scanned in a few hundred microseconds.
CANDIDATES_MAX = 256


class LeasedRange(Struct):
    """Chunks that a node is reading."""

    lease_id: int
    version_id: VersionId
    file_server: str
    node: str
    first: int  # the first chunk
    count: int
    since_s: float  # when the lease was granted or adopted
    void: bool = False  # the lease keeps its slot, but the torrent no longer expects its chunks

    @property
    def mask(self) -> int:
        return range_mask(self.first, self.count)


def holder_deadline_s(node: Node, now_s: float) -> float:
    """When a lease renewed now ends on the node's own clock.

    If that clock showed 100 s a second ago, it is 101 s plus ``LEASE_S``, less the margin.
    """
    return node.clock_s + (now_s - node.clock_at_s) + LEASE_S - LEASE_MARGIN_S


def _pack_leases_max(member: Member) -> int:
    """How many leases on packs a member may have at once: one more for each that it has read.

    Otherwise the first node of a crowd would take all slots, and the torrent would wait for its
    link.
    """
    if member.failures:
        return 1

    leases_max = min(1 + member.ranges_read, PACK_LEASES_PER_NODE_MAX)
    if not member.file_workers:  # its ranges are short
        return leases_max
    memory_bytes = PACK_LEASES_MAX_BYTES + member.file_workers * PACK_LEASES_PER_WORKER_BYTES
    return min(leases_max, memory_bytes // max(member.range_bytes, 1))


class Grants:
    """The leases of all file servers.

    Call ``grant`` after every change that may free a slot or give a torrent a reader.
    """

    def __init__(
        self,
        servers: FileServers,
        nodes: TrackerNodes,
        torrents: TrackerTorrents,
        writes: TrackerWrites,
        scans: TrackerScans,
        handover: Handover,
        earlier_leases: Mapping[int, str],
        first_lease_id: int,
        now_s: float,
    ) -> None:
        self._servers = servers
        self._nodes = nodes
        self._torrents = torrents
        self._writes = writes
        self._scans = scans
        self._handover = handover
        self._earlier = dict(earlier_leases)  # holders of the journal's unconfirmed leases, by id
        self._quarantine_until_s = now_s + LEASE_S if self._earlier else now_s
        self._lease_ids = itertools.count(first_lease_id)
        self.ranges: dict[int, LeasedRange] = {}
        self._retries_at_s: deque[float] = deque()  # when skipped readers become eligible

    # --- granting ---------------------------------------------------------------------------------

    def grant_all(self, now_s: float, effects: list[TrackerEffect]) -> None:
        for name in list(self._servers.active):
            self.grant(name, now_s, effects)

    def grant_torrent(
        self, torrent: TorrentRecord | None, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Grant after a change in this torrent, which may have a reader now."""
        if torrent is not None:
            self.grant(torrent.file_server, now_s, effects)

    def grant(self, file_server: str, now_s: float, effects: list[TrackerEffect]) -> None:
        """Give each free slot of a file server to the first queued ticket that can use it."""
        if self._earlier or self._handover.holding:
            return
        server = self._servers.get(file_server)
        while server.ledger.free:
            for ticket, user in server.ledger.waiting():
                write = self._writes.with_ticket(ticket)
                if write is not None:
                    if not server.ledger.admits(write.node):
                        continue
                    self._lease_write(write, now_s, effects)
                    break
                torrent = self._torrents[VersionId(ticket)]
                chosen = self._choose_reader(torrent, now_s) or self._choose_stranded(
                    torrent, now_s
                )
                if chosen is not None:
                    self._lease(server, torrent, *chosen, user, now_s, effects)
                    break
                server.statistics.waits_for_reader(ticket)
            else:
                return  # no ticket can use a slot

    def _lease(
        self,
        server: ServerRecord,
        torrent: TorrentRecord,
        name: str,
        chunks: int,
        user: str,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Lease a range of the mask ``chunks`` to the node ``name``, on the turn of ``user``."""
        node = self._nodes[name]
        rate = node.read_bytes_per_s or server.read_bytes_per_s
        downloads = self._torrents.downloads_of(name)
        member, slots = torrent.members[name], server.ledger.slots_max
        first, count = choose_range(torrent, member, chunks, rate, slots, downloads)
        lease_id = self._new_lease(node, now_s, effects)

        extent = (first, count)
        leased = LeasedRange(
            lease_id, torrent.version_id, torrent.file_server, name, *extent, now_s
        )
        self.ranges[lease_id] = leased
        server.statistics.read_begins()
        server.ledger.grant(lease_id, torrent.version_id, name, user, now_s + LEASE_S)
        node.leases.add(lease_id)
        self._torrents.reading_begins(torrent, name, leased.mask, now_s)
        member.range_bytes = count * torrent.layout.chunk_size_bytes
        until_s = holder_deadline_s(node, now_s)
        self._nodes.send(
            name, control.Lease(lease_id, torrent.version_id, first, count, until_s), effects
        )

    def _lease_write(self, write: SlotWrite, now_s: float, effects: list[TrackerEffect]) -> None:
        node = self._nodes[write.node]
        lease_id = self._new_lease(node, now_s, effects)
        if not write.scan:
            self._servers.get(write.file_server).statistics.write_begins()
        self._writes.grant(write, lease_id, now_s, now_s + LEASE_S)
        until_s = holder_deadline_s(node, now_s)
        self._nodes.send(write.node, control.WriteLease(lease_id, write.write_id, until_s), effects)

    def _new_lease(self, node: Node, now_s: float, effects: list[TrackerEffect]) -> int:
        lease_id = next(self._lease_ids)
        self._handover.granted()
        self.renew(node, now_s)  # a holder has one deadline for all its leases, which this moves
        effects.append(ev.JournalGrant(lease_id, node.address.node))
        return lease_id

    def renew(self, node: Node, now_s: float) -> None:
        """Extend all leases of a node. The caller sends it the new deadline."""
        for lease_id in node.leases:
            ledger = self._servers.active[self.ranges[lease_id].file_server].ledger
            ledger.renew(lease_id, now_s + LEASE_S)
        self._writes.renew(node.address.node, now_s + LEASE_S)
        self._scans.renew(node.address.node, now_s)

    # --- choosing a reader ------------------------------------------------------------------------

    def _choose_reader(self, torrent: TorrentRecord, now_s: float) -> tuple[str, int] | None:
        """Choose the next reader, and return it with the chunks that it may read.

        The chosen member moves to the back of the line; ``range_read`` moves it to the front again
        if it was fast. Where racks are known, the rack with the fewest readers goes first, so that
        each reads its share.
        """
        if not torrent.unread or torrent.deferred:
            return None
        line: Iterable[str] = itertools.islice(self._able_to_read(torrent, now_s), CANDIDATES_MAX)
        if torrent.partner_graph.racks:
            line = self._in_idlest_racks(torrent, line)
        node = least_busy(self._nodes[name] for name in line)
        if node is None:
            return None

        name = node.address.node
        torrent.order.remove(name)
        torrent.order.append(name)
        return name, torrent.unread_by(torrent.members[name])

    def _in_idlest_racks(self, torrent: TorrentRecord, names: Iterable[str]) -> list[str]:
        """Those of these members whose racks have the fewest readers of this torrent."""
        of_rack = Counter(self._racks_of_readers(torrent))
        readers = {name: of_rack[torrent.partner_graph.rack_of(name)] for name in names}
        fewest = min(readers.values(), default=0)
        return [name for name in readers if readers[name] == fewest]

    def _choose_stranded(self, torrent: TorrentRecord, now_s: float) -> tuple[str, int] | None:
        """The first stranded member that may read now, and the chunks that it may read."""
        for name in torrent.stranded:
            chunks = torrent.to_reread_by(name)
            if chunks and self._can_reread(torrent, name, now_s):
                return name, chunks
        return None

    def _can_reread(self, torrent: TorrentRecord, name: str, now_s: float) -> bool:
        member = torrent.members[name]
        admitted = self._servers.ledger(torrent.file_server).admits(name)
        return admitted and not member.reading and self._can_read(member, name, now_s)

    def _able_to_read(self, torrent: TorrentRecord, now_s: float) -> Iterator[str]:
        """The candidate readers, in order. Hung nodes and untrusted members read only if no other
        member can, the latter for themselves, so that mutual distrust causes no deadlock.

        A member gets a further lease on packs only if no other is idle."""
        ledger = self._servers.ledger(torrent.file_server)
        last_resort = []
        busy = []
        others_read = any_idle = False
        for name in torrent.order:
            member = torrent.members[name]
            if not self._can_read(member, name, now_s):
                continue
            if member.trusted and name not in ledger.hung:
                others_read = True
                if not member.reading:
                    any_idle = True
                    yield name
                elif member.reading < _pack_leases_max(member):
                    busy.append(name)
            elif not member.reading and torrent.unread_by(member) and ledger.admits(name):
                last_resort.append(name)
        if not others_read:
            yield from last_resort
        elif torrent.pack_ends and not any_idle:
            yield from sorted(busy, key=lambda name: torrent.members[name].reading)

    def _can_read(self, member: Member, name: str, now_s: float) -> bool:
        """Whether a member is downloading, responds, and is neither paused nor failing."""
        able = member.can_read and not member.complete and not self._nodes[name].silent
        healthy = member.failures < READ_FAILURES_MAX
        return able and not member.paused and (healthy or member.failed_s + READ_AGAIN_S <= now_s)

    def _racks_of_readers(self, torrent: TorrentRecord) -> Iterator[str]:
        """The rack of each current reader of this torrent."""
        for lease in self._servers.ledger(torrent.file_server).leases.values():
            if lease.ticket == torrent.version_id and lease.node in torrent.members:
                yield torrent.partner_graph.rack_of(lease.node)

    # --- ending leases ----------------------------------------------------------------------------

    def end_write(
        self, node: Node, message: control.EndWrite, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        write = self._writes.end(node.address.node, message.write_id)
        if write is not None and write.lease_id is not None:
            effects.append(ev.JournalEnd(write.lease_id))
            self.grant(write.file_server, now_s, effects)

    def range_read(
        self, node: Node, message: control.RangeRead, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """End the lease of a completed range, note the reader's rate, and grant the slot again."""
        leased = self._end_range(node, message.lease_id, None, effects)
        if leased is None:
            return
        server = self._servers.active[leased.file_server]
        server.statistics.read(message.read_bytes)

        rate = message.read_bytes / message.elapsed_s if message.elapsed_s > 0 else 0.0
        fast = rate * FAST_READER_FACTOR >= server.read_bytes_per_s
        if rate:
            node.read_bytes_per_s = server.read_bytes_per_s = rate
        torrent = self._torrents.get(leased.version_id)
        name = node.address.node
        if torrent is not None and name in torrent.members:
            torrent.members[name].failures = 0
            torrent.members[name].ranges_read += 1
            torrent.span_bytes = message.span_bytes or torrent.span_bytes
            if fast:
                torrent.order.remove(name)
                torrent.order.insert(0, name)
        self.grant(leased.file_server, now_s, effects)

    def range_failed(
        self, node: Node, message: control.RangeFailed, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """End the lease of a failed range, count the failure, and grant the slot again."""
        held = mask_from_bytes(message.held)
        leased = self._end_range(node, message.lease_id, held, effects)
        if leased is None:
            return
        statistics = self._servers.active[leased.file_server].statistics
        if message.hung:
            statistics.ran_out()
        else:
            statistics.failed()
        torrent = self._torrents.get(leased.version_id)
        if torrent is not None:
            statistics.read(torrent.layout.mask_bytes(held & leased.mask))
            member = torrent.members.get(node.address.node)
            # The failure counts against the member only if it has read nothing, without hanging.
            if member is not None and not held & leased.mask and not message.hung:
                member.read_failed(leased.since_s, now_s)
                if member.failures >= READ_FAILURES_MAX:
                    self._retries_at_s.append(now_s + READ_AGAIN_S)
            if message.source_changed:
                self._torrents.revoke(torrent, message, effects)
        self.grant(leased.file_server, now_s, effects)

    def _end_range(
        self, node: Node, lease_id: int, held: int | None, effects: list[TrackerEffect]
    ) -> LeasedRange | None:
        """The holder releases its lease after reading the chunks ``held`` (None for all)."""
        leased = self.ranges.get(lease_id)
        if leased is None or leased.node != node.address.node:
            return None
        self._drop_lease(leased, effects)
        node.leases.discard(lease_id)
        torrent = self._torrents.get(leased.version_id)
        if torrent is not None and not leased.void:
            mask = leased.mask
            self._torrents.reading_ends(torrent, leased.node, mask, mask if held is None else held)
        return leased

    def _drop_lease(self, leased: LeasedRange, effects: list[TrackerEffect]) -> None:
        del self.ranges[leased.lease_id]
        self._servers.active[leased.file_server].ledger.release(leased.lease_id)
        effects.append(ev.JournalEnd(leased.lease_id))

    def void_ranges(self, node: Node) -> dict[VersionId, int]:
        """Stop expecting the chunks that a lost node was reading. Returns them by version id."""
        reading: dict[VersionId, int] = {}
        for lease_id in node.leases:
            leased = self.ranges[lease_id]
            if not leased.void and leased.version_id in self._torrents.of(node.address.node):
                leased.void = True
                reading[leased.version_id] = reading.get(leased.version_id, 0) | leased.mask
        return reading

    def deadlines_s(self) -> list[float | None]:
        """The times at which ``tick`` is due."""
        times_s = [server.ledger.next_expiry_s() for server in self._servers.active.values()]
        if self._retries_at_s:
            times_s.append(self._retries_at_s[0])
        if self._earlier:
            times_s.append(self._quarantine_until_s)
        if self._handover.holding:
            times_s.append(self._handover.until_s)
        return times_s

    def tick(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Expire the overdue leases, also those of the journal, and grant the free slots."""
        if self._earlier and now_s >= self._quarantine_until_s:
            effects.extend(ev.JournalEnd(lease_id) for lease_id in self._earlier)
            self._earlier.clear()
        while self._retries_at_s and self._retries_at_s[0] <= now_s:
            self._retries_at_s.popleft()
        for server in self._servers.active.values():
            for lease in server.ledger.expired(now_s):
                server.statistics.ran_out()
                write = self._writes.leased(lease.lease_id)
                if write is None:
                    self._expire(self.ranges[lease.lease_id], now_s, effects)
                else:
                    self._writes.expire(write)
                    effects.append(ev.JournalEnd(lease.lease_id))
        self.grant_all(now_s, effects)

    def _expire(self, leased: LeasedRange, now_s: float, effects: list[TrackerEffect]) -> None:
        """Drop an expired lease. The holder has already stopped by its own clock."""
        self._drop_lease(leased, effects)
        node = self._nodes.get(leased.node)
        if node is not None:
            node.leases.discard(leased.lease_id)
        torrent = self._torrents.get(leased.version_id)
        if torrent is not None and not leased.void:
            self._torrents.reading_ran_out(
                torrent, leased.node, leased.mask, leased.since_s, now_s, effects
            )

    # --- leases from before a reconnection --------------------------------------------------------

    def adopt(
        self, node: Node, message: control.Register, now_s: float, effects: list[TrackerEffect]
    ) -> list[int]:
        """Accept the leases that a registering node reports. Returns the valid ones."""
        name = node.address.node
        adopted = [
            lease.lease_id for lease in message.leases if self._adopt_range(node, lease, now_s)
        ]
        for held in message.writes:
            earlier = self._earlier.get(held.lease_id) == name and held.lease_id not in self.ranges
            if self._writes.adopt(name, held, now_s, now_s + LEASE_S, earlier=earlier):
                adopted.append(held.lease_id)
        for lease_id, holder in list(self._earlier.items()):
            if holder == name:
                del self._earlier[lease_id]
                if lease_id not in adopted:
                    effects.append(ev.JournalEnd(lease_id))
        return adopted

    def _adopt_range(self, node: Node, lease: control.HeldLease, now_s: float) -> bool:
        """Renew a reported read lease, if this tracker or its journal knows it as the node's."""
        until_s = now_s + LEASE_S
        leased = self.ranges.get(lease.lease_id)
        name = node.address.node
        fits = lease.first + lease.count <= CHUNK_COUNT_MAX
        if leased is None and self._earlier.get(lease.lease_id) == name and fits:
            ledger = self._servers.get(lease.file_server).ledger
            ledger.adopt(lease.lease_id, lease.version_id, name, lease.user, until_s)
            extent = (lease.first, lease.count)
            leased = self.ranges[lease.lease_id] = LeasedRange(
                lease.lease_id, lease.version_id, lease.file_server, name, *extent, now_s
            )
        elif leased is None or leased.node != name:
            return False

        leased.void = False
        node.leases.add(lease.lease_id)
        self._servers.active[leased.file_server].ledger.renew(leased.lease_id, until_s)
        torrent = self._torrents.get(leased.version_id)
        if torrent is not None:
            self._enter_range(torrent, leased)
            self._torrents.update_ticket(torrent)
        return True

    def torrent_created(self, torrent: TorrentRecord) -> None:
        """Tell a new torrent which of its chunks are being read under older leases."""
        for leased in self.ranges.values():
            if leased.version_id == torrent.version_id:
                self._enter_range(torrent, leased)

    def _enter_range(self, torrent: TorrentRecord, leased: LeasedRange) -> None:
        """Mark an outstanding range as not unread. A range that does not fit the torrent's chunk
        size keeps its slot but is void."""
        if leased.first + leased.count > torrent.layout.chunk_count:
            leased.void = True
        elif not leased.void:
            torrent.unread &= ~leased.mask

    # --- queries ----------------------------------------------------------------------------------

    def waits(self, version_id: VersionId) -> bool:
        """Whether unread chunks of this torrent wait for a slot, a group or the grace period."""
        torrent = self._torrents.get(version_id)
        if torrent is None or not torrent.unread:
            return False
        if torrent.deferred:
            return True
        if self._handover.holding:
            return True
        ledger = self._servers.get(torrent.file_server).ledger
        return not ledger.free and any(
            lease.ticket != version_id for lease in ledger.leases.values()
        )

    def waits_for_file_server(self, version_id: VersionId, now_s: float) -> bool:
        """Whether this torrent has a slow reader, or lacks a reader or a slot since nodes hang."""
        torrent = self._torrents[version_id]
        ledger = self._servers.get(torrent.file_server).ledger
        for lease_id, lease in ledger.leases.items():
            if (
                lease.ticket == version_id
                and now_s >= self.ranges[lease_id].since_s + control.SLOW_READ_S
            ):
                return True
        if not ledger.hung or not torrent.needs_slot:
            return False
        return not ledger.free or any(name in torrent.members for name in ledger.hung)

    def waits_to_reread(self, version_id: VersionId, name: str, now_s: float) -> bool:
        """Whether this member is queued for chunks that it cannot get from peers."""
        torrent = self._torrents[version_id]
        stranded = torrent.stranded.get(name)
        if stranded is None or now_s > stranded.reported_s + STRANDED_REPORT_MAX_S:
            return False
        return self._can_reread(torrent, name, now_s)

    def leased_chunks(self, version_id: VersionId, *, with_void: bool = True) -> int:
        """The mask of a version's chunks that are under a lease."""
        leased = 0
        for item in self.ranges.values():
            if item.version_id == version_id and (with_void or not item.void):
                leased |= item.mask
        return leased

    def check(self) -> None:
        """Assert the invariants."""
        for server in self._servers.active.values():
            server.ledger.check()
            for lease_id in server.ledger.leases:
                known = lease_id in self.ranges, self._writes.leased(lease_id) is not None
                assert any(known), "a slot has no range or write"
                assert not all(known), "a slot is taken twice"
            for ticket, _ in server.ledger.waiting():
                known = (
                    self._writes.with_ticket(ticket) is not None,
                    self._torrents.get(VersionId(ticket)) is not None,
                )
                assert any(known), "a ticket has no torrent or write"
        leased: dict[VersionId, int] = {}
        for lease_id, item in self.ranges.items():
            ledger = self._servers.active[item.file_server].ledger
            assert lease_id in ledger.leases, "a lease has no slot"
            if not item.void:
                leased[item.version_id] = leased.get(item.version_id, 0) | item.mask
        self._torrents.check(leased)
