"""The files of killed jobs in a daemon's cache (``values/views.py``), for ``ls`` and ``rm``."""

from __future__ import annotations

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.ipc import LocalConnection, is_admin
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.views.view import View
from swarmcache.tools.cache.killed_outcomes import note, removal
from swarmcache.values.paths import is_within


class KilledFiles:
    """Answers one request, for its user's jobs or an admin's for all. Methods raise LocalError."""

    def __init__(self, context: Context, connection: LocalConnection) -> None:
        self._context = context
        self._connection = connection
        self._found: dict[bytes, tuple[CacheDir, View]] | None = None

    def _list(self) -> dict[bytes, tuple[CacheDir, View]]:
        user = self._connection.user
        return {
            disk.store.tree.path(view.user, view.top): (disk, view)
            for disk in self._context.cache.disks.in_use
            for view in disk.views.killed(None if is_admin(user) else user)
        }

    async def _listed(self) -> dict[bytes, tuple[CacheDir, View]]:
        if self._found is None:
            self._found = await self._context.on_disk(self._list)
        return self._found

    async def note_at(self, path: bytes) -> bool:
        """Name the directories at or below a path in notes. Returns whether there is any."""
        found = {top: it for top, it in (await self._listed()).items() if is_within(top, path)}
        for top, (disk, view) in found.items():
            size_bytes = await self._context.on_disk(disk.views.size_bytes, view)
            self._connection.send(note(top, size_bytes))
            await self._connection.drained()
        return bool(found)

    async def remove_at(self, path: bytes) -> bool:
        """Remove the directory with exactly this path. Returns whether there was one.

        No wider path selects it, since it has results and no copies.
        """
        if path not in await self._listed():
            return False
        disk, view = (await self._listed())[path]
        size_bytes = await self._context.on_disk(disk.views.size_bytes, view)
        is_gone = await self._context.on_disk(disk.views.remove_killed, view)
        self._connection.send(removal(path, size_bytes, is_gone=is_gone))
        return True
