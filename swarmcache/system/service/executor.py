"""Thread pools for calls that may hang. ``logic/bulkheads.py`` decides which call runs when.

Threads start on demand, and end soon after their work, except one of each pool. They are daemon
threads, so a hung call does not keep the process from exiting.

A hung call can be abandoned: its caller gets an error and a new thread replaces its thread, which
exits when the call returns.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Executor, Future, InvalidStateError
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from msgspec import Struct

from swarmcache.errors import NoThread
from swarmcache.system.logic.bulkheads import Bulkheads

log = logging.getLogger(__name__)

Result = TypeVar("Result")

# How long ``BulkheadPool.close`` waits for running calls by default.
CLOSE_S = 2.0
# How long ``ThreadPool.shutdown`` waits: longer than any call that is not hung. Calls still running
# then end with the process.
SHUTDOWN_S = 10.0
# How long an idle thread waits for a call. Starting another takes a ten-thousandth of that.
IDLE_S = 1.0


class Call(Struct, eq=False):
    """One call. Its future completes once: with the function's outcome, or when it is abandoned."""

    owner: Hashable
    place: Hashable
    function: Callable[[], Any]
    future: Future[Any]
    replace_thread: Callable[[Call], None]
    abandoned: bool = False

    def run(self) -> bool:
        """Run the function. Returns False if the call was abandoned meanwhile."""
        if not self.future.set_running_or_notify_cancel():
            return True
        try:
            result = self.function()
        except BaseException as error:  # passed to the caller
            return self._end(self.future.set_exception, error)
        return self._end(self.future.set_result, result)

    def abandon(self, error: Exception) -> None:
        """Abandon the call: complete its future with ``error``, unless it is done. Thread-safe."""
        self.abandoned = True  # before the caller can see the error and retry
        if self._end(self.future.set_exception, error):
            self.replace_thread(self)

    def _end(self, end: Callable[[Any], None], outcome: object) -> bool:
        """Complete the future with ``end(outcome)``; False if it was complete already."""
        try:
            end(outcome)
        except InvalidStateError:
            return False
        return True


Inbox = SimpleQueue[Call | None]  # of one thread; None ends it


class _Current(threading.local):
    call: Call | None = None


_current = _Current()


def current_call() -> Call | None:
    """The call that this thread is running, or None outside a pool thread."""
    return _current.call


class BulkheadPool:
    """A thread pool with a bulkhead per owner. Thread-safe.

    Owners and places are arbitrary keys, such as a user and a mount point.

    At most ``owner_max`` calls of one owner run concurrently, and ``place_max`` of them at one
    place. At most ``idle_max`` threads are idle. They end after ``IDLE_S``, but the last one stays,
    so that the pool still works when the process can start no more threads.
    """

    def __init__(self, name: str, owner_max: int, place_max: int, idle_max: int = 16) -> None:
        self._name = name
        self._idle_max = idle_max
        self._bulkheads: Bulkheads[Call] = Bulkheads(owner_max, place_max)
        self._changed = threading.Condition()
        self._idle: list[Inbox] = []  # a stack, so that surplus threads get no calls and end
        self._closed = False

    def submit(
        self,
        owner: Hashable,
        place: Hashable,
        function: Callable[..., Result],
        *args: object,
        then: Callable[[Future[Result]], object] | None = None,
    ) -> Future[Result]:
        """Schedule ``function(*args)``. After ``close``, the returned future is already cancelled.

        ``then`` is the future's done-callback; it runs in the worker thread unless the call is
        cancelled or abandoned. If no thread can be started, the call waits for a running call of
        its owner. If there is none, this raises NoThread and nothing is called.
        """
        call = Call(owner, place, lambda: function(*args), Future(), self._replace_thread)
        if then is not None:
            call.future.add_done_callback(then)
        with self._changed:
            if self._closed:
                call.future.cancel()
            elif self._bulkheads.add(owner, place, call):
                try:
                    self._begin(call)
                except NoThread:
                    self._after(call)
                    raise
        return call.future

    async def run(
        self, owner: Hashable, place: Hashable, function: Callable[..., Result], *args: object
    ) -> Result:
        """Await ``function(*args)`` in a thread. Raises NoThread like ``submit``."""
        return await asyncio.wrap_future(self.submit(owner, place, function, *args))

    def pending(self, owner: Hashable) -> int:
        """The number of this owner's running and waiting calls."""
        with self._changed:
            return self._bulkheads.pending(owner)

    def close(self, wait_s: float | None = None) -> None:
        """Cancel waiting calls, and wait up to ``wait_s`` (default ``CLOSE_S``) for running
        ones."""
        with self._changed:
            self._closed = True
            dropped = self._bulkheads.drop_waiting()
            while self._idle:
                self._idle.pop().put(None)
        for call in dropped:
            call.future.cancel()
        with self._changed:
            wait_s = CLOSE_S if wait_s is None else wait_s
            self._changed.wait_for(lambda: not self._bulkheads.running, wait_s)

    def _begin(self, call: Call) -> None:
        """Hand a call to a thread. If this raises NoThread, the call still counts as running."""
        if self._idle:
            inbox = self._idle.pop()
        else:
            inbox = Inbox()
            thread = threading.Thread(target=self._work, args=[inbox], daemon=True, name=self._name)
            try:
                thread.start()
            except RuntimeError as error:
                if self._bulkheads.postpone(call.owner, call.place, call):
                    log.warning(
                        "cannot start a %s thread, so the call waits: %s", self._name, error
                    )
                    return
                log.error("cannot start a %s thread, so the call fails: %s", self._name, error)
                raise NoThread(f"the daemon has too few threads: {error}") from error
        # not a thread argument, which would stay referenced until the thread exits
        inbox.put(call)

    def _replace_thread(self, call: Call) -> None:
        """Release the bulkhead of an abandoned call, and start the next call in another thread."""
        with self._changed:
            following = self._after(call)
            if following is not None:
                try:
                    self._begin(following)
                except NoThread as error:
                    following.abandon(error)

    def _work(self, inbox: Inbox) -> None:
        """The loop of one thread: run calls until it is no longer needed, or is abandoned."""
        call = inbox.get()
        while call is not None:
            _current.call = call
            if not call.run():
                return  # abandoned: this thread has been replaced
            following = self._after(call)
            _current.call = None
            del call  # do not keep its result alive while idle
            call = following if following is not None else self._wait_for_call(inbox)

    def _after(self, call: Call) -> Call | None:
        """Release a call's share of its bulkhead; return the waiting call that may now run."""
        with self._changed:
            following = self._bulkheads.ended(call.owner, call.place)
            if following is None:
                self._changed.notify_all()
            return following

    def _wait_for_call(self, inbox: Inbox) -> Call | None:
        """Wait for the next call. Returns None if the thread should exit."""
        with self._changed:
            if self._closed or len(self._idle) >= self._idle_max:
                return None
            self._idle.append(inbox)
        with suppress(Empty):
            return inbox.get(timeout=IDLE_S)

        with self._changed:
            if inbox in self._idle and len(self._idle) > 1:
                self._idle.remove(inbox)
                return None
        return inbox.get()


class ThreadPool(Executor):
    """A ``ThreadPoolExecutor`` that tolerates thread limits and hung calls.

    If no further thread can be started, calls wait for the existing ones. With no thread at all,
    ``submit`` raises NoThread and the call is not made. Calls can be abandoned as in
    ``BulkheadPool``.
    """

    def __init__(self, threads_max: int, name: str = "pool") -> None:
        self._threads = BulkheadPool(name, threads_max, threads_max, idle_max=threads_max)

    def submit(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Future[Any]:
        return self._threads.submit(None, None, lambda: function(*args, **options))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = True) -> None:
        """Cancel waiting calls, and wait up to ``SHUTDOWN_S`` for running ones."""
        assert cancel_futures, "waiting calls are always cancelled"
        self._threads.close(SHUTDOWN_S if wait else 0.0)
