"""How long the phases before a job took on its nodes, for ``run --verbose``. Pure logic.

Invariant: a line is given once, and a phase gets a further one only if its slowest node changes.
"""

from __future__ import annotations

from swarmcache.protocol.run import Timed


class PhaseTimes:
    """The duration of each phase on each node. ``began_s``: when ``run`` began."""

    def __init__(self, began_s: float) -> None:
        self._began_s = began_s
        self._durations_s: dict[str, dict[str, float]] = {
            phase: {} for phase in ("start", "scan", "copy", "mount")
        }
        self._told: dict[str, tuple[str, float]] = {}

    def note_start(self, node: str, now_s: float) -> None:
        """Note that a node can fetch its inputs. The first call counts."""
        self._durations_s["start"].setdefault(node, now_s - self._began_s)

    def note(self, node: str, timed: Timed) -> None:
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
            lines.append(f"{phase} took {by_node[node]:.2f} s{where}")
        return lines
