"""The part of an agent that has the job's mounts and links watched, and relays the reports.

The work is done in forked processes, because a failed disk or the file server may hang it.
"""

from __future__ import annotations

from contextlib import suppress

from swarmcache.protocol.run import Disturbed, Fetch, Problem, Report
from swarmcache.run.agent.child import Child
from swarmcache.run.reports import send
from swarmcache.run.watch.originals import report_changes

_COMPARISON_MAX_S = 10.0  # by which the end of a job may be delayed
_PURPOSE = "the watch over the job's mounts and links"


class WatcherProcess:
    """The agent's handle on its watcher, which the constructor forks.

    Call ``advance`` regularly while the job runs, and then ``close``.
    """

    def __init__(self, order: Fetch) -> None:
        self._order = order
        self._watcher: Child | None = None
        if order.directories and order.options.hands_over:
            with suppress(OSError):  # at the limit on processes, the job itself comes first
                self._watcher = Child(self._watch, _PURPOSE, _relay_incident)

    def advance(self) -> None:
        if self._watcher is not None:
            self._watcher.relay(0.0)

    def close(self, *, compare_originals: bool) -> None:
        """Stop the watcher. If asked, report the mounted files whose originals have changed."""
        if self._watcher is None:
            return

        self._watcher.end(0.0)
        if compare_originals:
            with suppress(OSError):
                Child(self._compare, _PURPOSE, _relay_problem).end(_COMPARISON_MAX_S)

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
