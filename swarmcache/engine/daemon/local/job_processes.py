"""Finds the processes of jobs in /proc.

A process belongs to a scheduler's job if its environment names that job. But ``setproctitle``
overwrites the environment in /proc, so the *anchors* of the job's clients count too: their process
groups, and the cgroup that the scheduler has made for the job.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Set
from contextlib import suppress

from swarmcache.engine.logic.claims import Anchor, Job
from swarmcache.system import procfs
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.locations import jobs_of

# A job's cgroup. Slurm has the steps below it; PBS, LSF and Grid Engine name it by the number.
_JOB_CGROUP = re.compile(r".*?(?=/step_)|.*?/(?:job[._]|pbspro-)?([0-9]+)(?:[.\[][^/]*)?(?=/|$)")


def anchors_of(pid: int, job: Job | None = None) -> set[Anchor]:
    """The anchors of a process. With ``job``, no cgroup that has another number."""
    anchors: set[Anchor] = set()
    with suppress(OSError):
        anchors.add(os.getpgid(pid))
    for cgroup in filter(None, map(_JOB_CGROUP.match, procfs.cgroups_of(pid))):
        if job is None or cgroup[1] in (None, *job.scheduler_id.split("_")):
            anchors.add(cgroup[0])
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
    """Whether a process shows that a job runs."""
    process = procfs.read_process(pid)
    if process is None or process.is_interactive_shell:
        return False
    if not job.scheduler_id:
        return process.session == job.session
    is_named = job.scheduler_id in jobs_of(process.environ)
    return is_named or not anchors.isdisjoint(anchors_of(process.pid))


def find(jobs: Mapping[Job, Set[Anchor]], *, even_shells: bool) -> dict[Job, int]:
    """A process of each of these jobs that has one. Raises LocalError."""
    found: dict[Job, int] = {}

    def note(process: procfs.Process | None, its_jobs: Iterable[Job]) -> None:
        if process and (even_shells or not process.is_interactive_shell):
            for job in its_jobs:
                found.setdefault(job, process.pid)

    by_mark: dict[tuple[int, Anchor], list[Job]] = {}  # by uid, and anchor or scheduler's id
    by_session: dict[int, list[Job]] = {}
    for job, anchors in jobs.items():
        for mark in (job.scheduler_id, *anchors) if job.scheduler_id else ():
            by_mark.setdefault((job.uid, mark), []).append(job)
        if not job.scheduler_id:
            by_session.setdefault(job.session, []).append(job)

    with disk_errors("list the processes"):
        for uid in {uid for uid, _ in by_mark}:
            for process in procfs.processes_of(uid):
                for mark in (*jobs_of(process.environ), *anchors_of(process.pid)):
                    note(process, by_mark.get((uid, mark), ()))

        for pid in procfs.process_ids() if by_session else ():
            with suppress(OSError):
                if of_session := by_session.get(os.getsid(pid)):
                    note(procfs.read_process(pid), of_session)
    return found
