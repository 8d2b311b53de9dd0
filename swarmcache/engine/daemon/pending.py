"""The pending-request table: routes the state machine's replies to their waiters by number."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any, cast

from msgspec.structs import replace

from swarmcache.engine.logic.node import events
from swarmcache.engine.wire.control import Holders
from swarmcache.engine.wire.status import Cluster
from swarmcache.values.ids import VersionId


class PendingRequests:
    """The requests of one daemon that its state machine may still reply to."""

    def __init__(self, submit: Callable[[events.NodeEvent], None]) -> None:
        self._submit = submit
        self._numbers = itertools.count(1)
        self._waiters: dict[int, Callable[[Any], None]] = {}
        self._cluster_status: asyncio.Future[events.AnswerStatus] | None = None  # in flight

    def __contains__(self, number: int) -> bool:
        return number in self._waiters

    def add(self, on_reply: Callable[[Any], None]) -> int:
        """Allocate a request number. ``on_reply`` gets every reply to it until ``remove``."""
        number = next(self._numbers)
        self._waiters[number] = on_reply
        return number

    def remove(self, number: int) -> None:
        self._waiters.pop(number, None)

    def deliver(self, reply: events.Reply) -> None:
        """Pass a reply to its waiter. A reply to a request that has ended is dropped."""
        if reply.request in self._waiters:
            self._waiters[reply.request](reply)

    async def ask(self, send: Callable[[int], None], *, cancel: bool = False) -> Any:
        """Call ``send`` with a new number and return the first reply.

        Cancellation withdraws the request; ``cancel`` is passed on in that ``RequestGone``.
        """
        future: asyncio.Future[events.Reply] = asyncio.Future()

        def on_reply(reply: events.Reply) -> None:
            self.remove(number)
            if not future.done():
                future.set_result(reply)

        number = self.add(on_reply)
        try:
            send(number)
            return await future
        finally:
            if self._waiters.pop(number, None) is not None:
                self._submit(events.RequestGone(number, cancel=cancel))

    async def download(self, wanted: events.FileWanted) -> Any:
        """``ask`` for a file version under a new number. Cancellation ends its download."""
        return await self.ask(
            lambda number: self._submit(replace(wanted, request=number)), cancel=True
        )

    async def holders(
        self, version_ids: list[VersionId], nodes_max: int = 0
    ) -> tuple[list[Holders] | None, str]:
        """Query the tracker for the other holders of up to ``LOCATE_MAX`` file versions.

        It names at most ``nodes_max`` for each. Returns None and the reason if it is unavailable.
        """
        reply: events.AnswerHolders = await self.ask(
            lambda number: self._submit(events.HoldersWanted(number, version_ids, nodes_max))
        )
        return reply.holders, reply.reason

    async def cluster_status(self) -> tuple[Cluster | None, str]:
        """The tracker's status, or None and the reason. Concurrent callers share one query."""
        future = self._cluster_status
        if future is None:
            future = self._cluster_status = asyncio.Future()
            self._submit(events.StatusWanted(self.add(self._on_cluster_status)))
        reply = await asyncio.shield(future)
        return cast(Cluster | None, reply.cluster), reply.reason

    def _on_cluster_status(self, reply: events.AnswerStatus) -> None:
        self.remove(reply.request)
        future, self._cluster_status = self._cluster_status, None
        assert future is not None, "a reply without a query"
        future.set_result(reply)
