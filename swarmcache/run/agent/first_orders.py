"""Reads an agent's stdin up to the point at which it has the plan."""

from __future__ import annotations

import os

import msgspec

from swarmcache.run.logic.protocol import Order, Plan, PlanKey, SealedPlan
from swarmcache.run.reports import send


def receive_plan() -> tuple[Plan, bytes] | None:
    """The plan, and the orders that have been read but not handled. None if stdin ends before."""
    stdin = _Lines()
    if not (line := stdin.take()):
        return None
    first = msgspec.json.decode(line, type=Plan | SealedPlan)
    if isinstance(first, Plan):
        return first, stdin.unread

    from swarmcache.run.plan_sealing import PlanOpener  # a job on one node does without it

    opener, earlier = PlanOpener(first), b""
    send(opener.request)
    while line := stdin.take():
        order = msgspec.json.decode(line, type=Order)
        if not isinstance(order, PlanKey):
            earlier += line
        elif (plan := opener.open(order)) is not None:
            return plan, earlier + stdin.unread
    return None


class _Lines:
    """The lines of stdin. ``unread``: what has arrived beyond those taken."""

    def __init__(self) -> None:
        self.unread = b""

    def take(self) -> bytes:
        """The next line with its newline, or nothing if stdin ends before."""
        while b"\n" not in self.unread:
            if not (data := os.read(0, 1 << 16)):
                return b""
            self.unread += data
        line, newline, self.unread = self.unread.partition(b"\n")
        return line + newline
