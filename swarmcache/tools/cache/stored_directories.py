"""Cached directories, their parts and extractions as ``Stored`` objects."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from swarmcache.directories.records.record import Scope
from swarmcache.directories.store.catalog import Selected, SmallFiles
from swarmcache.directories.store.mounted import MountedCopy
from swarmcache.directories.store.scrub import Verdict
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.store.eviction.postponed import postpone_removal
from swarmcache.engine.wire.local import CachedFile, Outcome
from swarmcache.tools.cache.stored import POSTPONED, Outcomes, pinned_by, user_names
from swarmcache.values.ids import VersionId
from swarmcache.values.units import rounded_size

CORRUPT = "it is corrupt or missing; the next get of its directory restores it"
CHANGED = "a file in it was changed or removed; the next get --extract unpacks it again"
REPLACED = "not verified, since a later request has replaced it; get its directory to renew it"
_PAGE_MAX = 256


@dataclass(frozen=True)
class StoredDirectory:
    """One selected directory for ``ls``, ``rm``, ``pin`` or ``verify``; also a ``Page`` of one.

    ``earlier``: the directories that the request has handled already, whose files are not repeated.
    ``answered``: the ids of the large files that have had a reply; the rest follow as single files.
    ``mounted``: the copies that jobs have mounted, whose removal has to wait.
    """

    context: Context
    selected: Selected
    earlier: Sequence[Selected]
    answered: set[VersionId]
    pinned_by: Sequence[int]
    in_use: bool
    mounted: Sequence[MountedCopy]

    @property
    def items(self) -> Sequence[StoredDirectory]:
        return [self]

    @property
    def sources(self) -> Sequence[bytes]:
        return self.selected.sources

    def is_being_fetched(self) -> bool:
        return self.selected.cached.busy

    def is_held(self) -> bool:
        return self.selected.directory.registry.is_held(self.selected.cached)

    def unpinned_bytes(self) -> int:
        return self.selected.unpinned_bytes()

    def pin(self, uid: int) -> bool:
        return self.selected.set_pins(lambda pins: pins | {uid})

    def unpin(self, uid: int | None) -> None:
        for large in self.selected.large_files().values():
            self.context.cache.unpin(large.version_id, uid)
        self.selected.set_pins(lambda pins: set() if uid is None else pins - {uid})

    async def outcomes(self, refusal: str = "") -> Outcomes:
        """Yield success or failure for each file.

        A refusal, or a selection of just a part, is explained once in an outcome before those.
        """
        selected, done = self.selected, not refusal
        if refusal or selected.part:
            note = refusal or f"this applies to all of {os.fsdecode(selected.record.root)!r}"
            yield [Outcome(selected.path, done, note)]
        async for page in self._small_files():
            yield [Outcome(path, done, "", size_bytes) for path, size_bytes in page.files]

        large_files = await self.context.on_disk(selected.large_files)
        large = {
            file.version_id: Outcome(path, done, "", file.size_bytes)
            for path, file in large_files.items()
            if file.version_id not in self.answered
        }
        self.answered.update(large)
        outcomes = list(large.values())
        for start in range(0, len(outcomes), _PAGE_MAX):
            yield outcomes[start : start + _PAGE_MAX]

    async def _small_files(self) -> AsyncIterator[SmallFiles]:
        pages = self.selected.pages(self.earlier)
        while (page := await self.context.on_disk(next, pages, None)) is not None:
            if self.selected.record.scope is Scope.EXTRACTION:  # one line stands for all of it
                yield replace(page, files=[(self.selected.path, size) for _, size in page.files])
            elif page.files:
                yield page

    async def remove(self, *, even_pinned: bool) -> Outcomes:
        if self.pinned_by and not even_pinned:
            names = await self.context.on_disk(user_names, self.pinned_by)
            async for outcomes in self.outcomes(pinned_by(names)):
                yield outcomes
            return
        # The names are read first, since the snapshot is removed with the copy.
        async for page in self._small_files():
            yield [Outcome(path, True, "", size_bytes) for path, size_bytes in page.files]

        copy = MountedCopy(self.selected.directory.registry, self.selected.cached)
        if copy in self.mounted:
            postpone_removal(copy, parts=[self.selected.part])
            yield [Outcome(self.selected.path, True, POSTPONED)]
            return

        in_use = self.in_use or self.is_held()
        if not await self.context.on_disk(self.selected.remove):
            yield [Outcome(self.selected.path, False, "it is being fetched again")]
        elif in_use:
            yield [
                Outcome(self.selected.path, True, "removed, although a process is still using it")
            ]

    async def verify(self) -> Outcomes:
        context, record = self.context, self.selected.record
        if not (record.digest or record.complete):
            yield [Outcome(self.selected.path, True, "it has no checksums to compare with")]
            return
        async for page in self._small_files():
            verdicts = await context.loop.run_in_executor(
                context.threads.digest, self.selected.verify, page
            )
            yield [self._outcome(path, size, verdicts.get(path)) for path, size in page.files]

    def _outcome(self, path: bytes, size_bytes: int, verdict: Verdict | None) -> Outcome:
        """What ``verify`` says of a small file."""
        if verdict is Verdict.REPLACED:
            return Outcome(path, True, REPLACED)
        if verdict is Verdict.CORRUPT:
            note = CORRUPT if self.selected.record.digest else CHANGED
            return Outcome(path, False, note, size_bytes, 1)
        return Outcome(path, True, "", size_bytes, 0)

    async def describe(
        self, *, with_users: bool, whole: bool
    ) -> AsyncIterator[Sequence[CachedFile | Outcome]]:
        """Yield the lines of ``ls``: one for a ``whole`` directory, or else one per small file."""
        selected, record, now_s = self.selected, self.selected.record, time.time()
        line = CachedFile(
            path=record.source or record.root,
            version_id=record.directory_id.hex(),
            size_bytes=record.size_bytes,
            age_s=round(max(now_s - record.created_s, 0.0), 3),
            idle_s=round(max(now_s - (record.used_s or record.created_s), 0.0), 3),
            copies=[selected.copy_path],
            pinned_by=await self.context.on_disk(user_names, self.pinned_by),
            verified=record.complete,
            in_use=self.in_use or self.is_held(),
            replicas_elsewhere=None,
            cached_by=[record.user.name] if with_users else None,
            unpacked=record.scope is Scope.EXTRACTION,
            outdated=record.outdated,
        )
        if whole and not selected.part:
            large_files = await self.context.on_disk(selected.large_files)
            self.answered.update(each.version_id for each in large_files.values())
            line.files = record.files
            line.replicas_elsewhere = await self._holders(record.snapshot_id)
            yield [line]
            if not record.is_finished:
                note = "its copy is unfinished, so some of the listed files may be missing"
                yield [Outcome(selected.path, True, note)]
            return
        async for page in self._small_files():
            line.replicas_elsewhere = await self._holders(page.pack_id)
            yield [_file(line, page, *file) for file in page.files]

        if not selected.part and (unlisted_bytes := selected.unlisted_bytes()) > 0:
            note = f"an unfinished directory takes up to {rounded_size(unlisted_bytes)}"
            note += " ('swarmcache rm' frees it)"
            yield [Outcome(selected.path, True, note, unlisted_bytes)]

    async def _holders(self, version_id: VersionId) -> int | None:
        """How many other nodes have a snapshot or pack; None if the tracker is unavailable."""
        if not version_id:
            return 0
        holders, _ = await self.context.pending.holders([version_id])
        return None if holders is None else holders[0].count


def _file(whole: CachedFile, page: SmallFiles, path: bytes, size_bytes: int) -> CachedFile:
    """Derive the ``ls`` line of one small file from the line of its ``whole`` directory."""
    copies = [whole.copies[0] + path[len(whole.path) :]]
    changes = {"path": path, "version_id": page.file_id(path).hex(), "size_bytes": size_bytes}
    return structs.replace(whole, copies=copies, **changes)
