"""Handles requests about this node's cache: ``ls``, ``rm``, ``pin``, ``unpin`` and ``verify``.

root and the daemon's user see and change everything; other users only the copies linked for them.
Paths are expanded page by page, with backpressure from the client. Listing a million files
therefore takes no more memory than listing a hundred, and delays neither lookups nor downloads.

The tracker is notified before a file is removed, so that it sends no other node here for it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import msgspec

from swarmcache.chunks import ChunkLayout
from swarmcache.core.node.events import ReplicaDropped, ReplicasRecovered
from swarmcache.daemon.context import Context
from swarmcache.daemon.directories.commands import DirectoryCommand
from swarmcache.daemon.dispatch import cancel_on_disconnect
from swarmcache.daemon.ipc import LocalConnection, is_admin
from swarmcache.daemon.maintenance import Maintenance
from swarmcache.daemon.read_access import DENIED, ReadAccess
from swarmcache.daemon.transfers import Transfers
from swarmcache.daemon.user_names import user_name
from swarmcache.disk import USERS_MAX, Entry, Removal, User
from swarmcache.errors import LocalError
from swarmcache.protocol.local import (
    AboutCache,
    CachedFile,
    Ls,
    Outcome,
    Pin,
    Rm,
    Unpin,
    Verify,
)

# Running requests; further ones queue. Each may buffer a page of answers, which is up to 2 MB.
REQUESTS_MAX = 32
REQUESTS_PER_USER_MAX = 4
WAITING_PER_USER_MAX = 256  # more than a user has jobs on a node; up to 64 KiB each
IN_USE = "it is in use: its space is freed when it is closed"
PINNED_ENOUGH = "users may pin at most half of the cache"
FETCHED = "it is being fetched, and was left alone"


class CacheHandler:
    """Handles ``ls``, ``rm``, ``pin``, ``unpin`` and ``verify``."""

    def __init__(self, context: Context, transfers: Transfers, maintenance: Maintenance) -> None:
        self._context = context
        self._cache = context.cache
        self._state = context.state
        self._transfers = transfers
        self._maintenance = maintenance
        self._verifying = asyncio.Lock()
        self._limiter = _Limiter()
        self._verify_limiter = _Limiter()  # separate, since a verification may take hours
        self._requests: Counter[int] = Counter()  # running or queued, by uid

    async def handle(self, connection: LocalConnection, request: AboutCache, _: list[int]) -> None:
        uid = connection.user.uid
        if self._requests[uid] >= WAITING_PER_USER_MAX:
            raise LocalError("too many requests about the cache at once")
        if isinstance(request, Unpin) and request.all_users and not is_admin(connection.user):
            raise LocalError("only root may remove the pins of other users")
        cancel_on_disconnect(connection)
        limiter = self._verify_limiter if isinstance(request, Verify) else self._limiter
        access = ReadAccess(self._context, connection)
        self._requests[uid] += 1
        try:
            async with limiter.admit(uid):
                for path in request.paths or [b"/"]:
                    found = await self._apply(connection, request, path, access)
                    # After ``verify``, a corrupt file is already being fetched again.
                    if request.paths and not (found and isinstance(request, Verify)):
                        connection.send(*self._not_cached(path, connection.user, found=found))
        finally:
            self._requests[uid] -= 1

    async def _apply(
        self, connection: LocalConnection, request: AboutCache, path: bytes, access: ReadAccess
    ) -> bool:
        """Apply the request to every copy at or below a path; True if there was any."""
        user = connection.user
        trees = DirectoryCommand(self._context, connection, request, path, access)
        found = await trees.run()
        pages = trees.replicas()
        while (selected := await self._context.on_disk(next, pages, None)) is not None:
            named, page = selected
            found = found or bool(page)
            match request:
                case Ls():
                    connection.send(*await self._describe(page, with_users=user.uid == 0))
                case Rm(inodes=list(inodes)):
                    await self._context.on_disk(self._unlink_outdated, page, inodes, user)
                case Rm():
                    for entry in page:
                        for owner in self._owners(named, entry, trees.visible_to):
                            connection.send(await self._remove(entry, owner, request))
                case Pin():
                    denied = await access.denied([entry.replica.path for entry in page])
                    connection.send(*(Outcome(each, False, DENIED) for each in sorted(denied)))
                    page = [entry for entry in page if entry.replica.path not in denied]
                    connection.send(*await self._context.on_disk(self._pin, request, page, user))
                case Unpin():
                    connection.send(*await self._context.on_disk(self._pin, request, page, user))
                case Verify():
                    for entry in page:
                        connection.send(await self._verify(entry))
            await connection.drained()
        return found

    def _not_cached(self, path: bytes, user: User, *, found: bool) -> list[Outcome]:
        """Outcomes for the downloads that this user may see at a path, or else "not cached"."""
        below = path.rstrip(b"/") + b"/"
        fetched = [
            Outcome(fetching.version.path, False, FETCHED)
            for fetching in self._state.downloads()
            if (fetching.version.path == path or fetching.version.path.startswith(below))
            and (is_admin(user) or user.uid in self._transfers.uids(fetching.version.version_id))
        ]
        return fetched if found or fetched else [Outcome(path, False, "not cached")]

    # --- ls -------------------------------------------------------------------------------------

    async def _describe(self, page: list[Entry], *, with_users: bool) -> list[CachedFile]:
        version_ids = [entry.replica.version_id for entry in page]
        (holders, _), (in_use, names) = await asyncio.gather(
            self._context.pending.holders(version_ids),
            self._context.on_disk(self._use_and_pins, page),
        )
        users = await self._context.on_disk(self._cache.charged, version_ids) if with_users else {}
        now_s = time.time()
        return [
            CachedFile(
                path=entry.replica.path,
                version_id=entry.replica.version_id.hex(),
                size_bytes=entry.replica.stamp.size_bytes,
                age_s=round(max(now_s - entry.replica.created_s, 0.0), 3),
                idle_s=round(max(now_s - entry.replica.last_used_s, 0.0), 3),
                copies=entry.copies,
                pinned_by=[names[uid] for uid in entry.pinned_by],
                verified=entry.replica.trusted,
                in_use=entry.replica.version_id in in_use,
                replicas_elsewhere=None if holders is None else holders[number].count,
                cached_by=sorted(users.get(entry.replica.version_id, ()))[:USERS_MAX]
                if with_users
                else msgspec.UNSET,
            )
            for number, entry in enumerate(page)
        ]

    def _use_and_pins(self, page: list[Entry]) -> tuple[set[bytes], dict[int, str]]:
        """The files that are in use, and the names of the users who pinned any. Runs in a
        thread."""
        in_use = self._cache.in_use([entry.replica.version_id for entry in page])
        return in_use, _names_of_pins(page)

    # --- rm -------------------------------------------------------------------------------------

    def _owners(self, path: bytes, entry: Entry, user: User | None) -> Iterable[User | None]:
        """Whose links to remove: those of a named copy, or else the caller's (None: all users)."""
        return entry.links if self._cache.contains(path) else [user]

    def _unlink_outdated(self, page: list[Entry], inodes: list[int], user: User) -> None:
        """Runs in a thread."""
        wanted = {inode % 2**63 for inode in inodes}  # the index stores 63 bits
        for replica in (entry.replica for entry in page):
            if replica.stamp.inode in wanted and not self._cache.held(replica.version_id):
                self._cache.unlink_outdated(replica.version_id, user)

    async def _remove(self, entry: Entry, owner: User | None, request: Rm) -> Outcome:
        version_id, path = entry.replica.version_id, entry.replica.path
        if request.spare_held and self._cache.held(version_id):
            return Outcome(path, False, "a client holds it")
        expected = await self._context.on_disk(
            self._cache.removal, version_id, owner, request.force
        )
        goes = expected is Removal.GONE
        in_use = (
            await self._context.on_disk(self._cache.in_use, [version_id]) if goes else set[bytes]()
        )
        if self._state.fetching(version_id) is not None:
            return Outcome(path, False, FETCHED)
        if goes:
            self._context.submit(ReplicaDropped(version_id))
        removal = await self._context.on_disk(self._cache.remove, version_id, owner, request.force)
        if goes and removal in (Removal.UNLINKED, Removal.PINNED):  # linked or pinned meanwhile
            self._context.submit(ReplicasRecovered([version_id]))
        if removal is Removal.PINNED:
            names = await self._context.on_disk(_names_of_pins, [entry])
            who = owner.name if owner is not None else ", ".join(names.values())
            return Outcome(path, False, f"pinned by {who}: unpin it first, or use --force")
        return Outcome(path, True, IN_USE if in_use else "", entry.replica.stamp.size_bytes)

    # --- verify ---------------------------------------------------------------------------------

    async def _verify(self, entry: Entry) -> Outcome:
        """Hash one file. Only one runs at a time for all clients, as it occupies a thread for
        long."""
        path, stamp = entry.replica.path, entry.replica.stamp
        if not entry.replica.trusted:
            return Outcome(
                path, False, "unverified after a crash; it is hashed before its next use"
            )
        async with self._verifying:
            corrupt = await self._maintenance.verify(entry.replica.version_id)
        if corrupt is None:
            return Outcome(path, False, "not cached any more")
        if not corrupt:
            return Outcome(path, True, "", stamp.size_bytes, 0)
        count = ChunkLayout(stamp.size_bytes, entry.replica.chunk_size_bytes).chunk_count
        note = f"{len(corrupt)} of {count} chunks were corrupt and will be fetched again"
        return Outcome(path, False, note, stamp.size_bytes, len(corrupt))

    # --- pin, unpin -----------------------------------------------------------------------------

    def _pin(self, request: Pin | Unpin, page: list[Entry], user: User) -> list[Outcome]:
        """Runs in a thread."""
        outcomes = []
        limited = isinstance(request, Pin) and not is_admin(user)
        pinnable_bytes = self._cache.pinnable_bytes() if limited else math.inf
        for entry in page:
            version_id, path = entry.replica.version_id, entry.replica.path
            size_bytes = entry.replica.stamp.size_bytes
            if isinstance(request, Unpin):
                self._cache.unpin(version_id, None if request.all_users else user.uid)
                outcomes.append(Outcome(path, True, "", size_bytes))
            elif not entry.pinned_by and entry.replica.stored_bytes > pinnable_bytes:
                outcomes.append(Outcome(path, False, PINNED_ENOUGH))
            elif self._cache.pin(version_id, user.uid):
                pinnable_bytes -= 0 if entry.pinned_by else entry.replica.stored_bytes
                outcomes.append(Outcome(path, True, "", size_bytes))
            else:
                outcomes.append(Outcome(path, False, "not cached any more"))
        return outcomes


def _names_of_pins(page: Iterable[Entry]) -> dict[int, str]:
    """The names of the users who pinned any of these files, by uid."""
    return {uid: user_name(uid) for entry in page for uid in entry.pinned_by}


class _Limiter:
    """Limits the running requests per user and in total. The rest wait in FIFO order."""

    def __init__(self) -> None:
        self._of_all = asyncio.Semaphore(REQUESTS_MAX)
        # By uid. An entry lives while a request holds it or waits for it.
        self._of_user: WeakValueDictionary[int, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def admit(self, uid: int) -> AsyncIterator[None]:
        of_user = self._of_user.setdefault(uid, asyncio.Semaphore(REQUESTS_PER_USER_MAX))
        async with of_user, self._of_all:
            yield
