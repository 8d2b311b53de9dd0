"""Asks a scheduler about jobs and nodes, whatever defaults the user has set for its programs."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence

_SQUEUE_MAX_S = 5.0


def output_of(command: Sequence[str], environ: Mapping[str, str], timeout_s: float) -> str:
    """The stdout of a command, which gets none of the job's streams.

    Raises OSError, CalledProcessError, TimeoutExpired.
    """
    return subprocess.check_output(
        command,
        env=environ,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        timeout=timeout_s,
        errors="replace",
    )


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
