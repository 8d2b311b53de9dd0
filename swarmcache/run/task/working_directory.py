"""Spells a working directory in a ``--data`` input so that it is valid on all nodes.

srun starts its tasks in the real path of its own directory. In a copy, that path is this node's
alone, and Slurm would start the tasks of the other nodes in /tmp.
"""

from __future__ import annotations

import os

from swarmcache.values.locations import DATA_VARIABLE
from swarmcache.values.paths import overlap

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
        if not (typed.startswith(f"{links}/") and os.path.samefile(typed, ".")):
            return None
    except OSError:
        return None

    # The link of ``--data NAME=PATH`` is called NAME-SUM, and leads to the parent of the input.
    name = typed.removeprefix(f"{links}/").partition("/")[0].rpartition("-")[0]
    given = environ.get(name, "")
    if given.startswith(f"{links}/") and not overlap(
        os.fsencode(typed), os.fsencode(given.rstrip("/"))
    ):
        return os.path.realpath(typed)  # no node has a copy of what lies beside the input
    return typed
