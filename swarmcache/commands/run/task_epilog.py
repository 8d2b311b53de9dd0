"""The task epilog of the agents' Slurm step, which continues the clean-up of a killed agent.

Slurm runs it as the user when an agent has exited, also after the SIGKILL that follows
``KillWait``, and kills it after five seconds.

Invariant: it removes nothing while a job may still use its copies. An agent can also be killed
alone, as by the OOM killer, and only Slurm knows whether the job will start another step.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic, sleep

from swarmcache.base.locations import SWARMS_DIRS, swarm_prefix
from swarmcache.commands.run.job_processes import JobProcesses, in_job
from swarmcache.commands.run.processes import python_module
from swarmcache.commands.run.workspace import leftovers
from swarmcache.commands.run.workspace.owners import needed_unless_of
from swarmcache.commands.run.workspace.places import socket_places
from swarmcache.commands.slurm_queries import has_state

PROGRAM = Path(__file__).with_suffix(".sh")
_VARIABLE = "_SWARMCACHE_TASK_EPILOG"
_WAIT_MAX_S = 5.0
_POLL_S = 0.05


def srun_options() -> list[str]:
    """Empty if the installation has lost the program's mode, which Slurm would report each time."""
    return [f"--task-epilog={PROGRAM}"] if os.access(PROGRAM, os.X_OK) else []


def variables(job: str) -> dict[str, str]:
    """For the step's environment. srun waits for the epilog, so a clean node starts no Python."""
    patterns = " ".join(f"{shlex.quote(f'{parent}/{_prefix(job)}')}*" for parent in SWARMS_DIRS)
    command = shlex.join([*python_module(__name__), job])
    return {_VARIABLE: f'for path in {patterns}; do [ -e "$path" ] && exec {command}; done; exit 0'}


def main(job: str) -> None:
    """Waits for the job's other processes, and for the locks of those that are still exiting."""
    end_s, processes = monotonic() + _WAIT_MAX_S, JobProcesses(in_job(job))
    if not _is_completing(os.environ["SLURM_JOB_ID"]):
        return
    parents = [place.path for place in socket_places()]
    while monotonic() < end_s:
        if not processes.exist():
            with ExitStack() as locks:
                leftovers.remove(leftovers.claim(parents, locks, needed_unless_of(job)))
            if not any(any(parent.glob(f"{_prefix(job)}*")) for parent in parents):
                return
        sleep(_POLL_S)


def _prefix(job: str) -> str:
    return f"{swarm_prefix(os.geteuid())}{job}-"


def _is_completing(job_id: str) -> bool:
    with suppress(subprocess.TimeoutExpired):
        return has_state(job_id, "COMPLETING")
    return False


if __name__ == "__main__":
    main(sys.argv[1])
