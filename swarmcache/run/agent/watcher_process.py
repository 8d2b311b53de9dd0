"""The part of an agent that has the job's mounts and links watched, and relays the reports.

The work is done in forked processes, because a failed disk or the file server may hang it. The
agent itself notices a removed cache, so that it can report one even if the job ends at once.
"""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack, suppress
from functools import partial

from swarmcache.run.agent.child import Child
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.protocol import Fetch, Problem, Report
from swarmcache.run.mounts import namespace
from swarmcache.run.reports import send
from swarmcache.run.watch.originals import report_changes
from swarmcache.run.watch.removals import HeldCaches
from swarmcache.run.watch.undelivered import Save
from swarmcache.system.job_mounts import CALLS_SOCKET

_COMPARISON_MAX_S = 10.0  # by which the end of a job may be delayed
_COMPANIONS_MAX_S = 60.0  # likewise. One may have to restore the groups of 20,000 files
_PURPOSE = "the watch over the job's mounts and links"


class WatcherProcess:
    """The agent's handle on its watcher, which the constructor forks.

    Call ``advance`` regularly while the job runs, and then ``close``. ``save`` is called in a fork.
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
            self._watcher = Child(work, _PURPOSE, self._relay, stdin, listener.fileno())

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
            with suppress(OSError):
                Child(self._compare, _PURPOSE, _relay_problem).end(_COMPARISON_MAX_S)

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

    def _compare(self) -> None:
        report_changes(self._order)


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
