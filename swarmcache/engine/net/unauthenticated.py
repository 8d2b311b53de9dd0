"""Limits on the number and lifetime of connections that have not authenticated yet.

Without them, idle connections from any host could exhaust a server's file descriptors. At the
limit, the oldest connection is closed. A legitimate client needs only a few round trips, so it
authenticates before it becomes the oldest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

Connection = TypeVar("Connection")


class Unauthenticated(Generic[Connection]):
    """The unauthenticated connections of one port: at most ``count_max``, for ``within_s`` each.

    ``close`` is called for a connection that times out or is displaced.
    """

    def __init__(
        self, count_max: int, within_s: float, close: Callable[[Connection], None]
    ) -> None:
        self._count_max = count_max
        self._within_s = within_s
        self._close = close
        self._timers: dict[Connection, asyncio.TimerHandle] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._timers)

    def __iter__(self) -> Iterator[Connection]:
        return iter(self._timers)

    def __contains__(self, connection: Connection) -> bool:
        return connection in self._timers

    def add(self, connection: Connection) -> None:
        """Track a new connection."""
        if len(self._timers) >= self._count_max:
            self._reject(next(iter(self._timers)))
        loop = asyncio.get_running_loop()
        self._timers[connection] = loop.call_later(self._within_s, self._reject, connection)

    def discard(self, connection: Connection) -> None:
        """Stop tracking a connection that has authenticated or closed, if it is tracked."""
        timer = self._timers.pop(connection, None)
        if timer is not None:
            timer.cancel()

    def _reject(self, connection: Connection) -> None:
        self.discard(connection)
        self._close(connection)
