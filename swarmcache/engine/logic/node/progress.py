"""When a download last made progress, and what it knows of the disk and the file server."""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarmcache.engine.logic.node.events import DiskProgressed


@dataclass(slots=True)
class Progress:
    """The facts from which the timeouts of one download are counted."""

    at_s: float  # the time of the last progress
    reading: bool = False  # this node has a reader of the file version, hung or not
    slow_at_s: float = -math.inf  # when it was last known to wait for a slow file server
    read_error: str = ""  # why this node's last read failed
    disk_work: DiskProgressed | None = None  # the last report of the disk work that it waits for

    def made(self, now_s: float) -> None:
        """The download has come further, or its timeouts start again for another reason."""
        self.at_s = now_s

    def disk_work_advanced(self, report: DiskProgressed, now_s: float) -> None:
        self.at_s = now_s
        self.disk_work = report

    def disk_work_ended(self, now_s: float) -> None:
        self.at_s = now_s
        self.disk_work = None

    def read_began(self) -> None:
        self.reading = True

    def read_ended(self, *, has_other_reader: bool) -> None:
        self.reading = has_other_reader

    def read_failed(self, reason: str) -> None:
        self.read_error = reason

    def read_was_slow(self, now_s: float) -> None:
        """A read of this file version is slow, on this node or on another."""
        self.slow_at_s = now_s
