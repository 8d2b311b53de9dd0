"""Host name resolution in threads, because DNS may hang for longer than any timeout.

``Lookups`` is for threads that can wait. ``Resolver`` adds a cache for the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from swarmcache.errors import NoThread
from swarmcache.system.service.event_loop import Spawn
from swarmcache.system.service.executor import BulkheadPool
from swarmcache.values.units import HostPort

log = logging.getLogger(__name__)

# A typical DNS TTL. A node whose address changes is unreachable for up to this long. An expired
# address stays in use while it is looked up again.
TTL_S = 300.0
NEGATIVE_TTL_S = 10.0
ADDRESSES_MAX = 16_384
PENDING_MAX = 64
THREADS = 16  # one per name, so a name that hangs does not delay the others

Address = tuple[Any, ...]


class Lookups:
    """Runs ``getaddrinfo`` in a bounded number of threads. Thread-safe."""

    def __init__(self) -> None:
        self._threads = BulkheadPool("resolve", THREADS, 1, idle_max=1)

    def submit(self, host: str, port: int, family: int = 0) -> Future[list[Address]]:
        """The socket addresses of a host. Raises NoThread."""

        def look_up() -> list[Address]:
            return [each[4] for each in socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)]

        return self._threads.submit(None, host, look_up)

    def close(self) -> None:
        """Cancel queued lookups, without waiting for running ones."""
        self._threads.close(0.0)


class Resolver:
    """A cache of the socket addresses of nodes, for one address family."""

    def __init__(
        self,
        family: socket.AddressFamily,
        spawn: Spawn,
    ) -> None:
        self._family = family
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._known: OrderedDict[str, tuple[float, Address | None]] = OrderedDict()  # with expiry
        self._pending: dict[str, list[Callable[[Address], None]]] = {}
        self._lookups = Lookups()

    def close(self) -> None:
        """Stop without waiting for running lookups."""
        self._lookups.close()

    def resolve(self, node: str, use: Callable[[Address], None]) -> None:
        """Call ``use`` with the address: now, after a lookup, or never if that fails."""
        until_s, address = self._known.get(node, (0.0, None))
        expired = until_s <= self._loop.time()
        if address is not None:
            use(address)
        if not expired:
            return

        waiting = self._pending.get(node)
        if waiting is None and len(self._pending) < PENDING_MAX:
            waiting = self._pending[node] = []
            self._spawn(self._look_up(node))
        if waiting is not None and address is None and len(waiting) < PENDING_MAX:
            waiting.append(use)

    async def _look_up(self, node: str) -> None:
        """Resolve a node and call those who wait for it.

        After a failure the former address stays.
        """
        try:
            address = await self._query(node)
        finally:
            waiting = self._pending.pop(node)
        former = self._known.pop(node, (0.0, None))[1]
        if len(self._known) >= ADDRESSES_MAX:
            self._known.popitem(last=False)
        ttl_s = NEGATIVE_TTL_S if address is None else TTL_S
        self._known[node] = (self._loop.time() + ttl_s, address or former)
        if address is not None:
            for use in waiting:
                use(address)

    async def _query(self, node: str) -> Address | None:
        try:
            parsed = HostPort.parse(node)
            lookup = self._lookups.submit(parsed.host, parsed.port, self._family)
            return (await asyncio.wrap_future(lookup))[0]
        except (OSError, ValueError, NoThread) as error:
            log.info("cannot resolve %s: %s", node, error)
            return None
