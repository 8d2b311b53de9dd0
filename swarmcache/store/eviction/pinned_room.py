"""Adds up what the pins take on a node's disks. The functions are slow, and raise LocalError."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.layout.object_files import INODES_PER_COPY
from swarmcache.engine.logic.pin_owners import OWNER_MIN, owner_of_pin
from swarmcache.site_list.logic.room import CapacityAndPins
from swarmcache.store.directories.registry import Registry
from swarmcache.store.records.record import copies_for
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId


def room_on(disks: Sequence[Registry]) -> CapacityAndPins:
    """The capacity and the pins of these disks together."""
    capacity = NOTHING
    pinned: defaultdict[frozenset[int], Size] = defaultdict(Size)
    for disk in disks:
        with disk.gate.visit():
            size_bytes, inodes, measure = disk.replicas.partials.account.room_if_empty()
            capacity += Size(size_bytes, inodes)
            for pins, stored_bytes, copies in _pinned(disk):
                owners = frozenset(map(owner_of_pin, pins))
                pinned[owners] += Size(measure.of(stored_bytes, copies), copies * INODES_PER_COPY)
    return CapacityAndPins(capacity, dict(pinned))


def listed_bytes(disk: Registry) -> int:
    """The size of what the site list pins on a disk."""
    return sum(stored_bytes for pins, stored_bytes, _ in _pinned(disk) if max(pins) >= OWNER_MIN)


def _pinned(disk: Registry) -> Iterator[tuple[set[int], int, int]]:
    """Yield for each pinned directory and replica its pins, its bytes and its count of copies.

    The count measures inodes: a directory counts as so many single files.
    """
    pins = disk.protection.pins()
    records = [cached.record for cached in disk.all()]
    disk.charges.settle()
    # Small files that several copies share count for a pinned one, if possible for the list's.
    sizes = disk.charges.of(records, lambda key: max(pins.get(key, ()), default=-1))
    for record, size in zip(records, sizes, strict=True):
        if record.directory_id in pins:
            yield pins[record.directory_id], size.size_bytes, copies_for(size.inodes)

    replica_pins: defaultdict[VersionId, set[int]] = defaultdict(set)
    for version_id, pin in disk.replicas.index.pins_from(0):
        replica_pins[version_id].add(pin)
    for cached in (cached for any_disk in disk.holds.disks for cached in any_disk.all()):
        if its_pins := pins.get(cached.record.directory_id):
            for version_id in list(cached.kept):
                replica_pins[version_id] |= its_pins

    for batch in batches(replica_pins, FILES_MAX):
        for version_id, replica in disk.replicas.index.find_all(batch).items():
            yield replica_pins[version_id], replica.stored_bytes, 1
