"""Runs the parts of a request side by side, each in a thread."""

from __future__ import annotations

from functools import partial

from swarmcache.engine.client.threads import CLEANUP_S, CallState, Wakeup, check_cancelled
from swarmcache.engine.client.workers import Workers

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swarmcache.engine.client.answers import Answer, Progress
    from swarmcache.engine.client.request import Request, Stage


class ParallelParts:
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
        self._call = CallState.for_other_threads(supervises=supervises)
        self._ready: dict[int, Answer] = {}
        self._events: list[Progress | BaseException] = []
        self._posted = Wakeup()

    def run(self, threads_max: int) -> Iterator[Answer]:
        """Yield the answers in order. Progress and exceptions arrive in the calling thread."""
        workers = Workers(threads_max)
        try:
            for part in self._parts:
                workers.submit(partial(self._work, *part))
            if not workers.has_threads:  # the process limit allows none
                for part in self._parts:
                    self._get_part(self._request, *part)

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
        finally:
            workers.join(CLEANUP_S)

    def _deliver(self) -> None:
        """Report the progress that the threads have posted, and raise their first exception."""
        events = self._events[:]
        del self._events[: len(events)]  # not ``clear``: a thread may have posted more
        for event in events:
            if isinstance(event, BaseException):
                raise event
            if self._request.on_progress is not None:
                self._request.on_progress(event)

    def _work(self, indexes: list[int], stage: Stage) -> None:
        """Get a part in a thread, and post its progress and exceptions to the caller."""
        try:
            report = self._request.on_progress
            if report:  # it must run in the calling thread
                report = self._post
            request = self._request.replace(on_progress=report)
            self._call.run_here(self._get_part, request, indexes, stage)
        except BaseException as error:
            if not self._call.cancelled:
                self._post(error)

    def _get_part(self, request: Request, indexes: list[int], stage: Stage) -> None:
        check_cancelled()
        for index, answer in zip(indexes, stage(request.part(indexes)), strict=True):
            self._ready[index] = answer
            self._posted.set()

    def _post(self, event: Progress | BaseException) -> None:
        self._events.append(event)
        self._posted.set()
