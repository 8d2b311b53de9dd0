"""Answers why a copy stays in the cache, for eviction, commands and messages alike."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Set
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from swarmcache.directories.records.record import Record
from swarmcache.directories.store.registry import Registry
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.store.index.rows import Entry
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
        """What keeps one user's link. Use and youth count, since they are known only per file."""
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
    """The reasons of one disk's copies. For one search or page, since it remembers some.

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

        stays = {}
        for key in copy_ids:
            pinned_by: Set[int] = frozenset()
            claimed_by: Set[Job] = frozenset()
            is_part, used_s = self._store.uses.held(key), 0.0
            if cached := disk.get(DirectoryId(key)):
                directory_id, used_s = cached.record.directory_id, cached.record.used_s
                pinned_by = self._directory_pins.get(directory_id, pinned_by)
                claimed_by = self._directory_claims.get(directory_id, claimed_by)
                is_part = directory_id in self._held_directories
            elif entry := entries.get(key):
                version_id = entry.replica.version_id
                used_s = max(entry.replica.last_used_s, self._store.uses.used_s(version_id))
                pinned_by = set(entry.pinned_by)
                claimed_by = (claimants[key] & running) | self._through_directories(key)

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

    def _claimants_of(self, entry: Entry) -> set[Job]:
        path = entry.replica.path
        return {job for user in entry.links for job in self._claimants(self._disk, user, path)}

    def _through_directories(self, version_id: CopyId) -> set[Job]:
        """The running jobs that have got a directory with this large file."""
        if version_id not in self._disk.holds.counts:
            return set()
        return {
            job
            for key, jobs in self._directory_claims.items()
            for disk in self._disk.holds.disks
            if (cached := disk.get(key)) and version_id in cached.kept
            for job in jobs
        }

    @cached_property
    def _directory_pins(self) -> dict[DirectoryId, set[int]]:
        return self._disk.protection.pins()

    @cached_property
    def _held_directories(self) -> set[DirectoryId]:
        return self._disk.protection.held()

    @cached_property
    def _directory_claims(self) -> dict[DirectoryId, set[Job]]:
        """The running jobs that have got each directory, or one whose links lead to it."""
        found: dict[DirectoryId, set[Job]] = {}
        for disk in {self._disk, *self._disk.holds.disks}:
            claimants = {
                cached: self._claimants(disk, cached.record.user, cached.record.claim_key)
                for cached in disk.all()
            }
            running = disk.claims.running_among(set().union(*claimants.values()))
            for cached, jobs in claimants.items():
                for covered in (cached, *disk.protection.linked(cached)) if jobs & running else ():
                    found.setdefault(covered.record.directory_id, set()).update(jobs & running)
        return found
