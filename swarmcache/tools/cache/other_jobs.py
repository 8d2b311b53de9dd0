"""Decides what ``rm`` leaves to the caller's other jobs.

Example: two tasks of a sweep have got ``/data``, and each ends with ``rm /data``. The first ``rm``
only ends the claim of its task. The second finds no other job, and removes the copy.

A running job has a copy if it has claimed it, holds it, or is just getting it. Only the jobs of the
caller's own user count: other users have links of their own.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Set
from functools import cached_property

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.store.index.rows import Replica
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.node.catalog import Selected
from swarmcache.store.stays import Stays, Waiver
from swarmcache.values.ids import CopyId


class OtherJobs:
    """The running jobs of a user, except that of one ``rm``. Methods block and raise LocalError."""

    def __init__(self, cache: Cache, user: User, caller: Job | None) -> None:
        self.user = user
        self._cache = cache
        self._caller = caller

    def end_claim_on_file(self, replica: Replica) -> None:
        if self._caller is not None:
            for disk in self._cache.trees.disks():
                disk.claims.release_of(self._caller, [replica.path])

    def end_claim_on_directory(self, selected: Selected) -> None:
        if self._caller is None:
            return
        disk = selected.directory.registry
        if selected.part:
            disk.release_part(selected.cached, selected.path, [self._caller])
        else:
            disk.claims.release_of(self._caller, selected.record.whole_claim_keys)

    def are_fetching(self, file: FileVersion) -> bool:
        """Whether one of the jobs waits for a download. Does not block."""
        jobs = [*self._cache.handouts.jobs_at(file.path), *self._holding(file.version_id)]
        return self._first(jobs) is not None

    def with_file(self, replica: Replica) -> Job | None:
        """One of the jobs that have the user's link to a replica, also as part of a directory."""
        # First, since a request makes its claim before it ends.
        jobs = self._cache.handouts.jobs_at(replica.path)
        for disk in self._cache.trees.disks():
            with disk.gate.visit():
                stays = Stays(disk, math.inf, self._is_ignored).why([replica.version_id])
            jobs |= _keeping(stays[replica.version_id])
            for cached in disk.holds.holders_of([replica.version_id]):
                jobs.update(self._holding(cached.directory_id))
        return self._first(jobs)

    def with_directory(self, selected: Selected, overlapping: Iterable[Selected]) -> Job | None:
        """One of the jobs that have a copy, or the selected part of it.

        The removal of a part also takes it from the ``overlapping`` copies, so their jobs count.
        """
        own = (other for other in overlapping if other.record.user == self.user)
        affected = own if selected.part else [selected]
        return self._first(job for each in affected for job in self._jobs_with(each))

    def _jobs_with(self, selected: Selected) -> set[Job]:
        disk, record = selected.directory.registry, selected.record
        jobs = self._cache.handouts.jobs_at(record.requested_path(selected.part))
        with disk.gate.visit():
            stays = Stays(disk, math.inf, self._waiver_for(selected)).why([record.directory_id])

        for version_id, path in dict(selected.cached.held_files).items():
            if selected.has_path(path):
                jobs.update(self._holding(version_id))
        return jobs | _keeping(stays[record.directory_id])

    def _holding(self, copy_id: CopyId) -> list[Job]:
        return [job for job in self._cache.hooks.holders.get(copy_id, ()) if job is not None]

    def _waiver_for(self, selected: Selected) -> Waiver:
        """Also ignore a job that has got only single files of the copy, outside the selection."""
        claims, record = selected.directory.registry.claims, selected.record

        def waiver(user: User, job: Job, key: bytes) -> bool:
            if self._is_ignored(user, job, key):
                return True
            if not selected.part or key != record.claim_key:
                return False
            keys = claims.keys_of(job).copy()
            has_whole = keys.issuperset(record.whole_claim_keys)
            return not (has_whole or any(map(selected.has_path, keys)))

        return waiver

    def _is_ignored(self, user: User, job: Job, key: bytes) -> bool:
        """Whether a claim does not count. One that rested counts again after its next ``get``."""
        if job == self._caller or job.uid != self.user.uid:
            return True
        disks = self._cache.trees.disks()
        return job in self._resting and not any(
            disk.claims.was_running_on(job.uid, key) for disk in disks
        )

    @cached_property
    def _resting(self) -> Set[Job]:
        """The user's jobs without a process. Searching for them once spares a search per file."""
        resting: set[Job] = set()
        for disk in self._cache.trees.disks():
            jobs = {job for job in disk.claims.jobs() if job.uid == self.user.uid}
            resting |= jobs - disk.claims.running_among(jobs)
        return resting

    def _first(self, jobs: Iterable[Job]) -> Job | None:
        others = (job for job in jobs if job.uid == self.user.uid and job != self._caller)
        return min(others, default=None)


def _keeping(stay: Stay) -> set[Job]:
    return {*stay.claimed_by, *stay.held_by}
