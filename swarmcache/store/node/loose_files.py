"""Measures the *loose files*: what lies in the users' directories and is in no index or record.

These are the outputs of ``cf -d``, files that a job has written beside a single copy, and the
directories and aliases that lead to copies. No event tells of them, so this takes a walk. They are
only shown: an output may be a result's only copy, so nothing is charged or evicted for it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import DiskFailed
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.directories.editor import rescued_path
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.trash import TRASH_PREFIX
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.node.disk_set import DiskSet
from swarmcache.store.records.record import Scope
from swarmcache.store.room.space import allocated_bytes
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.locations import KILLED_PREFIX, OUTPUTS_DIRECTORY, VIEW_PREFIX
from swarmcache.values.paths import is_within
from swarmcache.values.usage import UsageByUser, Use

ENTRIES_PER_STEP = 256  # a few milliseconds
_OUTPUTS = b"/" + os.fsencode(OUTPUTS_DIRECTORY)
_COUNTED_TOPS = (TRASH_PREFIX, b"/" + VIEW_PREFIX, b"/" + KILLED_PREFIX)


def count_loose_files(disks: Sequence[Registry]) -> Iterator[None]:
    """Renew ``Registry.loose``. Each ``next`` counts some files. Raises LocalError."""
    for disk in disks:
        with suppress(DiskFailed):
            with disk.gate.visit():
                users = disk.replicas.tree.users()
            usage = UsageByUser()
            for user in users:
                yield from _Walk(disk, user, usage).steps()
            disk.loose = usage


def loose_state_of(disks: DiskSet) -> Hashable:
    """A value that changes when copies or jobs come or go, as loose files then mostly do.

    Raises LocalError.
    """

    def state(disk: CacheDir) -> Hashable:
        return disk.index.totals(), len(disk.registry.all()), disk.registry.claims.revision

    return tuple(disks.ask(state))


class _Walk:
    """One pass over a user's directory, with no descriptor held between two steps."""

    def __init__(self, disk: Registry, user: User, usage: UsageByUser) -> None:
        self._disk = disk
        self._user = user
        self._usage = usage

    def steps(self) -> Iterator[None]:
        files = self._disk.files(self._user, chmod=False)
        entries = files.walk(b"", self._may_be_loose)
        while True:
            with self._disk.gate.visit(), disk_errors("measure a user's files"), files:
                paths = [path for path, _ in islice(entries, ENTRIES_PER_STEP)]
                for path in filter(self._may_be_loose, paths):
                    self._count(files, path)
            if len(paths) < ENTRIES_PER_STEP:
                return
            yield

    def _may_be_loose(self, path: bytes) -> bool:
        """Whether a path is outside all cached directories, extractions, views and the trash."""
        if path.startswith(_COUNTED_TOPS):
            return False
        covering = self._disk.covering(self._user, path.removeprefix(rescued_path(b"")))
        return all(cached.record.scope is Scope.SELECTION for cached in covering)

    def _count(self, files: UserFiles, path: bytes) -> None:
        if any(cached.owns(path) for cached in self._disk.covering(self._user, path)):
            return
        status = files.status(path)
        if status is None or self._disk.editor.replica_at(path, status):
            return

        is_file = stat.S_ISREG(status.st_mode)
        use = Use.ADDED if is_file else Use.OVERHEAD
        use = Use.OUTPUTS if is_file and is_within(path, _OUTPUTS) else use
        link_count = max(status.st_nlink, 1) if is_file else 1
        self._usage[self._user.name, use] += allocated_bytes(status) // link_count
