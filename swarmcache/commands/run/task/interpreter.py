"""Starts swarmcache's Python among a job's variables, and recovers those variables afterwards.

The script STARTER replaces the job's LD_LIBRARY_PATH by the one that swarmcache was started with,
and keeps the job's value in another variable.
"""

from __future__ import annotations

import os
import sys

STARTER = os.path.join(os.path.dirname(__file__), "swarmcache-task")
_LIBRARY_PATH = "LD_LIBRARY_PATH"
# Set by STARTER.
_REPLACED = "_SWARMCACHE_LIBRARY_PATH_REPLACED"
_JOB_LIBRARY_PATH = "_SWARMCACHE_JOB_LIBRARY_PATH"


def main_command(*arguments: str) -> list[str]:
    """The command that runs ``__main__.py`` with the Python and the libraries of this process."""
    library_path = os.environ.get(_LIBRARY_PATH, "")
    return [STARTER, f"{_LIBRARY_PATH}={library_path}", sys.executable, *arguments]


def interpreter_variables() -> dict[str, str]:
    """The variables from which ``bin/srun`` builds the same command."""
    return {
        "_SWARMCACHE_PYTHON": sys.executable,
        "_SWARMCACHE_LIBRARY_PATH": os.environ.get(_LIBRARY_PATH, ""),
    }


def job_variables() -> dict[str, str]:
    """The variables of this process, without the changes of STARTER and of Python."""
    with open("/proc/self/environ", "rb") as file:  # in os.environ, Python may have set LC_CTYPE
        entries = os.fsdecode(file.read()).split("\0")
    assignments = (entry.partition("=") for entry in entries)
    environ = {name: value for name, _, value in assignments if name}

    if environ.pop(_REPLACED, None):
        environ.pop(_LIBRARY_PATH, None)
        if _JOB_LIBRARY_PATH in environ:
            environ[_LIBRARY_PATH] = environ.pop(_JOB_LIBRARY_PATH)
    return environ
