"""Records which swarm a directory belongs to, and finds out whether a job still needs it.

An agent can be killed alone, as by the OOM killer. Its job then continues to use the copies.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from pathlib import Path

from swarmcache.run.job_processes import JobProcesses, names_swarm
from swarmcache.system.locks import is_locked
from swarmcache.system.procfs import Process
from swarmcache.system.schedulers import has_state
from swarmcache.values.locations import job_of_swarm, jobs_of

# A symbolic link, because that is created in one step, and on most full disks too.
_OWNER_LINK = ".owner"
# In a ``node_cache``: followed by a key, a dash and the name of a swarm.
MEMBER_PREFIX = ".member-"
_UNFINISHED_STATES = "RUNNING,SUSPENDED,STOPPED,SIGNALING,RESIZING"

# Given the name of a swarm whose agent is gone: whether its directories must stay.
IsNeeded = Callable[[str], bool]


def set_owner(directory: Path, swarm: str) -> None:
    """Record that a directory belongs to a swarm. Raises OSError."""
    (directory / _OWNER_LINK).symlink_to(swarm)


def clear_owner(directory: Path) -> None:
    """Remove the record of the owner from a directory that outlasts its swarm."""
    with suppress(OSError):
        (directory / _OWNER_LINK).unlink()


def owner_of(directory_fd: int) -> str | None:
    """The name of the swarm that a directory belongs to.

    None after ``clear_owner`` or a partial removal, or if 0.4.0 or older made the directory.
    """
    try:
        return os.readlink(_OWNER_LINK, dir_fd=directory_fd)
    except FileNotFoundError:
        return None


def is_reserved(directory_fd: int, is_needed: IsNeeded) -> bool:
    """Whether a directory whose lock was free must stay with a job.

    Removes the marks of ended members. Raises OSError.
    """
    needing = reservations(directory_fd, is_needed)
    remove_members(directory_fd, ended_members(directory_fd, needing))
    return bool(needing)


def reservations(directory_fd: int, is_needed: IsNeeded) -> list[str]:
    """The marks of the jobs that need a directory. Raises OSError."""
    owner = owner_of(directory_fd)
    found = [_OWNER_LINK] if owner is not None and is_needed(owner) else []
    for name in _members(directory_fd):
        if is_locked(name, directory_fd) or is_needed(swarm_of_member(name)):
            found.append(name)
    return found


def ended_members(directory_fd: int, needing: Collection[str]) -> list[str]:
    """The members' marks that are not among the result of ``reservations``. Raises OSError."""
    return [name for name in _members(directory_fd) if name not in needing]


def remove_members(directory_fd: int, marks: Collection[str]) -> None:
    """Remove the marks of members. Raises OSError."""
    for name in marks:
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=directory_fd)


def swarm_of_member(mark: str) -> str:
    return mark.split("-", 2)[-1]


def _members(directory_fd: int) -> list[str]:
    return [name for name in os.listdir(directory_fd) if name.startswith(MEMBER_PREFIX)]


def needed_unless_of(ended_job: str) -> IsNeeded:
    """The test for an epilog: the swarms of all jobs but the ended one count as needed."""
    return lambda swarm: job_of_swarm(swarm, os.geteuid()) != ended_job


def needed_by_jobs(own_swarm: str) -> IsNeeded:
    """The test for an agent: a swarm is needed while its job still runs.

    Between two steps a job has no process on the node, so Slurm is asked too.

    The agent's own job says nothing about an earlier swarm in it, as after a requeue.
    """
    own_job, slurm_is_silent = job_of_swarm(own_swarm, os.geteuid()), False

    @cache  # a swarm's directories go or stay together
    def is_needed(swarm: str) -> bool:
        nonlocal slurm_is_silent
        job = job_of_swarm(swarm, os.geteuid())

        def may_use(process: Process) -> bool:
            jobs = jobs_of(process.environ)
            if job in jobs and job != own_job:
                return True
            # A job inherits the variables of the job that submitted it.
            return names_swarm(process, swarm) and (job in jobs or not jobs)

        if JobProcesses(may_use).exist():
            return True
        if job == own_job or not job.isdecimal():
            return False
        try:
            return slurm_is_silent or has_state(job, _UNFINISHED_STATES)
        except subprocess.TimeoutExpired:
            slurm_is_silent = True  # the new job waits for this only once
            return True

    return is_needed
