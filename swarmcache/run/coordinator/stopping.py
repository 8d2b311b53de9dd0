"""Stops the swarm of ``run`` once its command has ended, in the way that its scheduler needs."""

from __future__ import annotations

import os

from swarmcache.run import job
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.job_processes import processes_of_command, users_of_swarm
from swarmcache.run.logic.protocol import Plan
from swarmcache.system.console import report
from swarmcache.values.locations import SANDBOX_VARIABLE

_CONDOR_GRACE_S = 10.0  # without ``run``, these processes would get no time at all


def stop_after_command(swarm: Swarm, plan: Plan, ending: job.Ending) -> list[str]:
    """Stop the swarm after its command, and return the last lines to print."""
    if not ending.terminated:
        return swarm.stop()

    # HTCondor signals only a job's first process, and kills all others once that has exited. So
    # this process ends the command's others, and stays until their files are saved.
    if SANDBOX_VARIABLE in os.environ:
        with swarm.served_in_thread():
            if not processes_of_command(plan.name).end(_CONDOR_GRACE_S):
                report(f"killed the processes that outlived the command by {_CONDOR_GRACE_S:g} s")
        return swarm.stop()

    # Other schedulers end what the command has left behind only once this process has exited.
    left_behind = plan.stays and users_of_swarm(plan.name, plan.job).exist()
    return swarm.stop(at_once=False, wait=not left_behind)
