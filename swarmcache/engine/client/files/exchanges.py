"""The client's request engine: runs all requests of one call, from opening sources to the answers.

The engine never waits for the daemon. ``start`` and ``receive`` do the work that is possible, and
one of the file descriptors in ``in_flight.awaited`` becomes readable when there is more. ``run``
drives it in the calling thread, ``aio.py`` in an event loop.

Files are looked up in batches, and the daemon fetches the missing ones of a batch together. Files
that are still missing, such as large ones, are requested one by one. This module decides what to
request next, and what to do with each outcome. ``OpenSources`` makes the calls to the file server,
and ``InFlight`` keeps the connections and their timeouts.

Imported on every cache hit: see ``local_socket.py``.

Invariant: a path with ``cached`` set was named by a daemon of this user or of root, exists, is
readable and has the size of the source, and the source was the same file version after the
transfer. With ``deferred``, that file version is cached, but not yet at the path.
"""

from __future__ import annotations

import os
import time

from swarmcache.engine.client.answers import Answer, NewCopy, Progress
from swarmcache.engine.client.files.messages import Exchange, Found, InFlight, LookUp
from swarmcache.engine.client.files.source import (
    OpenSources,
    Relayed,
    Source,
    check_copy,
    give_up_copies,
    is_alias_due_beside_index,
    is_same,
    keep_requested_name,
)
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.threads import call_shares_fds, current_names, side_by_side
from swarmcache.errors import (
    BadMessage,
    DaemonBusy,
    DaemonRefused,
    DaemonUnavailable,
    LocalProtocolMismatch,
    NoDescriptor,
    ReasonCode,
    RequestUnread,
)

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from swarmcache.engine.client.call_hold import CallHold

REQUESTS_MAX = 16  # concurrent requests: enough to hide the round trips of tiny files
ATTEMPTS_MAX = 3  # one attempt, and two retries if the source changes or the daemon is lost
LOOK_UP_FILES = 192  # the most that the daemon accepts in one request
# Batch size before the first reply, so that the first answers come soon, and while most tiny
# files must be requested one by one.
FEW_FILES = 32
TINY_FILE_MAX_BYTES = 256 << 10  # one chunk
# Concurrent lookups: the client opens the next batch while the daemon handles one. With more, the
# daemon's threads would only contend.
LOOK_UPS_MAX = 2
# How often and how long a call asks a busy daemon again while none of its requests is under way.
BUSY_PAUSE_S = 0.1
BUSY_MAX_S = 30.0
SPARE_FDS = 3  # left free when file descriptors run out: for a connection, or to open a link
CLOCK_TICK_MAX_NS = 10_000_000  # file timestamps lag the clock by up to one tick


def reported(connections: Connections, fallback: Answer) -> Answer:
    """Have the daemon count a fallback that the client has decided on, and return it."""
    connections.report_fallbacks([fallback.reason_code])
    return fallback


class Backlog:
    """The paths of a call that are not open yet, and the size of the next batch.

    The daemon fetches some tiny files only singly, such as those that replace an outdated copy. If
    there are many, each client shuffles its remaining files: nodes that start together each read a
    different part, and fetch the rest from each other.
    """

    def __init__(self, paths: Iterable[bytes]) -> None:
        self.paths = list(enumerate(paths))[::-1]  # a stack
        self.batch_files = FEW_FILES
        # Parallel parts of a request share the descriptors, and a relay needs several.
        has_relays = bool(self.paths) and isinstance(self.paths[0][1], Relayed)
        self._batch_files_max = FEW_FILES if call_shares_fds() or has_relays else LOOK_UP_FILES
        self._shuffled = False

    def take_batch(self, roots: Mapping[bytes, bytes]) -> list[tuple[int, bytes]]:
        """Remove and return the next paths, with their indexes. All have one entry in ``roots``."""
        batch: list[tuple[int, bytes]] = []
        tree = roots.get(self.paths[-1][1]) if self.paths else None
        while self.paths and len(batch) < self.batch_files and roots.get(self.paths[-1][1]) == tree:
            batch.append(self.paths.pop())
        return batch

    def may_add_look_up(self, running: list[LookUp]) -> bool:
        """Whether the next batch may begin beside these. A bucket needs more, to keep it busy."""
        following = self.paths[-1][1] if self.paths else None
        if len(running) >= LOOK_UPS_MAX and isinstance(following, Relayed):
            return following.can_afford(self.batch_files, running[-1].further_requests)
        return len(running) < LOOK_UPS_MAX

    def limit_batches(self, files: int) -> None:
        self.batch_files = self._batch_files_max = max(files, FEW_FILES)

    def adapt(self, *, mostly_missing: bool) -> None:
        """Choose the size of the next batch, and shuffle the rest if lookups achieve little.

        ``mostly_missing``: most files of the latest batch are tiny, and still missing.
        """
        self.batch_files = FEW_FILES if mostly_missing else self._batch_files_max
        if mostly_missing and not self._shuffled:
            self._shuffled = True
            self._shuffle()

    def _shuffle(self) -> None:
        """Shuffle the paths in blocks of ``FEW_FILES``, each of which keeps its order."""
        queue = self.paths[::-1]
        blocks = [queue[start : start + FEW_FILES] for start in range(0, len(queue), FEW_FILES)]
        blocks.sort(key=lambda _: os.urandom(8))  # importing ``random`` would take longer

        self.paths = [item for block in blocks for item in block]
        self.paths.reverse()  # a stack again


class Exchanges:
    """All requests of one call: at most ``REQUESTS_MAX`` in flight, with the answers in order.

    An unreachable or hung daemon is not retried within the call, so a thousand files cost one
    timeout.
    """

    def __init__(
        self,
        connections: Connections,
        paths: Iterable[bytes],
        timeout_s: float | None = None,
        on_progress: Callable[[Progress], None] | None = None,
        roots: Mapping[bytes, bytes] | None = None,
        *,
        streamed: bool = False,
        hold: CallHold | None = None,
        began_ns: int | None = None,
        defers: bool = False,
    ) -> None:
        """Queue the paths, without opening any.

        ``roots``: for each file that is requested as part of a directory, that directory, whose
        files must all be on one disk. Both are real paths.
        ``streamed``: no job gets the paths, so ``cache.min_age`` need not keep the copies.
        ``hold``: keeps the copies until the whole call returns.
        ``began_ns``: when the call began, if a batch may have fetched its files since.
        ``defers``: see ``Get`` in ``wire/local.py``. The caller completes the ``deferred`` answers.
        """
        self._connections = connections
        self._streamed = streamed
        self._defers = defers
        self._hold = hold
        self._roots = roots or {}
        names = current_names()
        self.links = names.links
        self._backlog = Backlog(paths)
        self._began_ns = (began_ns or time.time_ns()) - CLOCK_TICK_MAX_NS
        self._on_progress = on_progress
        self._sources = OpenSources(names, real=self._roots)
        self._missed: list[Exchange] = []  # open, not cached, not yet requested
        self._unchecked: list[tuple[Exchange, Answer]] = []  # see ``_recheck_sources``
        self._answers: dict[int, Answer] = {}
        self._next_index = 0
        self._fault: DaemonUnavailable | None = None  # why no more requests are sent
        self._unreported: list[str] = []  # the reason codes of fallbacks decided here
        self._busy_since_s: float | None = None  # since when the daemon has refused all requests
        self._resume_at_s: float | None = None  # the end of the pause after such a refusal
        self.in_flight = InFlight(connections, hold, timeout_s)

    def use_full_batches(self) -> None:
        """Skip the small first batch, for a caller that needs no answer before the last."""
        self._backlog.adapt(mostly_missing=False)

    def close(self) -> None:
        """Cancel the requests in flight and close all sources, and report the fallbacks."""
        self.in_flight.close()
        self._missed.clear()
        self._sources.close_all()
        reason_codes, self._unreported = self._unreported, []
        # After these faults no daemon would read the report.
        if not isinstance(self._fault, RequestUnread | LocalProtocolMismatch):
            self._connections.report_fallbacks(reason_codes)

    def run(self) -> Iterator[Answer]:
        """Yield the answers in order, waiting for the daemon in the calling thread."""
        try:
            while True:
                yield from self.take()
                if self.start():
                    continue
                if self.done:
                    return
                self.receive(self.poll_timeout_s())
        finally:
            self.close()

    @property
    def done(self) -> bool:
        """Whether all answers were taken. Valid only after ``start`` has returned False."""
        return not (self.in_flight.awaited() or self._missed or self._answers)

    def take(self) -> list[Answer]:
        """Return the finished answers in request order, up to the first unfinished one."""
        taken = []
        while self._next_index in self._answers:
            taken.append(self._answers.pop(self._next_index))
            self._next_index += 1
        return taken

    def start(self) -> bool:
        """Start on the next paths. Returns False if there are none or enough are in flight."""
        if self.in_flight.exhausted or self._resume_at_s is not None:
            return False
        if self._missed and len(self.in_flight.singles) < REQUESTS_MAX:
            self._ask(self._missed.pop(0))  # a few dozen at most
            return True

        self._sources.close_answered()
        look_ups = list(self.in_flight.look_ups.values())
        if self._missed or not self._backlog.may_add_look_up(look_ups):
            return False
        opened, any_failed = self._open_batch()
        if len(opened) > 1 and not self._fault:
            self._look_up(LookUp(opened))
        else:
            self._missed += opened  # a single file needs no lookup
        return any_failed or bool(opened)

    def poll_timeout_s(self) -> float:
        """Return the longest time to wait for a reply."""
        wait_s = self.in_flight.next_timeout_s()
        if self._resume_at_s is not None:
            wait_s = min(wait_s, self._resume_at_s - time.monotonic())
        return max(0.0, wait_s) + 0.001

    def receive(self, wait_s: float = 0.0) -> None:
        """Handle the replies that have arrived, and timeouts."""
        self._poll(wait_s)
        if self._resume_at_s is not None and time.monotonic() >= self._resume_at_s:
            self._resume_at_s = None
        if self.in_flight.timed_out():
            # This process may have been suspended (SIGSTOP) after poll() returned. Replies that
            # arrived since then were on time, so poll again.
            self._poll(0.0)
            for request, fault in self.in_flight.timed_out():
                connection = self.in_flight.forget(request)
                if request.cancellable:
                    connection.detach()
                connection.close()
                self._give_up(request.files if isinstance(request, LookUp) else [request], fault)

    def _poll(self, wait_s: float) -> None:
        for request in self.in_flight.readable(wait_s):
            if isinstance(request, Exchange):
                self._receive(request)
            else:
                self._receive_found(request)

        self._recheck_sources()
        self._sources.close_answered()

    # --- opening --------------------------------------------------------------------------------

    def _open_batch(self) -> tuple[list[Exchange], bool]:
        """Open the next batch. Also returns whether a source failed to open."""
        batch = self._backlog.take_batch(self._roots)
        outcomes = self._sources.open_all([asked for _, asked in batch])
        opened = [
            Exchange(index, asked, source)
            for (index, asked), source in zip(batch, outcomes, strict=True)
            if isinstance(source, Source)
        ]
        frees_fds = bool(opened or self.in_flight.requests())

        postponed: list[tuple[int, bytes]] = []  # until other sources are closed
        denied: list[bytes] = []
        for (index, asked), outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, Source):
                continue
            if outcome is None or (outcome.lacks_fd and frees_fds):
                postponed.append((index, asked))
                continue

            self._answers[index] = outcome.answer
            if outcome.lacks_fd:
                self._note_fallback(asked, outcome.answer.reason_code)
            elif outcome.is_denied:
                denied.append(asked)
        any_failed = len(opened) + len(postponed) < len(batch)

        self._backlog.paths += reversed(postponed)
        if postponed and (len(opened) > SPARE_FDS or self.in_flight.requests()):
            self._put_back(opened[-SPARE_FDS:])
            del opened[-SPARE_FDS:]
        if denied and not self._fault:
            self._fault = give_up_copies(self._connections, denied, self.in_flight.left_s())
        return opened, any_failed

    def _put_back(self, opened: list[Exchange]) -> None:
        """Close sources that no request uses, and queue them to be opened again."""
        side_by_side(self._sources.close, [exchange.source for exchange in opened])
        while opened:
            exchange = opened.pop()
            self._backlog.paths.append((exchange.index, exchange.asked))

    # --- looking up -----------------------------------------------------------------------------

    def _look_up(self, look_up: LookUp) -> None:
        """Send a batch of open files to the daemon."""
        try:
            self.in_flight.look_up(look_up, self._roots.get(look_up.files[0].asked))
        except NoDescriptor:  # the sources use them all: close all but one, and connect
            first, *others = look_up.files
            self._put_back(others)
            self._missed.append(first)
        except DaemonUnavailable as error:
            self._give_up(look_up.files, error)

    def _receive_found(self, look_up: LookUp) -> None:
        """Finish the cached files. The others are requested singly, which also gives a reason."""
        assert look_up.connection is not None
        reports: list[Progress] = []
        try:
            found = look_up.read(reports if self._on_progress else None)
        except DaemonBusy:
            self.in_flight.forget(look_up).close()
            self._shrink(look_up.files)
            return
        except (DaemonRefused, DaemonUnavailable, BadMessage, LookupError, TypeError, ValueError):
            self.in_flight.forget(look_up).close()
            self._missed += look_up.files
            return
        self.in_flight.heard(look_up)
        for progress in reports:
            self._report(progress)
        if found is not None:
            self._busy_since_s = None
            self.in_flight.give_back(look_up)
            self._take_found(look_up.files, found)

    def _shrink(self, refused: list[Exchange]) -> None:
        """Ask for the files of a batch that a busy daemon has refused in halves, or singly."""
        self._backlog.limit_batches(len(refused) // 2)
        if len(refused) > FEW_FILES:
            self._put_back(refused)
        else:
            self._missed += refused

    def _take_found(self, files: list[Exchange], found: Found) -> None:
        """Answer each file of a lookup, or queue it for a request of its own."""
        self._adapt_backlog(files, found)

        fetched = [exchange for position, exchange in enumerate(files) if position in found.fetched]
        changed = _changed_among(fetched)  # the fetch may have taken long

        for position, (exchange, copy) in enumerate(zip(files, found.copies, strict=True)):
            exchange.removed_indexes += found.removed_indexes.get(position, ())
            if position in found.timed_out:
                self._fall_back(exchange, found.reason, found.reason_code)
            elif copy is None or check_copy(copy, exchange.source) != "":  # missing or unusable
                self._missed.append(exchange)
            elif is_alias_due_beside_index(copy, exchange.source):
                self._missed.append(exchange)  # only a single request names the alias to the daemon
            elif position not in found.fetched:
                size_bytes = exchange.source.size_bytes
                answer = Answer(exchange.asked, copy, cached=True, hit=True, size_bytes=size_bytes)
                self._answer(exchange, answer)
            elif exchange.index not in changed:
                whole_bytes = exchange.source.size_bytes if position in found.read else 0
                read_bytes = found.read_bytes.get(position, whole_bytes)
                self._answer_fetched(
                    exchange, copy, read_bytes, has_joined=position in found.joined
                )
            else:
                self._missed.append(exchange)

    def _adapt_backlog(self, files: list[Exchange], found: Found) -> None:
        """Tell the backlog whether at least half of these files are tiny and not cached."""
        missing = [each for each, copy in zip(files, found.copies, strict=True) if copy is None]
        tiny = [each for each in missing if each.source.size_bytes <= TINY_FILE_MAX_BYTES]
        self._backlog.adapt(mostly_missing=2 * len(tiny) >= len(files))

    def _answer_fetched(
        self, exchange: Exchange, copy: bytes, read_bytes: int, *, has_joined: bool
    ) -> None:
        """Answer a file that a lookup has fetched, ``read_bytes`` of it from the file server."""
        if self._on_progress is not None:
            peers = 1 if read_bytes < exchange.source.size_bytes else 0
            # ``_answer`` fills in the bytes.
            exchange.progress = Progress.blank(exchange.index, exchange.asked, peers=peers)
        self._answer(exchange, exchange.fetched(copy, read_bytes, has_joined=has_joined))

    # --- single requests --------------------------------------------------------------------------

    def _ask(self, exchange: Exchange) -> None:
        """Send the request for one file, or fall back if the daemon has failed."""
        if self._fault:
            self._give_up([exchange], self._fault)
            return
        try:
            tree = self._roots.get(exchange.asked)
            self.in_flight.ask(exchange, tree=tree, streamed=self._streamed, defers=self._defers)
        except NoDescriptor as error:
            self._ask_later(exchange, error)
        except DaemonUnavailable as error:
            self._give_up([exchange], error)

    def _ask_later(self, exchange: Exchange, error: NoDescriptor) -> None:
        """Retry when a file descriptor is free, or fall back if none can be freed."""
        if self._sources.answered:
            self._sources.close_answered()
            self._missed.append(exchange)
        elif self._missed:
            self._put_back(self._missed)
            self._missed.append(exchange)
        elif self.in_flight.awaited():
            self._missed.append(exchange)
            self.in_flight.exhausted = True
        elif self._hold is not None and self._hold.free_connection():
            self._missed.append(exchange)
        else:
            self._fall_back(exchange, str(error), error.reason_code)

    def _ask_when_free(self, exchange: Exchange, error: DaemonBusy) -> None:
        """Retry on a connection of this call, or else after a pause, in which the user's other
        processes may finish their requests."""
        exchange.attempts -= 1
        if self._connections.has_idle or self.in_flight.requests():  # one is idle, or will be
            self.in_flight.exhausted = not self._connections.has_idle
        elif self._hold is None or not self._hold.free_connection():
            now_s = time.monotonic()
            self._busy_since_s = self._busy_since_s or now_s
            if now_s >= self._busy_since_s + BUSY_MAX_S or self.in_flight.left_s() == 0:
                self._give_up([exchange], error)
                return
            self._resume_at_s = now_s + BUSY_PAUSE_S
        self._missed.append(exchange)

    def _give_up(self, exchanges: list[Exchange], fault: DaemonUnavailable) -> None:
        """Fall back for these files, and for all that are not requested yet."""
        self._fault = fault.with_traceback(None)  # whose frames would keep this object alive
        for exchange in exchanges:
            self._fall_back(exchange, str(fault), fault.reason_code)

    def _receive(self, exchange: Exchange) -> None:
        """Handle what has arrived for one file: progress, the answer or a failure."""
        try:
            progress, answer, retry = exchange.read(self._on_progress is not None)
        except DaemonUnavailable as error:
            self.in_flight.forget(exchange).close()
            if exchange.reused:  # the pooled connection's daemon had already exited
                exchange.attempts -= 1
                self._ask(exchange)
            elif isinstance(error, LocalProtocolMismatch):
                self._give_up([exchange], error)
            elif isinstance(error, DaemonBusy):
                self._ask_when_free(exchange, error)
            elif isinstance(exchange.asked, Relayed) and exchange.attempts < ATTEMPTS_MAX:
                self._ask(exchange)  # it may have crashed the daemon, but there is no original
            elif not isinstance(error, RequestUnread):
                self._fall_back(exchange, str(error), error.reason_code)
            elif exchange.attempts == 1:  # the daemon exited; a new one may be starting
                self._ask(exchange)
            else:  # no daemon took over: do not retry for each file
                self._give_up([exchange], error)
        except DaemonRefused as error:
            self.in_flight.forget(exchange).close()
            self._fall_back(exchange, str(error), ReasonCode.OVERLOADED)
        except (BadMessage, KeyError, TypeError, ValueError) as error:
            self.in_flight.forget(exchange).close()
            reason = f"the daemon sent an invalid reply: {error}"
            self._fall_back(exchange, reason, ReasonCode.DAEMON_FAILED)
        else:
            exchange.reused, self._busy_since_s = False, None
            self.in_flight.heard(exchange)
            if progress is not None:
                exchange.progress = progress
                self._report(progress)
            if answer is not None:
                self.in_flight.give_back(exchange)
                self._finish(exchange, answer, retry)

    def _finish(self, exchange: Exchange, answer: Answer, retry: bool) -> None:
        """Accept the daemon's final reply, or retry if the source has changed."""
        if answer.reason_code == ReasonCode.SOURCE_CHANGED and isinstance(exchange.asked, Relayed):
            exchange.asked.note_change()

        is_final_fallback = not answer.cached and not retry
        is_at_path = answer.cached and not answer.deferred
        if is_at_path and (fault := check_copy(answer.copy_path, exchange.source)):
            self._fall_back(exchange, fault, ReasonCode.COPY_UNUSABLE)
        elif answer.hit or is_final_fallback:
            self._answer(exchange, answer)
        else:  # a hit was validated a moment ago, but a transfer may have taken hours
            self._unchecked.append((exchange, answer))

    def _recheck_sources(self) -> None:
        """Reopen the sources of the transfers that have ended, and finish or retry each."""
        ended, self._unchecked = self._unchecked, []
        outcomes = side_by_side(
            lambda each: self._sources.reopen(each.asked, each.source), [each for each, _ in ended]
        )
        for (exchange, answer), outcome in zip(ended, outcomes, strict=True):
            if isinstance(outcome, Source):
                self._finish_reopened(exchange, answer, outcome)
            elif not outcome.lacks_fd:
                self._answer(exchange, outcome.answer)
            elif answer.cached and is_same(exchange.asked, exchange.source):
                self._answer(exchange, answer)
            else:
                self._fall_back(exchange, outcome.answer.reason, ReasonCode.OVERLOADED)

    def _finish_reopened(self, exchange: Exchange, answer: Answer, source: Source) -> None:
        """Finish if the source is unchanged, and otherwise retry."""
        changed = source.version != exchange.source.version
        exchange.source = source
        if answer.cached and not changed:
            self._answer(exchange, answer)
        elif exchange.attempts < ATTEMPTS_MAX:
            self._ask(exchange)
        elif answer.cached:
            self._fall_back(exchange, "the source keeps changing", ReasonCode.SOURCE_CHANGED)
        else:
            self._fall_back(exchange, answer.reason, answer.reason_code)

    def _fall_back(self, exchange: Exchange, reason: str, reason_code: str) -> None:
        """Decide on the original path. The daemon itself counts those that it decides on."""
        self._note_fallback(exchange.asked, reason_code)
        self._answer(exchange, exchange.original(reason, reason_code))

    def _note_fallback(self, asked: bytes, reason_code: str) -> None:
        if asked not in self._roots:  # a directory counts as a whole
            self._unreported.append(reason_code)

    def _report(self, progress: Progress) -> None:
        if self._on_progress is not None:
            self._on_progress(progress)

    def _answer(self, exchange: Exchange, answer: Answer) -> None:
        """Record the final answer for a file, and queue its source to be closed."""
        if answer.cached and exchange.progress is not None:
            exchange.progress.complete(answer)
            self._report(exchange.progress)

        source = exchange.source
        answer.changed_ns, answer.removed_indexes = source.changed_ns, exchange.removed_indexes
        if answer.cached and exchange.asked not in self._roots:
            answer = keep_requested_name(answer, source)
        self._sources.answered.append(source)

        is_new = answer.replaced or not answer.hit or source.linked_ns >= self._began_ns
        if answer.cached and is_new:
            answer = NewCopy.of(answer, source.real_path, source.changed_ns)
        self._answers[exchange.index] = answer


def _changed_among(exchanges: list[Exchange]) -> set[int]:
    """The indexes of the exchanges whose sources have changed since they were opened."""
    same = side_by_side(lambda exchange: is_same(exchange.asked, exchange.source), exchanges)
    return {each.index for each, unchanged in zip(exchanges, same, strict=True) if not unchanged}
