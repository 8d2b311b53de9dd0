"""Which running jobs have been given which paths of the cache.

A job that gets a path has a *claim* on it, and on all below it, until the job ends. A claim
either keeps the copy, or has links take its place (``directories/store/``). Paths are
those of the sources.

Invariant: a table has at most ``CLAIMS_PER_USER_MAX`` claims of one user's jobs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from swarmcache.values.paths import is_within, parent_of, with_ancestors

# At about 200 bytes each. A directory, or a list of 1,000 files or more, is a single claim.
CLAIMS_PER_USER_MAX = 1 << 18
_DROPPED_AT_ONCE = 1 / 8  # of a job's claims, so that its further ones seldom cause a clean-up


class Job(NamedTuple):
    """A scheduler's job, or else the processes of a session."""

    uid: int
    scheduler_id: str = ""
    session: int = 0


class Asker(NamedTuple):
    """A job that needs room. ``has_no_fallback``: for something without an original."""

    job: Job
    has_no_fallback: bool


class PathSet:
    """Paths in the order of their addition, each of which stands for all below it too."""

    def __init__(self) -> None:
        self._paths: dict[bytes, None] = {}
        self._below: Counter[bytes] = Counter()  # how many of the paths lie below each directory

    def __len__(self) -> int:
        return len(self._paths)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._paths)

    def __contains__(self, path: bytes) -> bool:
        return path in self._paths

    def add(self, path: bytes) -> bool:
        """Add a path, or make it the newest. Returns whether it is new."""
        is_new = self._paths.pop(path, True) is not None
        self._paths[path] = None
        if is_new:
            self._below.update(_directories_above(path))
        return is_new

    def remove(self, path: bytes) -> None:
        del self._paths[path]
        for directory in _directories_above(path):
            self._below[directory] -= 1
            if not self._below[directory]:
                del self._below[directory]

    def covers(self, path: bytes) -> bool:
        """Whether one of the paths is this one, or lies above it."""
        return path in self._paths or any(map(self._paths.__contains__, _directories_above(path)))

    def overlaps(self, path: bytes) -> bool:
        """Whether one of the paths is at, above or below this one."""
        return path in self._below or self.covers(path)

    def within(self, top: bytes) -> list[bytes]:
        """The paths at or below a directory."""
        if top not in self._below:
            return [top] if top in self._paths else []
        return [path for path in self._paths if is_within(path, top)]


def _directories_above(path: bytes) -> list[bytes]:
    """The directories above a path, of which the root is ``b""``."""
    return [*with_ancestors(parent_of(path)), b""] if path else []


class ClaimTable:
    """The claims of one kind on one disk."""

    def __init__(self) -> None:
        self._by_user: dict[int, dict[Job, PathSet]] = {}

    def __iter__(self) -> Iterator[tuple[Job, PathSet]]:
        for jobs in self._by_user.values():
            yield from jobs.items()

    def add(self, job: Job, paths: Iterable[bytes]) -> list[bytes]:
        """Record that a job has got these paths, and return those that are new to it."""
        claimed = self._by_user.setdefault(job.uid, {}).setdefault(job, PathSet())
        return [path for path in paths if claimed.add(path)]

    def trim(self, uid: int) -> bool:
        """Drop the oldest claims of a user's largest jobs to keep the limit; True if any went."""
        jobs = self._by_user.get(uid, {}).values()
        has_dropped = False
        while sum(map(len, jobs)) > CLAIMS_PER_USER_MAX:
            largest = max(jobs, key=len)
            for path in list(islice(largest, int(len(largest) * _DROPPED_AT_ONCE) + 1)):
                largest.remove(path)
            has_dropped = True
        return has_dropped

    def end(self, job: Job) -> bool:
        """Drop the claims of a job. Returns whether it had any."""
        jobs = self._by_user.get(job.uid, {})
        had_claims = jobs.pop(job, None) is not None
        if not jobs:
            self._by_user.pop(job.uid, None)
        return had_claims

    def covers(self, uid: int, path: bytes) -> bool:
        """Whether a job of this user has been given a path, or a directory above it."""
        return any(claimed.covers(path) for claimed in self._by_user.get(uid, {}).values())

    def has(self, uid: int, path: bytes) -> bool:
        """Whether a job of this user has been given this very path."""
        return any(path in claimed for claimed in self._by_user.get(uid, {}).values())

    def jobs_over(self, uid: int, path: bytes) -> set[Job]:
        """The user's jobs that have a claim at or above a path."""
        return {job for job, claimed in self._by_user.get(uid, {}).items() if claimed.covers(path)}

    def jobs_at(self, uid: int, path: bytes) -> set[Job]:
        """The user's jobs that have a claim at, above or below a path."""
        jobs = self._by_user.get(uid, {})
        return {job for job, claimed in jobs.items() if claimed.overlaps(path)}

    def within(self, uid: int, top: bytes) -> set[bytes]:
        """The paths of a user's claims at or below a directory."""
        jobs = self._by_user.get(uid, {})
        return {path for claimed in jobs.values() for path in claimed.within(top)}
