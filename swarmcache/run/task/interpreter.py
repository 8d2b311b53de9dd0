"""The command that starts swarmcache's Python among a job's variables."""

from __future__ import annotations

import os
import sys

from swarmcache.system.library_path import VARIABLE, own_path

STARTER = os.path.join(os.path.dirname(__file__), "swarmcache-task")


def main_command(*arguments: str) -> list[str]:
    """The command that runs ``__main__.py`` with the Python and the libraries of this process."""
    return [STARTER, f"{VARIABLE}={own_path()}", sys.executable, *arguments]


def interpreter_variables() -> dict[str, str]:
    """The variables from which ``bin/srun`` builds the same command."""
    return {
        "_SWARMCACHE_PYTHON": sys.executable,
        "_SWARMCACHE_LIBRARY_PATH": own_path(),
    }
