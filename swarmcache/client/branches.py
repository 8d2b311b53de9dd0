"""Runs the parts of a request side by side, each in a thread."""

from __future__ import annotations

import time

from swarmcache.client.calls.threads import (
    CLEANUP_S,
    Call,
    Wakeup,
    check_cancelled,
    note_exit,
    start_thread,
)

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swarmcache.client.answers import Answer, Progress
    from swarmcache.client.request import Request, Stage


class Branches:
    """The threads that work on the parts of one request, and the answers that they produce.

    ``parts``: for each part, the indexes of its paths and the stage that answers them.
    ``supervises``: like the main thread, each thread runs its blocking calls in further threads,
    which it can abandon at the timeout. Otherwise it makes those calls itself.
    """

    def __init__(
        self, request: Request, parts: Sequence[tuple[list[int], Stage]], *, supervises: bool
    ) -> None:
        self._request = request
        self._parts = parts
        self._waiting = iter(parts)  # shared by the threads
        self._call = Call.for_branches(supervises=supervises)
        self._running: set[int] = set()
        self._ready: dict[int, Answer] = {}
        self._events: list[Progress | BaseException] = []
        self._posted = Wakeup()

    def run(self, threads_max: int) -> Iterator[Answer]:
        """Yield the answers in order. Progress and exceptions arrive in the calling thread."""
        try:
            thread_count = min(threads_max, len(self._parts))
            started = [self._start(number) for number in range(thread_count)]
            if not any(started):  # the process limit allows no thread at all
                self._get_parts(self._request)

            for index in range(len(self._request.paths)):
                while index not in self._ready:
                    check_cancelled()
                    self._posted.wait(float("inf"))
                    self._deliver()
                self._deliver()
                yield self._ready.pop(index)
        except BaseException:
            self._call.cancel()
            raise
        finally:  # give the threads time to clean up
            end_s = time.monotonic() + CLEANUP_S
            while self._running and time.monotonic() < end_s:
                self._posted.wait(end_s)

    def _deliver(self) -> None:
        """Report the progress that the threads have posted, and raise their first exception."""
        events = self._events[:]
        del self._events[: len(events)]  # not ``clear``: a thread may have posted more
        for event in events:
            if isinstance(event, BaseException):
                raise event
            if self._request.on_progress is not None:
                self._request.on_progress(event)

    def _start(self, number: int) -> bool:
        """Start a worker thread, and return whether that was possible."""
        self._running.add(number)
        if not (started := start_thread(self._work, number)):
            self._running.remove(number)
        return started

    def _work(self, number: int) -> None:
        """The body of a worker thread. It posts progress and exceptions to the caller."""
        try:
            report = self._request.on_progress
            if report:  # it must run in the calling thread
                report = self._post
            self._call.run_here(self._get_parts, self._request.replace(on_progress=report))
        except BaseException as error:
            if not self._call.cancelled:
                self._post(error)
        note_exit()
        self._running.remove(number)
        self._posted.set()

    def _get_parts(self, request: Request) -> None:
        """Take parts from the shared queue and store their answers, until none is left."""
        for indexes, stage in self._waiting:
            check_cancelled()
            for index, answer in zip(indexes, stage(request.part(indexes)), strict=True):
                self._ready[index] = answer
                self._posted.set()

    def _post(self, event: Progress | BaseException) -> None:
        self._events.append(event)
        self._posted.set()
