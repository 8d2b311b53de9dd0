"""Estimates how much room eviction could make in one cache directory. Evicts nothing."""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.directories.records.record import copies_for
from swarmcache.directories.store.registry import Registry
from swarmcache.engine.store.eviction.remover import Remover
from swarmcache.engine.store.eviction.victims import IdlePartials, Search
from swarmcache.engine.store.pinned_room import listed_bytes
from swarmcache.engine.store.space import Demand, Measure
from swarmcache.values.ids import VersionId


class Estimates:
    """Adds up the evictable and the pinned bytes. Thread-safe."""

    def __init__(self, registry: Registry, remover: Remover) -> None:
        self._registry, self._remover = registry, remover
        self._store = store = registry.replicas
        self._index, self._uses, self._account = store.index, store.uses, store.partials.account
        self._partials = IdlePartials(store)

    def attainable_bytes(self, user: str = "") -> int:
        """The space available after evicting all that may be evicted. Slow. Raises LocalError.

        For a ``user``, with what others must give up, and at most that user's limit.
        """
        room_bytes = self._account.balance_bytes() + self.spare_bytes()
        if user:
            room_bytes += self.yielded_bytes(Demand(FileVersion(b"/", 0, 0), 0, user=user))
            if (max_bytes := self._account.user_max_bytes(user)) is not None:
                room_bytes = min(room_bytes, max_bytes)
        return max(0, room_bytes)

    def pinnable_bytes(self) -> int:
        """How many more bytes users may pin; negative if they have pinned too much.

        Their limit is half of the space that the site list does not take. Slow. Raises LocalError.
        """
        list_bytes = listed_bytes(self._registry)
        others_bytes = max(0, self.pinned_bytes() - list_bytes)
        return (self._account.usage_max_bytes() - list_bytes) // 2 - others_bytes

    def needed_bytes(self, version: FileVersion) -> int | None:
        """The part of ``attainable_bytes`` that keeping this replica or download uses up.

        None if there is neither. Raises LocalError.
        """
        version_id = version.version_id
        return self.spare_bytes(version_id) if self._store.knows(version_id) else None

    def wanted_bytes(self, version: FileVersion, chunk_size_bytes: int) -> int:
        """The part of ``attainable_bytes`` that a new file needs, less what evicting its outdated
        versions frees. Raises LocalError."""
        layout = ChunkLayout(version.size_bytes, chunk_size_bytes)
        freed_bytes = self.outdated_bytes(self._store.other_versions(version))
        return max(0, self._store.partials.wanted_bytes(version, layout) - freed_bytes)

    def spare_bytes(self, version_id: VersionId | None = None) -> int:
        """The evictable bytes of the whole disk, or of one file version. Slow. Raises LocalError.

        An upper bound, because open files are not checked for.
        """
        newest_s = self._store.newest_evictable_s()
        if version_id is not None:
            if (partial := self._partials.find(version_id)) is not None:
                return partial.reserved_bytes
            return 0 if self._uses.held(version_id) else self._old_bytes(version_id, newest_s)

        # Held replicas stay although they are old, and unpacked packs go although they are young.
        old_bytes, old_count = self.unprotected()
        old_held_bytes = sum(Search(self._registry, newest_s).old_held(old_count).values())
        packs = self._registry.packs.spare.sizes()
        young_pack_bytes = sum(size - self._old_bytes(key, newest_s) for key, size in packs)
        return old_bytes - old_held_bytes + young_pack_bytes

    def yielded_bytes(self, demand: Demand) -> int:
        """What other users would give up for ``demand``, beyond ``spare_bytes``: an upper bound.

        Slow. Raises LocalError.
        """
        return Search(self._registry).young_excess(
            self._account.shares(demand, 0, Measure.DISK_BYTES)
        )

    def outdated_bytes(self, outdated: Sequence[VersionId]) -> int:
        """What ``outdated`` replicas could free beyond ``spare_bytes``. Raises LocalError."""
        replicas = self._remover.not_kept(outdated).values()
        return sum(row.stored_bytes - self.spare_bytes(row.version_id) for row in replicas)

    def _old_bytes(self, version_id: VersionId, newest_s: float) -> int:
        """The size of a replica that is neither pinned nor recently used; otherwise 0."""
        replica = self._index.find(version_id)
        if replica is None:
            return 0

        protected = self._index.wanted([version_id], newest_s)
        return 0 if protected else replica.stored_bytes

    def unprotected(self) -> tuple[int, int]:
        """The size and number of the old, unpinned copies and the idle partial files. Slow.

        Large files may count twice.
        """
        newest_s = self._store.newest_evictable_s()
        _, _, size_bytes, count = self._index.kept(newest_s)
        for partial in self._partials.oldest_first():
            size_bytes, count = size_bytes + partial.reserved_bytes, count + 1
        for left in (trash_bin.left for trash_bin in self._registry.trash.bins()):
            size_bytes, count = size_bytes + left.size_bytes, count + copies_for(left.inodes)
        for summary in self._remover.directories.summaries():
            if summary.may_go(newest_s):
                size_bytes, count = size_bytes + summary.stored_bytes, count + summary.copies
        return size_bytes, count

    def pinned_bytes(self) -> int:
        """The size of all that is pinned. Slow. Raises LocalError."""
        directories_bytes = sum(
            copy.stored_bytes for copy in self._remover.directories.summaries() if copy.pinned
        )
        _, replicas_bytes, _, _ = self._index.kept(self._store.newest_evictable_s())
        return replicas_bytes + directories_bytes
