"""A loop over calls to a file server, whose round trips overlap.

The calling thread begins alone, and starts helper threads once it has spent most of its time
waiting. Calls that the kernel answers from its caches thus need no threads, which would only
contend for the GIL, and a mount that hangs from the start blocks a single thread. A helper does not
keep the process from exiting.

Imported on a cache hit of several files: see ``engine/client/local_socket.py``.

Invariant: no call is running when the loop ends, unless a signal handler has raised an exception.
"""

from __future__ import annotations

import _thread  # its functions are looked up on each use, because gevent replaces them
import os
import resource
import sys
import time

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, TypeVar

    Item = TypeVar("Item")
    Result = TypeVar("Result")
    Work = Callable[[], None]

CALLS_MAX = 32  # in flight for one loop, as for the scan of a directory
HELPERS_MAX = 2 * CALLS_MAX  # of all loops of a process; further loops go on without
WAIT_MIN_S = 0.001  # about what it takes to start the helpers
# Of waiting to computing. With one other busy thread, the wait for the GIL alone gives 1.
WAIT_RATIO = 2
# Under ``ulimit -v``, helpers leave most address space to the program. glibc gives each a stack of
# the size of ``ulimit -s``, and a malloc arena that outlasts it.
ADDRESS_SPACE_SHARE = 1 / 8
_ARENA_BYTES = 64 << 20
_USUAL_STACK_BYTES = 8 << 20
# ``ulimit -u`` counts the threads of all of a user's processes. With this share, the helpers of 128
# ranks leave half of it to the job.
PROCESS_LIMIT_SHARE = 1 / 256
# After the kernel has refused a thread, all helpers end, and none starts for this long.
SHORTAGE_S = 60.0

_shortage_ends_s = 0.0
_known_thread_bytes: int | None = None
_helpers: set[_thread.LockType] = set()  # a lock for each, which it holds until it ends
os.register_at_fork(after_in_child=_helpers.clear)
_disregarded_s: dict[int, float] = {}  # by the id of a thread that works alone on a loop


def parallel_map(
    function: Callable[[Item], Result],
    items: Iterable[Item],
    run: Callable[[Work], None] = lambda work: work(),
    calls_max: int | None = None,
) -> list[Result]:
    """Return ``function(item)`` for each item, in order.

    After an exception no further call begins, and that of the earliest item is raised. Each thread
    calls ``run(work)``, which must call ``work()``, and can first set up the thread, for example
    with a user's credentials. ``calls_max`` replaces ``CALLS_MAX`` for this loop.
    """
    loop = _Loop(function, list(items))
    try:
        while loop.has_work() and not loop.helpers:
            run(loop.work_until_slow)
            loop.start_helpers(run, calls_max or CALLS_MAX)
        if loop.has_work():
            run(loop.work)
    finally:
        loop.stop()
    return loop.results()


def disregard_wait(wait_s: float) -> None:
    """Let this thread's loop start no helpers for a wait that they could not share.

    An example is the wait for a slot. On a quick file system, the helpers would then contend for
    the GIL until the loop ends.
    """
    if _thread.get_ident() in _disregarded_s:
        _disregarded_s[_thread.get_ident()] += wait_s


def set_thread_size(size_bytes: int) -> None:
    """Record how much address space a thread takes, if the process has changed the defaults."""
    global _known_thread_bytes  # noqa: PLW0603 (it describes the process)
    _known_thread_bytes = size_bytes


def can_have_helpers() -> bool:
    """Whether the limits of this process allow any helper now."""
    return _helpers_max() > 0


def note_thread_shortage() -> None:
    """Record that the kernel has refused a thread. Each helper ends after its current call."""
    global _shortage_ends_s  # noqa: PLW0603 (it describes the process)
    _shortage_ends_s = time.monotonic() + SHORTAGE_S


def _are_threads_short() -> bool:
    return time.monotonic() < _shortage_ends_s


def _helpers_max() -> int:
    """How many helpers the process may have."""
    if _are_threads_short():
        return 0

    most = HELPERS_MAX
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit_bytes != resource.RLIM_INFINITY:
        most = min(most, int(ADDRESS_SPACE_SHARE * limit_bytes) // _thread_size_bytes())

    processes_max, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if processes_max != resource.RLIM_INFINITY:
        most = min(most, int(PROCESS_LIMIT_SHARE * processes_max))
    return most


def _thread_size_bytes() -> int:
    """The address space that a further thread takes."""
    if _known_thread_bytes is not None:
        return _known_thread_bytes

    stack_bytes, _ = resource.getrlimit(resource.RLIMIT_STACK)
    if stack_bytes == resource.RLIM_INFINITY:
        stack_bytes = _USUAL_STACK_BYTES
    return stack_bytes + _ARENA_BYTES


def _switches() -> tuple[int, int]:
    """How often this thread has blocked, and how often it was preempted."""
    usage = resource.getrusage(resource.RUSAGE_THREAD)
    return usage.ru_nvcsw, usage.ru_nivcsw


class _Loop:
    """The items and outcomes that the threads of one loop share."""

    def __init__(self, function: Callable[[Any], Any], items: list[Any]) -> None:
        self._function = function
        self._waiting = list(enumerate(items))[::-1]  # a stack
        self._results: list[Any] = [None] * len(items)
        self._errors: dict[int, BaseException] = {}
        self.helpers: list[_thread.LockType] = []

    def has_work(self) -> bool:
        return bool(self._waiting)

    def work(self) -> None:
        while self._waiting:
            self._call_next()

    def _work_while_threads_last(self) -> None:
        while self._waiting and not _are_threads_short():
            self._call_next()

    def work_until_slow(self) -> None:
        """Make calls until this thread has spent most of its time waiting."""
        thread_id = _thread.get_ident()
        is_outermost = thread_id not in _disregarded_s
        _disregarded_s.setdefault(thread_id, 0.0)
        try:
            self._work_until_slow(lambda: time.perf_counter() - _disregarded_s[thread_id])
        finally:
            if is_outermost:
                del _disregarded_s[thread_id]

    def _work_until_slow(self, clock: Callable[[], float]) -> None:
        began_s, began_cpu_s = clock(), time.thread_time()
        began_waits, began_preemptions = _switches()
        slow_at_s = began_s + WAIT_MIN_S
        while self._waiting:
            self._call_next()
            if clock() < slow_at_s:  # saves the system call for the CPU time
                continue

            computed_s = time.thread_time() - began_cpu_s
            slow_at_s = began_s + computed_s + max(WAIT_RATIO * computed_s, WAIT_MIN_S)
            if clock() < slow_at_s:
                continue

            waits, preemptions = _switches()
            if waits - began_waits >= preemptions - began_preemptions:
                return
            # It has waited for a core, as beside a busy job, which more threads would make worse.
            # The work so far still counts, or the next single wait for the GIL would decide.
            began_s = clock() - computed_s
            began_waits, began_preemptions = waits, preemptions

    def _call_next(self) -> None:
        try:
            index, item = self._waiting.pop()
        except IndexError:  # another thread has taken the last
            return

        try:
            self._results[index] = self._function(item)
        except BaseException as error:
            self._waiting.clear()
            self._errors[index] = error

    def start_helpers(self, run: Callable[[Work], None], calls_max: int) -> None:
        """Start as many helpers as the work needs and the limits allow, which may be none."""
        if sys.is_finalizing():  # a new thread would never run
            return

        helpers_max = _helpers_max()
        for _ in range(min(len(self._waiting), calls_max) - 1):
            if len(_helpers) >= helpers_max:
                return

            running = _thread.allocate_lock()
            running.acquire()
            _helpers.add(running)
            try:
                _thread.start_new_thread(self._help, (run, running))
            except RuntimeError:  # the job's limit on processes or on address space
                _helpers.discard(running)
                note_thread_shortage()
                return
            self.helpers.append(running)

    def _help(self, run: Callable[[Work], None], running: _thread.LockType) -> None:
        try:
            run(self._work_while_threads_last)
        finally:
            _helpers.discard(running)
            running.release()

    def stop(self) -> None:
        """Begin no further call, and wait for those that are running."""
        self._waiting.clear()
        for running in self.helpers:
            running.acquire()

    def results(self) -> list[Any]:
        if not self._errors:
            return self._results
        try:
            raise self._errors[min(self._errors)]
        finally:
            self._errors.clear()  # their tracebacks lead to this object
