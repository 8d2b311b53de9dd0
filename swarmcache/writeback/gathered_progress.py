"""Passes the progress of many small files on in groups.

Each report waits for the caller's thread, which takes as long as a third of a small file's copy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from swarmcache.system.clock import now_s
from swarmcache.writeback.run import CopyProgress

Report = Callable[[list[CopyProgress]], None]


class GatheredProgress:
    """Reports the latest progress of each file, at most every ``pause_s``. For one thread at once.

    A wait for a slot is reported at once.
    """

    def __init__(self, report: Report, pause_s: float) -> None:
        self._report = report
        self._pause_s = pause_s
        self._due_s = 0.0
        self._unreported: dict[int, CopyProgress] = {}  # by index

    def add(self, progress: CopyProgress) -> None:
        self._unreported[progress.index] = progress
        if now_s() < self._due_s and not progress.waiting_for:
            return

        group, self._unreported = self._unreported, {}
        self._report(list(map(replace, group.values())))  # copies, since the files go on
        self._due_s = now_s() + self._pause_s
