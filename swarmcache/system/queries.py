"""Runs a scheduler's program that only answers a question."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence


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
