"""The claims on one disk, their journal, and their marks in the index (``claim_marks.py``).

Example: a job gets ``/data/x``, and opens it only an hour later. Its claim keeps the request of a
second job from evicting the file meanwhile.

The journal lets them outlast the daemon. It has one line of JSON for each change, and is rewritten
only when half of it is obsolete. So the end of a short job costs one line, whatever other jobs have
got. It is never synced: no job outlives a power cut.

Invariant: a claim is in the journal before its path is handed out, unless the disk is full.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Collection, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
from msgspec import Struct

from swarmcache.engine.logic.claims import Anchor, ClaimTable, Job
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.errors import NoSpace
from swarmcache.store.index.claim_marks import ClaimMarks
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.clock import boot_uuid
from swarmcache.system.files.disk_calls import disk_errors, unlink_if_there
from swarmcache.values.batches import batches
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within

log = logging.getLogger(__name__)

JOURNAL_NAME = "claims"
_NEXT_NAME = "claims.new"
_MARKED_AT_ONCE = 256  # other writes to the index wait for a few milliseconds


class _Claimed(Struct, tag="claim"):
    boot: str
    job: Job
    paths: list[bytes]  # the keys
    anchors: list[Anchor] = []


class _Released(Struct, tag="release"):
    boot: str
    job: Job
    paths: list[bytes]


class _Ended(Struct, tag="end"):
    boot: str
    jobs: list[Job]
    anchors: list[Anchor]


_Line = _Claimed | _Released | _Ended


def _size(line: _Line) -> int:
    """What a line adds to the journal, in the unit of ``ClaimTable.size``."""
    return 1 + len(line.jobs if isinstance(line, _Ended) else line.paths)


def has_original(path: bytes) -> bool:
    """Whether a job can read the source of this path, unlike for an object or an extraction."""
    return not (is_bucket_path(path) or is_within(path, EXTRACTIONS_ROOT))


class Claims:
    """The ``ClaimTable`` of one disk. Thread-safe. Methods that touch the disk raise LocalError.

    ``are_marked``: the last ``review`` found room for the marks.
    """

    def __init__(self, replicas: ReplicaStore) -> None:
        own_fd, marks = replicas.root.own_fd, ClaimMarks(replicas.index.database)
        self._replicas = replicas
        self._open = partial(os.open, mode=0o600, dir_fd=own_fd)
        self._own_fd = own_fd
        self.marks = marks
        self._boot = boot_uuid()
        self._table = ClaimTable()
        self._lock = threading.Lock()  # never held during I/O
        self._writing = threading.Lock()  # taken before ``_lock``
        self._marking = threading.Lock()  # likewise
        self.are_marked = True
        self._unclaimed: tuple[object, list[CachedDirectory]] = (None, [])

        self._unwritten: list[_Line] = []  # in the order of the changes
        self._journal_size = 0  # see ``_size``

        lines, decoder = self.read_journal(), msgspec.json.Decoder(_Line)
        for line in lines:
            with suppress(msgspec.DecodeError):  # it is empty, or a crash has cut it short
                change = decoder.decode(line)
                if change.boot == self._boot:
                    self._replay(change)
        self._table.changed.update(marks.paths())
        self._is_outdated = bool(lines)  # only a rewrite can make the journal right

    def _replay(self, line: _Line) -> None:
        match line:
            case _Claimed():
                self._table.add(line.job, line.paths, line.anchors)
            case _Released():
                for key in line.paths:
                    self._table.release(key, line.job.__eq__)
            case _Ended():
                for job in line.jobs:
                    self._table.end(job)
                self._table.end_anchors(set(line.anchors))

    def claim(self, job: Job, keys: Collection[bytes], anchors: Set[Anchor] = frozenset()) -> None:
        """Record that a job is being given these copies."""
        with self._lock:
            new_anchors = anchors - self._table.anchors.get(job, set())
            new_keys = self._table.add(job, keys, anchors)
            self._is_outdated |= self._table.trim(job.uid)
            if not (new_keys or new_anchors):
                return
            self._unwritten.append(_Claimed(self._boot, job, new_keys, list(new_anchors)))
        self._append()

    def release(self, uids: Collection[int], key: bytes) -> None:
        """End the claims of these users' jobs on a copy that is being removed."""
        for job in self.jobs_on(uids, key):
            self.release_of(job, [key])

    def release_of(self, job: Job, keys: Iterable[bytes]) -> None:
        """End one job's claims on these keys."""
        with self._lock:
            if released := [key for key in keys if self._table.release(key, job.__eq__)]:
                self._unwritten.append(_Released(self._boot, job, released))

    def end(self, jobs: Iterable[Job], anchors: Set[Anchor] = frozenset()) -> None:
        """Forget the jobs and the process groups that have ended."""
        with self._lock:
            ended_jobs = [job for job in jobs if self._table.end(job)]
            ended_anchors = self._table.end_anchors(anchors)
            if ended_jobs or ended_anchors:
                self._unwritten.append(_Ended(self._boot, ended_jobs, list(ended_anchors)))

    def jobs(self) -> dict[Job, set[Anchor]]:
        """All jobs, running or not, with their anchors."""
        with self._lock:
            return {job: set(anchors) for job, anchors in self._table.anchors.items()}

    @property
    def revision(self) -> int:
        """See ``ClaimTable``."""
        return self._table.revision

    def keys_of(self, job: Job) -> set[bytes]:
        """The keys of a job's claims. Other threads change the set, so iterate over a copy."""
        return self._table.keys.get(job, set())

    def jobs_on(self, uids: Collection[int], key: bytes) -> set[Job]:
        """These users' jobs that have claimed a key, running or not."""
        with self._lock:
            return {job for job in self._table.jobs_on(key) if job.uid in uids}

    def was_running_on(self, uid: int, key: bytes) -> bool:
        """Whether a user's job with a claim on a key had a process when it was last examined."""
        with self._lock:
            return uid in [
                job.uid for job in self._table.jobs_on(key) if job in self._table.running
            ]

    def unclaimed(self, copies: list[CachedDirectory]) -> list[CachedDirectory]:
        """Those of the disk's directories for which ``was_running_on`` is false.

        The answer is reused until something changes, so claimed ones cost a search next to nothing.
        """
        question = (self.revision, copies)
        asked, answer = self._unclaimed
        if asked != question:
            keys = ((it, it.record.user.uid, it.record.claim_key) for it in copies)
            answer = [cached for cached, uid, key in keys if not self.was_running_on(uid, key)]
            self._unclaimed = question, answer
        return answer

    def running_among(self, jobs: Set[Job]) -> Set[Job]:
        """Examine these jobs, and return those that have a process now. Slow."""
        running = self._replicas.hooks.running_among(jobs)
        with self._lock:
            self._table.note_running(jobs, running)
        return running

    def review(self) -> None:
        """Notice the jobs that have lost their last process, and update the marks. Slow."""
        with self._lock:
            running = set(self._table.running)
        self.running_among(running)

        with self._marking:
            with self._lock:
                unmarked, self._table.changed = self._table.changed, set()
            try:
                with suppress(NoSpace):
                    for keys in batches(sorted(unmarked), _MARKED_AT_ONCE):  # as the index is
                        self.marks.update({key: self._running_uids(key) for key in keys})
                        unmarked.difference_update(keys)
            finally:
                self.are_marked = not unmarked
                with self._lock:
                    self._table.changed |= unmarked

    def _running_uids(self, key: bytes) -> set[int]:
        with self._lock:
            return {job.uid for job in self._table.running.intersection(self._table.jobs_on(key))}

    # --- the journal ----------------------------------------------------------------------------

    def read_journal(self) -> list[bytes]:
        with (
            disk_errors("read the claims of jobs"),
            suppress(FileNotFoundError),
            open(JOURNAL_NAME, "rb", opener=self._open) as file,
        ):
            return file.read().splitlines()
        return []

    def _append(self) -> None:
        """Write the unwritten lines, after a newline in case a crash has cut the last one short."""
        with self._writing:
            with self._lock:
                lines, self._unwritten = self._unwritten, []
            if not lines:
                return

            self._journal_size += sum(map(_size, lines))
            with (
                self._outdated_on_failure("record the claims of a job"),
                open(JOURNAL_NAME, "ab", opener=self._open) as file,
            ):
                file.write(b"\n" + msgspec.json.Encoder().encode_lines(lines))

    def flush(self) -> None:
        """Record the claims that have ended, and those that could not be appended."""
        self._rewrite_if_due()
        self._append()

    def _rewrite_if_due(self) -> None:
        with self._writing:
            with self._lock:
                size = self._journal_size + sum(map(_size, self._unwritten))
                if not self._is_outdated and size <= 2 * self._table.size():
                    return
                self._is_outdated, self._unwritten = False, []
                lines = [
                    _Claimed(self._boot, job, list(keys), list(self._table.anchors[job]))
                    for job, keys in self._table.keys.items()
                ]

            self._journal_size = sum(map(_size, lines))
            with self._outdated_on_failure("record the claims of jobs"):
                self._rewrite(lines)

    @contextmanager
    def _outdated_on_failure(self, action: str) -> Iterator[None]:
        """Have the next ``flush`` make up for a write that fails. A full disk is no error."""
        was_written = False
        try:
            with disk_errors(action):
                yield
            was_written = True
        except NoSpace as error:
            log.debug("%s", error)
        finally:
            if not was_written:
                self._is_outdated = True

    def _rewrite(self, lines: list[_Claimed]) -> None:
        if not lines:
            unlink_if_there(JOURNAL_NAME, self._own_fd)
            return
        with open(_NEXT_NAME, "wb", opener=self._open) as file:
            file.write(msgspec.json.Encoder().encode_lines(lines))
        os.rename(_NEXT_NAME, JOURNAL_NAME, src_dir_fd=self._own_fd, dst_dir_fd=self._own_fd)
