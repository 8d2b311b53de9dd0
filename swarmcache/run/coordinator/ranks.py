"""Makes the tasks of MPICH, Open MPI and Flux enter the job's namespace on their nodes.

Each launcher has a hook that puts a command in front of its tasks: for MPICH the wrapper of ssh,
for Open MPI its exec agent, and for Flux a plugin. That command is a line of bash, and not a file
of swarmcache, because a launcher may also start tasks on hosts that lack swarmcache.

Invariant: on a host without the job's namespace, and in a container, the task starts as it would
without ``run``. The line decides that itself, since a container may have another Python.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from swarmcache.run.coordinator import flux
from swarmcache.run.coordinator.launcher import Launcher
from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.run.task.interpreter import STARTER, main_command
from swarmcache.run.task.wrappers import ENTER_VARIABLE, hook_command
from swarmcache.run.workspace.settings import is_turned_on
from swarmcache.system.job_mounts import LINKS_SUFFIX, RECORD
from swarmcache.values.locations import SWARMS_DIRS

# The variables of versions 5 and 4, and the part that all names of their parameter have.
_AGENT_VARIABLES = {
    "PRTE_MCA_odls_base_exec_agent": "exec_agent",
    "OMPI_MCA_orte_fork_agent": "fork_agent",
}
_USERS_FILES = (".openmpi/mca-params.conf", ".prte/mca-params.conf")
_SITES_FILES = ("openmpi-mca-params.conf", "prte-mca-params.conf")
_SITES_DIRECTORIES = ("/etc/openmpi", "/etc/prte")  # of distributions
_FILE_LIST_VARIABLES = ("OMPI_MCA_mca_base_param_files", "PMIX_MCA_mca_base_param_files")

# With an agent, Open MPI still looks for the program, but passes on only the name that was typed.
# It looks in the directories of --path, in PATH and in the working directory.
_FIND_PROGRAM = (
    'if [[ $OMPI_exec_path || -z $(type -P -- "$1") ]]; then'
    ' set -- "$(PATH=${OMPI_exec_path:+$OMPI_exec_path:}$PATH:. type -P -- "$1" || echo "$1")"'
    ' "${@:2}"; fi; '
)
_UNSAFE = re.compile(rb"[^\w/.,:;|&@(){}\[\]+-]")


def rank_variables(
    swarm: str, launchers: Sequence[Launcher], environ: Mapping[str, str]
) -> dict[str, str]:
    """The variables with which the launchers of a job with mounts bring their tasks there."""
    if not is_turned_on("launcher_hooks", environ):
        return {}

    script = _entering_script(swarm)
    variables = flux.plugin_variables(environ)

    # Ranks on this host are children of the command, and under Slurm MPI starts the rest with srun.
    other_nodes = {node for each in launchers if not each.is_step for node in each.nodes}
    other_nodes.discard(socket.gethostname())
    if other_nodes:
        variables |= _open_mpi_variables(script, environ)

    if other_nodes or variables:
        variables[ENTER_VARIABLE] = shlex.join(hook_command(script))
    return variables


def _entering_script(swarm: str) -> str:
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


def _open_mpi_variables(script: str, environ: Mapping[str, str]) -> dict[str, str]:
    """The variables that make a line of bash the agent, unless the user or the site has set one.

    Open MPI's daemons put that *exec agent* in front of each rank. A wrapper of ssh would not do,
    because in a wide job the daemons start each other.
    """
    settings = list(_parameters_set(callers_variables(environ)))
    agent = as_agent(_FIND_PROGRAM + script)
    return {
        variable: agent
        for variable, parameter in _AGENT_VARIABLES.items()
        if not any(name.endswith(parameter) for name in settings)
    }


def as_agent(script: str) -> str:
    """The value of an agent that runs a line of bash, with the rank's command as its arguments.

    Open MPI splits the value at spaces, cuts it at "=", and passes it through a login shell in
    double quotes. An ssh script that does not quote its arguments also turns tabs into spaces.
    So brace expansion separates the words, and the line is written with octal escapes.
    printf decodes it into an alias, which unlike a variable can be run without a "$".
    """
    escaped = _UNSAFE.sub(lambda found: b"\\%03o" % found[0][0], os.fsencode(script)).decode()
    commands = [
        ["shopt", "-s", "expand_aliases"],
        ["printf", "-v", "'BASH_ALIASES[rank]'", f"'{escaped}'"],
        ["eval", "rank"],
    ]
    decoder = ";".join("{" + ",".join(words) + "}" for words in commands)
    return " ".join(hook_command(decoder))


def _parameters_set(environ: Mapping[str, str]) -> Iterator[str]:
    """The names of the parameters in variables, and in the files that a variable would override."""
    yield from (name for name in environ if name.startswith(("OMPI_MCA_", "PRTE_MCA_")))

    for file in _parameter_files(environ):
        with suppress(OSError):
            yield from re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=", file.read_text(errors="replace"))


def _parameter_files(environ: Mapping[str, str]) -> Iterator[Path]:
    """The files of the user, of distributions, and of the Open MPI that is in ``PATH``."""
    if home := environ.get("HOME"):
        yield from (Path(home, name) for name in _USERS_FILES)
    for variable in _FILE_LIST_VARIABLES:
        yield from map(Path, re.findall(r"[^,:]+", environ.get(variable, "")))

    directories = list(map(Path, _SITES_DIRECTORIES))
    if mpirun := shutil.which("mpirun", path=environ.get("PATH")):
        directories.append(Path(mpirun).resolve().parent.parent / "etc")
    yield from (directory / name for directory in directories for name in _SITES_FILES)
