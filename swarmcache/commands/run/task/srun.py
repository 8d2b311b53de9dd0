"""The wrapper of srun: has each task enter the job's namespace before its program starts."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Mapping, Sequence

from swarmcache.commands import report
from swarmcache.commands.run.task.enter import entering, execute, swarm_named_in
from swarmcache.core.run.srun import UnknownOption, components

# With these options or variables, srun does not simply run its program on the node's file system.
_OPTIONS = (
    *("multi-prog", "bcast", "jobid", "container", "container-image", "container-name"),
    *("environment", "image", "uenv"),
)
_VARIABLES = (
    *("SLURM_BCAST", "SRUN_MULTI", "SLURM_CONTAINER", "SRUN_CONTAINER"),
    *("PYXIS_CONTAINER_IMAGE", "PYXIS_CONTAINER_NAME"),
)


def wrapper_variables(path: str) -> dict[str, str]:
    """The variables with which a job that has this ``PATH`` finds the wrapper as srun."""
    if shutil.which("srun", path=path) is None:
        return {}
    directory = os.path.join(os.path.dirname(__file__), "bin")
    others = (each for each in path.split(os.pathsep) if each != directory)
    return {"PATH": os.pathsep.join([directory, *others]), "_SWARMCACHE_PYTHON": sys.executable}


def run_srun(srun: str, arguments: Sequence[str]) -> int:
    return execute([srun, *rewritten(arguments, os.environ)])


def rewritten(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """The arguments for the real srun. Reports if they have to stay as they are."""
    words = list(arguments)
    if not (swarm := swarm_named_in(environ)):
        return words
    try:
        parts = components(words)
    except UnknownOption as error:
        _report_unchanged(str(error))
        return words
    for program, options in reversed(parts):
        if program is None or _enters(words[program:]):
            continue
        if "jobid" in options and words[options["jobid"]].split("=")[-1] in swarm.split("-"):
            del options["jobid"]
        causes = [f"--{each}" for each in _OPTIONS if each in options]
        if causes := causes + [f"${each}" for each in _VARIABLES if environ.get(each)]:
            _report_unchanged(causes[0])
            continue
        # srun searches its own PATH, which --export may keep from the task.
        found = shutil.which(words[program], path=environ.get("PATH")) or words[program]
        words[program : program + 1] = [*entering(swarm), found]
    return words


def _enters(command: list[str]) -> bool:
    is_exec = os.path.basename(command[0]) == "swarmcache" and command[1:2] == ["exec"]
    return is_exec or command[:4] == entering("")[:4]


def _report_unchanged(cause: str) -> None:
    report(
        f"--mount: with {cause}, the tasks of this srun read the originals: start their programs"
        " with 'swarmcache exec --' or, in a container, use --data"
    )
