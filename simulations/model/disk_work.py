"""Disk operations of simulated daemons: reserve, publish, add, drop and verify.

Models ``swarmcache/engine/daemon/transfers/files.py``. Only ``publish_s`` and faults take time. The
disk's rate is part of ``Node.receive_rate``.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from simulations.engine.event_queue import SimulationFailed
from simulations.model.disks import NoSpace, Replica, content_digest, content_digests
from simulations.model.nodes import Node
from simulations.model.runtime import Runtime
from simulations.model.settings import FILE_SERVER, POLICIES, USER
from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, ChunkLayout, FileVersion
from swarmcache.engine.logic.node.events import (
    AddReplica,
    AnswerHolders,
    CheckCopy,
    ChunksRecovered,
    CopyWanted,
    DropPartial,
    FilePublished,
    HoldersWanted,
    LoadManifest,
    ManifestLoaded,
    PublishFailed,
    RefuseReplica,
    ReplicaAdded,
    ReplicaDropped,
    ReplicaNotAdded,
    ReplicaOffered,
    ReplicasLost,
    RequestGone,
    ReserveSpace,
    SpaceRefused,
    SpaceReserved,
    WriteFailed,
)
from swarmcache.engine.wire.control import LOCATE_MAX
from swarmcache.store.logic.eviction import replicas_elsewhere_first
from swarmcache.values.ids import VersionId

# A replica becomes durable this long after it is published.
FSYNC_S = 0.3
# How long an eviction waits for the tracker, as in the daemon's ``replicas_elsewhere.py``.
QUERY_MAX_S = 0.25
# Request numbers of holder queries start here, above those of clients.
QUERIES_FROM = 1 << 40
# And those of replicas that ``cp`` offers.
OFFERS_FROM = 1 << 42


class DiskWork:
    """The disk operations of all daemons."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._engine = runtime.engine
        self._settings = settings = runtime.settings
        self._queries_holders = POLICIES[settings.policy] is replicas_elsewhere_first
        self._queries = 0
        self._last_offer = OFFERS_FROM
        # Offered replicas that await a decision, by request: the node and its incarnation.
        self.offers: dict[int, tuple[Node, int]] = {}
        # Pending holder queries: the reservation, and the file versions that were queried.
        self._asked: dict[int, tuple[tuple[Node, int, ReserveSpace], list[VersionId]]] = {}

    def reserve(self, node: Node, effect: ReserveSpace) -> None:
        """Carry out ``ReserveSpace``."""
        version_id = effect.version.version_id
        if self._runtime.strict and node.pending_io[version_id]:
            raise SimulationFailed(f"{node.name} restarted a download with I/O still pending")
        node.pending_io[version_id] += 1
        disk = node.disk
        if disk.used_bytes + effect.version.size_bytes > disk.capacity_bytes or node.traps:
            # Eviction sends events to the state machine, which is still inside this call.
            reserving = (node, node.incarnation, effect)
            self._engine.at(self._engine.now_s, self._reserve_later, reserving)
        else:
            self._reserved(node, effect, 0.0)

    def _reserved(self, node: Node, effect: ReserveSpace, delay_s: float) -> None:
        version_id = effect.version.version_id
        layout = ChunkLayout(effect.version.size_bytes, effect.chunk_size_bytes)
        recovered = ChunksRecovered(version_id, node.disk.begin(version_id, layout))
        reserved = SpaceReserved(version_id, effect.chunk_size_bytes)
        if node.traps and (fault := node.trap("recovery slow")):
            self._runtime.after(delay_s, node, reserved)
            self._runtime.after(delay_s + fault.duration_s, node, recovered, version_id=version_id)
        else:
            self._runtime.after(delay_s, node, reserved, recovered, version_id=version_id)

    def _reserve_later(self, reserving: tuple[Node, int, ReserveSpace]) -> None:
        node, incarnation, effect = reserving
        version_id = effect.version.version_id
        if node.incarnation != incarnation:
            return
        if node.trap("reservation refused"):
            refused = SpaceRefused(version_id, "the disk fails")
            self._runtime.soon(node, refused, version_id=version_id)
        elif self._queries_holders and node.disk.lacks(self._needed_bytes(node, effect)):
            self._ask_elsewhere(reserving)
        else:
            self._make_space(reserving, {})

    @staticmethod
    def _needed_bytes(node: Node, effect: ReserveSpace) -> int:
        """The bytes to reserve beyond those of an earlier attempt."""
        former = node.disk.replicas.get(effect.version.version_id)
        taken = former.layout.size_bytes if former is not None else 0
        return max(effect.version.size_bytes - taken, 0)

    def _ask_elsewhere(self, reserving: tuple[Node, int, ReserveSpace]) -> None:
        """Query how many other nodes hold the eviction candidates, with a timeout.

        Models the daemon's ``replicas_elsewhere.py`` without its cache.
        """
        node = reserving[0]
        self._queries += 1
        number = QUERIES_FROM + self._queries
        version_ids = node.disk.published()[:LOCATE_MAX]
        self._asked[number] = (reserving, version_ids)
        self._engine.at(self._engine.now_s + QUERY_MAX_S, self._no_answer, number)
        self._runtime.post(node, HoldersWanted(number, version_ids))

    def holders_received(self, effect: AnswerHolders) -> bool:
        """Carry out ``AnswerHolders`` if it replies to an eviction's query; return whether so."""
        if effect.request < QUERIES_FROM:
            return False
        if effect.request not in self._asked:
            return True  # the query has timed out
        reserving, version_ids = self._asked.pop(effect.request)
        counts = [each.count for each in effect.holders or []]
        known = dict(zip(version_ids, counts, strict=False))
        self._engine.at(self._engine.now_s, self._resume, (reserving, known))
        return True

    def _no_answer(self, number: int) -> None:
        if number in self._asked:
            reserving, _ = self._asked.pop(number)
            self._runtime.post(reserving[0], RequestGone(number))
            self._resume((reserving, {}))

    def _resume(self, reply: tuple[tuple[Node, int, ReserveSpace], dict[VersionId, int]]) -> None:
        (node, incarnation, _), _ = reply
        if node.incarnation == incarnation and node.stopped:
            node.inbox.append((self._resume, reply))
        elif node.incarnation == incarnation:
            self._make_space(*reply)

    def _make_space(
        self, reserving: tuple[Node, int, ReserveSpace], elsewhere: dict[VersionId, int]
    ) -> None:
        node, _, effect = reserving
        version_id = effect.version.version_id
        needed_bytes = self._needed_bytes(node, effect)
        victims: list[VersionId] = []
        try:
            if needed_bytes:
                victims = node.disk.victims(needed_bytes, self._engine.now_s, elsewhere)
        except NoSpace as error:
            refused = SpaceRefused(version_id, str(error))
            self._runtime.soon(node, refused, version_id=version_id)
            return
        for victim in victims:
            self._runtime.post(node, ReplicaDropped(victim))
            node.disk.evict(victim)
        fault = node.trap("disk slow")
        self._reserved(node, effect, fault.duration_s if fault is not None else 0.0)

    def publish(self, node: Node, version_id: VersionId) -> None:
        """Carry out ``PublishFile``. Raises SimulationFailed unless every chunk is correct."""
        replica = node.disk.replicas[version_id]
        digests = tuple(replica.digests.get(chunk) for chunk in range(replica.layout.chunk_count))
        if digests != content_digests(version_id, replica.layout):
            raise SimulationFailed(f"{node.name} publishes a file with a missing or wrong chunk")
        node.pending_io[version_id] += 1
        delay_s = self._settings.publish_s
        if node.traps and node.trap("publication failed"):
            failed = PublishFailed(version_id, "input/output error")
            self._runtime.after(delay_s, node, failed, version_id=version_id)
            return
        if node.traps and (fault := node.trap("disk slow")):
            delay_s += fault.duration_s
        publishing = (node, node.incarnation, version_id)
        self._engine.at(self._engine.now_s + delay_s, self._publish, publishing)

    def _publish(self, publishing: tuple[Node, int, VersionId]) -> None:
        node, incarnation, version_id = publishing
        if node.incarnation != incarnation:
            return
        if node.stopped:
            node.inbox.append((self._publish, publishing))
            return
        replica = node.disk.replicas[version_id]
        if not replica.complete:
            raise SimulationFailed(f"{node.name} published a file that is not complete")
        replica.published = True
        replica.active = False
        replica.last_used_s = self._engine.now_s
        node.pending_io[version_id] -= 1
        self._settle(node, version_id, FilePublished(version_id))

    def _settle(
        self, node: Node, version_id: VersionId, event: FilePublished | ReplicaAdded
    ) -> None:
        """Notify the state machine of a published replica, and start its fsync."""
        incarnation, replica = node.incarnation, node.disk.replicas[version_id]
        self._runtime.dispatch(node, event)
        if node.disk.replicas.get(version_id) is replica:
            replica.settled = True
            if self._settings.originals:
                durable_s = self._engine.now_s + FSYNC_S
                self._engine.at(durable_s, self._durable, (node, incarnation, replica))

    def offer(self, node: Node, version: FileVersion) -> None:
        """``cp`` offers its local copy of a file that it has written to the file server."""
        self._runtime.versions[version.version_id] = version
        if node.alive and version.version_id not in node.disk.published():
            self._last_offer += 1
            self.offers[self._last_offer] = (node, node.incarnation)
            self._runtime.post(node, ReplicaOffered(self._last_offer, version.version_id))

    def offer_decided(self, node: Node, effect: AddReplica | RefuseReplica) -> None:
        """Carry out ``AddReplica`` or ``RefuseReplica``. Raises SimulationFailed."""
        if self.offers.pop(effect.request, None) != (node, node.incarnation):
            raise SimulationFailed(f"{node.name} decided on an offer that is not pending")
        if isinstance(effect, RefuseReplica):
            return
        version_id = effect.version_id
        if node.pending_io[version_id] or node.machine.fetching(version_id) is not None:
            raise SimulationFailed(f"{node.name} adds a replica of a file that it is fetching")
        node.pending_io[version_id] += 1
        fault = node.trap("disk slow")
        delay_s = self._settings.publish_s + (fault.duration_s if fault is not None else 0.0)
        adding = (node, node.incarnation, self._runtime.versions[version_id])
        self._engine.at(self._engine.now_s + delay_s, self._add_replica, adding)

    def _add_replica(self, adding: tuple[Node, int, FileVersion]) -> None:
        node, incarnation, version = adding
        if node.incarnation != incarnation:
            return
        if node.stopped:
            node.inbox.append((self._add_replica, adding))
            return
        version_id, disk = version.version_id, node.disk
        try:
            if node.trap("publication failed"):
                raise NoSpace("input/output error")
            if version_id not in disk.published():
                self._store(node, version)
        except NoSpace as error:
            self._runtime.soon(node, ReplicaNotAdded(version_id, str(error)), version_id=version_id)
            return
        node.pending_io[version_id] -= 1
        self._settle(node, version_id, ReplicaAdded(version_id))

    def _store(self, node: Node, version: FileVersion) -> None:
        """Publish a whole file in place of any partial one, evicting for it. Raises NoSpace."""
        version_id, disk = version.version_id, node.disk
        disk.remove(version_id)
        for victim in disk.victims(version.size_bytes, self._engine.now_s, {}):
            self._runtime.post(node, ReplicaDropped(victim))
            disk.evict(victim)
        layout = ChunkLayout(version.size_bytes, self._settings.chunk_size_for(version.size_bytes))
        disk.begin(version_id, layout)
        replica = disk.replicas[version_id]
        replica.digests = dict(enumerate(content_digests(version_id, layout)))
        replica.published = True
        replica.active = False
        replica.last_used_s = self._engine.now_s

    def publish_batch(self, node: Node, versions: Sequence[FileVersion]) -> None:
        """Publish small files or packs, of one chunk each, for which space is available."""
        for version in versions:
            self._put(node, version, max(version.size_bytes, CHUNK_SIZE_MIN_BYTES))

    def preload(self, node: Node, version: FileVersion) -> None:
        """Give a node a replica before its daemon connects to the tracker."""
        self._runtime.versions[version.version_id] = version
        replica = self._put(node, version, node.settings.chunk_size_for(version.size_bytes))
        replica.settled = replica.durable = True

    def _put(self, node: Node, version: FileVersion, chunk_size_bytes: int) -> Replica:
        """Write and publish a whole file at once."""
        version_id = version.version_id
        layout = ChunkLayout(version.size_bytes, chunk_size_bytes)
        node.disk.begin(version_id, layout)

        replica = node.disk.replicas[version_id]
        for chunk in range(layout.chunk_count):
            replica.digests[chunk] = content_digest(version_id, layout, chunk)
        replica.published = True
        replica.active = False
        replica.last_used_s = self._engine.now_s
        return replica

    def files_announced(self, node: Node, version_ids: Sequence[VersionId]) -> None:
        """Record that the state machine knows of these published small files."""
        for version_id in version_ids:
            replica = node.disk.replicas.get(version_id)
            if replica is not None:
                replica.settled = True
                durable_s = self._engine.now_s + FSYNC_S
                self._engine.at(durable_s, self._durable, (node, node.incarnation, replica))

    def _durable(self, written: tuple[Node, int, Replica]) -> None:
        node, incarnation, replica = written
        if node.incarnation == incarnation:
            replica.durable = True

    def drop(self, node: Node, effect: DropPartial) -> None:
        """Carry out ``DropPartial``."""
        replica = node.disk.replicas.get(effect.version_id)
        if node.pending_io[effect.version_id]:
            raise SimulationFailed(f"{node.name} dropped a file with pending I/O")
        if replica is not None and replica.settled:
            raise SimulationFailed(f"{node.name} dropped a replica that it had announced")
        if replica is not None and (replica.published or not effect.keep):
            node.disk.remove(effect.version_id)
        elif replica is not None:
            replica.active = False

    def _lost(self, lost: tuple[Node, VersionId]) -> None:
        self.lose(*lost)

    def lose(self, node: Node, version_id: VersionId) -> None:
        """Remove a replica and notify the state machine."""
        node.disk.remove(version_id)
        self._runtime.post(node, ReplicaDropped(version_id))

    def lose_disk(self, node: Node, version_ids: Collection[VersionId]) -> None:
        """Lose a disk that held these file versions. Their downloads must restart."""
        for version_id, replica in list(node.disk.replicas.items()):
            if version_id not in version_ids:
                continue
            if replica.published:
                node.disk.remove(version_id)
            else:
                self._runtime.post(node, WriteFailed(version_id, "the disk is lost"))
        self._runtime.post(node, ReplicasLost())

    def _check(self, checking: tuple[Node, int, VersionId]) -> None:
        """Verify a replica and re-fetch its corrupt chunks."""
        node, incarnation, version_id = checking
        replica = node.disk.replicas.get(version_id)
        if (
            node.incarnation != incarnation
            or replica is None
            or not replica.settled
            or not replica.corrupt
        ):
            return
        version = self._runtime.versions[version_id]
        node.disk.invalidate(version_id, range(replica.layout.chunk_count))
        wanted = CopyWanted(version, FILE_SERVER, USER, replica.layout.chunk_size_bytes)
        self._runtime.soon(node, ReplicaDropped(version_id), wanted)

    def scrub(self, node: Node) -> None:
        """Verify all replicas of a node."""
        for version_id in node.disk.published():
            self._check((node, node.incarnation, version_id))

    def check_copy(self, node: Node, effect: CheckCopy) -> None:
        """Carry out ``CheckCopy``."""
        self._engine.at(
            self._engine.now_s, self._check, (node, node.incarnation, effect.version_id)
        )

    def load_manifest(self, node: Node, effect: LoadManifest) -> None:
        """Carry out ``LoadManifest``."""
        version_id = effect.version_id
        replica = node.disk.replicas.get(version_id)
        loaded = ManifestLoaded(version_id, (), 0)
        if replica is not None and replica.published:
            layout = replica.layout
            # The manifest has the correct digests, even of chunks that are corrupt on disk.
            right = content_digests(version_id, layout)
            loaded = ManifestLoaded(version_id, right, layout.chunk_size_bytes)
            if node.traps and node.trap("manifest unreadable"):  # this invalidates the replica
                self._engine.at(self._engine.now_s, self._lost, (node, version_id))
                loaded = ManifestLoaded(version_id, (), 0)
        fault = node.trap("manifest slow")
        self._runtime.after(fault.duration_s if fault is not None else 0.0, node, loaded)
