"""Finds the processes of jobs in /proc.

A process belongs to a scheduler's job if its environment names that job. But ``setproctitle``
overwrites the environment in /proc, so the *anchors* of the job's clients count too: their process
groups, and the cgroup that the scheduler has made for the job.

An interactive shell makes a job run only in that cgroup, as under ``srun --pty bash``, where it
ends with the job. A login, or the shell of ``salloc``, may stay open for weeks.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Set
from contextlib import suppress
from typing import NamedTuple

from swarmcache.engine.logic.claims import Anchor, Job
from swarmcache.system import procfs
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.job_cgroups import job_cgroups_of
from swarmcache.values.locations import jobs_of


def anchors_of(pid: int, job: Job | None = None) -> set[Anchor]:
    """The anchors of a process. With ``job``, no cgroup that has another number."""
    anchors: set[Anchor] = {*job_cgroups_of(pid, None if job is None else job.scheduler_id)}
    with suppress(OSError):
        anchors.add(os.getpgid(pid))
    return anchors


def ended_groups(anchors: Iterable[Anchor]) -> set[Anchor]:
    """The process groups among these anchors that have no process, and whose ids may be reused."""
    ended: set[Anchor] = set()
    for group in (anchor for anchor in anchors if isinstance(anchor, int)):
        try:
            with suppress(PermissionError):
                os.killpg(group, 0)
        except ProcessLookupError:
            ended.add(group)
    return ended


def is_witness(pid: int, job: Job, anchors: Set[Anchor]) -> bool:
    """Whether a process that has shown that a job runs still does so."""
    process = procfs.read_process(pid)
    if process is None:
        return False
    if not job.scheduler_id:
        return process.session == job.session and _counts(process, process.session)

    ties = _marks_of(process) & {job.scheduler_id, *anchors}
    if process.is_stuck:  # its environment is unreadable, but it has not left its job
        ties.add(job.scheduler_id)
    return any(_counts(process, mark) for mark in ties)


def _marks_of(process: procfs.Process) -> set[Anchor]:
    """All that can tie a process to a scheduler's job: the ids of jobs, and its anchors."""
    return {*jobs_of(process.environ), *anchors_of(process.pid)}


def _counts(process: procfs.Process, mark: Anchor) -> bool:
    """Whether a process makes the job run to which this mark ties it."""
    is_cgroup = isinstance(mark, str) and mark.startswith("/")
    return is_cgroup or not process.is_interactive_shell


class FoundJobs(NamedTuple):
    """``running`` has a process of each job that runs. ``present`` adds those with only a shell."""

    running: dict[Job, int]
    present: set[Job]


def find(jobs: Mapping[Job, Set[Anchor]]) -> FoundJobs:
    """Look for the processes of these jobs, in one pass for all users. Raises LocalError."""
    by_mark: dict[tuple[int | None, Anchor], list[Job]] = {}  # by uid, and anchor or job id
    by_session: dict[int, list[Job]] = {}
    for job, anchors in jobs.items():
        if job.scheduler_id:
            for mark in (job.scheduler_id, *anchors):
                by_mark.setdefault((job.uid, mark), []).append(job)
        else:
            by_session.setdefault(job.session, []).append(job)
    uids = {uid for uid, _ in by_mark}

    def jobs_of_process(pid: int) -> list[tuple[Job, bool]]:
        """The jobs that a process belongs to, each with whether it makes that job run."""
        ties: list[tuple[Anchor, Iterable[Job]]] = []
        with suppress(OSError):  # it has ended
            of_session = by_session.get(os.getsid(pid), ())
            uid = procfs.owner_of(pid) if uids else None
            if (of_session or uid in uids) and (process := procfs.read_process(pid)):
                marks = _marks_of(process) if uid in uids else ()
                ties.append((process.session, of_session))
                ties += [(mark, by_mark.get((uid, mark), ())) for mark in marks]
                return [(job, _counts(process, mark)) for mark, tied in ties for job in tied]
        return []

    with disk_errors("list the processes"):
        pids = procfs.process_ids() if jobs else []

    found = FoundJobs({}, set())
    for pid, its_jobs in zip(pids, procfs.examine_each(jobs_of_process, pids), strict=True):
        for job, counts in its_jobs:
            found.present.add(job)
            if counts:
                found.running.setdefault(job, pid)
    return found
