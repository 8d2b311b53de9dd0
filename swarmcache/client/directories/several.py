"""Requests the directories of one call concurrently, so a slow one cannot use up the timeout."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from functools import partial
from queue import Empty, SimpleQueue

from swarmcache.client.calls.threads import POLL_S, check_cancelled, in_this_call
from swarmcache.client.directories.workers import Workers
from swarmcache.client.files.exchanges import Answer, Progress

DIRECTORIES_IN_FLIGHT = 8  # each has its own threads and pack buffers

OnProgress = Callable[[Progress], None] | None


class _Abandoned(Exception):
    """Ends a request whose caller has left."""


def get_several(
    get: Callable[[int, OnProgress], Answer], indexes: Sequence[int], on_progress: OnProgress
) -> Generator[Answer, None, None]:
    """Yield ``get(index, ...)`` for each index, in order.

    ``on_progress`` runs in the calling thread. Once the generator has ended, each request stops at
    its next progress report.
    """
    events: SimpleQueue[Progress | tuple[int, Answer] | BaseException] = SimpleQueue()
    ended = threading.Event()

    def report(progress: Progress) -> None:
        if ended.is_set():
            raise _Abandoned
        if on_progress is not None:
            events.put(progress)

    def run(index: int) -> None:
        try:
            if not ended.is_set():
                events.put((index, get(index, report)))
        except BaseException as error:
            events.put(error)

    answers: dict[int, Answer] = {}
    with closing(Workers(DIRECTORIES_IN_FLIGHT)) as workers:
        try:
            try:
                for index in indexes:
                    workers.submit(partial(in_this_call(run), index))
            except RuntimeError:  # the process limit allows no thread at all
                yield from (get(index, on_progress) for index in indexes)
                return
            for index in indexes:
                while index not in answers:
                    check_cancelled()
                    try:
                        event = events.get(timeout=POLL_S)
                    except Empty:
                        continue
                    if isinstance(event, BaseException):
                        raise event
                    if isinstance(event, tuple):
                        answers[event[0]] = event[1]
                    elif on_progress is not None:
                        on_progress(event)
                yield answers.pop(index)
        finally:
            ended.set()
