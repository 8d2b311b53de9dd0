"""Routes the requests of local clients to their handlers.

Invariant: a connection has at most one request in progress, which bounds the file descriptors that
a client can keep open in the daemon. That request ends with exactly one ``connection.finish``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, get_args

from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.wire.local import (
    Answer,
    AnyRequest,
    CheckMounts,
    Detach,
    End,
    Failed,
    FellBack,
    Release,
    SlotHeard,
    Working,
)
from swarmcache.errors import SwarmcacheError
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import Spawn

KEEP_ALIVE_S = 5.0  # a client gives up after 30 s of silence
# These have no answer, so they may be sent at any time.
NOTIFICATIONS = (CheckMounts, Detach, FellBack, Release, SlotHeard)

# A handler gets the connection, the request and its file descriptors, which it must close.
Handler = Callable[[LocalConnection, Any, list[int]], None]
AsyncHandler = Callable[[LocalConnection, Any, list[int]], Awaitable[Sequence[Answer] | None]]


class Dispatcher:
    """The routing table. ``kinds`` is a request class or a union of them."""

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._handlers: dict[object, Handler] = {}

    def route(self, kinds: object, handler: Handler) -> None:
        """Add a handler that finishes the request itself. The client gets no keep-alives."""
        self._handlers |= dict.fromkeys(get_args(kinds) or [kinds], handler)

    def route_async(self, kinds: object, handler: AsyncHandler) -> None:
        """Add a coroutine that returns the final answers, or None for ``End``.

        The client gets keep-alives meanwhile, and ``Failed`` if the handler raises.
        """
        self.route(kinds, partial(self._start, handler))

    def dispatch(self, connection: LocalConnection, request: AnyRequest, fds: list[int]) -> None:
        if not isinstance(request, NOTIFICATIONS):
            if connection.request is not None:
                connection.close_files(fds)
                connection.send(Failed("one request at a time on a connection"))
                return
            connection.request, connection.request_began_s = request, now_s()
        self._handlers[type(request)](connection, request, fds)

    def _start(
        self, handler: AsyncHandler, connection: LocalConnection, request: object, fds: list[int]
    ) -> None:
        """Run a coroutine handler in a task, and finish the request with its answers or error."""

        async def run() -> None:
            keep_alive = self._spawn(_keep_alive(connection))
            answers: Sequence[Answer] = ()
            try:
                answers = await handler(connection, request, fds) or [End()]
            except SwarmcacheError as error:
                answers = [Failed(str(error))]
            except Exception as error:
                answers = [Failed(f"internal error: {error}")]
                raise
            finally:
                keep_alive.cancel()
                connection.on_closed.pop(asyncio.current_task(), None)
                connection.finish(*answers)

        self._spawn(run())


def cancel_on_disconnect(connection: LocalConnection) -> None:
    """Cancel the calling handler when its client disconnects, or now if it already has.

    A handler calls this only once no thread uses its file descriptors any more.
    """
    task = asyncio.current_task()
    assert task is not None
    if connection.is_open:
        connection.on_closed[task] = task.cancel
    else:
        task.cancel()


async def _keep_alive(connection: LocalConnection) -> None:
    while True:
        await asyncio.sleep(KEEP_ALIVE_S)
        connection.send(Working())
