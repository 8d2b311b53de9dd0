"""Reads ``maps``, ``environ`` and ``cmdline`` of other processes with a time limit.

Example: a program maps a file while its file server hangs. It then waits in the kernel with the
lock of its memory, and every reader of those three files waits for that lock, as ``ps`` does. Such
a process is *stuck*. The read is left to its thread, and the caller goes on without the file.

A change of threads costs more than a read. So a pass over all processes runs in one other thread,
and only the process at which that stalls is read file by file, with the time limit.

Invariant: a stuck process is not read again until the read that waits for it has returned.
"""

from __future__ import annotations

import errno
import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import suppress
from itertools import takewhile
from typing import Generic, NamedTuple

from swarmcache.errors import NoThread
from swarmcache.system import procfs
from swarmcache.system.clock import now_s
from swarmcache.system.procfs import Found
from swarmcache.system.service.executor import BulkheadPool
from swarmcache.values.path_expansion import user_name

log = logging.getLogger(__name__)

# A read takes well below a millisecond.
READ_MAX_S = 1.0
# Once a process of a user is stuck, others often are too, such as all workers of a data loader.
FURTHER_READ_MAX_S = 0.1
# A pass that gets no further for this long is left to its thread. On a crowded node a thread can
# wait a good part of that for a core, and each false alarm repeats a read.
STALL_S = READ_MAX_S
# Each keeps two threads. Beyond this number, none of that user's processes is read.
STUCK_PER_USER_MAX = 64


class StuckProcess(NamedTuple):
    """A process for which a read has been waiting since ``since_s``."""

    pid: int
    uid: int
    user: str
    program: str
    since_s: float


class _Pass(Generic[Found]):
    """Examines processes in one thread. ``found`` grows by one result for each."""

    def __init__(self, examine: Callable[[int], Found], pids: Sequence[int]) -> None:
        self._examine, self._pids = examine, pids
        self.found: list[Found] = []
        self.is_abandoned = False
        self.cpu_s = 0.0

    def run(self, thread: _ThreadState) -> None:
        began_s = time.thread_time()
        thread.is_in_pass = True
        try:
            for pid in takewhile(lambda _: not self.is_abandoned, self._pids):
                self.found.append(self._examine(pid))
        finally:
            thread.is_in_pass = False
            self.cpu_s = time.thread_time() - began_s


class _ThreadState(threading.local):
    is_in_pass = False
    delegated_cpu_s = 0.0


class ProcessReader:
    """The time-limited reads of one daemon; see ``procfs.reading_memory_with``. Thread-safe."""

    def __init__(self) -> None:
        self._threads = BulkheadPool("proc", STUCK_PER_USER_MAX, STUCK_PER_USER_MAX)
        self._lock = threading.Lock()
        self._stuck: dict[int, StuckProcess] = {}  # by pid
        self._thread = _ThreadState()

    def close(self) -> None:
        """End the threads, without waiting for stuck processes."""
        self._threads.close(0.0)

    def stuck(self) -> list[StuckProcess]:
        with self._lock:
            return sorted(self._stuck.values())

    def delegated_cpu_s(self) -> float:
        """The CPU time of the passes that this thread has waited for."""
        return self._thread.delegated_cpu_s

    def examine_each(self, examine: Callable[[int], Found], pids: Sequence[int]) -> list[Found]:
        """Call a function for each process, and raise what it raises."""
        found: list[Found] = []
        while len(found) < len(pids):
            found += self._until_stall(_Pass(examine, pids[len(found) :]))
            if len(found) < len(pids):
                found.append(examine(pids[len(found)]))
        return found

    def _until_stall(self, one_pass: _Pass[Found]) -> list[Found]:
        """Run a pass in another thread, and return its results once it ends or stalls."""
        try:
            running = self._threads.submit(one_pass, None, one_pass.run, self._thread)
        except NoThread:
            return []

        count = -1
        while count < len(one_pass.found) and not running.done():
            count = len(one_pass.found)
            wait([running], STALL_S)
        one_pass.is_abandoned = True
        self._thread.delegated_cpu_s += one_pass.cpu_s
        return one_pass.found.copy()  # the caller meets an error again, at the next process

    def read(self, pid: int, name: str) -> bytes:
        """The content of /proc/PID/NAME. Raises TimeoutError, or another OSError."""
        path = f"/proc/{pid}/{name}"
        if self._thread.is_in_pass and not self._stuck:
            return procfs.read_file(path)

        uid = procfs.owner_of(pid)
        if uid is None:
            raise ProcessLookupError(errno.ESRCH, "the process has ended", path)

        began_s, limit_s = now_s(), self._limit_s(pid, uid)
        try:
            reading = self._threads.submit(uid, None, procfs.read_file, path)
        except NoThread:  # skipping all processes would let eviction take what they use
            return procfs.read_file(path)

        with suppress(TimeoutError, CancelledError):
            return reading.result(limit_s)
        if not reading.cancel():
            self._note_stuck(pid, uid, began_s, reading)
        raise TimeoutError(f"{path} does not answer")

    def _limit_s(self, pid: int, uid: int) -> float:
        """How long to wait for a process. Raises TimeoutError if it is not to be read."""
        stuck_pids = [each.pid for each in self.stuck() if each.uid == uid]
        if pid in stuck_pids or len(stuck_pids) >= STUCK_PER_USER_MAX:
            raise TimeoutError(f"process {pid} is skipped")
        return FURTHER_READ_MAX_S if stuck_pids else READ_MAX_S

    def _note_stuck(self, pid: int, uid: int, since_s: float, reading: Future[bytes]) -> None:
        """Count a process as stuck until ``reading`` ends."""
        process = StuckProcess(pid, uid, user_name(uid), procfs.program_of(pid), since_s)
        with self._lock:
            if self._stuck.setdefault(pid, process) is not process:
                return  # another thread has read it at the same time

        log.warning(
            "process %d (%r) of %s is stuck in the kernel, probably at a file server that hangs;"
            " going on without its mappings, command line and environment",
            pid,
            process.program,
            process.user,
        )
        reading.add_done_callback(lambda _: self._forget(pid))

    def _forget(self, pid: int) -> None:
        with self._lock:
            del self._stuck[pid]
