"""Says when to repeat a costly measurement: after a change, when asked, and otherwise rarely.

Example: a measurement takes 1 s of CPU time. A change on a quiet node is measured at once, and so
are the next three. If changes go on, one measurement follows every 100 s.

Invariant: unless someone asks, the cost over a long time is at most one part in ``pause_factor``.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

# What no change tells of, such as that a copy has grown old, shows after this time.
QUIET_PAUSE_S = 300.0
# A request needs only this multiple of the last measurement's cost to have passed.
REQUEST_PAUSE_FACTOR = 4


class Pacing:
    """A token bucket that holds the pauses of ``QUIET_PAUSE_S``.

    A *state* is any value that changes with the subject of the measurement.
    """

    def __init__(self, pause_factor: float) -> None:
        self._pause_factor = pause_factor
        self._state: Hashable = None
        self._ended_s = -math.inf
        self._cost_s = 0.0
        self._paid_until_s = -math.inf  # the end of the pauses that earlier measurements need
        self._current_s: float | None = None  # when the result was last known to be right
        self._is_outdated = False

    @property
    def outdated_since_s(self) -> float | None:
        """When the result was last known to be right. None if the last look found no change."""
        return self._current_s if self._is_outdated else None

    def looked(self, state: Hashable, now_s: float) -> None:
        """Note the present state, for ``outdated_since_s``."""
        self._is_outdated = state != self._state
        if not self._is_outdated:
            self._current_s = now_s

    def renewed(self, began_s: float) -> None:
        """Note a new result. It may lack the changes since its measurement began."""
        self._current_s = began_s

    def is_due(self, state: Hashable, now_s: float) -> bool:
        """Whether to measure although no command has asked."""
        is_wanted = state != self._state or now_s >= self._ended_s + QUIET_PAUSE_S
        return is_wanted and now_s >= self._paid_until_s

    def allows_request(self, now_s: float) -> bool:
        """Whether to measure for someone who asks, instead of giving the last result."""
        return now_s >= self._ended_s + REQUEST_PAUSE_FACTOR * self._cost_s

    def measured(self, state: Hashable, cost_s: float, now_s: float) -> None:
        """Note the end of a measurement, with the state from before its start.

        One on request postpones the others by at most its own pause, however many came before.
        """
        self._state, self._cost_s, self._ended_s = state, cost_s, now_s
        pause_from_s = min(max(self._paid_until_s, now_s - QUIET_PAUSE_S), now_s)
        self._paid_until_s = pause_from_s + self._pause_factor * cost_s

    def invalidate(self) -> None:
        """Make a measurement due, whatever the last ones have cost."""
        self._ended_s = self._paid_until_s = -math.inf
