"""The part of an agent that has the job's mounts and links watched, and relays the reports.

The work is done in forked processes, because a failed disk or the file server may hang it.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from swarmcache.commands.run.processes import die_with
from swarmcache.commands.run.reports import send, send_problem
from swarmcache.protocol.run import Fetch, Problem, decode_report

_COMPARISON_MAX_S = 10.0  # by which the end of a job may be delayed


class WatcherProcess:
    """Call ``advance`` regularly while the job runs, and then ``close``."""

    def __init__(self, order: Fetch) -> None:
        self._order = order
        self._watcher: _Child | None = None
        if order.directories and order.options.hands_over:
            with suppress(OSError):  # at the limit on processes, the job itself comes first
                self._watcher = _Child(self._watch)

    def advance(self) -> None:
        if self._watcher is not None:
            self._watcher.relay(0.0)

    def close(self, *, compare_originals: bool) -> None:
        if self._watcher is None:
            return

        self._watcher.end(0.0)
        if compare_originals:
            with suppress(OSError):
                _Child(self._compare).end(_COMPARISON_MAX_S)

    def _watch(self) -> None:
        from swarmcache.commands.run.watch.watcher import Watcher

        Watcher(self._order).run()

    def _compare(self) -> None:
        from swarmcache.commands.run.watch.originals import report_changes

        report_changes(self._order)


class _Child:
    """A fork of the agent that holds none of its locks and pipes, since it may never exit."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._received = b""
        self._read_fd, write_fd = os.pipe()
        parent = os.getpid()
        self._pid = os.fork()
        if self._pid == 0:
            _serve(work, parent, write_fd)
        os.close(write_fd)

    def relay(self, wait_max_s: float) -> None:
        """Pass on the child's problems, until it exits or the time is over."""
        end_s = time.monotonic() + wait_max_s
        while select.select([self._read_fd], [], [], max(0.0, end_s - time.monotonic()))[0]:
            data = os.read(self._read_fd, 1 << 16)
            if not data:
                return

            *lines, self._received = (self._received + data).split(b"\n")
            for report in map(decode_report, lines):
                if isinstance(report, Problem):
                    send(report)

    def end(self, wait_max_s: float) -> None:
        self.relay(wait_max_s)
        os.kill(self._pid, signal.SIGKILL)
        os.close(self._read_fd)


def _serve(work: Callable[[], None], parent: int, report_fd: int) -> NoReturn:
    try:
        die_with(parent)
        for standard_fd in (0, 1, 2):
            os.dup2(report_fd, standard_fd)
        os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        work()
    except Exception as error:
        send_problem(f"the watch over the job's mounts and links has failed: {error!r}")
    finally:
        os._exit(0)
