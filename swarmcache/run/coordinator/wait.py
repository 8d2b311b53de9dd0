"""The user's wait for the command, and those of its phases that the coordinator runs itself."""

from __future__ import annotations

import os
import time

from swarmcache.run import code_archive
from swarmcache.run.logic.phases import phase_line
from swarmcache.system import clock
from swarmcache.system.console import report


class Wait:
    """Consecutive phases on the monotonic clock, which ``verbose`` reports.

    The wait begins with the ``swarmcache`` script, at ``start_ticks``, or else just before the code
    archive is opened. The process may be much older, since a job can ``exec swarmcache run``.
    """

    def __init__(self, start_ticks: int | None, *, verbose: bool) -> None:
        self._verbose = verbose
        self.began_s = code_archive.IMPORTED_S if start_ticks is None else _monotonic_s(start_ticks)
        self.phase_began_s = self.began_s

    def end_phase(self, phase: str, ended_s: float) -> None:
        if self._verbose:
            report(phase_line(phase, max(0.0, ended_s - self.phase_began_s)))
        self.phase_began_s = ended_s


def _monotonic_s(ticks_since_boot: int) -> float:
    age_s = clock.now_s() - ticks_since_boot / os.sysconf("SC_CLK_TCK")
    return time.monotonic() - age_s
