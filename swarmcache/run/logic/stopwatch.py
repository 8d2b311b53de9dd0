"""Adds up how long a fetcher has spent in each phase. Pure logic."""

from __future__ import annotations

import math
from enum import Enum, auto

from swarmcache.run.logic.protocol import Timed


class Phase(Enum):
    SCAN = auto()
    COPY = auto()
    MOUNT = auto()


class Stopwatch:
    """The intervals of all threads. Where those of one phase overlap, the time counts once."""

    def __init__(self) -> None:
        self._intervals: dict[Phase, list[tuple[float, float]]] = {phase: [] for phase in Phase}

    def add(self, phase: Phase, began_s: float, ended_s: float) -> None:
        self._intervals[phase].append((began_s, ended_s))

    def report(self) -> Timed:
        return Timed(
            scan_s=self._total_s(Phase.SCAN),
            copy_s=self._total_s(Phase.COPY),
            mount_s=self._total_s(Phase.MOUNT),
            busy_s=self._total_s(*Phase) or 0.0,
        )

    def _total_s(self, *phases: Phase) -> float | None:
        intervals = sorted(each for phase in phases for each in self._intervals[phase])
        if not intervals:
            return None

        total_s = 0.0
        counted_until_s = -math.inf
        for began_s, ended_s in intervals:
            total_s += max(0.0, ended_s - max(began_s, counted_until_s))
            counted_until_s = max(counted_until_s, ended_s)
        return total_s
