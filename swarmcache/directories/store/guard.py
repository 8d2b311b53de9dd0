"""Tells eviction which claimed copies must stay, because no link may take their place."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

from swarmcache.directories.records.claims import has_original
from swarmcache.directories.store.registry import Registry
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Asker, Job
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.locations import BUCKETS_ROOT


class Guard:
    """The copies that jobs with a process keep. For one search, since it remembers those jobs.

    ``asker``: the job that needs the room, whose own claims do not count. But it gives up a copy
    without an original only for another such copy.
    """

    def __init__(self, disk: Registry, asker: Asker | None = None) -> None:
        self._disk = disk
        self._asker = asker
        self._has_process: Callable[[Job], bool] = cache(disk.replicas.hooks.has_process)
        self.keepers: set[Job] = set()  # the jobs with a claim on a copy that it was asked about

    def keeps_directory(self, directory_id: DirectoryId) -> bool:
        cached = self._disk.get(directory_id)
        return cached is not None and self._keeps(cached.record.user, cached.record.root)

    def kept_replicas(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """Those of a page of replicas that must stay. Raises LocalError."""
        if not self._disk.claims.has_any_at(BUCKETS_ROOT, keeping=True):
            return set()

        index = self._disk.replicas.index
        return {
            version_id
            for version_id, replica in index.find_all(version_ids).items()
            if not has_original(replica.path)
            if any(self._keeps(user, replica.path) for user in index.links(version_id))
        }

    def _keeps(self, user: User, path: bytes) -> bool:
        jobs = self._disk.claims.keepers_of(user, path)
        self.keepers |= jobs
        if self._asker and (self._asker.has_no_fallback or has_original(path)):
            jobs.discard(self._asker.job)
        return any(map(self._has_process, jobs))
