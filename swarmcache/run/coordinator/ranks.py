"""Makes the tasks of MPICH, Open MPI and Flux enter the job's namespace on their nodes.

Each launcher has a hook that puts a command in front of its tasks: for MPICH the wrapper of ssh,
for Open MPI its exec agent, and for Flux a plugin. That command is a line of bash, and not a file
of swarmcache, because a launcher may also start tasks on hosts that lack swarmcache.

Invariant: on a host without the job's namespace, and in a container, the task starts as it would
without ``run``. The line decides that itself, since a container may have another Python.
"""

from __future__ import annotations

import os
import shlex
import socket
import sys
from collections.abc import Mapping, Sequence

from swarmcache.run.coordinator import flux, open_mpi
from swarmcache.run.coordinator.launcher import Launcher
from swarmcache.run.task.interpreter import STARTER, main_command
from swarmcache.run.task.wrappers import ENTER_VARIABLE, hook_command
from swarmcache.run.workspace.settings import is_turned_on
from swarmcache.system.job_mounts import LINKS_SUFFIX, RECORD
from swarmcache.values.locations import SWARMS_DIRS


def rank_variables(
    swarm: str, launchers: Sequence[Launcher], environ: Mapping[str, str]
) -> dict[str, str]:
    """The variables with which the launchers of a job with mounts bring their tasks there."""
    if not is_turned_on("launcher_hooks", environ):
        return {}

    script = entering_script(swarm)
    variables = flux.plugin_variables(environ)

    # Ranks on this host are children of the command, and under Slurm MPI starts the rest with srun.
    other_nodes = {node for each in launchers if not each.is_step for node in each.nodes}
    other_nodes.discard(socket.gethostname())
    if other_nodes:
        variables |= open_mpi.agent_variables(script, environ)

    if other_nodes or variables:
        variables[ENTER_VARIABLE] = shlex.join(hook_command(script))
    return variables


def entering_script(swarm: str) -> str:
    """A line of bash that executes its arguments, in the swarm's namespace if the host has that.

    The line passes through login shells. For csh it has no newline and no "!".
    """
    records = " ".join(f"{parent}/{swarm}{LINKS_SUFFIX}/{RECORD}" for parent in SWARMS_DIRS)
    read_record = f"swarmcache_record=$(command -p readlink {records} 2>/dev/null)"

    # The holder's root is another in a container, and is hidden in a nested ``run``.
    has_holders_root = "/ -ef /proc/${swarmcache_record%% *}/root"
    programs = [f"-x {shlex.quote(program)}" for program in (STARTER, sys.executable)]
    can_enter = f"[[ {' && '.join([has_holders_root, *programs])} ]]"

    pass_on = shlex.quote(os.path.join(os.path.dirname(STARTER), "pass_on.bash"))
    enter = f'. {pass_on}; swarmcache_exec {shlex.join(main_command("rank", swarm))} "$@"'
    return f'{read_record}; if {can_enter}; then {enter}; fi; exec -- "$@"'
