"""Sends the tracker the full list of this node's replicas, one page per round trip."""

from __future__ import annotations

import asyncio
import logging
from itertools import chain, islice

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.net.link import Link
from swarmcache.engine.wire.control import Replicas, encode
from swarmcache.errors import LocalError
from swarmcache.membership.tracker_session import TrackerClient

log = logging.getLogger(__name__)

# Replicas per page. A million in one message would take 200 MiB and stall clients for over 1 s.
ANNOUNCED_AT_ONCE = 1000
ANNOUNCE_AGAIN_S = 5.0


class Announcer:
    """Carries out ``AnnounceReplicas``."""

    def __init__(self, context: Context, tracker: TrackerClient) -> None:
        self._context = context
        self._tracker = tracker
        self._lock = asyncio.Lock()  # the tracker cannot separate interleaved announcements

    async def announce(self) -> None:
        """Send the list to the current tracker.

        Retries after a disk error while the session lasts, or the replicas would go unused.
        """
        link = self._tracker.link
        while link is not None and link is self._tracker.link:
            try:
                async with self._lock:
                    await self._send_pages(link)
                return
            except LocalError as error:
                log.error("cannot announce the replicas to the tracker, will retry: %s", error)
            await asyncio.sleep(ANNOUNCE_AGAIN_S)

    async def _send_pages(self, link: Link) -> None:
        link.send(encode(Replicas([], more=True)))
        context = self._context
        replicas = chain(
            context.packs.ids(),
            context.state.batched_files.groups.served(),
            context.cache.replicas(),
        )
        while page := await self._context.on_disk(lambda: [*islice(replicas, ANNOUNCED_AT_ONCE)]):
            link.send(encode(Replicas(page, more=True)))
            await self._tracker.barrier(link)
        link.send(encode(Replicas([], more=False)))
