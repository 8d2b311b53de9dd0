"""The thread pool of the client and of ``run``.

``ThreadPoolExecutor`` joins its threads at exit, so a hung file server would keep the process from
ending after its timeout. It also fails at the job's process limit, where this pool uses fewer
threads, or none.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from queue import Empty, Queue

from swarmcache.engine.client.threads import Wakeup, note_exit, start_thread

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.system.side_by_side import Item

# A task costs as much Python as a few files. Several for each thread let the threads end together.
TASKS_PER_THREAD = 4
TASK_ITEMS_MAX = 256  # a task runs to its end even if another has failed


class Workers:
    """A pool that starts its threads on demand. Without any, a waiting thread runs the tasks."""

    def __init__(self, threads_max: int) -> None:
        self._threads_max = threads_max
        self.has_threads = False
        self._running: set[int] = set()  # the numbers of the threads
        self._thread_ended = Wakeup()
        self._closed = False
        self._lock = threading.Lock()
        # Not ``SimpleQueue``, whose wait would block all greenlets under gevent.
        self._queue: Queue[Callable[[], None] | None] = Queue()

    def submit(self, task: Callable[[], None]) -> None:
        """Queue a task, and start another thread if the limit allows.

        Raises RuntimeError after ``close``.
        """
        with self._lock:
            if self._closed:
                raise RuntimeError("the request has ended")
            if len(self._running) < self._threads_max:
                self._start(len(self._running))
            self._queue.put(task)

    def _start(self, number: int) -> None:
        self._running.add(number)
        if start_thread(self._work, number):
            self.has_threads = True
        else:
            self._running.remove(number)
            self._threads_max = number

    def run_unless_threads(self) -> None:
        """Run the queued tasks in this thread, if the pool has no thread."""
        with suppress(Empty):
            while not self.has_threads and (task := self._queue.get_nowait()):
                task()

    def batches(self, items: list[Item], items_min: int) -> Iterator[list[Item]]:
        """Divide work into tasks, which grow only while there are enough to occupy all threads."""
        share = len(items) // (TASKS_PER_THREAD * max(self._threads_max, 1))
        size = max(items_min, min(share, TASK_ITEMS_MAX))
        return (items[start : start + size] for start in range(0, len(items), size))

    def close(self) -> None:
        """Let the threads end after the queued tasks, without waiting for them."""
        with self._lock:
            self._closed = True
            self._queue.put(None)

    def join(self, timeout_s: float = math.inf) -> None:
        """Close the pool, and wait until its threads have ended."""
        self.close()
        end_s = time.monotonic() + timeout_s
        while self._running and time.monotonic() < end_s:
            self._thread_ended.wait(end_s)

    def _work(self, number: int) -> None:
        try:
            while (task := self._queue.get()) is not None:
                task()
                del task
            self._queue.put(None)  # for the next thread
        finally:
            note_exit()
            self._running.remove(number)
            self._thread_ended.set()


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
