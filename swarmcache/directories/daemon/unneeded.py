"""Decides which entries of a directory a request leaves out of its copy.

A request leaves out the entries that it excludes, and the entries that exceed its quota.
Such an entry becomes a link to the original. All of a user's jobs share the copy.

Example: job A has cached all of ``/data``, and has mounted the copy over the original. Job B
requests ``/data`` without ``logs/``. A link from the copy's ``logs`` to ``/data/logs`` would lead
to itself in job A. So ``logs/`` stays in the copy, and B waits if A's request is still running.

Invariant: a request excludes no entry that another request has cached.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import stat
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.directories.logic.layout import is_unneeded
from swarmcache.directories.logic.revision import DirectoryQuota
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.source_waits import late
from swarmcache.engine.daemon.sources.examiner import SourceDirectory
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.directories import Open
from swarmcache.engine.wire.snapshot import is_safe_name
from swarmcache.errors import DiskFailed
from swarmcache.store.files.user_files import UserFiles
from swarmcache.system.clock import now_s
from swarmcache.values.globs import Globs, has_wildcard
from swarmcache.values.paths import overlap


class _Request(Struct, eq=False):
    """A running or waiting request for the copy of a directory."""

    uid: int
    root: bytes
    excluded: list[bytes]
    may_be_portion: bool
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def conflicts_with(self, other: _Request) -> bool:
        """Whether one of the two may exclude what the other caches."""
        if self.uid != other.uid:
            return False

        is_nested = overlap(self.root, other.root)
        if self.may_be_portion or other.may_be_portion:
            return is_nested
        if self.root == other.root:
            return self.excluded != other.excluded
        return is_nested and bool(self.excluded or other.excluded)


class Unneeded:
    """Runs conflicting requests one by one, so that each sees what the others have cached."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._requests: list[_Request] = []

    @asynccontextmanager
    async def left_out(
        self, opened: Open, user: User, directory: SourceDirectory
    ) -> AsyncIterator[SourceDirectory]:
        """Yield the directory with the globs that its scan may skip. Raises SwarmcacheError."""
        if opened.selection or not opened.copy:
            yield directory
            return

        request = _Request(
            user.uid, directory.source.root, opened.excluded, _may_be_portion(opened)
        )
        earlier = list(filter(request.conflicts_with, self._requests))
        self._requests.append(request)
        try:
            if earlier:
                await _wait_for(earlier, opened)

            globs = sorted({*opened.unneeded, *opened.excluded})
            if globs:
                globs = await self._context.on_directory(
                    user.uid, request.root, self._globs_without_copy, request.root, globs, user
                )
            source = dataclasses.replace(directory.source, unneeded=tuple(globs))
            yield replace(directory, source=source)
        finally:
            self._requests.remove(request)
            request.ended.set()

    async def quota_of(self, opened: Open, user: User, root: bytes) -> DirectoryQuota | None:
        """A request's quota, with the cached names that its copy must keep; None without a quota.

        Call it inside ``left_out``. Raises LocalError.
        """
        if opened.quota is None or opened.selection:
            return None

        block_bytes = self._context.cache.trees.block_bytes()
        if not _may_be_portion(opened):
            return DirectoryQuota(opened.quota, root, block_bytes)

        cached = await self._context.on_directory(user.uid, root, self._cached_names, root, user)
        return DirectoryQuota(opened.quota, root, block_bytes, cached)

    def _globs_without_copy(self, root: bytes, globs: list[bytes], user: User) -> list[bytes]:
        """The globs that match none of the user's copies below a source directory. Blocks."""
        cached: set[bytes] = set()
        for disk in self._context.cache.trees.disks():
            with suppress(DiskFailed), disk.visiting(user, "examine a copy") as files:
                cached |= _globs_with_copy(files, root, globs)
        return [glob for glob in globs if glob not in cached]

    def _cached_names(self, root: bytes, user: User) -> set[bytes]:
        """The names below a source directory of which the user has copies. Blocks."""
        names: set[bytes] = set()
        for disk in self._context.cache.trees.disks():
            with suppress(DiskFailed), disk.visiting(user, "examine a copy") as files:
                names.update(
                    path.removeprefix(root + b"/")
                    for path, is_directory in files.walk(root, descend=lambda _: True)
                    if is_directory or _is_cached(files, path)
                )
        return names


def _may_be_portion(opened: Open) -> bool:
    """Whether a request accepts a copy of just a part of a directory that does not fit."""
    return opened.quota is not None and opened.quota.portion_bytes > 0


async def _wait_for(earlier: list[_Request], opened: Open) -> None:
    """Wait until these requests have ended, and charge that time to ``opened``."""
    began_s = now_s()
    try:
        async with asyncio.timeout(opened.wait_s):
            for request in earlier:
                await request.ended.wait()
    except TimeoutError:
        raise late(opened.wait_s or 0.0, "another request for this directory") from None

    waited_s = now_s() - began_s
    opened.elapsed_s += waited_s
    if opened.wait_s is not None:
        opened.wait_s = max(0.0, opened.wait_s - waited_s)


def _globs_with_copy(files: UserFiles, root: bytes, globs: Collection[bytes]) -> set[bytes]:
    """The globs that match a cached entry below a source directory. Raises OSError."""
    # A glob that is a literal path takes one lookup. The others need a walk of the copy.
    paths = {glob for glob in globs if b"/" in glob and not has_wildcard(glob)}
    found = set()
    for path in paths:
        name = path.removeprefix(root + b"/")
        if is_safe_name(name) and _is_cached(files, os.path.join(root, name)):
            found.add(path)

    remaining = Globs(set(globs) - paths)
    if not remaining.globs:
        return found

    for path, _ in files.walk(root, descend=lambda _: True):
        name = path.removeprefix(root + b"/")
        if is_unneeded(remaining, root, name) and _is_cached(files, path):
            found |= {glob for glob in remaining.globs if Globs([glob]).match(root, name)}
            remaining = Globs(set(remaining.globs) - found)
    return found


def _is_cached(files: UserFiles, path: bytes) -> bool:
    """Whether there is anything at a path but a link to the original."""
    status = files.status(path)
    if status is None:
        return False
    return not stat.S_ISLNK(status.st_mode) or files.link_text(path) != path
