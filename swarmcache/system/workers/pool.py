"""Runs operations on batches of files: in the file workers if they are up, else in the caller.

The workers start in the background once the process has handled ``START_FILES`` files without a
pause, and end after such a pause. So no request waits for them, and a small one has none. Whatever
goes wrong with a worker, its batch is done again in the calling thread.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from swarmcache.system.clock import now_s
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.system.library_path import python_command
from swarmcache.system.service.buffers import shared_place
from swarmcache.system.service.worker_count import worker_count
from swarmcache.system.workers import worker
from swarmcache.system.workers.operations import perform

if TYPE_CHECKING:
    from swarmcache.system.workers.operations import Operation

START_FILES = 2048  # take about as much CPU time as the start of the workers
START_FILES_MAX = 32 * START_FILES  # each failure doubles the number, up to this
IDLE_S = 2.0
# How often a batch passes its gate. ``interrupt`` stops a worker sooner.
THREAD_SLICE_S = 0.002
WORKER_SLICE_S = 0.1
BATCH_FILES_MIN = 4  # fewer cost the parent less than the message to a worker

# Blocks or raises while its caller may not go on. Returns until when it may, in ``now_s``.
Gate = Callable[[], float]
Outcome = tuple[list[Any], int]  # see ``perform``

_NO_BUFFER = memoryview(b"")
_PROGRAM = (
    "import sys; sys.path.append(sys.argv[1]);"
    "from swarmcache.system.workers.worker import main; main([*map(int, sys.argv[2:])])"
)
_INSTALLATION = os.path.abspath(__file__).rsplit("/", __name__.count(".") + 1)[0]


def file_workers() -> FileWorkers:
    """The pool of this process. It gets another after a fork, or a change of user or groups."""
    return _pool_of(os.getpid(), os.geteuid(), os.getegid(), tuple(os.getgroups()))


@lru_cache(1)
def _pool_of(*_identity: object) -> FileWorkers:
    return FileWorkers()


class FileWorkers:
    """The pool. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connections: _Connections | None = None  # while the workers are up
        self._kept = False  # a thread runs ``_keep``
        self._busy = 0  # batches in workers
        self._used_s = -math.inf
        self._files = 0  # since the last pause
        self._start_files = START_FILES

    @property
    def is_up(self) -> bool:
        return self._connections is not None

    def run(
        self,
        operation: Operation,
        directory_fd: int,
        items: list[Any],
        *options: object,
        buffer: memoryview = _NO_BUFFER,
        gate: Gate | None = None,
    ) -> Iterator[list[Any]]:
        """Yield the results of an operation in order, a slice of time after another.

        ``gate`` is called before each slice. An item's OSError is raised after the results before
        it. A worker gets the batch only if the buffer is shared memory
        (``system/service/buffers.py``).
        """
        while items:
            outcome = None
            if self._connections is not None and len(items) >= BATCH_FILES_MIN:
                task = (operation.__name__, items, options, *_limits(gate, WORKER_SLICE_S))
                outcome = self._in_worker(task, directory_fd, buffer)
            if outcome is None:
                results = operation(directory_fd, buffer, items, *options)
                outcome = perform(results, *_limits(gate, THREAD_SLICE_S))
                self._count(len(outcome[0]))

            done, code = outcome
            yield done
            if code:
                raise OSError(code, os.strerror(code))
            items = items[len(done) :]

    def expect(self, files: int) -> None:
        """Start the workers now if a request has so many files that they would start anyway."""
        if files >= self._start_files:
            self._count(files)

    def interrupt(self) -> None:
        """End the workers at once. Their batches go on in the calling threads, after the gate."""
        if (connections := self._connections) is not None:
            connections.close()

    def _in_worker(
        self, task: tuple[Any, ...], directory_fd: int, buffer: memoryview
    ) -> Outcome | None:
        """The outcome of ``perform`` in a worker; None if there is none that can do it."""
        fds, offset = [directory_fd], 0
        if buffer:
            place = shared_place(buffer)
            if place is None:
                return None
            memory_fd, offset = place
            fds.append(memory_fd)

        with self._lock:
            connections = self._connections
            if connections is None:
                return None
            self._busy += 1
        try:
            return connections.ask((*task, (offset, len(buffer))), fds)
        finally:
            with self._lock:
                self._busy -= 1
                self._used_s = now_s()

    def _count(self, files: int) -> None:
        """Count files that were handled without a worker, and start the workers if it is time."""
        with self._lock:
            at_s = now_s()
            self._files = files + (self._files if at_s < self._used_s + IDLE_S else 0)
            self._used_s = at_s
            if self._kept or self._files < self._start_files:
                return

            self._files = 0
            if worker_count() and _runs_python():
                with suppress(RuntimeError):  # the job's process limit
                    threading.Thread(target=self._keep, name="file workers", daemon=True).start()
                    self._kept = True

    def _keep(self) -> None:
        """The life of one set of workers: start them, and end them when idle or after a failure."""
        failed = True
        with suppress(OSError), ExitStack() as stack:
            connections = self._connections = _start(worker_count(), stack)
            while not (connections.closed.wait(IDLE_S / 4) or self._withdraw_if_idle()):
                continue
            failed = connections.closed.is_set()
            self._connections = None

        with self._lock:
            after_failure = min(2 * self._start_files, START_FILES_MAX)
            self._start_files = after_failure if failed else START_FILES
            self._files = 0
            self._kept = False

    def _withdraw_if_idle(self) -> bool:
        with self._lock:
            if not self._busy and now_s() >= self._used_s + IDLE_S:
                self._connections = None
            return self._connections is None


class _Connections:
    """The connections to one set of workers. Thread-safe.

    New connections go round the workers, and the oldest idle one is used first. So batches spread
    evenly over the workers.
    """

    def __init__(self, controls: list[socket.socket]) -> None:
        self.closed = threading.Event()
        self._controls = controls
        self._lock = threading.Lock()
        self._opened = 0
        self._idle: list[socket.socket] = []

    def ask(self, task: tuple[Any, ...], fds: list[int]) -> Outcome | None:
        """Send a task on a connection of its own and wait for the outcome; None after a failure."""
        connection, outcome = None, None
        try:
            connection = self._take()
            worker.send(connection, task, fds)
            outcome = worker.receive(connection)[0]
        except OSError:
            self.close()
        finally:
            with self._lock:
                if connection is not None and outcome is not None and not self.closed.is_set():
                    self._idle.append(connection)
                elif connection is not None:
                    connection.close()
        return outcome

    def close(self) -> None:
        with self._lock:
            self.closed.set()
            while self._idle:
                self._idle.pop().close()
            for control in self._controls:
                with suppress(OSError):
                    control.shutdown(socket.SHUT_RDWR)  # a fork of this process may have it open

    def _take(self) -> socket.socket:
        """An idle connection, or a new one. Raises OSError."""
        with self._lock:
            if self._idle:
                return self._idle.pop(0)

            control = self._controls[self._opened % len(self._controls)]
            self._opened += 1
            ours, theirs = _socket_pair()
            with theirs, ExitStack() as unless_sent:
                unless_sent.enter_context(ours)
                worker.send(control, None, [theirs.fileno()])
                unless_sent.pop_all()
            return ours


def _limits(gate: Gate | None, slice_s: float) -> tuple[float, float]:
    """Pass the gate, and return the limits of ``perform``. Without a gate there are none."""
    return (math.inf, math.inf) if gate is None else (slice_s, gate())


def _start(count: int, stack: ExitStack) -> _Connections:
    """Start the workers, which end when the stack is closed. Raises OSError."""
    with IMPORTING:
        import subprocess  # noqa: PLC0415 - a small request does without it

    controls: list[socket.socket] = []
    with ExitStack() as until_started:
        fds = []
        for _ in range(count):
            ours, theirs = _socket_pair()
            controls.append(stack.enter_context(ours))
            fds.append(until_started.enter_context(theirs).fileno())

        process = subprocess.Popen(
            [*python_command(), "-ISB", "-c", _PROGRAM, _INSTALLATION, *map(str, fds)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # a hung worker must not keep a job's pipe open
            stderr=subprocess.DEVNULL,
            pass_fds=fds,
            cwd="/",
            env={name: value for name, value in os.environ.items() if "SWARMCACHE" not in name},
        )

    connections = _Connections(controls)
    stack.callback(process.wait)
    stack.callback(connections.close)

    expected = worker.greeting()
    if any(worker.receive(control)[0] != expected for control in controls):
        raise PermissionError("the workers are of another version, or have other rights")
    return connections


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    """Two connected sockets that block, whatever default timeout the program has set."""
    pair = socket.socketpair()
    for sock in pair:
        sock.setblocking(True)
    return pair


def _runs_python() -> bool:
    """Whether ``sys.executable`` is an interpreter, and not a program that embeds one."""
    return os.path.basename(sys.executable or "").startswith("python")
