"""Detects steps of the wall clock, so that a wrong clock does not expire the cache.

Pure logic. Last-use times are wall-clock times, because they must survive reboots. But a clock that
jumps ahead by a year makes everything a year older, so each reading is compared with the previous
one. Within a boot, the uptime says how far the clock should have advanced. Across a reboot there is
no reference: a clock that went back, or ahead by more than half of ``max_age_s``, counts as
stepped.

Invariant: what ``unused_since_s`` lets expire has been unused for ``max_age_s``, or for half of
that if the clock was set while the machine was off.
"""

from __future__ import annotations

from msgspec import Struct

# Drift and NTP slewing between two readings stay below this.
STEP_MAX_S = 60.0


class ClockReading(Struct, frozen=True):
    """One reading of the clocks. ``wall_s``: since the epoch; ``up_s``: since boot ``boot_id``.

    ``steady_since_s``: the wall-clock time of the last detected step.
    """

    wall_s: float
    up_s: float
    boot_id: bytes
    steady_since_s: float


def read_clock(
    former: ClockReading | None, wall_s: float, up_s: float, boot_id: bytes, max_age_s: float
) -> ClockReading:
    """The reading that follows ``former``, which is None the first time."""
    steady_since_s = wall_s
    if former is not None and _plausible(former, wall_s, up_s, boot_id, max_age_s):
        steady_since_s = former.steady_since_s
    return ClockReading(wall_s, up_s, boot_id, steady_since_s)


def _plausible(
    former: ClockReading, wall_s: float, up_s: float, boot_id: bytes, max_age_s: float
) -> bool:
    """Whether the wall clock seems to have run without a step since the ``former`` reading."""
    passed_s = wall_s - former.wall_s
    if boot_id == former.boot_id:
        return abs(passed_s - (up_s - former.up_s)) <= STEP_MAX_S
    return -STEP_MAX_S <= passed_s <= max_age_s / 2


def unused_since_s(reading: ClockReading, max_age_s: float) -> float | None:
    """The last-use time up to which replicas have expired; None if the clock stepped since."""
    since_s = reading.wall_s - max_age_s
    return since_s if reading.steady_since_s <= since_s else None
