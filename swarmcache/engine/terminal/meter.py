"""Shows progress on stderr: as a bar on a terminal, and otherwise as an occasional line."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

from swarmcache.engine.terminal.tally import time_left_s
from swarmcache.system.console import report
from swarmcache.values.quantities import rounded_size

if TYPE_CHECKING:
    from swarmcache.engine.terminal.progress import TransferDisplay
    from swarmcache.engine.terminal.tally import Figures

LINE_EVERY_S = 30.0


class ProgressLines:
    """Decides when a log gets a line, and words it. Pure logic.

    The rate is that since the previous line, so that it shows a transfer that has stalled. What was
    done at the first update, such as the cached part of a directory, does not count for it.
    """

    def __init__(self) -> None:
        self._since: tuple[float, Figures] | None = None  # a time, and what was done by then

    def line(self, figures: Figures, now_s: float) -> str | None:
        """The line for these figures, or None if the next one is not due yet."""
        if self._since is None:
            self._since = (now_s, figures)
        since_s, before = self._since
        if figures.done_bytes < before.done_bytes:  # the next phase, such as unpacking
            before = before._replace(done_bytes=0, done_files=0)
            self._since = (since_s, before)
        if now_s < since_s + LINE_EVERY_S:
            return None
        self._since = (now_s, figures)

        elapsed_s = now_s - since_s
        rate = (figures.done_bytes - before.done_bytes) / max(elapsed_s, 1e-3)
        text = f"{figures.what}: {rounded_size(figures.done_bytes)}"
        if figures.total_bytes is not None:
            text += f" of {rounded_size(figures.total_bytes)}"
        text += f", {rounded_size(int(rate))}/s"

        recent_bytes = figures.done_work_bytes - before.done_work_bytes
        left_bytes = (figures.total_work_bytes or 0) - figures.done_work_bytes
        if left_s := time_left_s(recent_bytes, elapsed_s, left_bytes):
            text += f", about {_rounded_duration(left_s)} left"
        return f"{text} ({figures.details})" if figures.details else text


def _rounded_duration(duration_s: float) -> str:
    if duration_s < 90:
        return f"{max(1, round(duration_s))} s"
    return f"{round(duration_s / 60)} min" if duration_s < 5400 else f"{duration_s / 3600:.1f} h"


class Meter:
    """A bar or lines, as suits stderr. rich is imported only when a bar is first shown."""

    def __init__(self) -> None:
        self.has_bar = sys.stderr is not None and sys.stderr.isatty()
        self._lines = ProgressLines()
        self._bar: TransferDisplay | None = None

    def show(self, figures: Figures) -> None:
        if not self.has_bar:
            if line := self._lines.line(figures, time.monotonic()):
                report(line)
            return
        if self._bar is None:
            from swarmcache.engine.terminal.progress import TransferDisplay

            self._bar = TransferDisplay()
        self._bar.show(*figures)

    def clear(self) -> None:
        """Erase the bar before other output. The next update redraws it."""
        if self._bar is not None:
            self._bar.clear()
