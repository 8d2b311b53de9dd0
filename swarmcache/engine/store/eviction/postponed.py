"""Removals that were requested while a job had the copy mounted.

They are part of the copy's record, so they outlast a restart. A later ``get`` or ``pin`` of the
copy cancels them, as it would have brought the files back.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable

from swarmcache.directories.records.record import CachedDirectory, PostponedRemoval
from swarmcache.directories.store.mounted import MountedCopy
from swarmcache.directories.store.registry import Registry
from swarmcache.engine.store.eviction.remover import Remover
from swarmcache.values.ids import VersionId


def postpone_removal(
    copy: MountedCopy, *, parts: Iterable[bytes] = (), replicas: Iterable[VersionId] = ()
) -> None:
    """Add to the ``PostponedRemoval`` of a copy. The next flush saves it. Does not block."""
    with copy.disk.lock:
        record = copy.cached.record
        removal = record.postponed or PostponedRemoval()
        removal.requested_s = time.time()
        removal.parts.update(parts)
        removal.replicas.update(replicas)
        record.postponed = removal
        copy.cached.saved = False


def finish_removals(disk: Registry, remover: Remover) -> None:
    """Carry out the removals from the copies that are no longer in use. Raises LocalError."""
    waiting = {
        cached.record.directory_id: cached for cached in disk.all() if cached.record.postponed
    }
    in_use = disk.in_use(waiting)
    for directory_id, cached in waiting.items():
        if directory_id not in in_use:
            _finish(disk, remover, cached)


def _finish(disk: Registry, remover: Remover, cached: CachedDirectory) -> None:
    """Carry out one copy's postponed removal: first the small files, then the replicas.

    Stops if the copy is held or has been requested again.
    """
    began_s = time.time()  # a copy that is handed out after this stays
    with disk.lock:
        record = cached.record
        removal = record.postponed
        if removal is None or disk.is_held(cached):
            return
        paths = sorted(map(record.path_of, removal.parts))
        replicas = sorted(removal.replicas)

    packs = _remove_small_files(remover, cached, paths, began_s)
    if packs is None:
        return
    remover.take_away(packs, math.inf, began_s)

    with disk.lock:
        if cached.record.postponed is None or cached.busy:
            return
        cached.record.postponed = None
        cached.saved = False
        disk.holds.keep_only(cached, cached.kept.difference(replicas))
    remover.take_from_user(record.user.name, replicas, removal.requested_s)


def _remove_small_files(
    remover: Remover, cached: CachedDirectory, paths: list[bytes], newest_s: float
) -> list[VersionId] | None:
    """Evict these paths of a copy, or all of it if they include its root.

    Returns the version ids of the packs that had the files, or None if the copy is protected.
    """
    record = cached.record
    if not paths:
        return []
    if record.root not in paths:
        return remover.directories.evict_parts(cached, paths, newest_s, even_pinned=True)
    if remover.directories.evict(record.directory_id, newest_s, even_pinned=True) is None:
        return None
    return [*record.pack_ids, record.snapshot_id]
