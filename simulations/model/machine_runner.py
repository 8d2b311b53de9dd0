"""Runs a state machine that lives inside a daemon beside ``NodeState``, like ``Driver``.

It stops with its daemon, and ends with it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from simulations.model.nodes import Node
from simulations.model.runtime import Runtime

Event = TypeVar("Event")
Effect = TypeVar("Effect")
Event_contra = TypeVar("Event_contra", contravariant=True)

# Timers fire this late, so that a host's clock has reached the time despite rounding.
TIMER_SLACK_S = 1e-6


class Machine(Protocol[Event_contra, Effect]):
    def handle(self, event: Event_contra, now_s: float) -> list[Effect]: ...

    def wake_at_s(self) -> float | None: ...

    def check(self) -> None: ...


class MachineRunner(Generic[Event, Effect]):
    def __init__(
        self,
        runtime: Runtime,
        node: Node,
        machine: Machine[Event, Effect],
        carry_out: Callable[[Effect], None],
        time_passed: Event,
    ) -> None:
        self._runtime = runtime
        self._engine = runtime.engine
        self._node = node
        self._incarnation = node.incarnation
        self._machine = machine
        self._carry_out = carry_out
        self._time_passed = time_passed
        self._armed_s = math.inf

    def post(self, event: Event) -> None:
        """Deliver an event at this instant, after the current call has returned."""
        self._engine.at(self._engine.now_s, self._handle, event)

    def _handle(self, event: Event) -> None:
        node, now_s = self._node, self._engine.now_s
        if node.incarnation != self._incarnation:
            return
        if node.stopped:
            node.inbox.append((self._handle, event))
            return
        effects = self._machine.handle(event, node.clock.read(now_s))
        self._runtime.machine_events += 1
        if self._runtime.strict:
            self._machine.check()
        for effect in effects:
            if node.incarnation == self._incarnation:  # a fault may kill it at any effect
                self._carry_out(effect)
        if (wake_at_s := self._machine.wake_at_s()) is not None:
            at_s = max(node.clock.when(wake_at_s), now_s) + TIMER_SLACK_S
            if at_s < self._armed_s:
                self._armed_s = at_s
                self._engine.at(at_s, self._wake, at_s)

    def _wake(self, at_s: float) -> None:
        if at_s == self._armed_s:
            self._armed_s = math.inf
            self._handle(self._time_passed)
