"""Groups on the disks of simulated daemons.

Models ``groups.py`` and ``pack_groups.py`` in ``swarmcache/engine/daemon/transfers``.

Invariant: a file of a group is stored at most once, into the space that was reserved for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from simulations.engine.event_queue import SimulationFailed
from simulations.model.disk_work import DiskWork
from simulations.model.disks import GroupOnDisk, NoSpace, content_digests
from simulations.model.nodes import Node
from simulations.model.runtime import Runtime
from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.groups import (
    MEMBER_CHUNK_BYTES,
    BaseGroup,
    Group,
    GroupLayout,
    PackGroup,
)
from swarmcache.engine.logic.node.events import (
    CheckCopy,
    ChunksRecovered,
    DropPartial,
    FilePublished,
    KeepGroup,
    LoadManifest,
    ManifestLoaded,
    NodeEffect,
    PacksArrived,
    PublishFile,
    ReplicaDropped,
    ReserveSpace,
    SpaceRefused,
    SpaceReserved,
)
from swarmcache.values.ids import VersionId


class GroupWork:
    """The groups of all daemons. ``on_pack`` gets the group and the index of each new pack."""

    def __init__(self, runtime: Runtime, disks: DiskWork) -> None:
        self._runtime = runtime
        self._engine = runtime.engine
        self._disks = disks
        self.completed = 0
        self.on_pack: Callable[[Node, PackGroup, int], None] | None = None

    def carry_out(self, node: Node, effect: NodeEffect) -> bool:
        """Carry out a disk effect if its file version is a group, and return whether it is."""
        groups = node.disk.groups
        if isinstance(effect, ReserveSpace) and isinstance(group := effect.version, BaseGroup):
            self._runtime.versions[group.version_id] = group
            groups[group.version_id] = GroupOnDisk(group, set())
            node.pending_io[group.version_id] += 1
            self._engine.at(self._engine.now_s, self._reserve, (node, node.incarnation, group))
            return True
        if not groups or not isinstance(
            effect, PublishFile | DropPartial | LoadManifest | CheckCopy
        ):
            return False
        if (found := groups.get(effect.version_id)) is None:
            return False
        if isinstance(effect, PublishFile):
            self._publish(node, found)
        elif isinstance(effect, DropPartial):
            if node.pending_io[effect.version_id]:
                raise SimulationFailed(f"{node.name} dropped a group with pending I/O")
            self._end(node, groups.pop(effect.version_id))
        elif isinstance(effect, LoadManifest):
            self._load_manifest(node, found)
        else:
            for member_id in found.group.member_ids:
                self._disks.check_copy(node, CheckCopy(member_id))
        return True

    def keep(self, node: Node, effect: KeepGroup) -> None:
        """Carry out ``KeepGroup``."""
        members = [self._runtime.versions[member_id] for member_id in effect.member_ids]
        sizes_bytes = [member.size_bytes for member in members]
        group: BaseGroup
        if effect.packs:
            group = PackGroup.of(members, GroupLayout.of(sizes_bytes, sizes_bytes), split=False)
        else:
            group = Group.of(members)
        node.disk.groups[effect.version_id] = GroupOnDisk(
            group, set(range(group.layout.chunk_count))
        )

    def forget(self, node: Node) -> None:
        """The daemon has exited."""
        while node.disk.groups:
            self._end(node, node.disk.groups.popitem()[1])

    def store(self, node: Node, version_id: VersionId, chunks: Iterable[int]) -> bool:
        """Publish the members that these chunks complete. False if their disk has been lost."""
        found = node.disk.groups[version_id]
        new = [chunk for chunk in chunks if chunk not in found.chunks]
        group = found.group
        touched = sorted({member for chunk in new for member in group.layout.members(chunk)})
        found.chunks.update(new)
        complete = list(filter(found.is_complete, touched))
        if isinstance(group, PackGroup):
            for member in complete:
                self._store_pack(node, group, member)
            return True

        member_ids = [group.member_ids[member] for member in complete]
        if any(node.disk.replicas.get(each) is not found.reserved[each] for each in member_ids):
            found.chunks.difference_update(new)
            return False
        for member_id in member_ids:
            replica = found.reserved[member_id]
            if replica.published:
                raise SimulationFailed(f"{node.name} stores a file of a group twice")
            replica.digests = dict(enumerate(content_digests(member_id, replica.layout)))
            replica.published, replica.active = True, False
            replica.last_used_s = self._engine.now_s
        self._disks.files_announced(node, member_ids)
        return True

    def _store_pack(self, node: Node, group: PackGroup, member: int) -> None:
        """A pack's replica stands for the pack in memory and in the copy."""
        pack = group.members[member]
        former = node.disk.replicas.get(pack.version_id)
        if former is None or not (former.active or former.published):
            self._disks.publish_batch(node, [pack])
            self._disks.files_announced(node, [pack.version_id])
            self._runtime.soon(node, PacksArrived([pack.version_id]))
        assert self.on_pack is not None, "no directory is modelled"
        self.on_pack(node, group, member)

    def _reserve(self, reserving: tuple[Node, int, BaseGroup]) -> None:
        node, incarnation, group = reserving
        if node.incarnation != incarnation:
            return
        disk, version_id = node.disk, group.version_id
        if isinstance(group, PackGroup):  # the request has reserved the space
            self._reserved(node, group)
            return
        try:
            if node.trap("reservation refused") or not disk.replicas.keys().isdisjoint(
                group.member_ids
            ):
                raise NoSpace("a file is on the disk already, or the disk fails")
            victims = disk.victims(group.size_bytes, self._engine.now_s, {})
        except NoSpace as error:
            self._runtime.soon(node, SpaceRefused(version_id, str(error)), version_id=version_id)
            return
        for victim in victims:
            disk.evict(victim)
        for member in group.members:
            disk.begin(member.version_id, ChunkLayout(member.size_bytes, MEMBER_CHUNK_BYTES))
            replica = disk.replicas[member.version_id]
            disk.groups[version_id].reserved[member.version_id] = replica
            replica.holds += 1
        for victim in victims:
            self._runtime.post(node, ReplicaDropped(victim))
        if node.incarnation == incarnation:
            self._reserved(node, group)

    def _reserved(self, node: Node, group: BaseGroup) -> None:
        version_id = group.version_id
        reserved = SpaceReserved(version_id, group.layout.chunk_size_bytes)
        self._runtime.soon(node, reserved, ChunksRecovered(version_id, {}), version_id=version_id)

    def _publish(self, node: Node, found: GroupOnDisk) -> None:
        version_id = found.group.version_id
        if len(found.chunks) < found.layout.chunk_count:
            raise SimulationFailed(f"{node.name} publishes a group that is not complete")
        self.completed += 1
        self._end(node, found)
        node.pending_io[version_id] += 1
        self._runtime.soon(node, FilePublished(version_id), version_id=version_id)

    def _end(self, node: Node, found: GroupOnDisk) -> None:
        while found.reserved:
            member_id, replica = found.reserved.popitem()
            replica.holds -= 1
            if not replica.published and node.disk.replicas.get(member_id) is replica:
                node.disk.remove(member_id)

    def _load_manifest(self, node: Node, found: GroupOnDisk) -> None:
        version_id, layout = found.group.version_id, found.layout
        loaded = ManifestLoaded(version_id, (), 0)
        if all(node.disk.digest(version_id, chunk) for chunk in range(layout.chunk_count)):
            digests = content_digests(version_id, layout)
            loaded = ManifestLoaded(version_id, digests, layout.chunk_size_bytes)
        self._runtime.soon(node, loaded)
