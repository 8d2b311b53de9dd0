"""Puts the wrappers of the schedulers' commands and other programs first in a job's ``PATH``.

A wrapper is there only if its program is, because scripts test for that with ``command -v``.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping

from swarmcache.run.task.interpreter import interpreter_variables
from swarmcache.values.locations import COPIES_BACK_VARIABLE

BINDS_VARIABLE = "_SWARMCACHE_BINDS"  # what ``run`` adds to containers: SOURCE:DESTINATION,...
# The words that make a command enter the job's namespace; see ``coordinator/ranks.py``.
ENTER_VARIABLE = "_SWARMCACHE_ENTER"
# Each of these has a directory of its name. Slurm's programs share "bin".
_CONTAINER_PROGRAMS = ("apptainer", "singularity")
_SUBMITTING_PROGRAMS = ("qsub", "bsub")


def wrapper_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables with which a job that has ``environ`` uses the wrappers."""
    search_path = environ["PATH"]
    variables = {}
    container_programs = _CONTAINER_PROGRAMS if BINDS_VARIABLE in environ else ()
    remote_shells = ("ssh",) if ENTER_VARIABLE in environ else ()
    for program in (*_SUBMITTING_PROGRAMS, *container_programs, *remote_shells):
        if shutil.which(program, path=search_path):
            search_path = _with_first(program, search_path)

    if shutil.which("srun", path=search_path):
        search_path = _with_first("bin", search_path)
        variables = interpreter_variables()
    return {**variables, "PATH": search_path}


def copy_tool_variables(
    environ: Mapping[str, str], *, copies_back: bool, has_mounts: bool
) -> dict[str, str]:
    """The variables with which a job uses the wrappers of rsync and, if needed, of coreutils.

    ``copies_back``: the job may be able to write to the original of an input.
    """
    search_path = environ["PATH"]
    if shutil.which("rsync", path=search_path):
        search_path = _with_first("rsync", search_path)
    if copies_back and has_mounts and shutil.which("cp", path=search_path):
        search_path = _with_first("copy", search_path)

    variables = {**interpreter_variables(), "PATH": search_path}
    return variables | ({COPIES_BACK_VARIABLE: "1"} if copies_back else {})


def hook_command(script: str) -> list[str]:
    """The words that run a line of bash, with the words after them as its arguments.

    Bash reads no start-up file: ``-p`` ignores ``BASH_ENV``, and ``--norc`` ignores ``~/.bashrc``,
    which ``bash -c`` otherwise reads under sshd.
    """
    return ["/bin/bash", "--norc", "-pc", script, "swarmcache"]


def _with_first(subdirectory: str, search_path: str) -> str:
    """``search_path`` with a subdirectory of this package moved or added to its front."""
    first = os.path.join(os.path.dirname(__file__), subdirectory)
    others = (directory for directory in search_path.split(os.pathsep) if directory != first)
    return os.pathsep.join([first, *others])
