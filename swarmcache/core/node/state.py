"""The node's state machine: the life cycle of every download, from request to reply.

It has no I/O, clock or randomness of its own. The daemon (``peer.py``) and the simulator feed it
events and carry out the effects that it returns.

It holds one ``Fetching`` per file version that is wanted and incomplete. Every part with an
invariant of its own is a separate module in this package.

Invariants: a request gets exactly one reply; a download that a client waits for makes progress, or
waits for a slot or for the file server, or falls back to the original path within ``stall_s``; a
file version is fetched either on its own or in a batch, never both concurrently.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from random import Random

from swarmcache.chunks import mask_from_bytes, mask_to_bytes, range_mask
from swarmcache.core.groups import Group, group_id, layout_of
from swarmcache.core.node.batches import Batches, BatchEvent, batchable
from swarmcache.core.node.events import (
    AddReplica,
    AnnounceReplicas,
    AnswerCached,
    AnswerFiles,
    AnswerOriginal,
    ChunkAbsent,
    ChunkArrived,
    ChunkCorrupt,
    ChunksRead,
    ChunksRecovered,
    CopyWanted,
    DetachReader,
    DiskMeasured,
    FallbacksCounted,
    FilePublished,
    FilesArrived,
    FilesCorrupt,
    FilesNotKept,
    FilesWanted,
    FileWanted,
    ForgetGroup,
    HolderBusy,
    HolderFailed,
    HoldersWanted,
    KeepGroup,
    KeysChanged,
    ManifestLoaded,
    MountsProbed,
    NodeEffect,
    NodeEvent,
    NodesChanged,
    PeerBusy,
    PeerConnected,
    PeerLost,
    PeerMessage,
    PeerUnreachable,
    PublishFailed,
    PublishFile,
    RangeReadDone,
    RangeReadFailed,
    ReaderDetached,
    ReadRange,
    RefuseReplica,
    ReplicaAdded,
    ReplicaDropped,
    ReplicaNotAdded,
    ReplicaOffered,
    ReplicasLost,
    ReplicasRecovered,
    RequestGone,
    ReserveSpace,
    RunProgressed,
    ScanEnded,
    ScanWanted,
    SpaceRefused,
    SpaceReserved,
    StatusWanted,
    TimePassed,
    TrackerConnected,
    TrackerLost,
    TrackerMessage,
    WriteFailed,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.core.node.fetching import Fetching, Membership, Phase, progress_of
from swarmcache.core.node.groups import Groups
from swarmcache.core.node.leases import Leases, NodeLease
from swarmcache.core.node.pending_io import PendingIO
from swarmcache.core.node.queries.tracker_queries import TrackerQueries
from swarmcache.core.node.scans import Scans
from swarmcache.core.node.session import (
    HEARTBEAT_BUSY_S,
    HEARTBEAT_IDLE_S,
    HEARTBEAT_STALL_FRACTION,
    Session,
)
from swarmcache.core.node.stalls import why_stalled
from swarmcache.core.node.swarming.download import Download
from swarmcache.core.node.swarming.in_flight import (
    BUFFERS_MAX_BYTES,
    STREAMS_MAX,
    FetchEnded,
    InFlight,
)
from swarmcache.core.node.swarms import Swarms
from swarmcache.core.node.writes import Writes
from swarmcache.core.timers import Timers
from swarmcache.errors import ReasonCode
from swarmcache.protocol.control import (
    SLOW_READ_S,
    BetweenNodes,
    FromTracker,
    Gone,
    Have,
    HeldBy,
    Holding,
    HungMount,
    Join,
    Joined,
    Lease,
    Leave,
    Located,
    Missing,
    NodeAddress,
    NodeTotals,
    Peers,
    Query,
    RangeFailed,
    RangeRead,
    Refused,
    Registered,
    Renewed,
    Replicas,
    ReportCorrupt,
    Revoked,
    ScanResult,
    ScanTurn,
    ServeGroup,
    Status,
    Suspected,
    WriteLease,
)

DOWNLOADS_MAX = 4096  # half of this per user, since downloads outlive their clients
# Retries after a disk error. A disk that is lost or unexpectedly full may be replaced by one that
# works, but the client's wait must stay bounded.
FAILURES_MAX = 1
HANGS = "the read hangs"


def _unknown_load(node: str) -> int:
    return 0


class NodeState:
    """Call ``handle`` with an event, carry out the effects, then ask ``wake_at_s``.

    ``window``: the most streams of one download; equal to every node's number of upload slots.
    ``life``: the daemon's incarnation number, different at every start. ``uploads_of``: the number
    of uploads that a node last reported, or 0 if unknown. ``groups``: whether the node's files have
    the chunk size that groups need.
    """

    def __init__(
        self,
        address: NodeAddress,
        rng: Random,
        *,
        peers_max: int = 40,
        window: int = 4,
        stall_s: float = 5.0,
        buffers_bytes_max: int = BUFFERS_MAX_BYTES,
        life: int = 0,
        uploads_of: Callable[[str], int] = _unknown_load,
        groups: bool = True,
    ) -> None:
        self.address = address
        self._rng = rng
        self._peers_max = peers_max
        self._window = min(window, STREAMS_MAX)
        self._stall_s = stall_s
        self._fetching: dict[bytes, Fetching] = {}
        self._leases = Leases()
        self._batches = Batches()
        self._requests: dict[int, bytes] = {}
        self._flights = InFlight(buffers_bytes_max)
        self._pending_io = PendingIO()
        self._timers: Timers[bytes] = Timers()
        self._session = Session(
            address, life, self._heartbeat_period_s, lambda: progress_of(self._fetching)
        )
        self._session.serves_groups = groups
        self._writes = Writes(rng, stall_s, self._session)
        self._swarms = Swarms(
            address.node,
            self._fetching,
            self._session,
            lambda node: uploads_of(node) >= self._window,
        )
        self._groups = Groups(self._swarms.is_seeded)
        self._queries = TrackerQueries(self._session)
        self._scans = Scans(stall_s)

    # --- state machine interface ------------------------------------------------------------------

    def handle(self, event: NodeEvent, now_s: float) -> list[NodeEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[NodeEffect] = []
        match event:
            case PeerMessage():  # most events by far
                self._handle_peer_message(event.node, event.message, now_s, effects)
            case ChunkArrived() | ChunkCorrupt() | ChunkAbsent() | PeerBusy() | PeerUnreachable():
                self._handle_fetch_end(event, now_s, effects)
            case TrackerMessage():
                self._handle_tracker_message(event.message, now_s, effects)
            case ChunksRead() | RangeReadDone() | RangeReadFailed():
                self._handle_reading(event, now_s, effects)
            case TimePassed():
                self._handle_time(now_s, effects)
            case ReaderDetached():
                if (lease := self._leases.detach(event.lease_id)) is not None:
                    self._end(lease.version_id, effects)
            case RunProgressed():
                if (fetching := self._fetching.get(event.version_id)) is not None:
                    fetching.receiving_from(event.node, now_s)
            case KeysChanged():
                self._session.heartbeat_now(now_s)
                self._handle_time(now_s, effects)
            case PeerConnected() | PeerLost() | NodesChanged():
                for version_id in self._swarms.reconnect(event, now_s, effects):
                    self._advance(version_id, now_s, effects)
            case TrackerConnected() | TrackerLost():
                self._handle_tracker_connection(event, now_s, effects)
            case FileWanted() | RequestGone() | StatusWanted() | HoldersWanted():
                self._handle_client(event, now_s, effects)
            case FilesWanted():
                self._want_files(event, now_s, effects)
            case FilesArrived() | FilesCorrupt() | HolderBusy() | HolderFailed() | FilesNotKept():
                self._handle_batch(event, now_s, effects)
            case WriteWanted() | WriterAnswered():
                self._handle_writer(event, now_s, effects)
            case ScanWanted():
                self._scans.want(event, now_s, effects)
                self._session.schedule_heartbeat(now_s)
            case ScanEnded():
                self._scans.end(event.request, event.snapshot, effects)
            case MountsProbed():
                self._session.silent_mounts = event.silent
                self._report_hung(now_s, effects)
            case FallbacksCounted():
                self._session.count_fallbacks(event.counts, now_s)
            case _:
                self._handle_disk(event, now_s, effects)
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        at_s = self._timers.next_at_s()
        others_s = (
            self._session.wake_at_s(),
            self._swarms.wake_at_s(),
            self._writes.wake_at_s(),
            self._batches.wake_at_s(),
            self._groups.wake_at_s(),
            self._scans.wake_at_s(),
            self._leases.wake_at_s(),
        )
        for other_s in others_s:
            if other_s is not None and (at_s is None or other_s < at_s):
                at_s = other_s
        return at_s

    def check(self) -> None:
        """Assert the invariants."""
        self._timers.check()
        self._session.check()
        self._leases.check(self._pending_io)
        self._swarms.check()
        self._writes.check()
        self._queries.check()
        self._scans.check()
        self._batches.check()
        self._groups.check()
        self._flights.check()
        self._pending_io.check()
        for request, version_id in self._requests.items():
            assert request in self._fetching[version_id].requests, "a request would be forgotten"
        for version_id, fetching in self._fetching.items():
            for request in fetching.requests:
                assert self._requests[request] == version_id, "a request would be answered twice"
            fetching.check()

    # --- called by the I/O driver -----------------------------------------------------------------

    @property
    def tracker_connected(self) -> bool:
        """Whether the node is connected to the tracker or to an acting tracker."""
        return self._session.connected

    def may_read(self, lease_id: int, now_s: float) -> bool:
        """Whether this lease is still valid by this node's clock. Thread-safe."""
        return self._leases.may_read(lease_id, now_s)

    def read_progressed(self, lease_id: int, now_s: float) -> bool:
        """Record that a read under this lease has completed. Thread-safe.

        Returns False if it came too late: its chunks may have come from a peer since.
        """
        return self._leases.progressed(lease_id, now_s)

    def hung_mounts(self, now_s: float) -> list[HungMount]:
        """The file servers at which this node has hung transfers."""
        return self._session.hung_mounts(now_s)

    def stop_reading(self) -> None:
        """Expire all leases, so that readers stop when the daemon shuts down."""
        self._leases.until_s = 0.0

    def count_hits(self, count: int, size_bytes: int) -> None:
        """Count cache hits. Not an event, because a hit takes only microseconds.

        Any thread may call this, but not concurrently.
        """
        self._session.count_hits(count, size_bytes)

    @property
    def hit_bytes(self) -> int:
        """The size of the requested files that were already cached."""
        return self._session.hit_bytes

    def fallbacks(self) -> dict[str, int]:
        """The original paths that clients got since the daemon started, by reason code."""
        return dict(self._session.fallbacks)

    def totals(self) -> NodeTotals:
        """This node's counters since the daemon started."""
        return self._session.totals()

    def fetching(self, version_id: bytes) -> Fetching | None:
        """The state of one wanted file version, for progress displays."""
        return self._fetching.get(version_id)

    def awaited(self, version_id: bytes) -> Fetching | None:
        """The download that brings a file: that of its group, or else its own."""
        group = self._fetching.get(self._groups.group_of(version_id) or b"")
        return group or self._fetching.get(version_id)

    def served_groups(self) -> list[bytes]:
        """The groups that belong in an announcement of all replicas."""
        return self._groups.served()

    def downloads(self) -> Collection[Fetching]:
        """All file versions that are wanted and not complete."""
        return self._fetching.values()

    def neighbours(self, now_s: float) -> Iterable[tuple[str, bool, bool]]:
        """Every neighbour as (node, connected, distrusted)."""
        return self._swarms.neighbours(now_s)

    # --- local clients --------------------------------------------------------------------------

    def _handle_client(
        self,
        event: FileWanted | RequestGone | StatusWanted | HoldersWanted,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        match event:
            case FileWanted():
                self._want(event, now_s, effects)
            case RequestGone():
                version_id = self._requests.pop(event.request, None)
                if version_id is not None:
                    self._request_gone(version_id, event, now_s, effects)
                self._queries.gone(event.request)
                self._writes.gone(event.request, effects)
                self._report_hung(now_s, effects)
            case StatusWanted():
                self._queries.want_status(event, effects)
            case HoldersWanted():
                self._queries.want_holders(event, effects)

    def _request_gone(
        self, version_id: bytes, event: RequestGone, now_s: float, effects: list[NodeEffect]
    ) -> None:
        fetching = self._fetching[version_id]
        del fetching.requests[event.request]
        if event.cancel and not fetching.requests and fetching.phase is not Phase.PUBLISHING:
            self._abandon(version_id, "the request was cancelled", now_s, effects)
        else:
            self._arm(version_id, now_s)

    def _handle_writer(
        self, event: WriteWanted | WriterAnswered, now_s: float, effects: list[NodeEffect]
    ) -> None:
        if isinstance(event, WriterAnswered):
            self._writes.answered(event, now_s, effects)
            self._report_hung(now_s, effects)
        else:
            self._writes.want(event, now_s, effects)
            self._session.schedule_heartbeat(now_s)

    def _want(self, event: FileWanted, now_s: float, effects: list[NodeEffect]) -> None:
        self._session.count_misses(1)
        version_id = event.version.version_id
        fetching = self._fetching.get(version_id)
        if fetching is None:
            if self._fetches_too_many(event.user):
                reason = "this node has reached its limit of concurrent downloads"
                effects.append(
                    AnswerOriginal(event.request, version_id, reason, ReasonCode.OVERLOADED)
                )
                return
            fetching = self._begin_fetching(event, event.can_read, now_s, effects)
        elif event.user not in fetching.users or (event.can_read and not fetching.can_read):
            fetching.users[event.user] = None
            fetching.can_read = fetching.can_read or event.can_read
            if fetching.joined and fetching.on_disk:  # otherwise it joins once it has space
                self._join(fetching, effects)
        fetching.requests[event.request] = now_s
        self._requests[event.request] = version_id
        self._session.schedule_heartbeat(now_s)
        self._arm(version_id, now_s)

    def _fetches_too_many(self, user: str) -> bool:
        count, user_max = len(self._fetching), DOWNLOADS_MAX // 2
        if count < user_max:
            return False
        of_user = sum(each.user == user for each in self._fetching.values())
        return count >= DOWNLOADS_MAX or of_user >= user_max

    def _want_copy(self, event: CopyWanted, now_s: float, effects: list[NodeEffect]) -> None:
        """Repair a copy from peers. At the download limit, leave that to the next request."""
        version_id = event.version.version_id
        if version_id not in self._fetching and len(self._fetching) < DOWNLOADS_MAX:
            self._begin_fetching(event, False, now_s, effects)
            self._session.schedule_heartbeat(now_s)
            self._arm(version_id, now_s)

    def _begin_fetching(
        self,
        event: FileWanted | CopyWanted,
        can_read: bool,
        now_s: float,
        effects: list[NodeEffect],
    ) -> Fetching:
        version_id = event.version.version_id
        fetching = Fetching(
            event.version,
            event.file_server,
            {event.user: None},
            event.chunk_size_bytes,
            can_read,
            self._stall_s * (event.stall_factor if isinstance(event, FileWanted) else 1),
            progress_at_s=now_s,
            reading=self._leases.reads(version_id),
        )
        self._fetching[version_id] = fetching
        self._swarms.stop_serving(version_id, now_s)
        self._reserve(fetching, effects)
        return fetching

    # --- batches and groups -----------------------------------------------------------------------

    def _want_files(self, event: FilesWanted, now_s: float, effects: list[NodeEffect]) -> None:
        """Start a batch. The client requests files that are already being fetched one by one."""
        fresh = {
            each.version_id: each  # a client may name a file twice
            for each in event.versions
            if each.version_id not in self._fetching and each.version_id not in self._pending_io
        }
        file_server = event.file_server if self._session.serves_groups else ""
        capacity = max(self._batches.capacity - self._groups.awaited_count, 0)
        wanted = batchable(list(fresh.values()), grouped=bool(file_server))[:capacity]
        if not wanted or not self._session.connected:
            effects.append(AnswerFiles(event.request))
            return
        for version in wanted:
            self._pending_io.begin(version.version_id)
        self._batches.want(replace(event, versions=wanted, file_server=file_server), now_s, effects)

    def _handle_batch(self, event: BatchEvent, now_s: float, effects: list[NodeEffect]) -> None:
        if isinstance(event, FilesArrived):
            self._swarms.unreachable.reached(event.node, data_port=True)
            count = len(event.version_ids)
            # ``_want`` has counted the files that a download waits for.
            self._session.count_misses(sum(it not in self._fetching for it in event.version_ids))
            self._session.count_chunks(count, event.size_bytes)
            self._session.send(Replicas(event.version_ids), effects)
        elif isinstance(event, FilesCorrupt):
            self._swarms.distrust(event.node, event.version_id, now_s, effects)
            self._session.send(ReportCorrupt(event.version_id, event.node), effects)
        self._batches.fetch_ended(event, now_s, effects)
        self._leave_batches(now_s, effects)

    def _leave_batches(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Complete or unblock the downloads that were waiting for files in a batch."""
        for version_id, arrived in self._batches.take_ended().items():
            if arrived:
                self._answer_blocked(version_id, now_s, effects)
            self._end(version_id, effects)

    def _holders_received(self, message: HeldBy, now_s: float, effects: list[NodeEffect]) -> None:
        avoided = set(self._swarms.distrusted(now_s))
        outages = self._swarms.unreachable.current(now_s)
        avoided.update(node for node, outage in outages.items() if outage.data_port)
        for group, batch in self._batches.holders_received(message, avoided, now_s, effects):
            if group.version_id in self._pending_io or self._leases.reads(group.version_id):
                # An earlier attempt has not ended yet, or its read hangs.
                self._batches.group_ended(group.version_id, now_s, effects)
                for member_id in group.member_ids:
                    self._end(member_id, effects)
                continue
            self._groups.open(group)
            wanted = CopyWanted(group, batch.file_server, batch.user, group.layout.chunk_size_bytes)
            self._begin_fetching(wanted, True, now_s, effects)
            self._session.schedule_heartbeat(now_s)
            self._arm(group.version_id, now_s)
        self._leave_batches(now_s, effects)

    def _group_received(
        self, version_id: bytes, chunks: Iterable[int], now_s: float, effects: list[NodeEffect]
    ) -> None:
        """If these chunks are of a group, their files are now replicas."""
        for member_id in self._groups.received(version_id, chunks):
            self._session.count_misses(member_id not in self._fetching)  # see ``_handle_batch``
            self._answer_blocked(member_id, now_s, effects)
            self._end(member_id, effects)

    def _close_group(self, version_id: bytes, effects: list[NodeEffect]) -> None:
        """Announce the files of a group that has ended, and unblock those that have not arrived.

        Announcing them earlier would make a node that comes late form another group.
        """
        arrived, missing = self._groups.close(version_id)
        if arrived:
            self._session.send(Replicas(arrived), effects)
        for member_id in missing:
            self._end(member_id, effects)

    def _time_out_group(self, fetching: Fetching, now_s: float, effects: list[NodeEffect]) -> None:
        """All that wait for the files of a stalled group get the original path."""
        group = fetching.version
        assert isinstance(group, Group)
        reason, code = why_stalled(fetching, self._session, self._swarms, now_s)
        missing = [each for each in group.member_ids if self.awaited(each) is fetching]
        self._batches.group_timed_out(group.version_id, missing, reason, code)
        for member_id in missing:
            self._abandon(member_id, reason, now_s, effects, code)
        self._abandon(group.version_id, reason, now_s, effects)

    def _serve_group(
        self, member_ids: list[bytes], now_s: float, effects: list[NodeEffect]
    ) -> None:
        version_id = group_id(member_ids)
        if member_ids and not self._groups.is_open(version_id):
            self._groups.serve(version_id, member_ids, now_s)
            effects.append(KeepGroup(version_id, member_ids))
            self._session.send(Replicas([version_id]), effects)  # a ``Leave`` may be under way

    def _forget_groups(self, ids: list[bytes], now_s: float, effects: list[NodeEffect]) -> None:
        for version_id in ids:
            effects.append(ForgetGroup(version_id))
            self._swarms.drop_replica(version_id, now_s, effects)

    # --- pending I/O ------------------------------------------------------------------------------

    def _reserve(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        version_id = fetching.version.version_id
        if version_id in self._pending_io:
            fetching.phase = Phase.BLOCKED
        else:
            fetching.phase = Phase.RESERVING
            self._pending_io.begin(version_id)
            effects.append(ReserveSpace(fetching.version, fetching.chunk_size_bytes))

    def _end(self, version_id: bytes, effects: list[NodeEffect]) -> None:
        """One I/O operation has ended. After the last one, a blocked download starts."""
        if self._pending_io.end(version_id, effects):
            fetching = self._fetching.get(version_id)
            if fetching is not None and fetching.phase is Phase.BLOCKED:
                self._reserve(fetching, effects)
            elif fetching is None and self._groups.is_open(version_id):
                self._close_group(version_id, effects)

    # --- the cache ------------------------------------------------------------------------------

    def _handle_disk(
        self,
        event: SpaceReserved
        | SpaceRefused
        | ChunksRecovered
        | FilePublished
        | PublishFailed
        | WriteFailed
        | ReplicaDropped
        | ReplicasLost
        | CopyWanted
        | ReplicasRecovered
        | ReplicaOffered
        | ReplicaAdded
        | ReplicaNotAdded
        | ManifestLoaded
        | DiskMeasured,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        match event:
            case SpaceReserved() | ChunksRecovered():
                self._handle_space(event, now_s, effects)
            case FilePublished():
                self._handle_published(event.version_id, now_s, effects)
            case SpaceRefused() | PublishFailed() | WriteFailed():
                self._handle_disk_failed(event, now_s, effects)
            case ReplicaDropped():
                self._handle_dropped(event.version_id, now_s, effects)
            case ReplicasLost():
                self._forget_groups(self._groups.take_all(), now_s, effects)
                self._swarms.lose_replicas(now_s)
                if self._session.connected:
                    effects.append(AnnounceReplicas())
            case CopyWanted():
                self._want_copy(event, now_s, effects)
            case ReplicasRecovered():
                self._session.send(Replicas(event.version_ids), effects)
            case ReplicaOffered():
                self._handle_offered(event, effects)
            case ReplicaAdded():
                self._handle_added(event.version_id, now_s, effects)
            case ReplicaNotAdded():
                self._end(event.version_id, effects)
            case ManifestLoaded():
                self._swarms.load(event, now_s, effects)
            case DiskMeasured():
                self._session.disk, self._session.disks_lost = event.disk, event.lost

    def _handle_dropped(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        self._forget_groups(self._groups.take_broken(version_id), now_s, effects)
        self._swarms.drop_replica(version_id, now_s, effects)
        self._join_again(version_id, effects)  # a new download must stay in the swarm

    def _handle_offered(self, event: ReplicaOffered, effects: list[NodeEffect]) -> None:
        """Add a replica that ``cp`` has written. Requests for it block until that ends."""
        version_id = event.version_id
        if version_id in self._fetching or version_id in self._pending_io:
            effects.append(RefuseReplica(event.request, "the file is already being fetched"))
        else:
            self._pending_io.begin(version_id)
            effects.append(AddReplica(event.request, version_id))

    def _handle_added(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        self._session.send(Replicas([version_id]), effects)
        self._answer_blocked(version_id, now_s, effects)
        self._end(version_id, effects)

    def _answer_blocked(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        """The file has arrived by another route: reply to the requests of its blocked download.

        Neighbours introduced in the meantime have had no announcement yet.
        """
        fetching = self._fetching.get(version_id)
        if fetching is not None:
            assert fetching.phase is Phase.BLOCKED, "fetched while a replica was added"
            del self._fetching[version_id]
            self._disarm(version_id)
            for request in fetching.requests:
                del self._requests[request]
                effects.append(AnswerCached(request, version_id))
            self._swarms.greet_all(version_id, now_s, effects)

    def _handle_disk_failed(
        self,
        event: SpaceRefused | PublishFailed | WriteFailed,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        fetching = self._fetching.get(event.version_id)
        # A blocked attempt has started no disk I/O, so the failure belongs to an earlier one.
        if fetching is not None and fetching.phase is not Phase.BLOCKED:
            final = fetching.failures == FAILURES_MAX or isinstance(fetching.version, Group)
            if final or isinstance(event, SpaceRefused):
                self._abandon(event.version_id, event.reason, now_s, effects, event.reason_code)
            else:
                self._retry(fetching, event.reason, now_s, effects)
        if not isinstance(event, WriteFailed):
            self._end(event.version_id, effects)

    def _retry(
        self, former: Fetching, reason: str, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Restart a download after a disk error, possibly on another disk."""
        version_id = former.version.version_id
        fetching = former.retry(now_s)
        self._abandon(version_id, reason, now_s, effects)
        self._fetching[version_id] = fetching
        self._reserve(fetching, effects)
        self._arm(version_id, now_s)

    def _handle_space(
        self, event: SpaceReserved | ChunksRecovered, now_s: float, effects: list[NodeEffect]
    ) -> None:
        fetching = self._fetching.get(event.version_id)
        if fetching is not None and fetching.phase is Phase.BLOCKED:
            fetching = None  # the event belongs to the previous attempt
        if isinstance(event, ChunksRecovered):
            self._end(event.version_id, effects)
        if fetching is None:
            return
        fetching.progress_at_s = now_s
        fetching.postpone_reachability_check(now_s)
        if isinstance(event, SpaceReserved):
            fetching.chunk_size_bytes = event.chunk_size_bytes
            layout = layout_of(fetching.version, event.chunk_size_bytes)
            fetching.download = Download(
                fetching.version, layout, self._rng, self._window, self.address.rack
            )
            fetching.download.older = event.older
            fetching.phase = Phase.RECOVERING
            return
        assert fetching.download is not None, "recovered chunks before space is reserved"
        fetching.download.recovered(event.digests)
        fetching.phase = Phase.TRANSFERRING
        if self._session.connected and not fetching.download.complete:
            self._join(fetching, effects)
        self._swarms.greet_all(event.version_id, now_s, effects)
        self._advance(event.version_id, now_s, effects)

    def _handle_published(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        fetching = self._fetching.get(version_id)
        if fetching is None or fetching.phase is not Phase.PUBLISHING:
            self._end(version_id, effects)
            return
        assert fetching.download is not None, "published without a download"
        effects.extend(fetching.download.announcements(math.inf))
        del self._fetching[version_id]
        if isinstance(group := fetching.version, Group):
            self._close_group(version_id, effects)
            self._groups.serve(version_id, group.member_ids, now_s)
            self._batches.group_ended(version_id, now_s, effects)
        self._end(version_id, effects)
        for request in fetching.requests:
            del self._requests[request]
            effects.append(AnswerCached(request, version_id))
        if fetching.version.size_bytes:
            self._session.send(Replicas([version_id]), effects)
        self._disarm(version_id)
        self._swarms.complete(version_id, fetching, now_s, effects)

    def _abandon(
        self,
        version_id: bytes,
        reason: str,
        now_s: float,
        effects: list[NodeEffect],
        reason_code: str = ReasonCode.OTHER,
        *,
        keep: bool = False,
        unreadable: bool = False,
    ) -> None:
        """End a download without a copy; its requests get the original path."""
        fetching = self._fetching.pop(version_id, None)
        if fetching is None:
            return
        for request in fetching.requests:
            del self._requests[request]
            effects.append(AnswerOriginal(request, version_id, reason, reason_code, unreadable))
        fetching.requests.clear()
        self._disarm(version_id)
        self._leases.cancel(version_id, reason)
        if fetching.joined or isinstance(fetching.version, Group):  # which has claimed its files
            self._session.send(Leave(version_id), effects)
        self._swarms.leave(version_id, now_s, effects)
        if fetching.phase is not Phase.BLOCKED:
            self._pending_io.drop(version_id, effects, keep=keep)
        if isinstance(fetching.version, Group):
            if version_id not in self._pending_io:
                self._close_group(version_id, effects)
            self._batches.group_ended(version_id, now_s, effects)

    # --- the tracker ----------------------------------------------------------------------------

    def _handle_tracker_connection(
        self, event: TrackerConnected | TrackerLost, now_s: float, effects: list[NodeEffect]
    ) -> None:
        if isinstance(event, TrackerLost):
            self._writes.tracker_lost(now_s)
            self._session.end(event.reason)
            for fetching in self._fetching.values():
                fetching.membership = Membership.NOT_JOINED
            self._queries.tracker_lost(effects)
            self._scans.tracker_lost(now_s)
            self._batches.tracker_lost(now_s, effects)
            self._leave_batches(now_s, effects)
            return
        self._session.begin(
            self._leases.held(), self._writes.held(), now_s, effects, stand_in=event.stand_in
        )
        self._writes.tracker_connected(now_s, effects)
        for fetching in self._fetching.values():
            if fetching.on_disk and fetching.version.size_bytes:
                self._join(fetching, effects)
        effects.append(AnnounceReplicas())

    def _join(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        assert fetching.download is not None, "joining before space is reserved"
        if not fetching.joined:
            fetching.membership = Membership.JOINED
        for user in fetching.users:  # the swarm queues for a slot once per user
            join = Join(
                fetching.version.version_id,
                fetching.file_server,
                user,
                fetching.version.size_bytes,
                fetching.chunk_size_bytes,
                mask_to_bytes(fetching.download.held),
                self._can_read(fetching),
            )
            self._session.send(join, effects)

    def _can_read(self, fetching: Fetching) -> bool:
        """Whether a client has passed the source, and no read of it hangs."""
        version_id = fetching.version.version_id
        return fetching.can_read and all(it.version_id != version_id for it in self._leases.hung())

    def _heartbeat_period_s(self) -> float:
        if self._leases or self._writes or self._scans:
            return HEARTBEAT_BUSY_S
        if self._fetching:
            return min(self._session.asked_period_s, HEARTBEAT_STALL_FRACTION * self._stall_s)
        return HEARTBEAT_IDLE_S

    def _handle_tracker_message(
        self, message: FromTracker, now_s: float, effects: list[NodeEffect]
    ) -> None:
        match message:
            case Peers():
                self._handle_peers(message, now_s, effects)
            case Lease():
                self._handle_lease(message, now_s, effects)
            case WriteLease():
                self._leases.extend(message.until_s, now_s)
                self._writes.leased(message, now_s, effects)
            case Renewed():
                self._handle_renewed(message, now_s, effects)
            case Registered():
                for lease in self._leases.not_adopted(message.adopted, message.until_s):
                    self._range_ends(lease)
                self._writes.registered(message, now_s, effects)
                self._scans.registered(message.coordinates_scans, now_s, effects)
            case ScanTurn() | ScanResult():
                self._scans.on_answer(message, now_s, effects)
            case Joined():
                self._handle_joined(message, now_s, effects)
            case Query():
                held = self._swarms.held(message.version_id) & mask_from_bytes(message.wanted)
                answer = Holding(message.version_id, message.query_id, mask_to_bytes(held))
                self._session.send(answer, effects)
            case Revoked():
                self._source_changed(message, now_s, effects)
            case Suspected():
                self._swarms.verify(message.version_id, now_s, effects)
            case Refused():
                if message.version_id:
                    self._abandon(
                        message.version_id, message.reason, now_s, effects, ReasonCode.UNCACHEABLE
                    )
            case Status():
                self._queries.status_received(message, effects)
            case Located():
                self._queries.holders_received(message, effects)
            case HeldBy():
                self._holders_received(message, now_s, effects)
            case ServeGroup():
                self._serve_group(message.member_ids, now_s, effects)

    def _handle_renewed(self, message: Renewed, now_s: float, effects: list[NodeEffect]) -> None:
        self._session.asked_period_s = message.period_s or 0.0
        self._leases.renew(message.until_s, now_s)
        self._writes.renewed(message, now_s, effects)
        waiting, slow = set(message.waiting), set(message.slow or ())
        for version_id, fetching in self._fetching.items():
            fetching.set_waiting_for_slot(version_id in waiting)
            if version_id in slow:
                fetching.slow_at_s = now_s
            if version_id in waiting:
                fetching.progress_at_s = now_s
                self._arm(version_id, now_s)

    def _handle_peers(self, message: Peers, now_s: float, effects: list[NodeEffect]) -> None:
        version_id = message.version_id
        fetching = self._fetching.get(version_id)
        for address in message.peers[: self._peers_max]:
            self._swarms.meet(address, version_id, now_s, effects, message.chunk_size_bytes)
        if fetching is not None and self._swarms.all_unreachable(version_id, now_s):
            fetching.skip_reachability_timeout(now_s)
        self._advance(version_id, now_s, effects)

    def _handle_joined(self, message: Joined, now_s: float, effects: list[NodeEffect]) -> None:
        fetching = self._fetching.get(message.version_id)
        if fetching is None or message.chunk_size_bytes == fetching.chunk_size_bytes:
            return
        # The swarm uses another chunk size (the settings differ): restart with that one.
        fetching.chunk_size_bytes = message.chunk_size_bytes
        fetching.download = None
        self._leases.cancel(message.version_id, "the swarm uses a different chunk size")
        self._pending_io.drop(message.version_id, effects, keep=False)
        self._reserve(fetching, effects)
        self._arm(message.version_id, now_s)

    # --- leases ---------------------------------------------------------------------------------

    def _handle_lease(self, message: Lease, now_s: float, effects: list[NodeEffect]) -> None:
        fetching = self._fetching.get(message.version_id)
        self._leases.extend(message.until_s, now_s)
        download = fetching.download if fetching is not None and fetching.on_disk else None
        fits = download is not None and message.first + message.count <= download.chunk_count
        if fetching is None or download is None or not fits or not self._can_read(fetching):
            failed = RangeFailed(
                message.lease_id, message.version_id, b"", "this node cannot read the range"
            )
            self._session.send(failed, effects)
            return
        self._leases.begin(message, fetching.file_server, fetching.user, now_s)
        fetching.reading = True
        download.read_begins(message.first, message.count)
        fetching.set_waiting_for_slot(False)
        self._pending_io.begin(message.version_id)
        effects.append(
            ReadRange(message.version_id, message.lease_id, message.first, message.count)
        )
        self._session.schedule_heartbeat(now_s)

    def _range_ends(self, lease: NodeLease) -> None:
        """The tracker no longer counts this lease: its unread chunks are missing again."""
        lease.returned = True
        fetching = self._fetching.get(lease.version_id)
        if lease.cancelled is None and fetching is not None and fetching.download is not None:
            fetching.download.read_ends(lease.first, lease.count)

    def _held_of(self, lease: NodeLease) -> bytes:
        held = self._swarms.held(lease.version_id)
        return mask_to_bytes(held & range_mask(lease.first, lease.count))

    def _handle_reading(
        self,
        event: ChunksRead | RangeReadDone | RangeReadFailed,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        if isinstance(event, ChunksRead):
            self._group_received(event.version_id, event.digests, now_s, effects)
            fetching = self._fetching.get(event.version_id)
            if fetching is not None and fetching.download is not None:
                held = fetching.download.held
                for chunk, digest in event.digests.items():
                    fetching.download.chunk_read(chunk, digest)
                if fetching.download.held != held:  # a duplicate is no progress
                    fetching.progress_at_s = now_s
        else:
            self._handle_reader_end(event, now_s, effects)
        self._advance(event.version_id, now_s, effects)

    def _handle_reader_end(
        self, event: RangeReadDone | RangeReadFailed, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Report the end of the lease to the tracker, unless it was already returned."""
        version_id, lease_id = event.version_id, event.lease_id
        lease = self._leases.end(lease_id, now_s)
        fetching = self._fetching.get(version_id)
        if fetching is not None:
            fetching.reading = self._leases.reads(version_id)
            if now_s >= lease.began_s + SLOW_READ_S:
                fetching.slow_at_s = now_s
            if isinstance(event, RangeReadFailed) and not lease.returned:
                fetching.read_error = event.reason
        if lease.hung:
            self._report_hung(now_s, effects)
            self._join_again(version_id, effects)
        if not lease.returned:
            self._range_ends(lease)
            if lease.cancelled is not None:
                self._session.send(RangeFailed(lease_id, version_id, b"", lease.cancelled), effects)
            elif isinstance(event, RangeReadDone):
                done = RangeRead(lease_id, version_id, event.read_bytes, event.elapsed_s)
                self._session.send(done, effects)
            else:
                held = b"" if event.source_changed else self._held_of(lease)
                failed = RangeFailed(lease_id, version_id, held, event.reason, event.source_changed)
                if event.unreadable:
                    failed.unreadable = True
                self._session.send(failed, effects)
                if event.source_changed:
                    self._source_changed(failed, now_s, effects)
        if not lease.detached:
            self._end(version_id, effects)

    def _source_changed(
        self, cause: RangeFailed | Revoked, now_s: float, effects: list[NodeEffect]
    ) -> None:
        code, unreadable = ReasonCode.SOURCE_CHANGED, cause.unreadable is True
        self._abandon(cause.version_id, cause.reason, now_s, effects, code, unreadable=unreadable)

    def _return_hung_leases(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Free the slots and ranges of the readers that have just become hung.

        A group ends on every node, as when a read fails: the same file may hang for each of them.
        """
        hung = self._leases.take_hung(now_s)
        # First, so that the tracker counts the outstanding reads before it grants their slots.
        self._report_hung(now_s, effects)
        for lease_id, lease in hung.items():
            version_id, is_group = lease.version_id, self._groups.is_open(lease.version_id)
            self._join_again(version_id, effects)
            if not lease.returned:
                self._range_ends(lease)
                held = self._held_of(lease) if lease.cancelled is None else b""
                failed = RangeFailed(lease_id, version_id, held, HANGS, is_group, hung=True)
                self._session.send(failed, effects)
                self._advance(version_id, now_s, effects)
            if is_group:
                effects.append(DetachReader(lease_id))
                self._abandon(version_id, HANGS, now_s, effects)

    def _report_hung(self, now_s: float, effects: list[NodeEffect]) -> None:
        reads = [(lease.file_server, lease.progress_at_s) for lease in self._leases.hung()]
        self._session.report_hung([*reads, *self._writes.hung()], now_s, effects)

    def _join_again(self, version_id: bytes, effects: list[NodeEffect]) -> None:
        """Repeat ``Join``, which says what this node holds and whether it can read the file."""
        fetching = self._fetching.get(version_id)
        if fetching is not None and fetching.joined and fetching.on_disk:
            self._join(fetching, effects)

    # --- neighbours -----------------------------------------------------------------------------

    def _handle_peer_message(
        self, node: str, message: BetweenNodes, now_s: float, effects: list[NodeEffect]
    ) -> None:
        version_id = message.version_id
        match message:
            case Have():
                download = self._swarms.receive_have(node, message, now_s, effects)
                if download is None:
                    return
                if download.peer_has(node, message.chunks, message.digests, runs=message.runs):
                    self._advance(version_id, now_s, effects)
                if message.complete:
                    download.peer_completed(node)
                if message.coming is not None:
                    download.peer_brings(node, message.coming, now_s)
                    self._advance(version_id, now_s, effects)
            case Gone():
                self._swarms.part(node, version_id, now_s)

    # --- chunks ---------------------------------------------------------------------------------

    def _handle_fetch_end(self, event: FetchEnded, now_s: float, effects: list[NodeEffect]) -> None:
        run = self._flights.end(event, now_s)
        if isinstance(event, ChunkArrived) and not event.reused:
            self._session.count_chunks(run.count, run.length_bytes)
            chunks = range(run.chunk, run.chunk + run.count)
            self._group_received(event.version_id, chunks, now_s, effects)
        if not isinstance(event, PeerUnreachable):
            self._swarms.unreachable.reached(event.node, data_port=True)
        self._end(event.version_id, effects)
        if isinstance(event, ChunkCorrupt):
            self._swarms.distrust(event.node, event.version_id, now_s, effects)
        fetching = self._fetching.get(event.version_id)
        if fetching is not None and fetching.download is not None:
            download = fetching.download
            match event:
                case ChunkArrived():
                    held = download.held
                    download.chunk_arrived(
                        event.chunk, event.node, now_s, event.turnaround_s, reused=event.reused
                    )
                    fetching.postpone_reachability_check(now_s)
                    if not event.reused:
                        self._swarms.delivered(fetching, event.node, now_s, effects)
                    if download.held != held:
                        fetching.progress_at_s = now_s
                case ChunkCorrupt():
                    download.chunk_corrupt(event.chunk, event.node, now_s)
                case ChunkAbsent():
                    download.chunk_absent(event.chunk, event.node, now_s)
                case PeerBusy():
                    download.peer_busy(event.chunk, event.node, now_s)
                case PeerUnreachable():
                    download.peer_failed(event.chunk, event.node, now_s, event.reason)
            self._advance(event.version_id, now_s, effects)
        for version_id in self._flights.take_starved():
            self._advance(version_id, now_s, effects)

    def _advance(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        """Request chunks, announce new ones, and publish the file once it is complete."""
        fetching = self._fetching.get(version_id)
        if fetching is None:
            return
        download = fetching.download
        if download is not None and fetching.on_disk:
            if not download.complete:
                self._request(version_id, download, now_s, effects)
            elif fetching.phase is Phase.TRANSFERRING:
                fetching.phase = Phase.PUBLISHING
                self._pending_io.begin(version_id)
                effects.append(PublishFile(version_id))
            effects.extend(download.announcements(now_s))
        self._arm(version_id, now_s)

    def _request(
        self, version_id: bytes, download: Download, now_s: float, effects: list[NodeEffect]
    ) -> None:
        layout = download.layout
        download.set_rate(self._flights.rate.bytes_per_s)
        buffer_bytes = min(download.run_length * layout.chunk_size_bytes, layout.size_bytes)
        capacity = self._flights.capacity(buffer_bytes)
        requests = download.requests(now_s, capacity)
        if len(requests) >= capacity:
            self._flights.starve(version_id)
        for request in requests:
            self._pending_io.begin(version_id)
            self._flights.begin(request, buffer_bytes, now_s)
        effects.extend(requests)

    # --- time -----------------------------------------------------------------------------------

    def _arm(self, version_id: bytes, now_s: float) -> None:
        """Schedule the next tick of one download."""
        self._timers.set_by(version_id, self._fetching[version_id].due_s(now_s))

    def _disarm(self, version_id: bytes) -> None:
        """Cancel a download's timer and its place in the queue for buffers."""
        self._timers.set(version_id, None)
        self._flights.forget(version_id)

    def _handle_time(self, now_s: float, effects: list[NodeEffect]) -> None:
        self._session.tick(now_s, effects)
        self._writes.tick(now_s, effects)
        if self._leases or self._session.hung:
            self._return_hung_leases(now_s, effects)
        self._scans.tick(now_s, effects)
        self._batches.tick(now_s, effects)
        self._leave_batches(now_s, effects)
        self._forget_groups(self._groups.take_expired(now_s), now_s, effects)
        self._swarms.tick(now_s, effects)
        for version_id in self._timers.pop_due(now_s):
            if version_id in self._fetching:  # a group's timeout ends other downloads
                self._tick(version_id, now_s, effects)

    def _tick(self, version_id: bytes, now_s: float, effects: list[NodeEffect]) -> None:
        fetching = self._fetching[version_id]
        if fetching.phase is Phase.BLOCKED and (
            self.awaited(version_id) is not fetching or self._batches.is_open(version_id)
        ):
            fetching.progress_at_s = now_s  # its group or batch has timeouts of its own
        if fetching.is_abandoned(now_s) and isinstance(fetching.version, Group):
            self._time_out_group(fetching, now_s, effects)
            return
        if fetching.is_abandoned(now_s):
            self._abandon(
                version_id, "no client is waiting for the file", now_s, effects, keep=True
            )
            return
        for request in fetching.take_timed_out(now_s):
            del self._requests[request]
            reason, reason_code = why_stalled(fetching, self._session, self._swarms, now_s)
            effects.append(AnswerOriginal(request, version_id, reason, reason_code))
        if missing := fetching.take_missing_report(now_s):
            self._session.send(Missing(version_id, mask_to_bytes(missing)), effects)
        if fetching.take_reachability_check(now_s):
            self._swarms.report_unreachable(fetching, now_s, effects)
        self._advance(version_id, now_s, effects)
