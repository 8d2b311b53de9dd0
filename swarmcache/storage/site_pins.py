"""The pins of the site list on the disks; ``core/site_list/owners.py`` explains their owners."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

from swarmcache.core.site_list.events import PinnedCopy
from swarmcache.core.site_list.owners import FROM_SERVER, OWNER_MIN
from swarmcache.fs.user_tree import User
from swarmcache.records.record import CachedDirectory, Scope
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.directory_catalog import Selected
from swarmcache.storage.index.rows import Replica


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
            owner = _owner(pin)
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
        self.remove({_owner(pin)}, but_for=(selected.record.directory_id, pin))
        return _of_directory(selected.cached)

    def _move_to_file(self, pin: int, disk: CacheDir, replica: Replica) -> PinnedCopy | None:
        with disk.gate.visit():
            if not disk.pin(replica.version_id, pin):
                return None
        self.remove({_owner(pin)}, but_for=(replica.version_id, pin))
        return _of_file(replica, time.time())  # the ``get`` of a file is always exact

    def remove(self, owners: Collection[int], but_for: tuple[bytes, int] | None = None) -> None:
        """Remove the pins of these owners. ``but_for``: a directory or version id, and its pin."""

        def goes(key: bytes, pin: int) -> bool:
            return _owner(pin) in owners and (key, pin) != but_for

        for disk in self._disks():
            for cached in disk.registry.all():
                record = cached.record
                if going := {pin for pin in record.pinned_by if goes(record.directory_id, pin)}:
                    Selected(disk, cached).set_pins(partial(_without, going))

            with disk.gate.visit():
                for version_id, pin in disk.index.pins_from(OWNER_MIN):
                    if goes(version_id, pin):
                        disk.unpin(version_id, pin)


def _owner(pin: int) -> int:
    return pin & ~FROM_SERVER


def _without(going: set[int], pins: set[int]) -> set[int]:
    return pins - going


def _of_directory(cached: CachedDirectory) -> PinnedCopy | None:
    record = cached.record
    if not record.complete:
        return None
    age_s = max(0.0, time.time() - record.scanned_s)
    return PinnedCopy(record.size_bytes, record.files, len(record.originals), age_s)


def _of_file(replica: Replica, checked_s: float) -> PinnedCopy:
    age_s = max(0.0, time.time() - checked_s)
    return PinnedCopy(replica.stamp.size_bytes, 1, 0, age_s, is_file=True)
