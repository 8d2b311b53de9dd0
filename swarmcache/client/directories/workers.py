"""Threads that keep many file server operations in flight.

``ThreadPoolExecutor`` joins its threads at exit, so a hung file server would keep the process from
ending after its timeout. These are daemon threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import TypeVar

# A task costs as much Python as a few files. Several for each thread let the threads end together.
TASKS_PER_THREAD = 4
TASK_ITEMS_MAX = 256  # a task runs to its end even if another has failed

_Item = TypeVar("_Item")


class Workers:
    """A pool that starts its threads on demand. Without any, a waiting thread runs the tasks."""

    def __init__(self, threads_max: int) -> None:
        self._threads_max = threads_max
        self._threads = 0
        self._closed = False
        self._lock = threading.Lock()
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def submit(self, task: Callable[[], None]) -> None:
        """Queue a task, and start another thread if the limit allows.

        Raises RuntimeError after ``close``.
        """
        with self._lock:
            if self._closed:
                raise RuntimeError("the request has ended")
            if self._threads < self._threads_max:
                try:
                    threading.Thread(target=self._work, name="swarmcache", daemon=True).start()
                    self._threads += 1
                except RuntimeError:  # the job's process limit
                    self._threads_max = self._threads
            self._queue.put(task)

    def run_unless_threads(self) -> None:
        """Run the queued tasks in this thread, if the pool has no thread."""
        with suppress(Empty):
            while not self._threads and (task := self._queue.get_nowait()):
                task()

    def batches(self, items: list[_Item], items_min: int) -> Iterator[list[_Item]]:
        """Divide work into tasks, which grow only while there are enough to occupy all threads."""
        share = len(items) // (TASKS_PER_THREAD * max(self._threads_max, 1))
        size = max(items_min, min(share, TASK_ITEMS_MAX))
        return (items[start : start + size] for start in range(0, len(items), size))

    def close(self) -> None:
        """Let the threads end after the queued tasks, without waiting for them."""
        with self._lock:
            self._closed = True
            for _ in range(self._threads):
                self._queue.put(None)

    def _work(self) -> None:
        while (task := self._queue.get()) is not None:
            task()
            del task


class TaskGroup:
    """Tasks that are awaited together. They may add more; after a failure the rest are skipped."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._changed = threading.Condition()
        self._pending = 0
        self._error: BaseException | None = None

    def submit(self, function: Callable[..., object], *args: object) -> None:
        with self._changed:
            self._workers.submit(partial(self._run, function, args))
            self._pending += 1

    def wait(self) -> None:
        """Return when no task is running. Raises the first error."""
        self._workers.run_unless_threads()
        with self._changed:
            self._changed.wait_for(lambda: not self._pending)
        if self._error is not None:
            raise self._error

    def _run(self, function: Callable[..., object], args: tuple[object, ...]) -> None:
        try:
            if self._error is None:
                function(*args)
        except BaseException as error:
            self._error = self._error or error
        with self._changed:
            self._pending -= 1
            if not self._pending:
                self._changed.notify_all()
