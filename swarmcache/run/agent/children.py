"""The agent's handles on the processes that it forks: the server, the observer and the watcher.

Each is a process of its own, because a failed disk or the file server may hang its work. The
fetcher's handle is in ``fetcher_process.py``.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from swarmcache.errors import SwarmcacheError
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.protocol import (
    Cached,
    Fetch,
    Observe,
    Plan,
    Problem,
    Report,
    decode_report,
)
from swarmcache.run.mounts import namespace
from swarmcache.run.observer.main import Observer
from swarmcache.run.processes import fork_child
from swarmcache.run.reports import send, send_problem
from swarmcache.run.watch.originals import report_changes
from swarmcache.run.watch.removals import HeldCaches
from swarmcache.run.workspace.directories import Directories
from swarmcache.system.job_mounts import CALLS_SOCKET
from swarmcache.system.service.start_up import lasting_imports

if TYPE_CHECKING:  # only the watcher imports it
    from swarmcache.run.watch.deliveries import Save

# By how much the result may delay the end of a job, and of one that is being killed.
_RESULT_MAX_S, _RESULT_HURRIED_MAX_S = 2.0, 0.1
_COMPARISON_MAX_S = 10.0  # by which the end of a job may be delayed
_COMPANIONS_MAX_S = 60.0  # likewise. One may have to restore the groups of 20,000 files
_WATCHER_PURPOSE = "the watch over the job's mounts and links"


class Child:
    """A fork that calls ``work``, and whose reports on stdout go to ``on_report``.

    It holds none of the agent's locks and pipes, since it may never exit. ``purpose`` names the
    work in the message about a failure. It keeps ``kept_fd``. The constructor raises OSError.
    """

    def __init__(
        self,
        work: Callable[[], None],
        purpose: str,
        on_report: Callable[[Report], None],
        stdin: int | None = None,
        kept_fd: int = -1,
    ) -> None:
        self.has_exited = False
        self._on_report = on_report
        self._received = b""
        self._pid, self.fd = fork_apart(partial(_reporting_failure, work, purpose), stdin, kept_fd)

    def relay(self, wait_max_s: float) -> None:
        """Pass on the child's reports, until it exits or the time is over."""
        end_s = time.monotonic() + wait_max_s
        while select.select([self.fd], [], [], max(0.0, end_s - time.monotonic()))[0]:
            data = os.read(self.fd, 1 << 16)
            if not data:
                self.has_exited = True
                return

            *lines, self._received = (self._received + data).split(b"\n")
            for report in map(decode_report, lines):
                if report is not None:
                    self._on_report(report)

    def end(self, wait_max_s: float, *, forks_max_s: float = 0.0) -> None:
        """Relay reports for at most this long, kill the child, and then wait for its own forks."""
        self.relay(wait_max_s)
        os.kill(self._pid, signal.SIGKILL)
        self.relay(forks_max_s)
        os.close(self.fd)


def fork_apart(work: Callable[[], None], stdin: int | None, kept_fd: int = -1) -> tuple[int, int]:
    """Call ``work`` in a child that has only ``stdin``, ``kept_fd`` and a pipe for its output.

    Returns the child's id and the end of that pipe to read from. Raises OSError.
    """
    read_fd, write_fd = os.pipe()

    def work_apart() -> None:
        os.dup2(write_fd if stdin is None else stdin, 0)
        for output_fd in (1, 2):
            os.dup2(write_fd, output_fd)
        os.closerange(3, kept_fd)
        os.closerange(max(3, kept_fd + 1), max(map(int, os.listdir("/proc/self/fd"))) + 1)
        work()

    child = fork_child(work_apart)
    os.close(write_fd)
    return child, read_fd


def _reporting_failure(work: Callable[[], None], purpose: str) -> None:
    try:
        work()
    except Exception as error:
        send_problem(f"{purpose} has failed: {error!r}")


class ServerProcess:
    """The child process with the daemon. It stops when its stdin ends."""

    def __init__(self, plan: Plan, directories: Directories) -> None:
        server_stdin_fd, self._orders_fd = os.pipe()
        # The agent reads end-of-file here once no tracker runs on this node.
        self._tracker_alive_fd, alive_write_fd = os.pipe()
        # The server writes a byte here when it is ready. The agent keeps the write end open too,
        # so that the server's exit does not make the pipe readable.
        self.ready_fd, ready_write_fd = os.pipe()
        self._exited = False

        def serve() -> None:
            os.dup2(server_stdin_fd, 0)
            os.close(self._orders_fd)
            _become_server(plan, directories, alive_write_fd, ready_write_fd)

        self._pid = fork_child(serve)
        os.close(server_stdin_fd)
        os.close(alive_write_fd)

    def tell(self, order: messages.Join) -> None:
        with suppress(BrokenPipeError):
            os.write(self._orders_fd, messages.encode(order))

    def is_ready(self) -> bool:
        return bool(select.select([self.ready_fd], [], [], 0)[0])

    def check(self) -> bool:
        """Report a crash, and return whether the server has exited."""
        if not self._exited:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            self._exited = pid != 0
            if os.WIFSIGNALED(status):
                send_problem(f"the daemon died of signal {os.WTERMSIG(status)}", fatal=True)
        return self._exited

    def stop(self, wait_max_s: float) -> None:
        """Close the server's stdin, and kill the server if it has not exited in time."""
        os.close(self._orders_fd)
        if not _wait_until(self.check, wait_max_s):
            os.kill(self._pid, signal.SIGKILL)
            # A thread that waits for a hung FUSE mount delays the exit, but not the clean-up.
            _wait_until(lambda: os.waitpid(self._pid, os.WNOHANG)[0] != 0, 1.0)

    def wait_for_tracker(self) -> None:
        """Block until this node's tracker, if any, has exited.

        Slurm would kill it when the agent exits, and other nodes may still need it.
        """
        os.read(self._tracker_alive_fd, 1)


def _wait_until(condition: Callable[[], bool], wait_max_s: float) -> bool:
    end_s = time.monotonic() + wait_max_s
    while not condition():
        if time.monotonic() >= end_s:
            return False
        time.sleep(0.01)
    return True


def _become_server(plan: Plan, directories: Directories, alive_fd: int, ready_fd: int) -> None:
    """In the child: run the server. SIGTERM stays blocked."""
    try:
        with lasting_imports():
            from swarmcache.run.server.main import serve

        serve(plan, directories, alive_fd, ready_fd)
    except (SwarmcacheError, OSError) as error:
        send_problem(str(error), fatal=True)
    except BaseException as error:
        send_problem(traceback.format_exception_only(error)[-1].strip(), fatal=True)


class ObserverProcess:
    """The agent's handle on its observer, which the constructor forks.

    Call ``advance`` regularly and when one of ``fds`` is readable, then ``finish``.

    Invariant: ``Observing`` is sent once, also if the observer dies.
    """

    def __init__(
        self,
        swarm: str,
        order: Fetch,
        request: Observe,
        copies: Sequence[Cached],
        caches: Sequence[bytes],
    ) -> None:
        self._is_announced = self._is_unread = False
        self._unsent = b""
        self._child: Child | None = None

        def observe() -> None:
            Observer(swarm, order, request, copies, caches).run()

        with suppress(OSError):  # at the limit on processes, the job itself comes first
            stdin, self._orders = os.pipe()
            os.set_blocking(self._orders, False)
            self._child = Child(observe, "the observer of the job's opens", self._relay, stdin)
            os.close(stdin)

    @property
    def fds(self) -> list[int]:
        return [] if self._child is None or self._child.has_exited else [self._child.fd]

    def add(self, copy: Cached) -> None:
        """Pass on a late copy."""
        self._unsent += messages.encode(copy)

    def advance(self) -> None:
        """Relay the observer's reports, and send it the late copies."""
        if self._child is not None:
            self._child.relay(0.0)

        if not self.fds:
            self._relay(messages.Observing())
        elif self._unsent:
            with suppress(BlockingIOError, BrokenPipeError):
                self._unsent = self._unsent[os.write(self._orders, self._unsent) :]

    def finish(self, *, hurried: bool) -> None:
        """Relay the result, if it comes in time. Call it before anything else reads the copies."""
        if self._child is not None:
            self.advance()
            with suppress(OSError):  # forks of the agent may hold the pipe, so it may not end
                os.write(self._orders, b"\n" + messages.encode(messages.Stop()))
            os.close(self._orders)
            self._child.end(_RESULT_HURRIED_MAX_S if hurried else _RESULT_MAX_S)

    def _relay(self, report: messages.Report) -> None:
        """Forward a report, except a second ``Observing``. Once stdout has blocked, drop all."""
        if isinstance(report, messages.Observing):
            if self._is_announced:
                return
            self._is_announced = True

        # A suspended coordinator reads nothing, and a full pipe must not block the clean-up.
        self._is_unread = self._is_unread or not select.select([], [1], [], _RESULT_MAX_S)[1]
        if not self._is_unread:
            send(report)


class WatcherProcess:
    """The agent's handle on its watcher, which the constructor forks.

    Call ``advance`` regularly while the job runs, and then ``close``. ``save`` is called in a fork.

    The agent itself notices a removed cache, so that it can report one even if the job ends at
    once.
    """

    def __init__(self, order: Fetch, save: Save) -> None:
        self._order = order
        self._save = save
        self._watcher: Child | None = None
        self._caches = HeldCaches()
        self._orders_fd = -1  # leads to the watcher's stdin
        self._unsent = bytearray()
        self._has_companions = False
        self._resources = ExitStack()
        self._resources.callback(self._caches.close)
        if order.directories and order.options.hands_over:
            with suppress(OSError):  # at the limit on processes, the job itself comes first
                self._start_watcher()

    def _start_watcher(self) -> None:
        # Both ends stay open here, so a write succeeds even if the watcher has died.
        stdin, self._orders_fd = os.pipe()
        self._resources.callback(os.close, stdin)
        self._resources.callback(os.close, self._orders_fd)
        os.set_blocking(self._orders_fd, False)

        # The socket exists before the job starts, however long the watcher takes to load.
        with socket.socket(socket.AF_UNIX) as listener:
            work = partial(self._watch, listener if _listen(listener, self._order) else None)
            self._watcher = Child(work, _WATCHER_PURPOSE, self._relay, stdin, listener.fileno())

    @property
    def fds(self) -> list[int]:
        """The descriptors to wait for. Call ``advance`` when one is readable."""
        return [self._watcher.fd] if self._watcher and not self._watcher.has_exited else []

    def add(self, copy: bytes) -> None:
        """Watch for the removal of the cache that has this copy."""
        self._caches.add(copy)

    def tell(self, order: messages.WatcherOrder) -> None:
        if self.fds:
            self._unsent += messages.encode(order)
            self._send_orders()

    def _send_orders(self) -> None:
        """Write what the pipe takes, since the watcher may hang."""
        with suppress(BlockingIOError):
            while self._unsent:
                del self._unsent[: os.write(self._orders_fd, self._unsent)]

    def advance(self) -> None:
        self._report_removals()
        if self._watcher is not None:
            self._send_orders()
            self._watcher.relay(0.0)

    def close(self, *, compare_originals: bool) -> None:
        """Stop the watcher. If asked, report the mounted files whose originals have changed.

        With ``--max-stale`` the user accepts earlier content, so the file server is spared that.
        """
        with self._resources:
            self._report_removals()
            if self._watcher is None:
                return
            self._watcher.relay(0.0)
            self._watcher.end(0.0, forks_max_s=_COMPANIONS_MAX_S if self._has_companions else 0.0)

        if compare_originals and not self._order.options.max_stale_s:
            compare = partial(report_changes, self._order)
            with suppress(OSError):
                Child(compare, _WATCHER_PURPOSE, _relay_problem).end(_COMPARISON_MAX_S)

    def _report_removals(self) -> None:
        """Tell the user and the watcher of each cache that has been removed."""
        for disk in self._caches.take_removed():
            cache = os.fsdecode(os.path.dirname(disk))
            text = f"the cache {cache} was removed while the job ran; the job may have missed files"
            self._relay(Problem(text, fatal=False, kind="removed cache"))
            self.tell(messages.CacheRemoved(disk))

    def _relay(self, report: Report) -> None:
        """Forward a report of the watcher. After a problem, the job may have lost copies."""
        match report:
            case Problem():
                send(report)
                send(messages.Disturbed())
            case messages.Accompanying():
                self._has_companions = True
            case messages.ReleaseWanted() | messages.Released():
                send(report)
            case messages.Undelivered() | messages.Unsaved():
                send(report)

    def _watch(self, listener: socket.socket | None) -> None:
        from swarmcache.run.watch.watcher import Watcher

        Watcher(self._order, listener, self._save).run()


def _listen(listener: socket.socket, order: Fetch) -> bool:
    """Open the socket for the copy tools, if the node has a namespace. False if not."""
    if found := namespace.find(order.directories):
        with suppress(OSError):
            listener.bind(f"{found.directory}/{CALLS_SOCKET}")
            listener.listen(socket.SOMAXCONN)
            return True
    return False


def _relay_problem(report: Report) -> None:
    if isinstance(report, Problem):
        send(report)
