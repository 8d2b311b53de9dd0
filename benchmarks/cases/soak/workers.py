"""Finds and kills the worker processes of the site's daemons and clients."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Sequence
from pathlib import Path

from benchmarks.tools.processes import descendants

MARK = b"file_worker"  # in a worker's command line


def kill_one(owners: Sequence[int], rng: random.Random) -> bool:
    """Kill a random worker that descends from one of these processes. Returns whether one was."""
    candidates = [pid for owner in owners for pid in descendants(owner)]
    rng.shuffle(candidates)
    for pid in candidates:
        try:
            if MARK in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGKILL)
                return True
        except (FileNotFoundError, ProcessLookupError):  # it has ended
            continue
    return False
