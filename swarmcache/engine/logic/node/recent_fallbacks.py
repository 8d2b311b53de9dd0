"""A node's fallbacks of the last hour, which ``doctor`` reports."""

from __future__ import annotations

from collections import Counter, deque

RECENT_S = 3600.0
_PERIOD_S = 60.0  # fallbacks within this time share one entry


class RecentFallbacks:
    """Counts by ``ReasonCode``."""

    def __init__(self) -> None:
        self._periods: deque[tuple[float, Counter[str]]] = deque()  # each with its start

    def add(self, code: str, count: int, now_s: float) -> None:
        self._drop_old(now_s)
        if not self._periods or now_s >= self._periods[-1][0] + _PERIOD_S:
            self._periods.append((now_s, Counter()))
        self._periods[-1][1][code] += count

    def counts(self, now_s: float) -> dict[str, int]:
        """Only the reasons that have occurred."""
        self._drop_old(now_s)
        return dict(sum((counts for _, counts in self._periods), Counter[str]()))

    def _drop_old(self, now_s: float) -> None:
        while self._periods and self._periods[0][0] < now_s - RECENT_S:
            self._periods.popleft()
