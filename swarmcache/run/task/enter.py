"""Enters the job's namespace on this node, and becomes a command.

If entering is impossible the command still runs, on the originals. The ways to get here
differ in where they look for the program. Each returns only the exit code of a failure.
"""

from __future__ import annotations

import os

from swarmcache.run import system_calls
from swarmcache.run.logic.programs import shell_candidates, task_candidates
from swarmcache.run.task.full_paths import wrap_those_named
from swarmcache.run.task.program import become, explain_missing_command, take_given
from swarmcache.run.task.swarms import only_swarm_on_node, swarm_named_in
from swarmcache.system.console import EXIT_NOT_FOUND, report
from swarmcache.system.job_mounts import find_record, namespace_of
from swarmcache.system.linux import O_PATH
from swarmcache.values.locations import MOUNTS_VARIABLE, is_of_another_job

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable

# In a user namespace, a setuid Apptainer loses its helper, and makes a namespace only on request.
_USERNS_VARIABLES = ("APPTAINER_USERNS", "SINGULARITY_USERNS")
# Lists the variables that the wrappers of srun and sbatch unset, since Slurm starts tasks outside.
_INSIDE_ONLY_VARIABLE = "_SWARMCACHE_INSIDE_ONLY"


def main(arguments: list[str]) -> int:
    """For ``swarmcache-task``: become srun, a copy tool, a task or the job's command."""
    match arguments:
        case ["srun", real_srun, *srun_arguments]:
            from swarmcache.run.task.srun import run_srun

            return run_srun(real_srun, srun_arguments)
        case ["copy", work, real, name, *tool_arguments]:
            return _run_copy_tool(real, name, tool_arguments, is_announced=work == "announce")
        case ["task", swarm, callers_program, *command]:
            return _run_task(swarm, callers_program, command)
        case ["command", swarm, *command]:
            return _run_command(swarm, command)
        case ["rank", swarm, *command]:
            return _run_rank(swarm, command)
    raise AssertionError(arguments)


def prepare_exec(command: list[str]) -> Callable[[], int]:
    return lambda: _run_exec(command)


def _run_exec(command: list[str]) -> int:
    """Become the command of ``swarmcache exec``."""
    given = take_given()
    swarm = swarm_named_in(given.variables) or only_swarm_on_node(given.variables)
    _enter(swarm, command, given.variables)
    return become(command, shell_candidates(command[0], given.variables.get("PATH")), given)


def _run_copy_tool(real: str, name: str, arguments: list[str], *, is_announced: bool) -> int:
    """Become ``cp``, ``mv``, ``ln`` or ``rsync``, whatever happens to its preparation."""
    given = take_given()
    try:
        from swarmcache.run.copying.main import prepare

        tool = os.path.basename(name)
        prepare(tool, real, arguments, given.variables, is_announced=is_announced)
    except Exception as error:
        report(f"{name} runs unprepared, and may fail at mounted files: {error!r}")
    return become([name, *arguments], [real], given)


def _run_command(swarm: str, command: list[str]) -> int:
    """Become the command of ``run --mount``, which may also be in the working directory."""
    given = take_given()
    _enter(swarm, command, given.variables)
    candidates = shell_candidates(command[0], given.variables.get("PATH", os.defpath) + ":.")

    status = become(command, candidates, given)
    if status == EXIT_NOT_FOUND:
        explain_missing_command(command)
    return status


def _run_task(swarm: str, callers_program: str, command: list[str]) -> int:
    """Become a task of srun."""
    given = take_given()
    _enter(swarm, command, given.variables)
    candidates = task_candidates(command[0], given.variables.get("PATH"), callers_program)
    return become(command, candidates, given, named_by_path=True)


def _run_rank(swarm: str, command: list[str]) -> int:
    """Become a task of mpiexec or Flux. A later job may have inherited the hook that leads here."""
    given = take_given()
    if not is_of_another_job(swarm, given.variables, os.geteuid()):
        _enter(swarm, command, given.variables)
    return become(command, shell_candidates(command[0], given.variables.get("PATH")), given)


def _enter(swarm: str, command: list[str], environ: dict[str, str]) -> None:
    """Enter the swarm's namespace, if it has one here, and add its variables to ``environ``."""
    if not swarm:
        return
    environ[MOUNTS_VARIABLE] = swarm

    record = find_record(swarm)
    if record is None:
        return
    directory, holder, namespace = record

    try:
        _join(holder, namespace)
    except OSError as error:
        report(
            f"--mount: {command[0]} reads the originals on {os.uname().nodename}: cannot enter"
            f" the job's namespace: {error.strerror}"
        )
        return
    environ |= _container_variables(environ)

    try:
        wrap_those_named(command, directory, environ)
    except OSError as error:
        report(f"--mount: a cp, mv or rsync with a full path cannot write back: {error.strerror}")


def _join(holder: int, namespace: str) -> None:
    """Move into the namespace of a process, and keep the working directory. Raises OSError."""
    if namespace == namespace_of("self"):
        return

    directory = os.getcwdb()
    directory_fd = os.open(".", O_PATH)
    system_calls.join(holder, namespace)
    try:
        os.chdir(directory)  # by name, since it may be mounted over
    except OSError:
        os.fchdir(directory_fd)


def _container_variables(environ: dict[str, str]) -> dict[str, str]:
    """The variables with which Apptainer starts in the namespace. Root needs none."""
    if os.geteuid() == 0 or any(name in environ for name in _USERNS_VARIABLES):
        return {}
    variables = dict.fromkeys(_USERNS_VARIABLES, "1")
    return {**variables, _INSIDE_ONLY_VARIABLE: " ".join(variables)}
