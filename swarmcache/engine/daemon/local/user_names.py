"""Resolves and caches user names.

A directory service may be slow or down, for one user or for all. Each uid is therefore looked up in
its own thread, and only that user's clients wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from swarmcache.system.service.executor import BulkheadPool
from swarmcache.values.path_expansion import user_name

# The cache's TTL: one lookup for a job's many clients, yet a rename takes effect soon.
KEPT_S = 300.0
# More than a node has active users. With user namespaces, one user can appear as 65,536 uids.
NAMES_MAX = 1024


class UserNames:
    """The names of the users who connected recently."""

    def __init__(self) -> None:
        self._threads = BulkheadPool("name", 1, 1, idle_max=0)
        self._names: dict[int, asyncio.Future[str]] = {}
        self._loop = asyncio.get_running_loop()

    def resolve(self, uid: int, listener: Callable[[str], None]) -> None:
        """Call ``listener`` with a user's name, immediately if it is cached. Raises NoThread."""
        name = self._names.get(uid)
        if name is None:
            name = self._look_up(uid)
        if name.done():
            listener(name.result())
        else:
            name.add_done_callback(
                lambda name: None if name.cancelled() else listener(name.result())
            )

    def close(self) -> None:
        """Cancel the lookups. Their listeners are not called."""
        for name in self._names.values():
            name.cancel()
        self._names.clear()

    def _look_up(self, uid: int) -> asyncio.Future[str]:
        if len(self._names) >= NAMES_MAX:
            del self._names[next(iter(self._names))]
        name = asyncio.wrap_future(self._threads.submit(uid, None, user_name, uid))
        self._names[uid] = name
        name.add_done_callback(lambda name: self._found(uid, name))
        return name

    def _found(self, uid: int, name: asyncio.Future[str]) -> None:
        """Schedule the expiry of a finished lookup."""
        if name.cancelled():
            return
        # A failure is not cached, since the directory service may be back soon.
        kept_s = KEPT_S if name.result() != str(uid) else 0.0
        self._loop.call_later(kept_s, self._forget, uid, name)

    def _forget(self, uid: int, name: asyncio.Future[str]) -> None:
        if self._names.get(uid) is name:
            del self._names[uid]
