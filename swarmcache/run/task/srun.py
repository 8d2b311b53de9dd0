"""The wrapper of srun: each task enters the job's namespace, or its container gets the cache.

If srun is called in a ``--data`` input, the tasks start in that input on their own nodes.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence

from swarmcache.run.logic.srun import Component, UnknownOption, parse, starting_in, unparse
from swarmcache.run.task.interpreter import STARTER, main_command
from swarmcache.run.task.program import become, take_given
from swarmcache.run.task.swarms import swarm_named_in
from swarmcache.run.task.working_directory import directory_for_tasks
from swarmcache.run.task.wrappers import BINDS_VARIABLE
from swarmcache.system.console import report


def run_srun(real_srun: str, arguments: Sequence[str]) -> int:
    """Become the real srun. Returns the exit code of a failure."""
    given = take_given()
    if directory := directory_for_tasks(given.variables):
        arguments = starting_in(directory, arguments, given.variables)
    return become([real_srun, *rewritten(arguments, given.variables)], [real_srun], given)


def rewritten(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """The arguments for the real srun. Reports if they have to stay as they are."""
    swarm = swarm_named_in(environ)
    binds = environ.get(BINDS_VARIABLE, "")
    try:
        components = parse(arguments)
    except UnknownOption as option:
        if swarm:
            _report_no_mounts(str(option))
        if binds and any(word.startswith("--container-") for word in arguments):
            report(f"with {option}, add ${BINDS_VARIABLE} to --container-mounts yourself")
        return list(arguments)

    def rewrite(component: Component) -> Component:
        if not component.command:
            return component
        if swarm:
            component = _entering(swarm, component, environ)
        if binds:
            component = component.with_container_mounts(binds, environ)
        return component

    return unparse([rewrite(component) for component in components])


def _entering(swarm: str, component: Component, environ: Mapping[str, str]) -> Component:
    """The component with tasks that first enter the swarm's namespace, if they can."""
    if _enters_already(component.command):
        return component

    obstacle = component.obstacle(environ, job_ids=swarm.split("-"))
    if obstacle:
        _report_no_mounts(obstacle)
        return component

    program, *arguments = component.command
    callers_program = shutil.which(program, path=environ.get("PATH")) or program
    if "SLURM_TEST_EXEC" in environ:  # srun then looks for the program itself
        program = callers_program
    command = main_command("task", swarm, callers_program, program, *arguments)
    return Component(component.options, command)


def _enters_already(command: list[str]) -> bool:
    """Whether a command enters the namespace by itself, as ``swarmcache exec`` does."""
    is_exec = os.path.basename(command[0]) == "swarmcache" and command[1:2] == ["exec"]
    return is_exec or command[0] == STARTER


def _report_no_mounts(cause: str) -> None:
    report(
        f"--mount: with {cause}, the tasks of this srun read the originals: start their programs"
        " with 'swarmcache exec --' or, in a container, use --data"
    )
