"""Tells eviction how many other nodes hold each candidate, as far as the tracker replies in time.

A job is waiting for the space, so the query has a short timeout. Its result, or its failure, is
cached for a few seconds. Two nodes that evict the last two replicas of a file within that time each
assume that the other keeps one.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait

from swarmcache.engine.daemon.pending import PendingRequests
from swarmcache.engine.wire.control import LOCATE_MAX
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import Spawn
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

# The tracker replies in milliseconds. A job that waits for space does not notice a quarter second.
ANSWER_MAX_S = 0.25
# Bounds the tracker's load: 10,000 nodes that evict constantly send 2,000 queries per second.
KNOWN_S = 5.0


class ReplicasElsewhere:
    """Queries the tracker for the evictor.

    Call ``counts`` from any thread except the event loop's.
    """

    def __init__(self, pending: PendingRequests, spawn: Spawn) -> None:
        self._pending = pending
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._counts: Mapping[VersionId, int] = {}
        self._until_s = 0.0

    def counts(self, version_ids: Sequence[VersionId]) -> Mapping[VersionId, int]:
        """The number of other holders of each file version, where known. Blocks for up to 0.25 s.

        Only the first ``LOCATE_MAX`` versions are queried.
        """
        with self._lock:
            if now_s() >= self._until_s:
                self._counts = self._ask(list(version_ids[:LOCATE_MAX]))
                self._until_s = now_s() + KNOWN_S
            return self._counts

    def _ask(self, version_ids: list[VersionId]) -> Mapping[VersionId, int]:
        """Run the query in the event loop and wait for it; empty if there is no timely answer."""
        answered: Future[Mapping[VersionId, int]] = Future()

        async def ask() -> None:
            counts: dict[VersionId, int] = {}
            try:
                async with asyncio.timeout(ANSWER_MAX_S):
                    holders, reason = await self._pending.holders(version_ids)
            except TimeoutError:
                log.info("evicting without replica counts: no answer from the tracker")
            else:
                if holders is None:
                    log.debug("evicting without replica counts: %s", reason)
                else:
                    counts = dict(zip(version_ids, (each.count for each in holders), strict=True))
            finally:
                answered.set_result(counts)

        self._loop.call_soon_threadsafe(lambda: self._spawn(ask()))
        wait([answered], ANSWER_MAX_S)  # the loop may be busy or stopping
        return answered.result() if answered.done() else {}
