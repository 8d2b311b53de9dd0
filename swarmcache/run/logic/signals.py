"""Decides which of the signals that ``run`` receives it forwards to its command. Pure logic.

A signal does not say whether it was sent to one process or to many. So ``run`` keeps *witnesses*:
idle processes that get whatever is sent to all processes of its group, its session or its job. If
the witness that is placed like the command has got a signal too, the command has it already.

Invariant: each received signal is either forwarded once, or matched by one witnessed signal.
"""

from __future__ import annotations

import math
from enum import Enum, auto

# A scheduler signals one process after the other, so the witness may come after ``run``.
WAIT_S = 0.3
MEMORY_S = 3.0  # or before it, which delays nothing


class Placement(Enum):
    """What a process shares with ``run``."""

    GROUP = auto()
    SESSION = auto()  # it has a process group of its own, as ``timeout`` has
    JOB = auto()  # it has a session of its own


class Forwarding:
    """The signals that are not decided yet."""

    def __init__(self) -> None:
        self._received: list[tuple[int, float]] = []
        self._witnessed: list[tuple[int, Placement, float]] = []

    def receive(self, number: int, now_s: float) -> None:
        self._received.append((number, now_s))

    def witness(self, number: int, placement: Placement, now_s: float) -> None:
        self._witnessed.append((number, placement, now_s))

    def wake_at_s(self) -> float:
        return self._received[0][1] + WAIT_S if self._received else math.inf

    def due(self, command: Placement, now_s: float) -> list[int]:
        """The signals to forward now, in the order of their arrival."""
        forwarded = []
        while now_s >= self.wake_at_s():
            number, received_s = self._received.pop(0)
            self._witnessed = [it for it in self._witnessed if it[2] >= received_s - MEMORY_S]
            match = next((it for it in self._witnessed if it[:2] == (number, command)), None)
            if match is None:
                forwarded.append(number)
            else:
                self._witnessed.remove(match)
        return forwarded
