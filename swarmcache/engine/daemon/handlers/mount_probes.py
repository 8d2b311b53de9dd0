"""Finds the hung mounts on which this node has no transfer, because its jobs hang in ``open``.

A client that has waited for a file server sends ``CheckMounts``. The daemon then calls ``statfs``,
which the kernel does not cache, on each network mount. A periodic probe would load the file servers
and keep automounts from expiring.

Invariant: a mount has at most one probe at a time, and at most one per ``HUNG_S``.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.logic.node.events import MountsProbed
from swarmcache.engine.logic.node.leases import HUNG_S
from swarmcache.engine.wire.local import CheckMounts
from swarmcache.errors import NoThread
from swarmcache.system.clock import now_s

PROBES_MAX = 64


class MountProbes:
    """Handles ``CheckMounts``."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._probing: set[bytes] = set()  # mount points
        self._silent: dict[bytes, tuple[str, float]] = {}  # file server and start of the probe

    def handle(self, _connection: LocalConnection, _request: CheckMounts, _fds: list[int]) -> None:
        for point, file_server in self._context.examiner.kernel_network_mounts():
            if point not in self._probing and len(self._probing) < PROBES_MAX:
                self._probing.add(point)
                self._context.spawn(self._probe(point, file_server))

    async def _probe(self, point: bytes, file_server: str) -> None:
        """Call ``statfs`` on a mount. After ``HUNG_S`` report it as hung, until it answers."""
        began_s = now_s()
        try:
            call = self._context.threads.examine.submit(point, None, _statfs, point)
            answer = asyncio.wrap_future(call)
            if not (await asyncio.wait([answer], timeout=HUNG_S))[0]:
                self._silent[point] = (file_server, began_s)
                self._context.submit(MountsProbed(list(self._silent.values())))
                await answer
                del self._silent[point]
                self._context.submit(MountsProbed(list(self._silent.values())))
            await asyncio.sleep(began_s + HUNG_S - now_s())
        except NoThread:  # the next client asks again
            return
        finally:
            self._probing.remove(point)


def _statfs(point: bytes) -> None:
    with suppress(OSError):  # an error is an answer too
        os.statvfs(point)
