"""Finds out whether a launcher has started this ``run`` as one of several tasks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

SRUN = "srun"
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
    is_first: bool

    @property
    def warning(self) -> str:
        place = "in a batch script"
        if self.launcher == SRUN:
            place += " or after 'salloc'"
        return (
            "each task starts a swarm of its own: to share one, use"
            f" 'swarmcache run -- {self.launcher} ...' {place}"
        )


def task_of(environ: Mapping[str, str]) -> Task | None:
    """The task that has these variables; None for a script or an only task."""
    if "SLURM_PTY_PORT" in environ:  # "srun --pty" starts a shell, whatever its number of tasks
        return None

    if number_in(environ, "SLURM_STEP_NUM_TASKS") > 1:
        is_later = number_in(environ, "SLURM_NODEID") or number_in(environ, "SLURM_LOCALID")
        return Task(SRUN, is_first=not is_later)

    for launcher, size_variable, rank_variable in _VARIABLES:
        rank = environ.get(rank_variable, "")
        if rank.isdecimal() and number_in(environ, size_variable) > 1:
            return Task(launcher, is_first=int(rank) == 0)
    return None


def is_task_of_srun(environ: Mapping[str, str]) -> bool:
    task = task_of(environ)
    return task is not None and task.launcher == SRUN


def number_in(environ: Mapping[str, str], name: str) -> int:
    """The number in a variable; 0 if it has none."""
    text = environ.get(name, "")
    return int(text) if text.isdecimal() else 0
