"""Spells a working directory in a ``--data`` input so that it is valid on all nodes.

srun starts its tasks in the real path of its own directory. In a copy, that path is this node's
alone, and Slurm would start the tasks of the other nodes in /tmp.
"""

from __future__ import annotations

import os

from swarmcache.values.locations import DATA_VARIABLE

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Mapping


def directory_for_tasks(environ: Mapping[str, str]) -> str | None:
    """The working directory as a path through the job's links; None if it is not below them."""
    links = environ.get(DATA_VARIABLE)
    if not links:
        return None

    typed = environ.get("PWD", "")
    try:  # a program may have changed its directory without ``PWD``
        return typed if typed.startswith(f"{links}/") and os.path.samefile(typed, ".") else None
    except OSError:
        return None
