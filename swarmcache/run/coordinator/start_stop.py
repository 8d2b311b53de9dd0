"""The steps of ``start`` and ``stop``."""

from __future__ import annotations

import os

from swarmcache.run.coordinator import background
from swarmcache.run.coordinator.checks import encrypts_if_asked, may_start
from swarmcache.run.coordinator.planning import coordinator_for, prepare
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.logic.protocol import Options
from swarmcache.run.processes import allow_descriptors
from swarmcache.run.running_daemon import protocol_mismatch
from swarmcache.system.console import EXIT_FAILED, report


def start_swarm(hosts: str | None, options: Options, start_timeout_s: float) -> int:
    """Start the swarm in the background, or only prefetch if a daemon runs.

    Returns the exit code.
    """
    if mismatch := protocol_mismatch():  # the job's commands would not find another daemon
        report(f"the job will read the originals, unless it uses 'swarmcache run': {mismatch}")
        return 0
    plan, launchers = prepare(hosts, options)
    if not encrypts_if_asked(plan):
        return EXIT_FAILED
    swarm = Swarm(coordinator_for(plan, start_timeout_s), launchers)
    allow_descriptors()

    def launch() -> bool:
        swarm.start()
        ready = not launchers or swarm.state.has_daemons
        return may_start(plan.options.inputs, swarm.state.inputs) and ready

    if plan.daemons:
        if any(each.exclusive for each in launchers) and "SLURM_OVERLAP" not in os.environ:
            report("before Slurm 22.05, srun waits for the swarm to end: export SLURM_OVERLAP=1")
        ready = background.start(swarm, launch)
    else:
        report("using the daemon that is already running")
        ready = launch()
        swarm.stop()
    return 0 if ready else EXIT_FAILED


def stop_swarm() -> int:
    """Stop the swarm that ``start_swarm`` has started, and return the exit code."""
    lines = background.stop()
    if lines is None:
        report("nothing to stop: 'swarmcache start' has no swarm in this job and host")
    for line in lines or ():
        report(line)
    return 0
