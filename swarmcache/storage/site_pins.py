"""The pins of the site list on the disks; ``core/site_list/owners.py`` explains their owners."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence

from swarmcache.core.site_list.events import PinnedCopy
from swarmcache.core.site_list.owners import OWNER_MIN
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.directory_catalog import Selected
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.index.rows import Replica
from swarmcache.storage.records.record import CachedDirectory, Scope


class SitePins:
    """Finds, moves and removes these pins. Methods block, and raise LocalError.

    ``disks`` returns the cache directories that are in use.
    """

    def __init__(self, disks: Callable[[], Sequence[CacheDir]]) -> None:
        self._disks = disks

    def survey(self) -> dict[int, PinnedCopy | None]:
        """The copy of each owner that has a pin; None if it is not complete."""
        copies: dict[int, PinnedCopy | None] = {}
        for owner, copy in self._pinned():
            copies[owner] = copies.get(owner) or copy
        return copies

    def _pinned(self) -> Iterator[tuple[int, PinnedCopy | None]]:
        for disk in self._disks():
            for cached in disk.registry.all():
                for owner in cached.record.pinned_by:
                    if owner >= OWNER_MIN:
                        yield owner, _of_directory(cached)

            with disk.gate.visit():
                pins = disk.index.pins_from(OWNER_MIN)
                replicas = [(owner, disk.index.find(version_id)) for version_id, owner in pins]
            for owner, replica in replicas:
                yield owner, None if replica is None else _of_file(replica, replica.created_s)

    def move(self, owner: int, copy_path: bytes, user: User) -> PinnedCopy | None:
        """Pin the copy that ``get`` has just given to a user, and then unpin the owner's others.

        Returns None if that copy is gone or incomplete.
        """
        for disk in self._disks():
            for cached in disk.registry.all():
                record = cached.record
                is_whole = record.scope is Scope.DIRECTORY and record.user == user
                if is_whole and disk.registry.copy_path(record) == copy_path:
                    return self._move_to_directory(owner, Selected(disk, cached))

        for disk in self._disks():
            with disk.gate.visit():
                entries = [it for page in disk.listing.entries(copy_path, user) for it in page]
            for entry in entries:
                if copy_path in entry.copies:
                    return self._move_to_file(owner, disk, entry.replica)
        return None

    def _move_to_directory(self, owner: int, selected: Selected) -> PinnedCopy | None:
        is_pinned = owner in selected.record.pinned_by
        if not (is_pinned or selected.set_pins(lambda pins: pins | {owner})):
            return None
        self.remove({owner}, but_for=selected.record.directory_id)
        return _of_directory(selected.cached)

    def _move_to_file(self, owner: int, disk: CacheDir, replica: Replica) -> PinnedCopy | None:
        with disk.gate.visit():
            if not disk.pin(replica.version_id, owner):
                return None
        self.remove({owner}, but_for=replica.version_id)
        return _of_file(replica, time.time())  # the ``get`` of a file is always exact

    def remove(self, owners: Collection[int], but_for: bytes = b"") -> None:
        """Remove the pins of these owners, except on the directory or replica with this id."""
        for disk in self._disks():
            for cached in disk.registry.all():
                record = cached.record
                if record.directory_id != but_for and any(it in owners for it in record.pinned_by):
                    Selected(disk, cached).set_pins(lambda pins: pins.difference(owners))

            with disk.gate.visit():
                for version_id, owner in disk.index.pins_from(OWNER_MIN):
                    if version_id != but_for and owner in owners:
                        disk.unpin(version_id, owner)


def _of_directory(cached: CachedDirectory) -> PinnedCopy | None:
    record = cached.record
    if not record.complete:
        return None
    age_s = max(0.0, time.time() - record.scanned_s)
    return PinnedCopy(record.size_bytes, record.files, len(record.originals), age_s)


def _of_file(replica: Replica, checked_s: float) -> PinnedCopy:
    return PinnedCopy(replica.stamp.size_bytes, 1, 0, max(0.0, time.time() - checked_s))
