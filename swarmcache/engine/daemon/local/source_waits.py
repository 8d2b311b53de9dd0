"""Looks after clients while a thread of the daemon waits for their file server.

Even ``fstat`` on a client's descriptor waits for as long as its file server pauses, and cannot be
cancelled. A client takes a silent daemon for a hung one, so it gets keepalives meanwhile. At its
timeout it gets a final answer, and its connection is closed, which discards the thread's late one.

One timer serves all requests, since nearly all of them end within a millisecond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec import Struct

from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.wire.local import Answer, AnyRequest
from swarmcache.errors import NotCached, ReasonCode
from swarmcache.system.clock import now_s

SWEEP_S = 0.25
KEEP_ALIVE_S = 1.0
# How long after its timeout a request is answered, so that a timeout of 0 still finds a copy. The
# client gives up after 2 s (``GRACE_S`` in ``client/threads.py``).
LATE_S = 1.5


def file_server(name: str = "") -> str:
    """A file server as the party that a request waits for. Its name may not be known yet."""
    return f"the file server {name}".rstrip()


def late(wait_s: float, cause: str) -> NotCached:
    """The error at the caller's timeout. ``cause``: what the request waited for, if known."""
    waiting = f": waiting for {cause}" if cause else ""
    # A retry carries only the rest of the caller's timeout, which may be nothing.
    when = f"within {round(wait_s, 1):g} s" if round(wait_s, 1) else "in time"
    reason = f"not cached {when}{waiting}"
    return NotCached(reason, reason_code=ReasonCode.TIMEOUT)


def no_response(name: str = "") -> NotCached:
    """The error after the longest wait for a file server."""
    reason = f"{file_server(name)} has not responded for {FILE_SERVER_WAIT_S:g} s"
    return NotCached(reason, reason_code=ReasonCode.FILE_SERVER_HANGS)


def examine_limit(wait_s: float | None) -> tuple[float, Callable[[], NotCached]]:
    """How long a request with this timeout waits for ``stat``, and its error after that."""
    if wait_s is None or wait_s >= FILE_SERVER_WAIT_S:
        return FILE_SERVER_WAIT_S, no_response
    return wait_s + LATE_S, lambda: late(wait_s, file_server())


class _Wait(Struct):
    """A watched request: it gets ``keep_alive`` at ``keep_alive_s``, and ``final()`` at the end."""

    request: AnyRequest
    give_up_s: float
    final: Callable[[], Answer]
    keep_alive: Answer | None
    keep_alive_s: float


class SourceWaits:
    """The requests that a thread is working on. Used only in the event loop."""

    def __init__(self) -> None:
        self._waits: dict[LocalConnection, _Wait] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(
        self,
        connection: LocalConnection,
        limit_s: float,
        final: Callable[[], Answer],
        keep_alive: Answer | None = None,
    ) -> None:
        """Watch the connection's request until it ends. After ``limit_s``, answer ``final()``."""
        if connection.request is not None:
            at_s = now_s()
            wait = _Wait(connection.request, at_s + limit_s, final, keep_alive, at_s + KEEP_ALIVE_S)
            self._waits[connection] = wait
            self._arm()

    def forget(self, connection: LocalConnection) -> None:
        """Stop watching a request, for example because the event loop has taken it over."""
        self._waits.pop(connection, None)

    def _arm(self) -> None:
        if self._timer is None and self._waits:
            self._timer = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        """Drop the requests that have ended, and send the answers and keepalives that are due."""
        self._timer, at_s = None, now_s()
        for connection, wait in list(self._waits.items()):
            if connection.request is not wait.request or not connection.is_open:
                self.forget(connection)
            elif at_s >= wait.give_up_s:
                self.forget(connection)
                connection.give_up(wait.request, wait.final())
            elif wait.keep_alive is not None and at_s >= wait.keep_alive_s:
                wait.keep_alive_s = at_s + KEEP_ALIVE_S
                connection.send_during(wait.request, wait.keep_alive)
        self._arm()
