"""Gathers the ``get`` calls that the tasks of an event loop make at the same time into batches.

A batch begins after all of its calls, so each call's source is checked during that call.
``small_batches.py`` has the rules by which a call leaves its batch.

Invariant: a batch is cancelled as soon as all of its calls have ended, and no earlier.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.exchanges import LOOK_UP_FILES, LOOK_UPS_MAX
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.small_batches import PATIENCE_S, TIMEOUT_SHARE, Outcomes, SmallBatch
from swarmcache.engine.client.threads import CallState, Cancelled, note_exit, start_thread

# In the running batches, as in one ``get_many``. A batch counts for ``PATIENCE_S`` at most, since
# it may wait hours for a slot, and the calls behind it may be hits.
OPEN_FILES_MAX = LOOK_UPS_MAX * LOOK_UP_FILES
THREADS_MAX = 32  # one for each batch of the process, including those that hang

_threads: set[_Batch] = set()
os.register_at_fork(after_in_child=_threads.clear)


class Member:
    """One call's share of a batch. The call closes it at its end, after any request of its own."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.outcome: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        self.batch: _Batch | None = None

    async def answer(self, timeout_s: float | None) -> Answer | None:
        """The copy of a small file. None if the caller must request the path alone."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s and TIMEOUT_SHARE * timeout_s):
                return await self.outcome
        return None

    def close(self) -> None:
        batch, self.batch = self.batch, None
        if batch is not None:
            batch.release(self)


class Gatherer:
    """The queued calls of one event loop. ``on_idle`` is called when a new one need not wait."""

    def __init__(self, connections: Connections, on_idle: Callable[[], object]) -> None:
        self._connections = connections
        self._on_idle = on_idle
        self._queue: deque[Member] = deque()
        self._open_files = 0
        self._is_scheduled = False
        self._loop = asyncio.get_running_loop()

    def join(self, name: bytes) -> Member:
        """Queue a call for the next batch."""
        member = Member(name)
        self._queue.append(member)
        self._schedule()
        return member

    def _schedule(self) -> None:
        """Start batches once the other tasks that are ready have made their calls."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._start_batches)

    def _start_batches(self) -> None:
        self._is_scheduled = False
        while self._queue:
            count = min(len(self._queue), LOOK_UP_FILES)
            if self._open_files + count > OPEN_FILES_MAX:
                return
            taken = (self._queue.popleft() for _ in range(count))
            members = [member for member in taken if not member.outcome.done()]
            if members:
                self._open_files += len(members)
                _Batch(self._connections, members, self._free).start()

        if not self._open_files:
            self._on_idle()

    def _free(self, files: int) -> None:
        self._open_files -= files
        self._schedule()


class _Batch:
    """Runs a ``SmallBatch`` in a thread, and watches it from the event loop.

    ``free`` gets the number of its files once they no longer count towards ``OPEN_FILES_MAX``.
    """

    def __init__(
        self, connections: Connections, members: list[Member], free: Callable[[int], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._request = Request(connections, [member.name for member in members])
        self._outcomes = [member.outcome for member in members]
        self._members = set(members)  # those whose calls have not ended
        self._free: Callable[[int], None] | None = free
        self._call = CallState()
        self._files: SmallBatch | None = None
        self._timer = self._loop.call_later(PATIENCE_S, self._watch)

    def start(self) -> None:
        for member in self._members:
            member.batch = self

        _threads.add(self)
        is_worthwhile = len(self._outcomes) > 1 and len(_threads) <= THREADS_MAX
        if not (is_worthwhile and start_thread(self._work)):
            _threads.discard(self)
            self._dissolve()

    def release(self, member: Member) -> None:
        """Note the end of a call. With the last, the downloads end."""
        self._members.remove(member)
        if not self._members:
            self._call.cancel()
            self._timer.cancel()
            self._stop_counting()

    def _stop_counting(self) -> None:
        free, self._free = self._free, None
        if free is not None and not self._loop.is_closed():
            free(len(self._outcomes))

    def _watch(self) -> None:
        self._stop_counting()
        left_s = self._files.advanced_s + PATIENCE_S - time.monotonic() if self._files else 0.0
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._watch)
        else:
            self._dissolve()

    def _dissolve(self) -> None:
        self._stop_counting()
        self._deliver(dict.fromkeys(range(len(self._outcomes))))

    def _deliver(self, outcomes: Outcomes) -> None:
        for index, answer in outcomes.items():
            if not self._outcomes[index].done():
                self._outcomes[index].set_result(answer)

    # --- the batch's thread -----------------------------------------------------------------------

    def _work(self) -> None:
        with suppress(Cancelled, Exception):  # each call meets its own error when it is alone
            self._call.run_here(self._fetch)
        self._post(self._dissolve)
        note_exit()
        _threads.discard(self)

    def _fetch(self) -> None:
        self._files = SmallBatch(self._request)
        with closing(self._files.outcomes()) as steps:
            for outcomes in filter(None, steps):
                self._post(self._deliver, outcomes)

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *arguments)
