"""Puts the wrappers of Slurm's and Apptainer's commands first in a job's ``PATH``.

A wrapper is there only if its program is, because scripts test for that with ``command -v``.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping

from swarmcache.run.task.interpreter import interpreter_variables

BINDS_VARIABLE = "_SWARMCACHE_BINDS"  # what ``run`` adds to containers: SOURCE:DESTINATION,...
_CONTAINER_PROGRAMS = ("apptainer", "singularity")  # each has a directory of its name


def wrapper_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables with which a job that has ``environ`` uses the wrappers."""
    search_path = environ["PATH"]
    variables = {}
    if BINDS_VARIABLE in environ:
        for program in _CONTAINER_PROGRAMS:
            if shutil.which(program, path=search_path):
                search_path = _with_first(program, search_path)

    if shutil.which("srun", path=search_path):
        search_path = _with_first("bin", search_path)
        variables = interpreter_variables()
    return {**variables, "PATH": search_path}


def _with_first(subdirectory: str, search_path: str) -> str:
    """``search_path`` with a subdirectory of this package moved or added to its front."""
    first = os.path.join(os.path.dirname(__file__), subdirectory)
    others = (directory for directory in search_path.split(os.pathsep) if directory != first)
    return os.pathsep.join([first, *others])
