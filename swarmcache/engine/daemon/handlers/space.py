"""Answers ``SpaceAt``: how much a user could cache on this node.

The answer has two parts. The *free* room is what is available after evicting all that may go. The
*held* room is what protected copies of the request's paths occupy already.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.handlers.read_access import ReadAccess
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.refusals import words_for_mounts
from swarmcache.engine.wire.local import Answer, End, Space, SpaceAt
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.room.space import Demand
from swarmcache.values.paths import with_ancestors


async def answer_space(
    context: Context, connection: LocalConnection, request: SpaceAt, _fds: list[int]
) -> list[Answer]:
    user = connection.user
    free_bytes, held = await context.threads.examine.run(
        user.uid, None, _measure, context.cache, user, request.paths
    )
    shortage = ""
    if request.missing_bytes > 0:
        shortage = await context.threads.examine.run(
            user.uid, None, _shortage, context.cache, user, request
        )

    # A replica may be another user's, of a file about which this one must learn nothing.
    denied = await ReadAccess(context, connection).denied(list(held))
    held_bytes = sum(size_bytes for path, size_bytes in held.items() if path not in denied)
    return [Space(free_bytes, held_bytes, context.cache.trees.block_bytes(), shortage), End()]


def _measure(cache: Cache, user: User, paths: Sequence[bytes]) -> tuple[int, Counter[bytes]]:
    """The free room, and the held room of each path that has some. Slow. Raises LocalError."""
    _, free_bytes = cache.room([], user.name)
    held: Counter[bytes] = Counter()
    usable = cache.trees.disks()
    for directory in cache.disks.all:
        if paths and directory.registry in usable:
            with directory.gate.visit():
                held += _held_on(directory, user, set(paths))
    return free_bytes, held


def _shortage(cache: Cache, user: User, request: SpaceAt) -> str:
    """Why the request's missing bytes find no room on the first disk. Slow. Raises LocalError."""
    demand = Demand(
        FileVersion(b"", 0, 0),
        request.missing_bytes,
        user=user.name,
        taken_bytes=max(0, request.cached_bytes),
    )
    usable = cache.trees.disks()
    for directory in cache.disks.all:
        if directory.registry in usable:
            with directory.gate.visit():
                return words_for_mounts(directory.evictor.refusal_of_mounts(demand))
    return ""


def _held_on(directory: CacheDir, user: User, paths: set[bytes]) -> Counter[bytes]:
    """The room of the copies and downloads at or below each path that eviction would not free."""
    estimates, registry = directory.estimates, directory.registry
    newest_s = directory.store.newest_evictable_s()
    protected = {
        summary.directory_id: summary.stored_bytes
        for summary in directory.remover.directories.summaries()
        if not summary.may_go(newest_s)
    }

    held: Counter[bytes] = Counter()
    for cached in registry.all():
        record = cached.record
        if record.user == user and (above := paths.intersection(with_ancestors(record.root))):
            held[min(above)] += protected.get(record.directory_id, 0)

    for partial in directory.partials.listed():
        version = partial.version
        if not paths.isdisjoint(with_ancestors(version.path)):
            held[version.path] += partial.reserved_bytes - estimates.spare_bytes(version.version_id)

    for path in paths:
        replicas = directory.index.find_all(list(directory.index.versions_of(path)))
        for version_id, replica in replicas.items():
            held[path] += replica.stored_bytes - estimates.spare_bytes(version_id)

        for cached in registry.covering(user, path):
            entry = cached.entry_at(path)
            if entry is not None and entry.packed and cached.record.directory_id in protected:
                held[path] = max(held[path], entry.size_bytes)
    return held
