"""Answers why a copy stays in the cache, for eviction, commands and messages alike.

Example: Ann's job has got a file, and Bob's request needs its room. The evictor asks ``Stays.why``,
and gets ``Reason.CLAIMED`` with Ann's job. Bob's refusal and ``ls`` then give the same reason.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Set
from enum import IntEnum
from typing import NamedTuple

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.store.directories.protection import Protection
from swarmcache.store.directories.registry import Registry
from swarmcache.store.index.rows import ListedReplica
from swarmcache.store.records.record import CachedDirectory, Record
from swarmcache.values.ids import CopyId, DirectoryId, as_version_ids
from swarmcache.values.usage import Use

# Whether the claim of a user's job on a key gives way.
Waiver = Callable[[User, Job, bytes], bool]


def no_waiver(user: User, job: Job, key: bytes) -> bool:
    return False


class Reason(IntEnum):
    """What keeps a copy. If several reasons apply, the highest is reported."""

    NONE = 0
    PART = 1  # of a directory, or of a request that is under way
    YOUNG = 2
    IN_USE = 3
    HELD = 4
    CLAIMED = 5
    PINNED = 6


USES = {
    Reason.NONE: Use.IDLE,
    Reason.PART: Use.IN_USE,
    Reason.YOUNG: Use.YOUNG,
    Reason.IN_USE: Use.IN_USE,
    Reason.HELD: Use.HELD,
    Reason.CLAIMED: Use.CLAIMED,
    Reason.PINNED: Use.PINNED,
}


class Stay(NamedTuple):
    """All that keeps one copy. ``pinned_by`` has uids, and ``claimed_by`` running jobs."""

    reasons: Set[Reason] = frozenset()
    pinned_by: Set[int] = frozenset()
    held_by: Set[Job] = frozenset()
    claimed_by: Set[Job] = frozenset()

    @property
    def reason(self) -> Reason:
        return max(self.reasons, default=Reason.NONE)

    def allows_removal(self, *, force: bool = False) -> bool:
        """``force`` overrides pins and claims."""
        return self.reasons <= ({Reason.PINNED, Reason.CLAIMED} if force else set())

    def of(self, uid: int) -> Stay:
        """What keeps one user's link. Use and age count, since they are known only per file."""
        pinned_by = self.pinned_by & {uid}
        held_by = {job for job in self.held_by if job.uid == uid}
        claimed_by = {job for job in self.claimed_by if job.uid == uid}
        of_others = {
            Reason.PART: True,
            Reason.HELD: self.held_by and not held_by,
            Reason.CLAIMED: not claimed_by,
            Reason.PINNED: not pinned_by,
        }
        reasons = {reason for reason in self.reasons if not of_others.get(reason)}
        return Stay(reasons, pinned_by, held_by, claimed_by)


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

            held_by = set(self._store.hooks.holders.get(key, ()))
            applying = {
                Reason.PART: is_part,
                Reason.YOUNG: used_s > newest_s,
                Reason.IN_USE: key in in_use,
                Reason.HELD: held_by or (cached and is_part),
                Reason.CLAIMED: claimed_by,
                Reason.PINNED: pinned_by,
            }
            reasons = {reason for reason, applies in applying.items() if applies}
            stays[key] = Stay(reasons, pinned_by, set(filter(None, held_by)), claimed_by)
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
