"""The command that starts swarmcache's Python among a job's variables."""

from __future__ import annotations

import os
import sys

STARTER = os.path.join(os.path.dirname(__file__), "swarmcache-task")
_LIBRARY_PATH = "LD_LIBRARY_PATH"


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
