"""Makes the job's links and copies exist in the containers of Apptainer and pyxis."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from swarmcache.commands.run.task.srun import BINDS_VARIABLE

# Apptainer prefers the first, and warns unless both are the same. SingularityCE reads the second.
_VARIABLES = ("APPTAINER_BIND", "SINGULARITY_BIND")


def bind_variables(
    binds: Sequence[tuple[bytes, bytes]], environ: Mapping[str, str]
) -> dict[str, str]:
    """The variables that add these sources and destinations to the user's own mounts."""
    valid = (b":".join(bind) for bind in binds if {*b":, "}.isdisjoint(b"".join(bind)))
    if not (ours := os.fsdecode(b",".join(valid))):
        return {}
    theirs = next(filter(None, map(environ.get, _VARIABLES)), "")
    outer = environ.get(BINDS_VARIABLE)  # of a ``run`` around this one
    return {
        **dict.fromkeys(_VARIABLES, f"{theirs},{ours}" if theirs else ours),
        BINDS_VARIABLE: f"{outer},{ours}" if outer else ours,
    }
