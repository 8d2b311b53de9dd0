"""Which jobs have got which copies.

A job that gets a copy has a *claim* on it. The claim keeps the copy while the job has a process on
the node, and otherwise *rests*. Its *key* is the path of the source (``Record.claim_key`` for a
directory), so it passes to each new version.

Invariant: the two directions of the table agree, and only a resting job loses claims to the limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Set
from typing import NamedTuple

# At about 300 bytes each. A directory, or a list of 1,000 files or more, is a single claim.
CLAIMS_MAX = 1 << 18

# A process group or the path of a cgroup. The user's processes in it belong to a job.
Anchor = int | str


class Job(NamedTuple):
    """A scheduler's job, or else the processes of a session."""

    uid: int
    scheduler_id: str = ""
    session: int = 0

    def __str__(self) -> str:
        return f"job {self.scheduler_id}" if self.scheduler_id else f"session {self.session}"


class Asker(NamedTuple):
    """A job that needs room. ``has_no_fallback``: for something without an original."""

    job: Job
    has_no_fallback: bool


class ClaimTable:
    """The claims on one disk.

    ``changed``: the keys whose claims may have begun or ceased to count. The caller empties it.
    ``revision`` grows whenever a claim begins or ceases to count.
    """

    def __init__(self) -> None:
        self.keys: dict[Job, set[bytes]] = {}
        self.anchors: dict[Job, set[Anchor]] = {}
        self.running: set[Job] = set()
        self.changed: set[bytes] = set()
        self.revision = 0
        self._jobs: dict[bytes, list[Job]] = {}  # by key
        self._counts: Counter[int] = Counter()  # by uid

    def add(self, job: Job, keys: Collection[bytes], anchors: Iterable[Anchor]) -> list[bytes]:
        """Record that a job, which therefore runs, has got these copies. Returns the new keys."""
        claimed = self.keys.setdefault(job, set())
        self.anchors.setdefault(job, set()).update(anchors)
        self.note_running([job], {job})

        new_keys = [key for key in dict.fromkeys(keys) if key not in claimed]
        for key in new_keys:
            self._jobs.setdefault(key, []).append(job)
        claimed.update(new_keys)
        self._counts[job.uid] += len(new_keys)
        self.revision += bool(new_keys)
        self.changed.update(keys)  # a known key may have a new version
        return new_keys

    def trim(self, uid: int) -> bool:
        """End a user's oldest resting jobs until the user is within the limit; True if any went."""
        has_ended = False
        for job in list(self.keys) if self._counts[uid] > CLAIMS_MAX else ():
            if job.uid == uid and job not in self.running and self._counts[uid] > CLAIMS_MAX:
                has_ended |= self.end(job)
        return has_ended

    def note_running(self, examined: Iterable[Job], running: Collection[Job]) -> None:
        """Record which of the examined jobs have a process."""
        for job in examined:
            if job in self.keys and (job in running) != (job in self.running):
                self.running ^= {job}
                self.changed |= self.keys[job]
                self.revision += 1

    def size(self) -> int:
        """The number of jobs and claims."""
        return len(self.keys) + self._counts.total()

    def jobs_on(self, key: bytes) -> list[Job]:
        """The jobs of all users that have claimed a key, running or not."""
        return list(self._jobs.get(key, ()))

    def release(self, key: bytes, is_released: Callable[[Job], bool]) -> bool:
        """End the claims of some jobs on a key. Returns whether there were any."""
        jobs = list(filter(is_released, self.jobs_on(key)))
        for job in jobs:
            self.keys[job].remove(key)
            self._unlist(job, key)
            self.changed.add(key)
            self.revision += 1
        return bool(jobs)

    def end(self, job: Job) -> bool:
        """Forget a job and its claims. Returns whether it was known."""
        self.note_running([job], ())
        for key in self.keys.pop(job, ()):
            self._unlist(job, key)
        return self.anchors.pop(job, None) is not None

    def end_anchors(self, anchors: Set[Anchor]) -> set[Anchor]:
        """Forget these anchors of all jobs. Returns those that were known."""
        known: set[Anchor] = set()
        for of_job in self.anchors.values():
            known |= of_job & anchors
            of_job.difference_update(anchors)
        return known

    def _unlist(self, job: Job, key: bytes) -> None:
        self._counts[job.uid] -= 1
        self._jobs[key].remove(job)
        if not self._jobs[key]:
            del self._jobs[key]

    def check(self) -> None:
        claims = sorted((job, key) for job, keys in self.keys.items() for key in keys)
        assert claims == sorted((job, key) for key, jobs in self._jobs.items() for job in jobs)
        assert +self._counts == Counter(job.uid for job, _ in claims)
        assert self.running <= self.keys.keys() == self.anchors.keys()
