"""Unfinished files for the commands that list and remove: downloads, and the chunks they left.

``engine/logic/node/cancellations.py`` decides who may end a download.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from typing import TypeVar

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.logic.groups import Group, PackGroup
from swarmcache.engine.wire.control import HeldReplica, ReplicaUser
from swarmcache.engine.wire.snapshot import is_of_a_directory
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import Forgotten
from swarmcache.store.downloads.partial_files import ListedPartial
from swarmcache.store.node.catalog import select
from swarmcache.system.clock import now_s
from swarmcache.values.ids import VersionId
from swarmcache.values.paths import is_within
from swarmcache.values.usage import Use

# How long a reply waits for the last I/O of ended downloads. A hung read frees its space later.
ENDING_MAX_S = 5.0
ENDING_POLL_S = 0.02

Matches = Callable[[bytes], bool]  # gets the path of a source

Result = TypeVar("Result")


class UnfinishedFiles:
    """The unfinished files as one request sees them. Methods raise LocalError.

    A ``user`` of None is an admin, who removes the files of all users.
    """

    def __init__(self, context: Context, transfers: FileTransfers, *, even_pinned: bool) -> None:
        self._context = context
        self._state = context.state
        self._transfers = transfers
        self._even_pinned = even_pinned
        self._listed: list[ListedPartial] | None = None
        self._disks = context.cache.disks.in_use

    async def listed_at(self, path: bytes, user: str | None) -> list[ListedPartial]:
        """The partial files at or below a path, sorted by path."""
        selected = self._select(path, user)
        partials = [] if selected is None else await self._partials_of(*selected)
        return sorted(partials, key=lambda partial: partial.version.path)

    async def remove_at(self, path: bytes, user: str | None) -> list[FileVersion]:
        """Remove the files at or below a path."""
        if (selected := self._select(path, user)) is None:
            return []
        owner, matches = selected
        return await self.remove(matches, owner)

    def _select(self, path: bytes, user: str | None) -> tuple[str | None, Matches] | None:
        """Whose files and which a path stands for. That of a copy stands only for its user's.

        None if the path is in another user's directory.
        """
        for disk in self._context.cache.disks.all:
            if (owner := disk.listing.owner_of(path)) is not None:
                if user not in (None, owner):
                    return None
                user = owner
            path = disk.listing.source_path(path)

        return user, lambda source: is_within(source, path)

    async def survey(self, matches: Matches, user: str | None) -> list[HeldReplica]:
        """The partial files that ``forget`` selects, apart from those of a matching directory."""
        partials = await self._partials_of(user, matches)
        is_by_itself = await self._outside_directories(matches, user)
        return [
            HeldReplica(
                file.version_id,
                file.path,
                file.size_bytes,
                max(time.time() - partial.written_s, 0.0),
                [ReplicaUser(partial.requester or "", Use.UNFINISHED)],
            )
            for partial in partials
            for file in filter(is_by_itself, self._files_of(partial.version, matches))
        ]

    async def forget(self, matches: Matches, user: str | None, unused_s: float | None) -> Forgotten:
        """``remove`` for ``forget``. Files in a matching directory are counted with that one."""
        removed = await self.remove(matches, user, unused_s)
        files = list(filter(await self._outside_directories(matches, user), removed))
        return Forgotten(len(files), sum(file.size_bytes for file in files), [])

    async def _outside_directories(
        self, matches: Matches, user: str | None
    ) -> Callable[[FileVersion], bool]:
        """The test for a file that is in none of the user's matching, unfinished directories."""
        copies = await self._context.on_disk(select, self._disks, b"/", None)
        records = [copy.record for copy in copies if user in (None, copy.record.user.name)]
        roots = [record.root for record in records if not record.complete and matches(record.root)]
        return lambda file: not any(is_within(file.path, root) for root in roots)

    async def remove(
        self, matches: Matches, user: str | None, unused_s: float | None = None
    ) -> list[FileVersion]:
        """Remove and return the matching files that no client waits for.

        ``unused_s``: spare running downloads, and chunks that were written within this time.
        """
        partials = await self._partials_of(user, matches)
        ended: dict[VersionId, list[FileVersion]] = {}
        if unused_s:
            partials = [each for each in partials if each.written_s <= time.time() - unused_s]
        else:
            ended = await self._end_downloads(matches, user)

        left = {each.version.version_id: each.version for each in partials}
        await self._await_last_io([*ended, *left])

        removed = {file.version_id: file for files in ended.values() for file in files}
        for version_id, version in left.items():
            if await self._remove_chunks(version_id):
                removed[version_id] = version
        await self._remove_snapshots(matches, user)
        return list(removed.values())

    async def _remove_snapshots(self, matches: Matches, user: str | None) -> None:
        """Remove the partial snapshots that a killed daemon has left. They are no user's files."""
        for each in self._listed or ():
            is_snapshot = is_of_a_directory(each.version)
            if is_snapshot and user in (None, each.requester) and matches(each.version.path):
                await self._remove_chunks(each.version.version_id)

    async def _partials_of(self, user: str | None, matches: Matches) -> list[ListedPartial]:
        if self._listed is None:
            by_disk = await self._on_each_disk(lambda disk: disk.partials.listed())
            self._listed = [partial for partials in by_disk for partial in partials]
        own = [each for each in self._listed if user in (None, each.requester)]
        return [each for each in own if self._files_of(each.version, matches)]

    async def _end_downloads(
        self, matches: Matches, user: str | None
    ) -> dict[VersionId, list[FileVersion]]:
        """Take back the user's references. Returns the matching files of each such download."""
        ended = {}
        # Groups come last, because their end starts the single downloads that they block.
        versions = [fetching.version for fetching in self._state.downloads()]
        for version in sorted(versions, key=lambda each: isinstance(each, Group)):
            files = self._files_of(version, matches)
            if not files or await self._is_kept_by_pin(version.version_id):
                continue

            fetching = self._state.fetching(version.version_id)
            if fetching is not None and self._state.cancellations.may_remove(fetching, user):
                self._transfers.remove(version.version_id, user)
                ended[version.version_id] = files
        return ended

    def _files_of(self, version: FileVersion, matches: Matches) -> list[FileVersion]:
        """The matching files that a download has yet to bring. Packs end with their request."""
        if isinstance(version, Group):
            group_of = self._state.batched_files.groups.group_of
            files = [file for file in version.members if group_of(file.version_id)]
        elif isinstance(version, PackGroup) or is_of_a_directory(version):
            files = []
        else:
            files = [version]
        return [file for file in files if matches(file.path)]

    async def _await_last_io(self, version_ids: Collection[VersionId]) -> None:
        end_s = now_s() + ENDING_MAX_S
        while any(map(self._transfers.is_ending, version_ids)):
            if now_s() >= end_s:
                return
            await asyncio.sleep(ENDING_POLL_S)

    async def _remove_chunks(self, version_id: VersionId) -> bool:
        is_wanted = self._state.fetching(version_id) is not None
        if is_wanted or await self._is_kept_by_pin(version_id):
            return False
        return any(await self._on_each_disk(lambda it: it.partials.remove_if_closed(version_id)))

    async def _is_kept_by_pin(self, version_id: VersionId) -> bool:
        """Whether a pin keeps a file, as one may keep a corrupt copy during its repair."""
        if self._even_pinned:
            return False
        return any(await self._on_each_disk(lambda disk: disk.index.pinned_by(version_id)))

    async def _on_each_disk(self, call: Callable[[CacheDir], Result]) -> list[Result]:
        def visit_all() -> list[Result]:
            results = []
            for disk in self._disks:
                with disk.gate.visit():
                    results.append(call(disk))
            return results

        return await self._context.on_disk(visit_all)
