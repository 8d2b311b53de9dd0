"""The CPU time of a daemon or the tracker. Each has one GIL, so it is a single FIFO server.

Copying and hashing release the GIL and run on other cores, so bytes cost nothing here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

from simulations.engine.event_queue import Engine

# Seconds for each kind of work; docs/internals/simulator.md says where they come from.
COSTS_S = {
    "messages": 100e-6,  # at the sender and at the receiver
    "requests": 500e-6,  # for a span, at the client and at the server
    "connections": 3e-3,  # at both ends
    "files": 60e-6,  # to unpack one
}
FILES_PER_TURN = 8  # other work goes on while a pack is unpacked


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
        self.charge("files", min(files, FILES_PER_TURN))
        rest = files - FILES_PER_TURN
        self._engine.at(self._free_at_s, lambda _: self.unpack(rest, on_done), None)
