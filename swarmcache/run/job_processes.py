"""Finds the processes that a job still has on this node."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from swarmcache.run.processes import HELPER_VARIABLE
from swarmcache.system.job_cgroups import job_cgroups_of
from swarmcache.system.procfs import Process, processes_of, read_process
from swarmcache.values.locations import NO_JOB, SANDBOX_VARIABLE, jobs_of

# In the environment of the job's command: the name of its swarm.
SWARM_VARIABLE = "_SWARMCACHE_SWARM"
_POLL_S = 0.1


class JobProcesses:
    """The user's processes that ``belongs`` selects, except swarmcache's own helpers."""

    def __init__(self, belongs: Callable[[Process], bool]) -> None:
        self._belongs = belongs
        self._witness: Process | None = None

    def exist(self) -> bool:
        """Whether any such process runs. No scan is needed while the last one found is alive."""
        if self._witness is not None:
            now = read_process(self._witness.pid)
            if now is not None and now.start_ticks == self._witness.start_ticks:
                return True

        # A process that forks and exits during a scan can hide its child from that scan.
        self._witness = self._scan() or self._scan()
        return self._witness is not None

    def end(self, grace_s: float) -> bool:
        """Send them SIGTERM, and after ``grace_s`` SIGKILL. Returns whether SIGTERM was enough."""
        self._signal(signal.SIGTERM)

        kill_at_s = time.monotonic() + grace_s
        while self.exist():
            if time.monotonic() >= kill_at_s:
                self._signal(signal.SIGKILL)
                return False
            time.sleep(_POLL_S)
        return True

    def _signal(self, number: int) -> None:
        for process in list(self._all()):
            with suppress(OSError):  # it has ended meanwhile
                os.kill(process.pid, number)

    def _scan(self) -> Process | None:
        return next(self._all(), None)

    def _all(self) -> Iterator[Process]:
        for process in processes_of(os.geteuid()):
            helper = process.pid == os.getpid() or HELPER_VARIABLE in process.environ
            if not helper and self._belongs(process):
                yield process


def processes_of_command(name: str) -> JobProcesses:
    """For the coordinator of ``run``: the processes that the COMMAND of this swarm has started.

    An HTCondor job that COMMAND has submitted can inherit its variables, but has another sandbox.
    """
    sandbox = os.environ.get(SANDBOX_VARIABLE)

    def belongs(process: Process) -> bool:
        is_of_this_job = process.environ.get(SANDBOX_VARIABLE, sandbox) == sandbox
        return is_of_this_job and process.environ.get(SWARM_VARIABLE) == name

    return JobProcesses(belongs)


def users_of_swarm(name: str, job: str) -> JobProcesses:
    """For an agent: the processes of COMMAND, and the job's others that began after this one.

    The older ones, such as the batch script, may be waiting for the agent.
    """
    own = read_process(os.getpid())
    is_in_job = _in_job(job)
    since_ticks = own.start_ticks if own else 0

    def belongs(process: Process) -> bool:
        if names_swarm(process, name):
            return True
        return process.start_ticks > since_ticks and is_in_job(process)

    return JobProcesses(belongs)


def names_swarm(process: Process, name: str) -> bool:
    """Whether a variable of the process contains the swarm's name, as ``SWARM_VARIABLE`` does."""
    return any(name in value for value in process.environ.values())


def processes_of_job(job: str) -> JobProcesses:
    """For the coordinator of ``start``: the job's processes, or else those of this session."""
    if job == NO_JOB:
        return JobProcesses(lambda process: process.session == os.getsid(0))
    if "SLURM_JOB_ID" in os.environ and "SLURMD_NODENAME" not in os.environ:
        return JobProcesses(lambda _: False)  # the shell of salloc can outlive its job
    return JobProcesses(_in_job(job))


def _in_job(job: str) -> Callable[[Process], bool]:
    """Selects the processes with the job's id in their environment, or in its cgroup of Slurm.

    The cgroup also reveals the processes that have cleared their environment.
    """
    cgroups = job_cgroups_of(os.getpid(), job) if "SLURM_JOB_ID" in os.environ else set()

    def is_in_job(process: Process) -> bool:
        if job in jobs_of(process.environ):
            return True
        return bool(cgroups and cgroups & job_cgroups_of(process.pid))

    return is_in_job
