"""How long the phases before a job took on its nodes, for ``run --verbose``. Pure logic.

Invariant: a line is given once, and a phase gets a further one only if its slowest node changes.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from swarmcache.run.logic.protocol import Timed


def phase_line(phase: str, duration_s: float) -> str:
    return f"{phase} took {duration_s:.2f} s"


class PhaseTimes:
    """The duration of each phase on each node. ``began_s``: when the nodes are launched."""

    def __init__(self, began_s: float) -> None:
        self._began_s = began_s
        self._durations_s: dict[str, dict[str, float]] = {
            phase: {} for phase in ("start", "scan", "copy", "mount", "check", "stall")
        }
        self._busy_s: dict[str, float] = {}  # by node: the time in scan, copy or mount
        self._covered_until_s = began_s
        self._told: dict[str, tuple[str, float]] = {}

    def note_start(self, node: str, now_s: float) -> None:
        """Note that a node can fetch its inputs. The first call counts."""
        if node not in self._durations_s["start"]:
            self._durations_s["start"][node] = now_s - self._began_s
            self._covered_until_s = now_s

    def note_ready(self, node: str, now_s: float) -> None:
        """Note that a node is ready. Its time outside the other phases is ``check``."""
        self.note_start(node, now_s)
        fetching_s = now_s - self._began_s - self._durations_s["start"][node]
        check_s = max(0.0, fetching_s - self._busy_s.get(node, 0.0))

        self._durations_s["check"].setdefault(node, check_s)
        self._covered_until_s = now_s

    def note_stall(self, now_s: float) -> None:
        """Note that the wait for the nodes ends although some are not ready."""
        self._durations_s["stall"] = {"": now_s - self._covered_until_s}

    def note(self, node: str, timed: Timed) -> None:
        self._busy_s[node] = timed.busy_s

        reported = {"scan": timed.scan_s, "copy": timed.copy_s, "mount": timed.mount_s}
        for phase, duration_s in reported.items():
            if duration_s is not None:
                self._durations_s[phase][node] = duration_s

    def take(self) -> list[str]:
        """A line for each phase of which there is something new to say."""
        lines = []
        for phase, by_node in self._durations_s.items():
            if not by_node:
                continue

            node = max(sorted(by_node), key=by_node.__getitem__)
            slowest = (node, by_node[node])
            if self._told.get(phase) == slowest:
                continue

            self._told[phase] = slowest
            where = f" on {node}, the slowest of {len(by_node)} nodes" if len(by_node) > 1 else ""
            lines.append(phase_line(phase, by_node[node]) + where)
        return lines


class Phase(Enum):
    SCAN = auto()
    COPY = auto()
    MOUNT = auto()


class Stopwatch:
    """Adds up how long a fetcher's threads have spent in each phase. Overlaps count once."""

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
