"""Timers of the event loop for callbacks that check a deadline, and wait again if it is ahead."""

from __future__ import annotations

import math


def timer_delay_s(left_s: float) -> float:
    """The delay for a deadline that is ``left_s`` away: the next whole millisecond.

    uvloop rounds to the nearest one. With 0.4 ms left, the timer would fire at once and be set
    again, dozens of times.
    """
    return math.ceil(1000 * left_s) / 1000 if math.isfinite(left_s) else left_s
