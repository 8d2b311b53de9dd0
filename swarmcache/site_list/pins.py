"""The pins of the site list on the disks; ``engine/logic/pin_owners.py`` explains their owners."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.pin_owners import FROM_SERVER, OWNER_MIN, owner_of_pin
from swarmcache.errors import DiskFailed, NoSpace
from swarmcache.site_list.logic.events import PinnedCopy
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.index.rows import Replica
from swarmcache.store.node.catalog import Selected
from swarmcache.store.records.record import CachedDirectory, Scope
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.values.ids import VersionId


class SitePins:
    """Finds, moves and removes these pins. Methods block, and raise LocalError.

    ``disks`` returns the cache directories that are in use.
    """

    def __init__(self, disks: Callable[[], Sequence[CacheDir]]) -> None:
        self._disks = disks

    def survey(self) -> dict[int, PinnedCopy | None]:
        """The copy of each owner that has a pin; None if it is not complete."""
        copies: dict[int, PinnedCopy | None] = {}
        for pin, copy in self._pinned():
            owner = owner_of_pin(pin)
            copies[owner] = copies.get(owner) or copy
        return copies

    def is_from_server(self, owner: int) -> bool:
        """Whether the owner has pinned a copy, complete or not, that came from a file server."""
        return any(pin == owner | FROM_SERVER for pin, _ in self._pinned())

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

    def move(
        self, owner: int, copy_path: bytes, user: User, *, from_server: bool
    ) -> PinnedCopy | None:
        """Pin the copy that ``get`` has just given to a user, and then unpin the owner's others.

        Returns None if that copy is gone or incomplete.
        """
        pin = owner | FROM_SERVER if from_server else owner
        for disk in self._disks():
            for cached in disk.registry.all():
                record = cached.record
                is_whole = record.scope is Scope.DIRECTORY and record.user == user
                if is_whole and disk.registry.copy_path(record) == copy_path:
                    return self._move_to_directory(pin, Selected(disk, cached))

        for disk in self._disks():
            with disk.gate.visit():
                entries = [it for page in disk.listing.entries(copy_path, user) for it in page]
            for entry in entries:
                if copy_path in entry.copies:
                    return self._move_to_file(pin, disk, entry.replica)
        return None

    def _move_to_directory(self, pin: int, selected: Selected) -> PinnedCopy | None:
        is_pinned = pin in selected.record.pinned_by
        if not (is_pinned or selected.set_pins(lambda pins: pins | {pin})):
            return None
        self.remove({owner_of_pin(pin)}, but_for=(selected.record.directory_id, pin))
        return _of_directory(selected.cached)

    def _move_to_file(self, pin: int, disk: CacheDir, replica: Replica) -> PinnedCopy | None:
        with disk.gate.visit():
            if not disk.listing.pin(replica.version_id, pin):
                return None
        self.remove({owner_of_pin(pin)}, but_for=(replica.version_id, pin))
        return _of_file(replica, time.time())  # the ``get`` of a file is always exact

    def remove(self, owners: Collection[int], but_for: tuple[bytes, int] | None = None) -> None:
        """Remove the pins of these owners. ``but_for``: a directory or version id, and its pin."""

        def goes(key: bytes, pin: int) -> bool:
            return owner_of_pin(pin) in owners and (key, pin) != but_for

        for disk in self._disks():
            for cached in disk.registry.all():
                record = cached.record
                if going := {pin for pin in record.pinned_by if goes(record.directory_id, pin)}:
                    Selected(disk, cached).set_pins(partial(_without, going))
                    _end_youth(disk, cached)

            with disk.gate.visit():
                for version_id, pin in disk.index.pins_from(OWNER_MIN):
                    if goes(version_id, pin):
                        disk.index.unpin(version_id, pin)
                        _end_youth_of_replicas(disk.store, [version_id])


def _end_youth(disk: CacheDir, cached: CachedDirectory) -> None:
    """Exempt a site copy from ``cache.min_age``, unless another user has just used its files.

    Each check counts as a use, which would otherwise keep eviction from taking the copy.
    """
    registry = disk.registry
    borrowers = map(registry.get, registry.charges.linking_to([cached.record.directory_id]))
    uses_s = [borrower.record.used_s for borrower in borrowers if borrower is not None]
    with registry.lock:
        cached.record.used_s = min(
            cached.record.used_s, max([disk.store.newest_evictable_s(), *uses_s])
        )
        cached.saved = False

    for any_disk in registry.holds.disks:
        with suppress(DiskFailed), any_disk.gate.visit():
            _end_youth_of_replicas(any_disk.replicas, list(cached.kept))


def _end_youth_of_replicas(store: ReplicaStore, version_ids: Iterable[VersionId]) -> None:
    """``_end_youth`` for those of these replicas that no other user has."""
    own_uid = os.geteuid()
    own = [key for key in version_ids if all(it.uid == own_uid for it in store.index.links(key))]
    for version_id in own:
        store.uses.forget(version_id)
    with suppress(NoSpace):  # then they age by themselves
        store.index.touch(dict.fromkeys(own, store.newest_evictable_s()))


def _without(going: set[int], pins: set[int]) -> set[int]:
    return pins - going


def _of_directory(cached: CachedDirectory) -> PinnedCopy | None:
    record = cached.record
    if not record.complete:
        return None
    age_s = max(0.0, time.time() - record.scanned_s)
    figures = (record.size_bytes, record.files, len(record.originals))
    return PinnedCopy(*figures, age_s, record.root, record.snapshot_id)


def _of_file(replica: Replica, checked_s: float) -> PinnedCopy:
    age_s = max(0.0, time.time() - checked_s)
    return PinnedCopy(replica.stamp.size_bytes, 1, 0, age_s)
