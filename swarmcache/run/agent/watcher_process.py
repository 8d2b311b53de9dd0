"""The part of an agent that has the job's mounts and links watched, and relays the reports.

The work is done in forked processes, because a failed disk or the file server may hang it. The
agent itself notices a removed cache, so that it can report one even if the job ends at once.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress

from swarmcache.protocol.run import Disturbed, Fetch, Problem, Report
from swarmcache.run.agent.child import Child
from swarmcache.run.reports import send
from swarmcache.run.watch.originals import report_changes
from swarmcache.run.watch.removals import HeldCaches

_COMPARISON_MAX_S = 10.0  # by which the end of a job may be delayed
_PURPOSE = "the watch over the job's mounts and links"


class WatcherProcess:
    """The agent's handle on its watcher, which the constructor forks.

    Call ``advance`` regularly while the job runs, and then ``close``.
    """

    def __init__(self, order: Fetch) -> None:
        self._order = order
        self._watcher: Child | None = None
        self._caches = HeldCaches()
        self._removals_fd = -1  # leads to the watcher's stdin
        self._resources = ExitStack()
        self._resources.callback(self._caches.close)
        if order.directories and order.options.hands_over:
            with suppress(OSError):  # at the limit on processes, the job itself comes first
                self._start_watcher()

    def _start_watcher(self) -> None:
        # Both ends stay open here, so a write succeeds even if the watcher has died.
        stdin, self._removals_fd = os.pipe()
        self._resources.callback(os.close, stdin)
        self._resources.callback(os.close, self._removals_fd)

        self._watcher = Child(self._watch, _PURPOSE, _relay_incident, stdin)

    def add(self, copy: bytes) -> None:
        """Watch for the removal of the cache that has this copy."""
        self._caches.add(copy)

    def advance(self) -> None:
        self._report_removals()
        if self._watcher is not None:
            self._watcher.relay(0.0)

    def close(self, *, compare_originals: bool) -> None:
        """Stop the watcher. If asked, report the mounted files whose originals have changed.

        With ``--max-stale`` the user accepts earlier content, so the file server is spared that.
        """
        with self._resources:
            self._report_removals()
            if self._watcher is None:
                return
            self._watcher.end(0.0)

        if compare_originals and not self._order.options.max_stale_s:
            with suppress(OSError):
                Child(self._compare, _PURPOSE, _relay_problem).end(_COMPARISON_MAX_S)

    def _report_removals(self) -> None:
        """Tell the user and the watcher of each cache that has been removed."""
        for disk in self._caches.take_removed():
            cache = os.fsdecode(os.path.dirname(disk))
            text = f"the cache {cache} was removed while the job ran; the job may have missed files"
            _relay_incident(Problem(text, fatal=False, kind="removed cache"))

            if self._watcher is not None:
                os.write(self._removals_fd, disk + b"\0")

    def _watch(self) -> None:
        from swarmcache.run.watch.watcher import Watcher

        Watcher(self._order).run()

    def _compare(self) -> None:
        report_changes(self._order)


def _relay_problem(report: Report) -> None:
    if isinstance(report, Problem):
        send(report)


def _relay_incident(report: Report) -> None:
    """Forward a problem, and tell the coordinator that the job may have lost copies."""
    if isinstance(report, Problem):
        send(report)
        send(Disturbed())
