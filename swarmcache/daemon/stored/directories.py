"""``ls``, ``rm``, ``pin``, ``unpin`` and ``verify`` for cached directories.

This handles the copies and their small files. Their large files are replicas, which the handler of
these commands goes through afterwards; ``DirectoryCommand.replicas`` tells it which.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

from msgspec import UNSET, structs

from swarmcache.core.directories.snapshot import is_synthetic
from swarmcache.daemon.context import Context
from swarmcache.daemon.ipc import LocalConnection, is_admin
from swarmcache.daemon.read_access import DENIED, ReadAccess
from swarmcache.daemon.user_names import user_name
from swarmcache.disk import Entry
from swarmcache.protocol.local import AboutCache, CachedFile, Ls, Outcome, Pin, Rm, Unpin, Verify
from swarmcache.storage.directories.record import is_within
from swarmcache.storage.directory_catalog import Selected, SmallFiles, select

CORRUPT = "a file stored with it is corrupt or missing; the next get of the directory restores it"
CHANGED = "a file in it was changed or removed; the next get --extract unpacks it again"
PIN_LIMIT = "pins may take at most half of the cache"
_PAGE_MAX = 256


class DirectoryCommand:
    """One request for one path. Methods raise LocalError."""

    def __init__(
        self,
        context: Context,
        connection: LocalConnection,
        request: AboutCache,
        path: bytes,
        access: ReadAccess,
    ) -> None:
        self._context = context
        self._cache = context.cache
        self._connection = connection
        self._request = request
        self._path = path
        self._user = connection.user
        self._access = access
        self._denied = (request.denied or "") if isinstance(request, Rm) else ""
        # The user whose copies the request is about; None for all.
        self.visible_to = None if is_admin(self._user) and not self._denied else self._user
        self._selected: list[Selected] = []
        self._answered: set[bytes] = set()  # members that need no further reply
        self._outside: dict[bytes, bytes] = {}  # copies of members that the path does not cover
        self._pins: dict[bytes, set[int]] = {}  # of the members, through their copies
        self._in_use: set[bytes] = set()

    async def run(self) -> bool:
        """Reply for the copies; whether the path selects any."""
        if isinstance(self._request, Rm) and isinstance(self._request.inodes, list):
            unlink = self._cache.trees.unlink_outdated
            await self._context.on_disk(unlink, self._path, self._request.inodes, self._user)
            return False  # the copy itself stays
        await self._context.on_disk(self._select)
        for number, each in enumerate(self._selected):
            match self._request:
                case Ls():
                    await self._list(number, each, self._request)
                case Rm():
                    await self._remove(number, each, self._request)
                case Pin() | Unpin():
                    await self._pin(number, each, self._request)
                case Verify():
                    await self._verify(number, each)
        return bool(self._selected)

    def _select(self) -> None:
        in_use = self._cache.trees.disks()
        disks = [each for each in self._cache.all_directories if each.registry in in_use]
        selected = select(disks, self._path, self.visible_to, derived=bool(self._denied))
        self._selected = [
            each for each in selected if self._covers(each.path) or self._covers(each.record.source)
        ]
        for each in self._selected:
            for path, member in each.members().items():
                self._pins.setdefault(member.version_id, set()).update(each.record.pinned_by)
                if not (is_within(path, self._path) or is_within(member.copy, self._path)):
                    self._outside[member.version_id] = member.copy
        if isinstance(self._request, Ls | Rm):
            for directory in {each.directory for each in self._selected}:
                ids = [each.record.directory_id for each in self._selected]
                with directory.gate.visit():
                    self._in_use |= directory.registry.in_use(ids, to_evict=False)

    def _covers(self, source: bytes) -> bool:
        """Whether the request is about something that its path selects; see ``Rm.denied``."""
        return self._denied != "entry" or source == self._path

    def replicas(self) -> Iterator[tuple[bytes, list[Entry]]]:
        """Pages of the replicas that remain to be handled, each with the path that selects it."""
        for page in self._cache.entries(self._path, self.visible_to):
            yield self._path, [self._with_pins(each) for each in page if self._remains(each)]
        kept = self._cache.trees.holds.counts if isinstance(self._request, Rm) else ()
        for version_id, copy in self._outside.items():
            for page in (
                self._cache.entries(copy, self.visible_to) if version_id not in kept else ()
            ):
                found = [each for each in page if each.replica.version_id == version_id]
                yield copy, [self._with_pins(each) for each in found if self._remains(each)]

    def _remains(self, entry: Entry) -> bool:
        replica = entry.replica
        if not self._covers(replica.path):
            return False
        if is_synthetic(replica.path) and not entry.links:
            kept = replica.version_id in self._cache.trees.holds.counts
            return isinstance(self._request, Rm) and not (kept or self._selected)
        return replica.version_id not in self._answered

    def _with_pins(self, entry: Entry) -> Entry:
        pins = self._pins.get(entry.replica.version_id)
        if not (pins and isinstance(self._request, Ls)):
            return entry
        return replace(entry, pinned_by=tuple(sorted({*pins, *entry.pinned_by})))

    async def _pages(self, number: int, each: Selected) -> AsyncIterator[SmallFiles]:
        pages = each.pages(self._selected[:number])
        while (page := await self._context.on_disk(next, pages, None)) is not None:
            yield page
            await self._connection.drained()

    async def _reply_for_all(self, number: int, each: Selected, done: bool, note: str) -> None:
        """One outcome for each file, large ones included. Only the first has the note."""
        if note:
            self._connection.send(Outcome(each.path, done, note))
        async for page in self._pages(number, each):
            self._connection.send(*(Outcome(path, done, "", size) for path, size in page.files))
        members = [
            (path, member)
            for path, member in each.members().items()
            if member.version_id not in self._answered
        ]
        self._answered.update(member.version_id for _, member in members)
        for start in range(0, len(members), _PAGE_MAX):
            some = members[start : start + _PAGE_MAX]
            self._connection.send(*(Outcome(path, done, "", m.size_bytes) for path, m in some))
            await self._connection.drained()

    # --- ls -------------------------------------------------------------------------------------

    async def _list(self, number: int, each: Selected, request: Ls) -> None:
        record, now_s = each.record, time.time()
        directory_id = record.directory_id
        whole = CachedFile(
            path=record.root,
            version_id=directory_id.hex(),
            size_bytes=record.size_bytes,
            age_s=round(max(now_s - record.created_s, 0.0), 3),
            idle_s=round(max(now_s - (record.used_s or record.created_s), 0.0), 3),
            copies=[each.copy_path],
            pinned_by=await self._context.on_disk(lambda: list(map(user_name, record.pinned_by))),
            verified=record.complete,
            in_use=directory_id in self._in_use or each.directory.registry.is_held(each.cached),
            replicas_elsewhere=None,
            cached_by=[record.user.name] if self._user.uid == 0 else UNSET,
        )
        if request.directories is True and not each.part:
            self._answered.update(member.version_id for member in each.members().values())
            whole.files = record.files
            whole.replicas_elsewhere = await self._holders(record.snapshot_id)
            self._connection.send(whole)
            return
        async for page in self._pages(number, each):
            whole.replicas_elsewhere = await self._holders(page.pack_id) if page.files else None
            self._connection.send(*(_file(whole, page, *file) for file in page.files))

    async def _holders(self, version_id: bytes) -> int | None:
        if not version_id:
            return 0
        holders, _ = await self._context.pending.holders([version_id])
        return None if holders is None else holders[0].count

    # --- rm -------------------------------------------------------------------------------------

    async def _remove(self, number: int, each: Selected, request: Rm) -> None:
        record, refusal = each.record, ""
        if record.pinned_by and not request.force:
            names = await self._context.on_disk(lambda: ", ".join(map(user_name, record.pinned_by)))
            refusal = f"pinned by {names}: unpin it first, or use --force"
        elif each.cached.busy:
            refusal = "it is being fetched, and was left alone"
        elif request.spare_held and each.directory.registry.is_held(each.cached):
            refusal = "a client holds it"
        if refusal:
            await self._reply_for_all(number, each, False, refusal)
            return
        # The names are read first, since the snapshot is removed with the copy.
        async for page in self._pages(number, each):
            self._connection.send(*(Outcome(path, True, "", size) for path, size in page.files))
        if not await self._context.on_disk(each.remove):
            self._connection.send(Outcome(each.path, False, "it is being fetched again"))
        elif record.directory_id in self._in_use:
            self._connection.send(Outcome(each.path, True, "a process is still using it"))

    # --- pin, unpin -----------------------------------------------------------------------------

    async def _pin(self, number: int, each: Selected, request: Pin | Unpin) -> None:
        if isinstance(request, Pin) and await self._access.denied(each.sources):
            refusal = DENIED
        else:
            refusal = await self._context.on_disk(self._change_pins, each, request)
        note = refusal
        if each.part and not refusal:
            note = f"this applies to all of {os.fsdecode(each.record.root)!r}"
        await self._reply_for_all(number, each, not refusal, note)

    def _change_pins(self, each: Selected, request: Pin | Unpin) -> str:
        """Returns the reason for a refusal."""
        record, uid = each.record, self._user.uid
        if isinstance(request, Unpin):
            for member in each.members().values():
                self._cache.unpin(member.version_id, None if request.all_users else uid)
            each.set_pins(lambda pins: set() if request.all_users else pins - {uid})
            return ""
        limited = self.visible_to is not None and not record.pinned_by
        pinnable_bytes = self._cache.pinnable_bytes() if limited else math.inf
        if record.stored_bytes + record.large_bytes > pinnable_bytes:
            return PIN_LIMIT
        return "" if each.set_pins(lambda pins: pins | {uid}) else "not cached any more"

    # --- verify ---------------------------------------------------------------------------------

    async def _verify(self, number: int, each: Selected) -> None:
        if not (each.record.digest or each.record.complete):
            self._connection.send(Outcome(each.path, True, "it has no checksums to compare with"))
            return
        context = self._context
        async for page in self._pages(number, each):
            if page.files:
                intact = await context.loop.run_in_executor(
                    context.threads.digest, each.verify, page
                )
                note = "" if intact else CORRUPT if each.record.digest else CHANGED
                self._connection.send(
                    *(
                        Outcome(path, intact, note, size, int(not intact))
                        for path, size in page.files
                    )
                )


def _file(whole: CachedFile, page: SmallFiles, path: bytes, size_bytes: int) -> CachedFile:
    copies = [whole.copies[0] + path[len(whole.path) :]]
    changes = {"path": path, "version_id": page.file_id(path).hex(), "size_bytes": size_bytes}
    return structs.replace(whole, copies=copies, **changes)
