"""The memory of the idle daemon at the end, compared with that after warming up.

A new daemon grows until SQLite's page cache and its bounded tables are full. A busy one also holds
buffers, and its mapped files come and go. So only idle, anonymous memory can show a leak.

Warming up takes thousands of requests. Set ``--minutes`` so that half of the run has that many.
"""

from __future__ import annotations

import time

from benchmarks.cases.soak.samples import RATIO_MAX, anonymous_mib
from benchmarks.tools.report import Figure, Spread


def when_idle(pid: int, wait_s: float) -> float:
    """The anonymous memory in MiB of a daemon that has had no work for ``wait_s``."""
    time.sleep(wait_s)
    return anonymous_mib(pid)


def idle_figure(at_end_mib: float, warm_mib: float) -> Figure:
    at_end, warm = Spread.of([at_end_mib]), Spread.of([warm_mib])
    figure = Figure("soak: memory of the idle daemon", at_end, "MiB", "after warming up", warm)
    return figure.with_ratio_max(RATIO_MAX)
