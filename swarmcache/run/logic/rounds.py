"""The state machine of a fetcher: when a node fetches each input, and when the job gets the copy.

Inputs are fetched in *rounds*, one at a time. The job waits for the first. Later rounds bring the
inputs of ``--no-wait``, and retry those that have fallen back. To *switch* an input is to turn its
link to the copy, or to mount the copy. ``run/fetcher/main.py`` is the driver.

Invariant: once the job runs, an input that it can write to is switched only by a *guarded* round,
which watches for such writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import Generic, Protocol, TypeVar

from msgspec import Struct

from swarmcache.run.logic.retries import pauses_s
from swarmcache.system.logic.time_passed import TimePassed


class Wanted(Protocol):
    """What the state machine needs to know about an input."""

    @property
    def is_awaited(self) -> bool:
        """Whether the job starts only once this input is cached."""

    @property
    def is_exposed(self) -> bool:
        """Whether the job reaches the original until the switch, and so may write to it."""


Input = TypeVar("Input", bound=Wanted)


# --- events --------------------------------------------------------------------------------------


class Began(Struct):
    """The daemon accepts requests."""


class JobStarted(Struct):
    """The job has started without waiting for this node."""


class Arrived(Struct, Generic[Input]):
    """These inputs have copies. With ``switch_last``, they wait for the rest of the round."""

    inputs: Sequence[Input]
    switch_last: bool


class FellBack(Struct, Generic[Input]):
    """These inputs lack a copy, or a part of it, for a transient cause."""

    inputs: Sequence[Input]


class Postponed(Struct, Generic[Input]):
    """These inputs may not fit beside the others, and want the room that those leave."""

    inputs: Sequence[Input]


class RequestsEnded(Struct):
    """All requests of the round have their answers."""


class Switched(Struct):
    """The result of a ``Switch`` that is ``last``."""


class RoundClosed(Struct):
    """The result of ``CloseRound``."""

    had_new_problems: bool


class ReadyReported(Struct, Generic[Input]):
    """The result of ``ReportReady``, with the late inputs that are directories."""

    directories: Collection[Input]


# --- effects -------------------------------------------------------------------------------------


class StartRound(Struct, Generic[Input]):
    """Request these inputs side by side. ``may_postpone``: other inputs still need room."""

    inputs: Sequence[Input]
    guarded: bool
    may_postpone: bool = False


class Switch(Struct, Generic[Input]):
    """Give the job the copies of these inputs. With ``last``, the round's requests have ended."""

    inputs: Sequence[Input]
    last: bool


class CloseRound(Struct):
    """Release what the round holds."""


class ReportReady(Struct):
    """Let the job start."""

    more_to_come: bool


class ReportRecovery(Struct):
    """Tell the user that a retry has brought all missing copies."""


Event = (
    Began
    | JobStarted
    | Arrived[Input]
    | FellBack[Input]
    | Postponed[Input]
    | RequestsEnded
    | Switched
    | RoundClosed
    | ReadyReported[Input]
    | TimePassed
)
Effect = StartRound[Input] | Switch[Input] | CloseRound | ReportReady | ReportRecovery


class Rounds(Generic[Input]):
    """The rounds of one node. The driver carries out the effects in order, until ``is_done``."""

    def __init__(self, inputs: Sequence[Input]) -> None:
        self.is_ready = False
        self.is_done = False
        self._inputs = inputs
        self._late = [wanted for wanted in inputs if not wanted.is_awaited]
        self._job_runs = False

        self._round: StartRound[Input] | None = None
        self._last_switches: list[Sequence[Input]] = []
        self._queued: deque[list[Input]] = deque()
        self._postponed: list[Input] = []

        self._failed: set[Input] = set()
        self._pauses_s = pauses_s()
        self._retry_at_s: float | None = None
        self._is_retrying = False

    def handle(self, event: Event[Input], now_s: float) -> list[Effect[Input]]:
        match event:
            case Began():
                return self._start([wanted for wanted in self._inputs if wanted.is_awaited])
            case JobStarted():
                self._job_runs = True
            case Arrived(switch_last=True):
                self._last_switches.append(event.inputs)
            case Arrived():
                return self._switch(event.inputs, last=False)
            case FellBack():
                self._failed.update(event.inputs)
            case Postponed():
                self._postponed += event.inputs
            case RequestsEnded() | Switched():
                return self._end_round()
            case RoundClosed():
                return self._on_closed(event, now_s)
            case ReadyReported():
                self._queue_late_inputs(event.directories)
                return self._continue(now_s)
            case TimePassed():
                return self._retry_if_due(now_s)
        return []

    def wake_at_s(self) -> float | None:
        return self._retry_at_s

    def check(self) -> None:
        assert self._round is None or self._retry_at_s is None
        assert self._round is not None or not self._last_switches
        assert not (self.is_done and (self._failed or self._queued or self._postponed))

    def _start(self, inputs: list[Input]) -> list[Effect[Input]]:
        may_postpone = bool(self._queued or self._postponed)
        self._round = StartRound(inputs, self._job_runs, may_postpone)
        return [self._round]

    def _switch(self, inputs: Sequence[Input], *, last: bool) -> list[Effect[Input]]:
        """Switch these inputs, or retry later if the job may have written to them unseen."""
        assert self._round is not None, "a copy has arrived between two rounds"
        missed_writes = self._job_runs and not self._round.guarded
        if missed_writes and any(wanted.is_exposed for wanted in inputs):
            self._failed.update(inputs)
            return []
        return [Switch(inputs, last)]

    def _end_round(self) -> list[Effect[Input]]:
        """Make the remaining switches one by one, since the job may start between two."""
        while self._last_switches:
            effects = self._switch(self._last_switches.pop(0), last=True)
            if effects:
                return effects

        self._round = None
        return [CloseRound()]

    def _on_closed(self, event: RoundClosed, now_s: float) -> list[Effect[Input]]:
        """Let the job start after the first round, and go on to the next after any other."""
        if not self.is_ready:
            self.is_ready = True
            self._job_runs = True
            return [ReportReady(more_to_come=bool(self._late or self._failed))]

        effects = self._continue(now_s)
        if self.is_done and self._is_retrying and not event.had_new_problems:
            effects.append(ReportRecovery())
        return effects

    def _queue_late_inputs(self, directories: Collection[Input]) -> None:
        """Give each directory a round, so that a small one need not wait for a large dataset."""
        for are_directories, inputs in groupby(self._late, lambda wanted: wanted in directories):
            if are_directories:
                self._queued.extend([directory] for directory in inputs)
            else:
                self._queued.append(list(inputs))

    def _continue(self, now_s: float) -> list[Effect[Input]]:
        """Start the next round, or else schedule a retry, or else finish."""
        if self._queued:
            return self._start(self._queued.popleft())

        if self._postponed:
            inputs, self._postponed = self._postponed, []
            return self._start(inputs)

        if self._failed:
            self._retry_at_s = now_s + next(self._pauses_s)
        else:
            self.is_done = True
        return []

    def _retry_if_due(self, now_s: float) -> list[Effect[Input]]:
        if self._retry_at_s is None or now_s < self._retry_at_s:
            return []

        inputs = [wanted for wanted in self._inputs if wanted in self._failed]
        self._failed.clear()
        self._retry_at_s = None
        self._is_retrying = True
        return self._start(inputs)
