"""The wrapper of srun: each task enters the job's namespace, or its container gets the cache."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Mapping, Sequence

from swarmcache.commands import report
from swarmcache.commands.run.task.enter import entering, execute, swarm_named_in
from swarmcache.core.run.srun import UnknownOption, components

BINDS_VARIABLE = "_SWARMCACHE_BINDS"  # SOURCE:DESTINATION,...
# With these options or variables, srun does not simply run its program on the node's file system.
_OF_PYXIS = (
    *("--container-image", "--container-name"),
    *("$PYXIS_CONTAINER_IMAGE", "$PYXIS_CONTAINER_NAME"),
)
_INDIRECT = (
    *("--multi-prog", "--bcast", "--jobid", "--container", "--environment", "--image", "--uenv"),
    *("$SLURM_BCAST", "$SRUN_MULTI", "$SLURM_CONTAINER", "$SRUN_CONTAINER"),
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
    swarm, binds = swarm_named_in(environ), environ.get(BINDS_VARIABLE, "")
    try:
        parts = components(words)
    except UnknownOption as error:
        if swarm:
            _report_unchanged(str(error))
        if binds and any(word.startswith("--container-") for word in words):
            report(f"with {error}, add ${BINDS_VARIABLE} to --container-mounts yourself")
        return words
    for program, options in reversed(parts):
        if program is None:
            continue
        if "jobid" in options and words[options["jobid"]].split("=")[-1] in swarm.split("-"):
            del options["jobid"]
        given = {*(f"--{it}" for it in options), *(f"${it}" for it in environ if environ[it])}
        if swarm and not _enters(words[program:]):
            if causes := given & {*_OF_PYXIS, *_INDIRECT}:
                _report_unchanged(min(causes))
            else:  # srun searches its own PATH, which --export may keep from the task
                found = shutil.which(words[program], path=environ.get("PATH")) or words[program]
                words[program : program + 1] = [*entering(swarm), found]
        if binds and given & {*_OF_PYXIS}:
            if "container-mounts" in options:
                words[options["container-mounts"]] += f",{binds}"
            else:  # pyxis ignores its variable if the option is given
                mounts = ",".join(filter(None, [environ.get("PYXIS_CONTAINER_MOUNTS"), binds]))
                end = program - (words[program - 1 : program] == ["--"])
                words.insert(end, f"--container-mounts={mounts}")
    return words


def _enters(command: list[str]) -> bool:
    is_exec = os.path.basename(command[0]) == "swarmcache" and command[1:2] == ["exec"]
    return is_exec or command[:4] == entering("")[:4]


def _report_unchanged(cause: str) -> None:
    report(
        f"--mount: with {cause}, the tasks of this srun read the originals: start their programs"
        " with 'swarmcache exec --' or, in a container, use --data"
    )
