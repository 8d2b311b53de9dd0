"""The CPU time of a daemon or the tracker. Each has one GIL, so it is a single FIFO server.

The costs follow from two measurements; docs/internals/simulator.md says how to renew them. A daemon
sends about as much as it receives, so each measurement gives one equation, per GB:

    serial cost = GB * byte + 2 * message * (5 * (spans + refused requests) + messages)
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from simulations.engine.event_queue import Engine

GB = 1e9
# A request costs as much as this many messages. Both counts grow together, so the measurements
# cannot separate them; the ratio is from a rough fit to swarms of several sizes.
MESSAGES_PER_REQUEST = 5


@dataclass(frozen=True, slots=True)
class Measurement:
    """What the mean daemon of a crowd has spent and received, per GB."""

    serial_s: float
    spans: float
    refused_requests: float
    messages: float

    @property
    def message_equivalents(self) -> float:
        """Its requests and messages, in messages. It also serves and sends as many."""
        requests = self.spans + self.refused_requests
        return 2 * (MESSAGES_PER_REQUEST * requests + self.messages)


def costs_from(pair: Measurement, crowd: Measurement) -> dict[str, float]:
    """The seconds per byte, message and request that add up to both measurements."""
    further_s = crowd.serial_s - pair.serial_s
    message_s = further_s / (crowd.message_equivalents - pair.message_equivalents)
    byte_s = (pair.serial_s - message_s * pair.message_equivalents) / GB
    return {"bytes": byte_s, "messages": message_s, "requests": MESSAGES_PER_REQUEST * message_s}


# The benchmark case ``crowd_file`` on one core of a virtual machine, with the largest files that
# fit its memory: 4,608 MiB on 2 nodes, and 1,792 MiB on 8. Small files overstate a byte's cost.
PAIR = Measurement(serial_s=0.11, spans=44, refused_requests=0, messages=37)
CROWD = Measurement(serial_s=0.31, spans=197, refused_requests=5, messages=493)

# Seconds for each kind of work. A byte costs its receiver; a message or request costs both ends.
COSTS_S = {
    **costs_from(PAIR, CROWD),
    "connections": 3e-3,  # at both ends; a rough fit
    "files": 60e-6,  # to unpack one; an estimate
}
FILES_PER_STEP = 8  # other work goes on while a pack is unpacked


def receive_rate_max(factor: float) -> float:
    """The bytes per second that a daemon can receive if it does nothing else."""
    return 1 / (factor * COSTS_S["bytes"]) if factor else math.inf


class Cpu:
    """One process. ``factor`` multiplies all costs. ``used_s``: by kind of work."""

    def __init__(self, engine: Engine, factor: float) -> None:
        self.used_s: dict[str, float] = defaultdict(float)
        self._engine = engine
        self._factor = factor
        self._free_at_s = 0.0

    @property
    def total_s(self) -> float:
        return sum(self.used_s.values())

    def charge(self, kind: str, count: int = 1) -> None:
        """Queue work that delays only what follows it."""
        cost_s = self._factor * COSTS_S[kind] * count
        self.used_s[kind] += cost_s
        self._free_at_s = max(self._free_at_s, self._engine.now_s) + cost_s

    def run(self, kind: str, action: Callable[[Any], None], argument: object) -> None:
        """Queue one piece of work, and call ``action`` when it is done."""
        if not self._factor:
            action(argument)
            return
        self.charge(kind)
        self._engine.at(self._free_at_s, action, argument)

    def unpack(self, files: int, on_done: Callable[[], None]) -> None:
        """Work through the files of a pack, a few at a time."""
        if not self._factor or files <= 0:
            on_done()
            return
        self.charge("files", min(files, FILES_PER_STEP))
        rest = files - FILES_PER_STEP
        self._engine.at(self._free_at_s, lambda _: self.unpack(rest, on_done), None)
