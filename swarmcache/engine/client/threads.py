"""Runs a call in a thread of its own, so that a deadline or a signal ends it on a hung mount.

Only a fatal signal ends a wait for NFS, and a Python handler makes a signal non-fatal. So the
caller's thread never touches a source or a destination. It waits for the call's thread, runs the
progress callbacks and takes the results. When the caller leaves early, the call is cancelled: its
thread raises ``Cancelled`` at the next ``check_cancelled``, and cleans up. A thread that hangs
in a system call does so when the file server answers. It does not keep the process from exiting.

Imported on every cache hit: see ``local_socket.py``.

Invariant: a caller waits at most ``GRACE_S + cleanup_s`` past its timeout, and ``cleanup_s`` after
an exception in its own thread.
"""

from __future__ import annotations

import _thread  # its functions are looked up on each use, because gevent replaces them
import os
import sys
import time

from swarmcache.engine.client.names import Mounts, Names, mount_points_of
from swarmcache.errors import ReasonCode, SwarmcacheError
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence
    from select import poll
    from typing import Any, TypeVar

    from swarmcache.system.side_by_side import Item, Work

    Result = TypeVar("Result")
    Report = Callable[[Any], None]

GRACE_S = 2.0  # how long after ``timeout_s`` the daemon's reply may arrive
CLEANUP_S = 0.5
SLOW_S = 2.0  # see ``CallState``; at most ``GRACE_S``, so that it precedes every timeout
POLL_S = 0.1  # how soon a waiting thread notices a cancellation
LISTEN_S = 1.0  # see ``AwakeClock``
# Per mount. Further calls wait without a thread, so a process that retries for hours stays small.
HUNG_MAX = 8
EXITING_MAX = 128  # more than the threads of one ``get_many``
_NEVER = float("inf")

_running: dict[int, CallState] = {}  # by thread
_cancelled: set[CallState] = set()  # those whose threads have not ended
_exiting: list[int] = []  # the kernel's ids of the latest threads whose calls have ended


def note_exit() -> None:
    """Record that the current thread is about to end, so that a fork can wait for it."""
    _exiting.append(_thread.get_native_id())
    del _exiting[:-EXITING_MAX]


def await_exiting_threads() -> None:
    """Wait briefly for the threads of finished calls to end.

    A thread outlives its call by microseconds. Meanwhile it counts against the process limit, and
    Python 3.12 warns of a fork beside it.
    """
    end_s = time.monotonic() + POLL_S
    threads, _exiting[:] = set(_exiting) - {_thread.get_native_id()}, []
    for thread in threads:
        while os.access(f"/proc/self/task/{thread}", os.F_OK) and time.monotonic() < end_s:
            time.sleep(0.0001)


os.register_at_fork(before=await_exiting_threads, after_in_child=_running.clear)
os.register_at_fork(after_in_child=_cancelled.clear)


class Cancelled(BaseException):
    """Ends a call whose caller has left."""


class TimedOut(SwarmcacheError):
    """A call did not end by itself at its timeout. The message names the party that it awaited."""

    reason_code = ReasonCode.TIMEOUT


class CallState:
    """The state that a caller shares with the thread of its call.

    ``paths``: those that it works on. ``supervises``: its thread is a caller like the main thread,
    so the calls that it makes get threads too. Otherwise they run as part of this call.
    ``shares_fds``: it is one of several parts of a request, which share the file descriptors.
    ``on_slow``: run once, in a thread, when the call has shown no sign of life for ``SLOW_S``.
    """

    def __init__(
        self,
        paths: Sequence[bytes] = (),
        *,
        supervises: bool = False,
        on_slow: Callable[[], None] | None = None,
    ) -> None:
        self.supervises = supervises
        self._on_slow = on_slow
        self._alive_s = time.monotonic()
        self.awaiting_daemon: set[int] = set()  # the threads that wait for the daemon now
        self._paths = paths
        self.nested_paths: dict[object, Sequence[bytes]] = {}  # of the streams that run in it
        self._mount_points: frozenset[bytes] | None = None
        self._parent = _running.get(_thread.get_ident())
        self.names: Names = Names() if self._parent is None else self._parent.names
        self.shares_fds: bool = self._parent is not None and self._parent.shares_fds
        self._cancelled = self._ended = False
        self._error: BaseException | None = None
        self._events: list[tuple[Report | None, Any]] = []  # a report, or else a result
        self._posted = Wakeup()
        self._reported = Wakeup()

    @classmethod
    def for_other_threads(cls, *, supervises: bool) -> CallState:
        """A part of the current call for other threads, which can be cancelled by itself."""
        part = cls(supervises=supervises)
        if supervises:
            part.shares_fds = True
        elif whole := part._parent:  # its timeout names the party that these threads await
            part.awaiting_daemon, part.nested_paths = whole.awaiting_daemon, whole.nested_paths
        return part

    @property
    def cancelled(self) -> bool:
        return self._cancelled or (self._parent is not None and self._parent.cancelled)

    def cancel(self) -> None:
        self._cancelled = True
        self._reported.set()

    def run_here(self, function: Callable[..., Result], *args: Any) -> Result:
        """Run a function in the current thread as part of this call."""
        thread = _thread.get_ident()
        former = _running.get(thread)
        try:
            _running[thread] = self
            return function(*args)
        finally:
            _running.pop(thread, None)
            if former is not None:
                _running[thread] = former

    # --- the caller's thread ----------------------------------------------------------------------

    def results(
        self,
        produce: Callable[[Report | None], Iterable[Result]],
        timeout_s: float | None,
        on_progress: Report | None,
        cleanup_s: float,
    ) -> Generator[Result, None, None]:
        """Run ``produce`` in a new thread and yield its results; see ``stream``."""
        end_s = _NEVER if timeout_s is None else time.monotonic() + timeout_s
        self._await_admission(end_s)
        report = on_progress and (lambda progress: self._report_in_caller(on_progress, progress))
        try:
            if not start_thread(self._work, lambda: produce(report)):
                self._work(lambda: produce(on_progress))
            yield from self._receive(end_s + GRACE_S)
            # Counted from now, because this process may have been suspended.
            yield from self._receive(time.monotonic() + cleanup_s)
        except BaseException:
            self._abandon(cleanup_s)
            raise

        if not self._ended:
            party = "the daemon" if self.awaiting_daemon else self._file_server()
            self._abandon(0.0)
            raise TimedOut(f"{party} did not answer in time")
        yield from self._receive(0.0)
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback leads to this object

    def _await_admission(self, end_s: float) -> None:
        """Wait while too many threads hang on the same mounts. Raises TimedOut."""
        while len(_cancelled) >= HUNG_MAX:
            if sum(each._mounts() == self._mounts() for each in list(_cancelled)) < HUNG_MAX:
                return
            if time.monotonic() >= end_s:
                raise TimedOut(f"{self._file_server()} did not answer in time")
            check_cancelled()
            time.sleep(POLL_S)

    def _file_server(self) -> str:
        """Name the file servers of the call's paths, for a message."""
        paths = [path for each in list(self.nested_paths.values()) for path in each]
        servers = Mounts(self.names.links).file_servers(paths or self._paths)
        return f"the file server {' or '.join(servers)}".rstrip()

    def _mounts(self) -> frozenset[bytes]:
        if self._mount_points is None:
            self._mount_points = mount_points_of(self._paths)
        return self._mount_points

    def _receive(self, end_s: float) -> Generator[Any, None, None]:
        """Yield results and pass on reports, until the call has ended or ``end_s`` has passed."""
        while True:
            ended, late = self._ended, time.monotonic() >= end_s
            events = self._events[:]
            del self._events[: len(events)]
            for report, value in events:
                if report is None:
                    yield value
                else:
                    report(value)
                    self._reported.set()
            if ended or late:
                return
            check_cancelled()
            if events or self.awaiting_daemon:
                self._alive_s = time.monotonic()
            elif self._on_slow and time.monotonic() >= self._alive_s + SLOW_S:
                # In a thread, because the settings that name the socket may be on that mount too.
                on_slow, self._on_slow = self._on_slow, None
                start_thread(on_slow)
            self._posted.wait(end_s)

    def _abandon(self, cleanup_s: float) -> None:
        """Cancel the call and wait ``cleanup_s`` for it. It counts as hung until it ends."""
        self.cancel()
        _cancelled.add(self)
        end_s = time.monotonic() + cleanup_s
        while not self._ended and time.monotonic() < end_s:
            self._posted.wait(end_s)
        if self._ended:
            _cancelled.discard(self)

    # --- the call's thread ------------------------------------------------------------------------

    def _work(self, produce: Callable[[], Iterable[Any]]) -> None:
        try:
            self.run_here(self._post_all, produce)
        except BaseException as error:
            self._error = None if self._cancelled else error
        note_exit()
        self._ended = True
        _cancelled.discard(self)
        self._posted.set()

    def _post_all(self, produce: Callable[[], Iterable[Any]]) -> None:
        results = produce()
        try:
            for result in results:
                self._events.append((None, result))
                if not isinstance(results, tuple):  # or else the end follows at once
                    self._posted.set()
                check_cancelled()
        finally:
            if hasattr(results, "close"):  # a generator must clean up in this thread
                results.close()

    def _report_in_caller(self, report: Report, progress: object) -> None:
        """Have the caller run a progress callback, and wait. Its exception cancels the call."""
        check_cancelled()
        self._events.append((report, progress))
        self._posted.set()
        while not self._reported.wait(_NEVER):
            check_cancelled()
        check_cancelled()


class Wakeup:
    """An event that resets itself. The import of ``threading`` would slow down a hit."""

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self._lock.acquire()

    def set(self) -> None:
        try:
            self._lock.release()
        except RuntimeError:  # it is set already
            return

    def wait(self, end_s: float) -> bool:
        """Wait for ``POLL_S`` at most: a signal to another thread does not end the wait."""
        return self._lock.acquire(True, max(0.0, min(POLL_S, end_s - time.monotonic())))


def start_thread(function: Callable[..., object], *args: object) -> bool:
    """Run a function in a new thread, and return whether one could be started."""
    if sys.is_finalizing():  # a new thread would never run
        return False
    try:
        _thread.start_new_thread(function, args)
    except RuntimeError:  # the job's process limit
        return False
    return True


def stream(
    produce: Callable[[Report | None], Iterable[Result]],
    paths: Sequence[bytes],
    timeout_s: float | None = None,
    on_progress: Report | None = None,
    *,
    cleanup_s: float = CLEANUP_S,
    on_slow: Callable[[], None] | None = None,
) -> Generator[Result, None, None]:
    """Yield the results of ``produce``, which runs ahead in another thread. Raises TimedOut.

    ``produce`` gets a callback that runs ``on_progress`` in the caller's thread. It should end by
    itself after ``timeout_s``, and is abandoned if it does not.
    """
    if _is_nested():
        nested_paths, token = _running[_thread.get_ident()].nested_paths, object()
        nested_paths[token] = paths  # such as those that a bundle lists, which may be elsewhere
        try:
            yield from produce(on_progress)
        finally:
            del nested_paths[token]
    else:
        yield from CallState(paths, on_slow=on_slow).results(
            produce, timeout_s, on_progress, cleanup_s
        )


def call(
    function: Callable[[Report | None], Result],
    paths: Sequence[bytes],
    timeout_s: float | None = None,
    on_progress: Report | None = None,
) -> Result:
    """Like ``stream``, for a single result."""
    if _is_nested():
        return function(on_progress)
    interruptible = _thread.get_ident() in _running or _thread.get_native_id() == os.getpid()
    if timeout_s is None and on_progress is None and not interruptible:  # nothing can end it early
        return CallState().run_here(function, None)
    (result,) = stream(lambda report: (function(report),), paths, timeout_s, on_progress)
    return result


def ends_within(limit_s: float, function: Callable[[], object]) -> bool:
    """Run optional work in a new thread, also within a call, and return whether it ended in time.

    If not, it is cancelled. Its exception is raised here.
    """
    part, ended, errors = CallState(), Wakeup(), []

    def work() -> None:
        try:
            part.run_here(function)
        except BaseException as error:
            errors.append(error)
        note_exit()
        ended.set()

    if not start_thread(work):
        return False

    end_s = time.monotonic() + limit_s
    while not ended.wait(end_s):
        check_cancelled()
        if time.monotonic() >= end_s:
            part.cancel()
            return False
    if errors:
        raise errors.pop()
    return True


def side_by_side(
    function: Callable[[Item], Result], items: Iterable[Item], calls_max: int | None = None
) -> list[Result]:
    """Return ``function(item)`` for each item, in order, from calls that overlap if they wait.

    This is ``parallel_map`` of ``system/side_by_side.py``. Its threads join the current call,
    so that cancelling that call cancels them too.
    """
    items = list(items)
    if len(items) <= 1:
        return list(map(function, items))
    with IMPORTING:
        from swarmcache.system.side_by_side import parallel_map

    caller = _thread.get_ident()
    own = _running.get(caller) or CallState(supervises=True)

    def run(work: Work) -> None:
        own.run_here(work)
        if _thread.get_ident() != caller:
            note_exit()

    return parallel_map(function, items, run, calls_max)


def enter_directories_of(paths: Sequence[bytes], names: Names | None = None) -> None:
    """Revalidate the directories of paths that are about to be looked up side by side.

    Otherwise each thread would do so for a directory that is new to all of them.
    """
    if len(paths) > 1:
        side_by_side((names or current_names()).enter, dict.fromkeys(map(os.path.dirname, paths)))


def _is_nested() -> bool:
    """Whether this thread works for a call already, so that a further call needs no thread."""
    own = _running.get(_thread.get_ident())
    return own is not None and not own.supervises


def deadline_s(timeout_s: float | None) -> float | None:
    return None if timeout_s is None else time.monotonic() + timeout_s


def time_left_s(end_s: float | None) -> float | None:
    """Return the time until a ``deadline_s``, or None if there is none."""
    return None if end_s is None else max(0.0, end_s - time.monotonic())


def current_names() -> Names:
    """The names that the current call has revalidated."""
    own = _running.get(_thread.get_ident())
    return Names() if own is None else own.names


def call_shares_fds() -> bool:
    own = _running.get(_thread.get_ident())
    return own is not None and own.shares_fds


def check_cancelled() -> None:
    """Raise Cancelled if the caller of the current call has left."""
    own = _running.get(_thread.get_ident())
    if own is not None and own.cancelled:
        raise Cancelled


class AwakeClock:
    """Measures the silence of a daemon, in seconds that pass only while this process runs.

    A suspended job's daemon may be suspended with it, and cannot have answered meanwhile. Whoever
    waits reads this clock every ``LISTEN_S``, so a much longer gap was a suspension.
    """

    def __init__(self) -> None:
        self._awake_s, self._read_s = 0.0, time.monotonic()

    def now_s(self) -> float:
        former_s, self._read_s = self._read_s, time.monotonic()
        self._awake_s += min(self._read_s - former_s, 2 * LISTEN_S)
        return self._awake_s

    def wait_s(self, until_s: float) -> float:
        """How long the next wait for that time may take."""
        return min(max(0.0, until_s - self.now_s()), LISTEN_S)


def listen_for_daemon(arrivals: poll, silence_s: float) -> list[tuple[int, int]]:
    """Like ``await_daemon``, but time in which this process is suspended does not count."""
    clock = AwakeClock()
    while True:
        if (ready := await_daemon(arrivals, clock.wait_s(silence_s))) or clock.now_s() >= silence_s:
            return ready


def await_daemon(arrivals: poll, wait_s: float) -> list[tuple[int, int]]:
    """Poll connections to the daemon. Raises Cancelled."""
    thread = _thread.get_ident()
    own = _running.get(thread)
    if own is None:
        return arrivals.poll(wait_s * 1000)
    end_s = time.monotonic() + wait_s
    try:
        own.awaiting_daemon.add(thread)
        while True:
            check_cancelled()
            left_s = max(0.0, end_s - time.monotonic())
            if (ready := arrivals.poll(min(left_s, POLL_S) * 1000)) or left_s <= POLL_S:
                return ready
    finally:
        own.awaiting_daemon.discard(thread)
