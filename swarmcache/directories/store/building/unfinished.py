"""Which large files an unfinished copy holds, and which of them may go with it at any age.

``min_age`` protects a file because a job has got its path. A build's own requests count as uses
too, so the files that no job has got are marked as *ungiven* (``LargeFileHolds``).
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from swarmcache.directories.records.record import CachedDirectory
from swarmcache.directories.store.registry import Registry, held_replicas
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId


def mark_ungiven(
    disk: Registry,
    disks: Sequence[Registry],
    present: Collection[VersionId],
    resumed: Collection[VersionId],
) -> None:
    """Mark those held files that ``min_age`` does not protect now, before the build uses them."""
    ungiven, streamed = disk.holds.ungiven, disk.replicas.hooks.streamed
    ungiven.update([key for key in (*present, *resumed) if key in streamed])

    unknown = set(present) - ungiven
    ungiven.update(unknown)  # first, so that a job that gets one meanwhile removes its mark
    try:
        young = {key for each in disks for key in _young_among(each, unknown)}
    except LocalError:
        young = unknown
    disk.holds.note_given(young)


def release_after_abort(disk: Registry, disks: Sequence[Registry], cached: CachedDirectory) -> None:
    """Let a copy hold only the files that its eviction would free.

    A file that arrives later is a single copy, because ``large_bytes`` would not count it. Like a
    streamed file, it is exempt from ``min_age`` until a job asks for it.
    """
    record, ungiven = cached.record, disk.holds.ungiven
    arrived = {key for each in disks for key in _stored_among(each, list(cached.kept))}
    late = (cached.kept - arrived) & ungiven
    disk.replicas.hooks.streamed.update(dict.fromkeys(late, time.monotonic()))

    if not record.used_s:  # no job has the copy, so a given file stays for its own sake
        arrived &= ungiven
        with disk.lock:
            record.guests = [guest for guest in record.guests if guest in ungiven]
    disk.holds.keep_only(cached, arrived.union(held_replicas(record)))


def may_be_given(disk: Registry, version_id: VersionId, user: User) -> bool:
    """Whether a job may rely on a user's path of a replica. Raises LocalError."""
    with disk.gate.visit():
        if user not in disk.replicas.index.links(version_id):
            return False
    return disk.replicas.uses.held(version_id) or bool(_young_among(disk, [version_id]))


def _young_among(disk: Registry, version_ids: Collection[VersionId]) -> set[VersionId]:
    """The replicas of a disk that were served or read within ``min_age``. Raises LocalError."""
    store = disk.replicas
    newest_s = store.newest_evictable_s()

    with disk.gate.visit():
        young = {key for key in version_ids if store.last_used_s(key) > newest_s}
        for some in batches(version_ids, FILES_MAX):
            young |= store.index.wanted(some, newest_s, pins=False)
    return young


def _stored_among(disk: Registry, version_ids: Collection[VersionId]) -> set[VersionId]:
    """The replicas that a disk has, as far as it can tell."""
    found: set[VersionId] = set()
    with suppress(LocalError), disk.gate.visit():
        for some in batches(version_ids, FILES_MAX):
            found.update(disk.replicas.index.find_all(some))
    return found
