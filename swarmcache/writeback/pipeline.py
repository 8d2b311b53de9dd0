"""Runs the items of one ``cp`` side by side, while chosen steps keep the order of the items.

``side_by_side`` begins the items in order, and an item waits only for earlier ones. So there is no
deadlock, with any number of threads.

An item that lacks what the others may hold, such as space or a thread, *gives way*: the later items
are cancelled, and all that have no result run again, one at a time.

Invariant: no item is running when the iterator of the results has ended or is closed.
"""

from __future__ import annotations

import math
import os
import resource
import threading
from collections.abc import Callable, Generator, Sequence
from enum import IntEnum, auto
from queue import SimpleQueue
from typing import Generic, TypeVar

from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.client.threads import (
    CallState,
    Cancelled,
    Wakeup,
    await_exiting_threads,
    check_cancelled,
    note_exit,
    side_by_side,
    start_thread,
)
from swarmcache.system.side_by_side import HELPERS_MAX, can_have_helpers

# A thread has up to five open, and the sixth allows for the locks of the staging directories.
SPARE_DESCRIPTORS_MIN = 6 * HELPERS_MAX

Item = TypeVar("Item")
Result = TypeVar("Result")


class Step(IntEnum):
    """A point in an item's work for which later items can wait. An item's end passes them all."""

    ADMITTED = auto()  # the next item may begin
    RENAMED = auto()
    DATA_SYNCED = auto()  # as ``SYNCED``, but a file as small as a marker passes it earlier
    SYNCED = auto()  # its name is durable
    ENDED = auto()


class _GaveWay(Cancelled):
    """Ends an item that must run again, alone."""


class _Sequencer:
    """Tracks which items have passed one step. All with an index below ``count`` have."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.waiters: dict[int, Wakeup] = {}  # by index
        self._ahead: set[int] = set()
        self._lock = threading.Lock()

    def add(self, index: int) -> None:
        with self._lock:
            if index < self.count:
                return

            self._ahead.add(index)
            while self.count in self._ahead:
                self._ahead.remove(self.count)
                self.count += 1
                if waiter := self.waiters.get(self.count):
                    waiter.set()


class _Order:
    """The progress of all items. Those after the index ``last`` are cancelled."""

    def __init__(self, passed_count: int = 0) -> None:
        self.overlaps = False
        self.steps = {step: _Sequencer(passed_count) for step in Step}
        self.last = math.inf


class Position:
    """An item's position in a ``OrderedWrites``, through which it waits for the earlier items."""

    def __init__(self, order: _Order, index: int, *, is_last: bool) -> None:
        self._order = order
        self.index = index
        self.is_last = is_last
        self.overlaps = order.overlaps  # other items may be running
        self.is_alone = True  # no other item is writing

    def wait_for(self, step: Step) -> None:
        """Block until all earlier items have passed a step. Raises Cancelled."""
        sequencer = self._order.steps[step]
        if sequencer.count >= self.index:
            return

        wakeup = sequencer.waiters[self.index] = Wakeup()
        try:
            while sequencer.count < self.index:
                self.check_cancelled()
                wakeup.wait(math.inf)
        finally:
            del sequencer.waiters[self.index]

    def passed(self, *steps: Step) -> None:
        for step in steps:
            self._order.steps[step].add(self.index)

    def admit(self, size_bytes: int) -> None:
        """For a small file, let the next item begin. For a large one, wait for all earlier items.

        A large file fills the link by itself. Raises Cancelled.
        """
        self.wait_for(Step.ADMITTED)
        if size_bytes > TINY_FILE_MAX_BYTES:
            self.wait_for(Step.ENDED)
        else:
            self.is_alone = False
            self.passed(Step.ADMITTED)

    def give_way(self) -> None:
        """Raise Cancelled, so that this item is retried alone. Does nothing if it runs alone."""
        if self.overlaps:
            raise _GaveWay

    def check_cancelled(self) -> None:
        """Raise Cancelled if the caller has left, or an earlier item has raised an exception."""
        check_cancelled()
        if self.index > self._order.last:
            raise Cancelled


class OrderedWrites(Generic[Item, Result]):
    """The calls of ``function(item, position)`` for some items.

    A call that is cancelled must undo its work, because it may be repeated.
    """

    def __init__(self, function: Callable[[Item, Position], Result], items: Sequence[Item]) -> None:
        self._function = function
        self._items = items
        self._order = _Order()
        self._has_more: SimpleQueue[bool] = SimpleQueue()  # wakes the thread that yields
        self._unyielded: dict[int, Result] = {}  # by index
        self._yielded_count = 0
        self._ended = threading.Event()
        self._error: BaseException | None = None

    def results(self) -> Generator[Result, None, None]:
        """Yield the results in order, each as soon as it and those before it are known.

        An empty result waits for the next other one, which spares two switches between threads.
        """
        if _can_overlap(self._items):
            yield from self._overlapped()

        for index in range(self._yielded_count, len(self._items)):
            self._order = _Order(passed_count=index)
            yield self._unyielded.pop(index) if index in self._unyielded else self._run(index)

    def _overlapped(self) -> Generator[Result, None, None]:
        """Yield the results of items that run side by side, until one gives way."""
        self._order.overlaps = True
        call = CallState.for_other_threads(supervises=False)
        if not start_thread(call.run_here, self._run_all):
            return

        try:
            yield from self._receive()
        finally:
            call.cancel()
            self._ended.wait()

        if isinstance(self._error, _GaveWay):
            await_exiting_threads()
        elif self._error is not None:
            raise self._error

    def _receive(self) -> Generator[Result, None, None]:
        has_more = True
        while has_more:
            has_more = self._has_more.get()
            while self._yielded_count in self._unyielded:
                yield self._unyielded.pop(self._yielded_count)
                self._yielded_count += 1

    def _run_all(self) -> None:
        """Run the loop. It has its own thread, so that the results need not wait for its end."""

        last_filled = -1  # the highest index of a result that is not empty
        lock = threading.Lock()

        def run(index: int) -> None:
            nonlocal last_filled
            result = self._run(index)
            with lock:
                self._unyielded[index] = result
                last_filled = max(last_filled, index if result else -1)
                if index <= last_filled:
                    self._has_more.put(True)

        try:
            side_by_side(run, range(len(self._items)))
        except BaseException as error:
            self._error = error
        note_exit()
        self._ended.set()
        self._has_more.put(False)

    def _run(self, index: int) -> Result:
        position = Position(self._order, index, is_last=index == len(self._items) - 1)
        try:
            position.check_cancelled()
            result = self._function(self._items[index], position)
        except BaseException:
            self._order.last = min(self._order.last, index)
            raise

        position.passed(*Step)
        return result


def for_each(function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    """``side_by_side`` for a function that opens files: a plain loop if descriptors are scarce."""
    if _can_overlap(items):
        return side_by_side(function, items)
    return list(map(function, items))


def _can_overlap(items: Sequence[object]) -> bool:
    """Whether there are several items, and enough threads and free descriptors."""
    return len(items) > 1 and can_have_helpers() and has_spare_descriptors()


def has_spare_descriptors() -> bool:
    """Whether ``SPARE_DESCRIPTORS_MIN`` more files can be opened."""
    try:
        used = len(os.listdir("/proc/self/fd"))
    except OSError:  # no /proc, or no descriptor
        return False
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit - used >= SPARE_DESCRIPTORS_MIN
