"""The clocks of simulated hosts, each with its own offset and drift.

Like ``swarmcache.system.clock``, a clock counts from its host's last boot and never steps.
"""

from __future__ import annotations


class Clock:
    """``offset_s``: the reading at virtual time zero. ``rate``: its seconds per virtual second."""

    __slots__ = ("offset_s", "rate")

    def __init__(self, offset_s: float = 0.0, rate: float = 1.0) -> None:
        assert rate > 0
        self.offset_s = offset_s
        self.rate = rate

    def read(self, virtual_s: float) -> float:
        """The reading at this virtual time."""
        return virtual_s * self.rate + self.offset_s

    def when(self, clock_s: float) -> float:
        """The virtual time of this reading, up to rounding."""
        return (clock_s - self.offset_s) / self.rate

    def reboot(self, virtual_s: float) -> None:
        """Reset the clock to zero at this virtual time."""
        self.offset_s = -virtual_s * self.rate
