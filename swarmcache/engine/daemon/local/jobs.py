"""The jobs of local clients: records the paths that they get, and finds out when they have ended.

A session has ended with its last process. A scheduler's job may have no process on a node between
two of its steps, so it counts as ended only after ``cache.min_age`` without one. During such a
pause it keeps its links, but no copy, since the next job may need the room at once.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import compress

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.daemon.credentials import Credentials, side_by_side_as
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.logic.claims import Asker, Job
from swarmcache.engine.wire.local import Get, GrowExtraction, LookUp, OpenExtraction
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.system import procfs
from swarmcache.system.clock import now_s
from swarmcache.system.files.attributes import read_acl
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.logic.copy_modes import Rights
from swarmcache.values.locations import jobs_of

_NEED_ROOM = (Get, GrowExtraction, LookUp, OpenExtraction)


class Jobs:
    """The jobs of one daemon. ``pause_max_s``: how long a scheduler's job may have no process.

    ``connections`` are those of the local server. Only ``drop_ended`` is for one thread.
    """

    def __init__(self, cache: Cache, pause_max_s: float) -> None:
        self.connections: Collection[LocalConnection] = ()
        self._cache = cache
        self._pause_max_s = pause_max_s
        self._sessions: list[LocalConnection] = []  # one for each request for a directory
        self._seen_s: dict[Job, float] = {}
        self._witnesses: dict[Job, int] = {}  # a process of each job, which spares most searches
        self._paused: set[Job] = set()  # those for which the last search has found none

    def give(
        self,
        connection: LocalConnection,
        paths: Iterable[bytes],
        is_directory: bool = False,
        keeps: bool = False,
    ) -> None:
        """Record that a client's job is about to get these paths of the cache.

        ``keeps``: no links may replace them. Touches the disk. Raises LocalError.
        """
        if connection.is_for_run and (keeps or connection.has_no_fallback):
            return  # its session may outlast ``run`` by days

        job, user = connection.job, connection.user
        if job and self._cache.claim(
            job, user, list(paths), is_directory=is_directory, keeps=keeps
        ):
            self._seen_s[job] = now_s()
            self._paused.discard(job)

    def give_files(self, connection: LocalConnection, copies: Mapping[bytes, FileVersion]) -> None:
        """``give`` for the copies of single files. May block on a slow file server.

        A file whose original the user can change gets no claim, and so goes without a link.
        Otherwise ``rsync -a`` back to its directory would replace it with a link to itself.
        """
        if self._cache.hooks.job_start_s is not None:  # a job's own cache needs no claims
            return
        objects = [path for path, version in copies.items() if is_bucket_path(version.path)]
        files = {path: each for path, each in copies.items() if not is_bucket_path(each.path)}
        self.give(connection, [*objects, *read_only_among(files, connection.credentials)])

    @contextmanager
    def requesting_directory(self, connection: LocalConnection) -> Iterator[None]:
        """Count a client among those that need room, although its connection is idle."""
        self._sessions.append(connection)
        try:
            yield
        finally:
            self._sessions.remove(connection)

    def asker(self, user_name: str) -> Asker | None:
        """The job for which a user needs room; None in any doubt.

        Downloads are shared and know no jobs, so all requests of the user must agree.
        """
        connections = list(self.connections)
        requesting = [each for each in connections if isinstance(each.request, _NEED_ROOM)]
        waiting = [each for each in (*requesting, *self._sessions) if each.user.name == user_name]
        jobs = {each.job for each in waiting}
        job = jobs.pop() if len(jobs) == 1 else None
        return job and Asker(job, all(each.has_no_fallback for each in waiting))

    def has_process(self, job: Job) -> bool:
        """Whether a job has a process. The end of a pause shows after ``drop_ended``. Slow."""
        if job in self._paused:
            return False
        witness = self._witnesses.get(job)
        return bool((witness and _is_in(witness, job)) or _find_witnesses({job}))

    def drop_ended(self) -> None:
        """End the claims of the jobs that have ended. Slow. Raises LocalError."""
        began_s = now_s()
        jobs = self._cache.claiming_jobs()
        witnesses = {job: pid for job, pid in self._witnesses.items() if job in jobs}
        self._witnesses = {job: pid for job, pid in witnesses.items() if _is_in(pid, job)}
        self._witnesses |= _find_witnesses(jobs - self._witnesses.keys())
        self._paused = jobs - self._witnesses.keys()

        for job in jobs:
            if job in self._witnesses or job not in self._seen_s:
                self._seen_s[job] = began_s
        ended = {job for job in jobs - self._witnesses.keys() if self._is_overdue(job, began_s)}
        self._cache.end_jobs(ended)
        for job in ended:
            del self._seen_s[job]

    def _is_overdue(self, job: Job, absent_s: float) -> bool:
        pause_max_s = self._pause_max_s if job.scheduler_id else 0.0
        return absent_s - self._seen_s[job] >= pause_max_s


def read_only_among(copies: Mapping[bytes, FileVersion], user: Credentials) -> list[bytes]:
    """The paths of the copies whose originals a user can neither write nor replace."""
    groups = (user.gid, *user.groups)
    directories = {
        path: os.path.dirname(version.path)
        for path, version in copies.items()
        if user.uid not in (0, version.owner_uid)
        if not Rights(version.mode, version.group).may_let_write(groups)
    }

    distinct = list(set(directories.values()))
    verdicts = side_by_side_as(user, lambda each: _is_closed(each, user.uid, groups), distinct)
    closed = set(compress(distinct, verdicts))
    return [path for path, directory in directories.items() if directory in closed]


def _is_closed(directory: bytes, uid: int, groups: Collection[int]) -> bool:
    """Whether a user cannot replace the entries of a directory. In doubt they can.

    ``os.access`` would answer for the daemon on older systems.
    """
    with suppress(OSError):
        status = os.stat(directory)
        if status.st_uid == uid or status.st_mode & stat.S_IWOTH:
            return False
        if status.st_mode & stat.S_IWGRP:  # which may be the mask of an ACL that names the user
            return status.st_gid not in groups and read_acl(directory) is None
        return True
    return False


def _is_in(pid: int, job: Job) -> bool:
    """Whether a process is alive and part of a job."""
    if not job.scheduler_id and _session_of(pid) != job.session:
        return False
    process = procfs.read_process(pid)
    if process is None:
        return False
    return not job.scheduler_id or job.scheduler_id in jobs_of(process.environ)


def _session_of(pid: int) -> int | None:
    with suppress(OSError):
        return os.getsid(pid)
    return None


def _find_witnesses(jobs: Collection[Job]) -> dict[Job, int]:
    """A process of each of these jobs that has one. Raises LocalError."""
    with disk_errors("list the processes"):
        return _search_processes(jobs)


def _search_processes(jobs: Collection[Job]) -> dict[Job, int]:
    found: dict[Job, int] = {}
    for uid in {job.uid for job in jobs if job.scheduler_id}:
        for process in procfs.processes_of(uid):
            for scheduler_id in jobs_of(process.environ):
                found.setdefault(Job(uid, scheduler_id), process.pid)

    sessions = [job for job in jobs if not job.scheduler_id]
    members: dict[int | None, list[int]] = {}
    for pid in procfs.process_ids() if sessions else ():
        members.setdefault(_session_of(pid), []).append(pid)
    for job in sessions:
        if pid := next((pid for pid in members.get(job.session, ()) if _is_in(pid, job)), 0):
            found[job] = pid
    return {job: pid for job, pid in found.items() if job in jobs}
