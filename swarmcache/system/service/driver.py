"""The I/O driver of a state machine: feeds it events, carries out its effects, keeps its timer."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import timer_delay_s

log = logging.getLogger(__name__)

# Waking the loop costs more than handling most events, so events from threads are batched at this
# interval. Several chunks are always in flight, so the delay does not idle the link.
THREADS_INTERVAL_S = 0.001
# The timer's minimum delay after the state machine raises, so that repeated failures do not starve
# the loop.
FAILED_PAUSE_S = 1.0

Event = TypeVar("Event")
Effect = TypeVar("Effect")
Event_contra = TypeVar("Event_contra", contravariant=True)


class Machine(Protocol[Event_contra, Effect]):
    """The interface of every state machine."""

    def handle(self, event: Event_contra, now_s: float) -> list[Effect]:
        """Apply one event and return its effects."""

    def wake_at_s(self) -> float | None:
        """When the next ``TimePassed`` is due."""


class Driver(Generic[Event, Effect]):
    """Runs one state machine in the event loop.

    ``carry_out`` must not block. It may call ``handle``, which then queues the event, so events are
    applied one at a time and effects are carried out in order.

    An effect that raises is logged and skipped; to the state machine this looks like a lost reply.
    If the state machine itself raises, the exception reaches the caller of ``handle``, where it
    usually ends a connection. Queued events are still handled, and the timer stays set.
    """

    def __init__(
        self,
        machine: Machine[Event, Effect],
        carry_out: Callable[[Effect], None],
        time_passed: Event,
    ) -> None:
        self._machine = machine
        self._carry_out = carry_out
        self._time_passed = time_passed
        self._loop = asyncio.get_running_loop()
        self._events: deque[Event] = deque()
        self._inbox: deque[Event] = deque()
        self._wakeup_pending = False
        self._drained_s = -math.inf
        self._handling = False
        self._stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_s: float | None = None

    def handle(self, event: Event) -> None:
        """Submit an event from the event loop."""
        self._events.append(event)
        self._handle_all()

    def handle_from_thread(self, event: Event) -> None:
        """Submit an event from any other thread. It is delayed by at most
        ``THREADS_INTERVAL_S``."""
        self._inbox.append(event)
        if not self._wakeup_pending:
            self._wakeup_pending = True
            self._loop.call_soon_threadsafe(self._schedule_drain)

    def _schedule_drain(self) -> None:
        wait_s = self._drained_s + THREADS_INTERVAL_S - self._loop.time()
        if wait_s > 0:
            self._loop.call_later(wait_s, self._drain_inbox)
        else:
            self._drain_inbox()

    def _drain_inbox(self) -> None:
        self._drained_s = self._loop.time()
        self._wakeup_pending = False  # before draining, so that a later event wakes the loop again
        while self._inbox:
            self._events.append(self._inbox.popleft())
        self._handle_all()

    def _handle_all(self) -> None:
        """Apply the queued events and carry out their effects, unless an outer call is doing so."""
        if self._handling:
            return
        self._handling = True
        pause_s = FAILED_PAUSE_S
        try:
            while self._events:
                for effect in self._machine.handle(self._events.popleft(), now_s()):
                    self._try(effect)
            pause_s = 0.0
        finally:
            self._handling = False
            if self._events:
                self._loop.call_soon(self._handle_all)
            self._rearm(pause_s)

    def _try(self, effect: Effect) -> None:
        try:
            self._carry_out(effect)
        except Exception:
            log.exception("the effect %s failed", type(effect).__name__)

    def stop(self) -> None:
        """Cancel the timer for good."""
        self._stopped = True
        self._disarm()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _rearm(self, pause_s: float) -> None:
        """Set the timer to the state machine's next deadline, at least ``pause_s`` from now."""
        at_s = self._machine.wake_at_s()
        if at_s == self._timer_at_s and self._timer is not None:
            return
        self._disarm()
        self._timer_at_s = at_s
        if at_s is not None and not self._stopped:
            delay_s = timer_delay_s(max(at_s - now_s(), pause_s))
            self._timer = self._loop.call_later(delay_s, self._wake)

    def _wake(self) -> None:
        self._timer = None
        self.handle(self._time_passed)
