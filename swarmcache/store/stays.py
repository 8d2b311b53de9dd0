"""Gathers the pins, claims, holds and ages of a disk's copies, and asks ``why_it_stays``.

Example: Ann's job has got a file, and Bob's request needs its room. The evictor asks ``Stays.why``,
and gets ``Use.CLAIMED`` with Ann's job. Bob's refusal and ``ls`` then give the same reason.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Sequence, Set
from functools import cache

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.store.directories.protection import Protection
from swarmcache.store.directories.registry import Registry
from swarmcache.store.index.rows import ListedReplica, Occupant
from swarmcache.store.logic.reasons import Stay, why_it_stays
from swarmcache.store.records.record import CachedDirectory, Record
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, DirectoryId, as_version_ids

# Whether the claim of a user's job on a key gives way.
Waiver = Callable[[User, Job, bytes], bool]


def no_waiver(user: User, job: Job, key: bytes) -> bool:
    return False


class Stays:
    """The reasons of one disk's copies. The cost depends only on the copies that are asked for.

    A copy that was used after ``newest_s`` is young.
    """

    def __init__(self, disk: Registry, newest_s: float, waiver: Waiver = no_waiver) -> None:
        self._disk = disk
        self._store = disk.replicas
        self._newest_s = newest_s
        self._waiver = waiver

    def why(
        self, copy_ids: Collection[CopyId], in_use: Container[CopyId] = ()
    ) -> dict[CopyId, Stay]:
        """Why each of these replicas and directories stays. Slow. Raises LocalError.

        ``in_use``: those that a process uses. The caller finds them, since the test of eviction
        blocks a job's open, and that of a listing must not.
        """
        disk, newest_s = self._disk, self._newest_s
        entries = self._store.index.entries_of(as_version_ids(copy_ids))
        claimants = {key: self._claimants_of(entry) for key, entry in entries.items()}
        running = disk.claims.running_among(set().union(*claimants.values()))

        directories = {key: it for key in copy_ids if (it := disk.get(DirectoryId(key)))}
        pins = disk.protection.pins(directories.values())
        held = disk.protection.held(directories.values())
        holders = {key: disk.holds.holders_of([key]) for key in as_version_ids(entries)}
        claims = self._claims(set(directories.values()).union(*holders.values()))

        stays = {}
        for key in copy_ids:
            pinned_by: Set[int] = frozenset()
            claimed_by: Set[Job] = frozenset()
            is_part, used_s = self._store.uses.held(key), 0.0
            if cached := directories.get(key):
                directory_id, used_s = cached.directory_id, cached.record.used_s
                pinned_by = pins.get(directory_id, pinned_by)
                claimed_by = claims.get(directory_id, claimed_by)
                is_part = directory_id in held
            elif entry := entries.get(key):
                version_id = entry.replica.version_id
                used_s = max(entry.replica.last_used_s, self._store.uses.used_s(version_id))
                pinned_by = set(entry.pinned_by)
                through = (claims.get(it.directory_id, ()) for it in holders[version_id])
                claimed_by = (claimants[key] & running).union(*through)

            stays[key] = why_it_stays(
                pinned_by=pinned_by,
                claimed_by=claimed_by,
                holders=set(self._store.hooks.holders.get(key, ())),
                is_directory=cached is not None,
                is_in_use=key in in_use,
                is_young=used_s > newest_s,
                is_part=is_part,
            )
        return stays

    def why_of_rows(
        self, rows: Sequence[Occupant], in_use: Container[CopyId], held: Container[CopyId]
    ) -> list[Stay]:
        """``why`` for a page of the index, ten times as fast. Slow. Raises LocalError.

        Most rows have all the facts, apart from the jobs behind a claim. Only the rest are looked
        up: those that are pinned or ``held``, or are claimed and have several users. So the caller
        adds what keeps a large file's directories.
        """
        unclear = (
            row.version_id
            for row in rows
            if row.is_pinned or row.version_id in held or (row.is_marked and len(row.users) > 1)
        )
        looked_up: dict[CopyId, Stay] = {}
        for batch in batches(unclear, FILES_MAX):
            looked_up |= self.why(batch, in_use)

        stays = []
        for row in rows:
            key = row.version_id
            is_young = max(row.last_used_s, self._store.uses.used_s(key)) > self._newest_s
            stays.append(looked_up.get(key) or _of_row(row.is_marked, key in in_use, is_young))
        return stays

    def is_claimed(self, record: Record) -> bool:
        """Whether a running job has got this very directory. A quick last check after ``why``."""
        jobs = self._claimants(self._disk, record.user, record.claim_key)
        return bool(self._disk.claims.running_among(jobs))

    def _claimants(self, disk: Registry, user: User, key: bytes) -> set[Job]:
        jobs = disk.claims.jobs_on([user.uid], key)
        return {job for job in jobs if not self._waiver(user, job, key)}

    def _claimants_of(self, entry: ListedReplica) -> set[Job]:
        path = entry.replica.path
        return {job for user in entry.links for job in self._claimants(self._disk, user, path)}

    def _claims(self, asked: Collection[CachedDirectory]) -> dict[DirectoryId, set[Job]]:
        """The running jobs that have got each of these directories, or one that links to it."""
        disks = {disk.protection: disk for disk in (self._disk, *self._disk.holds.disks)}

        def claims(protection: Protection, cached: CachedDirectory) -> list[tuple[Registry, Job]]:
            disk, record = disks.get(protection, self._disk), cached.record
            return [(disk, job) for job in self._claimants(disk, record.user, record.claim_key)]

        found = self._disk.protection.keepers(asked, claims)
        every = set().union(*found.values())
        running = {  # all at once, since a job that has ended takes a scan of the processes
            (disk, job)
            for disk in {disk for disk, _ in every}
            for job in disk.claims.running_among({job for its, job in every if its is disk})
        }
        return {key: {job for _, job in pairs & running} for key, pairs in found.items()}


@cache  # there are eight answers for a million rows
def _of_row(is_marked: bool, is_in_use: bool, is_young: bool) -> Stay:
    return why_it_stays(is_marked=is_marked, is_in_use=is_in_use, is_young=is_young)
