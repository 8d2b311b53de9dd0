"""The queue in which simultaneous ``aio`` calls for small files form batches.

Tasks A and B of an event loop call ``get("a")`` and ``get("b")`` at the same time. The queue sends
both in one *lookup*: a request for many files, which also downloads the misses. There a file costs
a tenth as much as in a request of its own. The lookup begins after both calls, so each source is
checked during its call.

A batch is only an optimisation. If it has no copy of "b", B requests that file alone, and this
request explains any failure. The daemon replies to a batch as a whole, so if "b" is slow to
download, A requests "a" alone after ``PATIENCE_S``. Both do so if an ``open`` hangs, or the daemon
is silent.

The batch goes on meanwhile, and those requests wait for its downloads. Cancelling it would discard
the reads under way, and a slow server would have to send the same bytes again.

``iter_files`` knows its files in advance, and needs no queue: see ``stream_requests.py``.

Invariant: a batch is cancelled as soon as all of its calls have ended, and no earlier.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.exchanges import LOOK_UP_FILES, LOOK_UPS_MAX, Exchanges
from swarmcache.engine.client.files.messages import Exchange, LookUp
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.request import Request, SiblingCheck
from swarmcache.engine.client.threads import CallState, Cancelled, note_exit, start_thread
from swarmcache.engine.logic.size_classes import size_class

if TYPE_CHECKING:  # ``iter_files`` imports this module, and needs no asyncio
    from asyncio import AbstractEventLoop, Future

    Outcome = Future[Answer | None]  # None tells the caller to request its file alone

# The longest that a file waits for the others, unless it is downloaded together with them.
PATIENCE_S = 1.0
# A call with a shorter timeout joins no batch, since another caller's file might use it up: a hung
# read delays the files that are downloaded with it by ``HUNG_S`` (``logic/node/leases.py``).
TIMEOUT_MIN_S = 30.0
# A caller with a timeout gives a batch this share of it, and keeps the rest for its own request.
TIMEOUT_SHARE = 0.5
FILE_MAX_BYTES = 4 << 20  # a larger file takes longer to copy than its own request does
# The most files in all running batches, as in one ``get_many``. A batch counts for ``PATIENCE_S``
# at most, since it may wait hours for a slot, and the calls behind it may be hits.
OPEN_FILES_MAX = LOOK_UPS_MAX * LOOK_UP_FILES
THREADS_MAX = 32  # one for each batch of the process, including those that hang

_threads: set[_Batch] = set()
os.register_at_fork(after_in_child=_threads.clear)


def has_time_for_batch(timeout_s: float | None) -> bool:
    """Whether a caller with this timeout can afford a batch that hangs."""
    return timeout_s is None or timeout_s >= TIMEOUT_MIN_S


class BatchQueue:
    """The calls of one event loop for one mount. Calls ``on_idle`` when it may be discarded."""

    def __init__(
        self, connections: Connections, loop: AbstractEventLoop, on_idle: Callable[[], object]
    ) -> None:
        self.connections = connections
        self.loop = loop
        self._on_idle = on_idle
        self._queue: deque[tuple[Outcome, bytes]] = deque()
        self._batch_of: dict[Outcome, _Batch] = {}
        self._open_files: dict[_Batch, int] = {}  # those that count towards ``OPEN_FILES_MAX``
        self._is_scheduled = False

    @contextmanager
    def join(self, name: bytes) -> Iterator[Outcome]:
        """Queue a call for the next batch. The block includes any request that it makes alone."""
        outcome: Outcome = self.loop.create_future()
        self._queue.append((outcome, name))
        self._schedule()
        try:
            yield outcome
        finally:
            if batch := self._batch_of.pop(outcome, None):
                batch.end_call()

    def stop_counting(self, batch: _Batch) -> None:
        """Let further batches begin in place of this one."""
        if self._open_files.pop(batch, 0) and not self.loop.is_closed():
            self._schedule()

    def _schedule(self) -> None:
        """Start batches once the other tasks that are ready have made their calls."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self._start_batches)

    def _start_batches(self) -> None:
        self._is_scheduled = False
        while self._queue:
            count = min(len(self._queue), LOOK_UP_FILES)
            if sum(self._open_files.values()) + count > OPEN_FILES_MAX:
                return
            taken = (self._queue.popleft() for _ in range(count))
            if calls := {outcome: name for outcome, name in taken if not outcome.done()}:
                batch = _Batch(self, calls)
                self._batch_of |= dict.fromkeys(calls, batch)
                self._open_files[batch] = len(calls)
                batch.start()

        if not self._open_files:
            self._on_idle()


class _Batch:
    """Runs the lookups for some calls in a thread, and watches them from the event loop."""

    def __init__(self, queue: BatchQueue, calls: dict[Outcome, bytes]) -> None:
        self._queue = queue
        self._names = list(calls.values())
        self._outcomes = list(calls)
        self._running_calls = len(calls)
        self._call = CallState()
        self._look_ups: _LookUps | None = None
        self._timer = queue.loop.call_later(PATIENCE_S, self._watch)

    def start(self) -> None:
        _threads.add(self)
        is_worthwhile = len(self._outcomes) > 1 and len(_threads) <= THREADS_MAX
        if not (is_worthwhile and start_thread(self._work)):
            _threads.discard(self)
            self._give_up()

    def end_call(self) -> None:
        """Note the end of a call. With the last, the downloads end."""
        self._running_calls -= 1
        if not self._running_calls:
            self._call.cancel()
            self._timer.cancel()
            self._queue.stop_counting(self)

    def _watch(self) -> None:
        """Give up once a lookup has shown no sign of life for ``PATIENCE_S``."""
        self._queue.stop_counting(self)
        look_ups = self._look_ups
        left_s = look_ups.advanced_s + PATIENCE_S - time.monotonic() if look_ups else 0.0
        if left_s > 0:
            self._timer = self._queue.loop.call_later(left_s, self._watch)
        else:
            self._give_up()

    def _give_up(self) -> None:
        """Have each call that still waits request its file alone."""
        self._queue.stop_counting(self)
        self._deliver(dict.fromkeys(range(len(self._outcomes))))

    def _deliver(self, answers: dict[int, Answer | None]) -> None:
        for index, answer in answers.items():
            if not self._outcomes[index].done():
                self._outcomes[index].set_result(answer)

    # --- the batch's thread -----------------------------------------------------------------------

    def _work(self) -> None:
        with suppress(Cancelled, Exception):  # each call meets its own error when it is alone
            self._call.run_here(self._fetch)
        self._post(self._give_up)
        note_exit()
        _threads.discard(self)

    def _fetch(self) -> None:
        # ``SiblingCheck`` renews outdated sidecar files, except those that its request names.
        # Here each has another caller, who may be cancelled first, so this request names none.
        siblings = SiblingCheck(Request(self._queue.connections, []))
        self._look_ups = look_ups = _LookUps(self._queue.connections, self._names)
        with closing(look_ups):
            while True:
                has_started = look_ups.start()
                if unanswered := look_ups.take_unanswered():
                    self._post(self._deliver, dict.fromkeys(unanswered))
                if answers := look_ups.take_answers():
                    checked = zip(answers, siblings.run(answers.values()), strict=True)
                    copies = {index: each if each.cached else None for index, each in checked}
                    self._post(self._deliver, copies)
                if has_started:
                    continue
                if look_ups.done:
                    return
                look_ups.receive(look_ups.poll_timeout_s())

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._queue.loop.call_soon_threadsafe(function, *arguments)


class _LookUps(Exchanges):
    """``Exchanges`` that makes lookups of small files, and no single request."""

    def __init__(self, connections: Connections, names: list[bytes]) -> None:
        super().__init__(connections, names)
        self.use_full_batches()
        self._heard_s = self._began_s = time.monotonic()
        self._unanswered: list[int] = []

    @property
    def advanced_s(self) -> float:
        """When its slowest part last showed a sign of life, by ``time.monotonic``. Thread-safe."""
        running = list(self.in_flight.look_ups.values())
        return min((look_up.advanced_s for look_up in running), default=self._heard_s)

    def take_unanswered(self) -> list[int]:
        """Remove and return the indexes of the files that their callers should request alone."""
        indexes, self._unanswered = self._unanswered, []
        return indexes

    def take_answers(self) -> dict[int, Answer]:
        """Remove and return the answers so far, by index."""
        answers, self._answers = self._answers, {}
        return answers

    def _look_up(self, look_up: LookUp) -> None:
        """Make one lookup for each size class, so that small files do not wait for larger ones."""
        by_class: dict[int, list[Exchange]] = defaultdict(list)
        for exchange in look_up.files:
            if exchange.source.size_bytes <= FILE_MAX_BYTES:
                by_class[size_class(exchange.source.size_bytes)].append(exchange)
            else:
                self._ask(exchange)

        for _, files in sorted(by_class.items()):
            super()._look_up(LookUp(files))

    def _receive_found(self, look_up: LookUp) -> None:
        self._heard_s = time.monotonic()
        super()._receive_found(look_up)
        if look_up.connection is not None and time.monotonic() >= self._began_s + PATIENCE_S:
            files = enumerate(look_up.files)
            self._unanswered += [it.index for at, it in files if at not in look_up.awaited]

    def _ask(self, exchange: Exchange) -> None:
        """Leave the single request to the caller of the file."""
        self._unanswered.append(exchange.index)
        self._sources.answered.append(exchange.source)

    def _note_fallback(self, asked: bytes, reason_code: str) -> None:
        """Count nothing, since the file's own request decides on that."""
