"""The part of an agent that has the job's opens observed, and relays the result."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Sequence
from contextlib import suppress

from swarmcache.run.agent.child import Child
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.protocol import Cached, Fetch, Observe
from swarmcache.run.observer.main import Assignment, Observer
from swarmcache.run.reports import send

# By how much the result may delay the end of a job, and of one that is being killed.
_RESULT_MAX_S, _RESULT_HURRIED_MAX_S = 2.0, 0.1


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
            explores = socket.gethostname() in request.explorers
            Observer(Assignment(swarm, order, request, explores, copies, caches)).run()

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
