"""Finds out whether mpiexec or ``flux run`` has started this ``run`` as one of several tasks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

# The launcher, and its variables with the number of tasks and with this one's rank. A Flux instance
# that mpiexec has started removes the PMI_ and PMIX_ variables for its script, but not Open MPI's.
_VARIABLES = (
    ("flux run", "FLUX_JOB_SIZE", "FLUX_TASK_RANK"),
    ("mpiexec", "PMI_SIZE", "PMI_RANK"),
    ("mpiexec", "OMPI_COMM_WORLD_SIZE", "PMIX_RANK"),
)


class Task(NamedTuple):
    """One of several tasks, and the command that has started them."""

    launcher: str
    rank: int


def task_of(environ: Mapping[str, str]) -> Task | None:
    """The task that has these variables; None for a script or an only task."""
    if "SLURM_PTY_PORT" in environ:  # "srun --pty" starts a shell, whatever its number of tasks
        return None

    for launcher, size_variable, rank_variable in _VARIABLES:
        size, rank = environ.get(size_variable, ""), environ.get(rank_variable, "")
        if size.isdecimal() and rank.isdecimal() and int(size) > 1:
            return Task(launcher, int(rank))
    return None
