"""Asks Slurm about jobs and nodes, whatever defaults the user has set for its programs."""

from __future__ import annotations

import os
import subprocess

from swarmcache.system.queries import output_of

_SQUEUE_MAX_S = 5.0


def query_environ() -> dict[str, str]:
    """The environment without variables such as ``SQUEUE_PARTITION``, which hide jobs and nodes."""
    defaults = ("SQUEUE_", "SINFO_")
    return {name: text for name, text in os.environ.items() if not name.startswith(defaults)}


def has_state(job_id: str, states: str) -> bool:
    """Whether squeue lists the job in one of these states. False if squeue fails or is missing.

    Raises TimeoutExpired.
    """
    command = ["squeue", "--noheader", f"--jobs={job_id}", f"--states={states}", "--format=%A"]
    try:
        listed = output_of(command, query_environ(), _SQUEUE_MAX_S)
    except (OSError, subprocess.CalledProcessError):
        return False
    return job_id in listed.split()  # the id of one task of an array selects the others
