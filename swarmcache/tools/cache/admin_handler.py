"""Answers the queries of ``replicas`` and ``forget``, and that of ``status`` about users.

A query comes from a local client, or from a holder of the cluster's secret: another daemon that
relays it, or a command on the head. ``user_queries.py`` confines that of a user who is no admin.
Each node matches the paths against its own index and decides what it may remove, so neither a
global index nor the source is needed.

Replies are paged with backpressure: a node sends the next page only after the client has read the
previous one.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import nullcontext
from typing import TypeVar

import msgspec

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.dispatch import cancel_on_disconnect
from swarmcache.engine.daemon.local.ipc import LocalConnection, is_admin
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.net.rpc import Channel, NodeReply, ask_each, remote_pages
from swarmcache.engine.wire.control import (
    MESSAGE_MAX_BYTES,
    SURVEYED_MAX,
    AdminPage,
    AdminQuery,
    Answered,
    ForgetReplicas,
    FromAdmin,
    GoOn,
    ReplicasForgotten,
    ReplicasSurveyed,
    ReportUsage,
    SurveyFailed,
    SurveyReplicas,
    UsageReported,
    UserUsage,
    decode_from_admin,
)
from swarmcache.engine.wire.local import AskNodes, NodeSilent
from swarmcache.errors import BadMessage, LocalError
from swarmcache.store.cache_directory.cache_listing import Forgotten
from swarmcache.store.node.survey import Survey, matcher
from swarmcache.tools.cache.unfinished import UnfinishedFiles
from swarmcache.tools.cache.user_queries import UserQueries
from swarmcache.tools.logic.user_queries import QueryRefused, narrowed
from swarmcache.values.usage import Use

PAGE_BYTES = MESSAGE_MAX_BYTES // 4  # plus one item

Item = TypeVar("Item")


class AdminHandler:
    """Handles the local request and serves the ``admin`` RPC.

    ``serves_users``: it also relays the queries of users who are no admins.
    """

    def __init__(
        self,
        context: Context,
        transfers: FileTransfers,
        maintenance: Maintenance,
        *,
        serves_users: bool,
    ) -> None:
        self._maintenance = maintenance
        self._transfers = transfers
        self._context = context
        self._serves_users = serves_users
        self._users = UserQueries(context)
        context.rpc.serve("admin", decode_from_admin, self._serve)

    async def handle(self, connection: LocalConnection, request: AskNodes, _: list[int]) -> None:
        cancel_on_disconnect(connection)
        user = connection.user

        async def send(reply: NodeReply) -> None:
            connection.send(reply)
            await connection.drained()

        if is_admin(user):
            await ask_each(request.nodes, request.query, self._pages, send)
            return
        if not self._serves_users:
            raise QueryRefused("only root and the daemon's own user may do that")

        query = narrowed(request.query, user.uid, user.name)
        with self._users.running(user.uid):
            nodes = await self._users.callable_among(user.uid, request.nodes)
            for address in sorted(set(request.nodes) - nodes):
                await send(NodeSilent(address, "it is no running node of this cluster"))
            await ask_each(nodes, query, self._pages, send)

    def _pages(self, query: AdminQuery, node: str) -> AsyncIterator[AdminPage]:
        if node == self._context.address.node:
            return self._own_pages(query)
        return remote_pages(self._context.rpc, query, node)

    async def _serve(self, channel: Channel[FromAdmin]) -> None:
        """Answer a query from another host, one page at a time."""
        query = await channel.receive()
        if isinstance(query, GoOn):
            raise BadMessage("expected a query about replicas")

        caller = _caller_of(query)
        try:
            with self._users.running(caller.uid) if caller else nullcontext():
                async for page in self._own_pages(query):
                    channel.send(page)
                    await channel.receive()  # any message asks for the next page
        except LocalError as error:
            channel.send(SurveyFailed(str(error)[:1024]))
        else:
            channel.send(Answered())

    def _own_pages(self, query: AdminQuery) -> AsyncIterator[AdminPage]:
        """This node's answer. Iterating raises LocalError."""
        if (caller := _caller_of(query)) is None:
            return self._answer(query)

        def answer_for(name: str) -> AsyncIterator[AdminPage]:
            return self._answer(msgspec.structs.replace(query, users=[name]))

        return self._users.confined(caller.uid, caller.name, answer_for)

    def _answer(self, query: AdminQuery) -> AsyncIterator[AdminPage]:
        match query:
            case SurveyReplicas():
                return self._survey(query)
            case ForgetReplicas():
                return self._forget(query)
            case ReportUsage():
                return self._usage()

    async def _survey(self, query: SurveyReplicas) -> AsyncIterator[AdminPage]:
        async for page in self._from_disk(Survey(self._context.cache.disks, query).pages()):
            for replicas in fitting(page):
                yield ReplicasSurveyed(replicas)
        if query.per_file:
            return

        unfinished = UnfinishedFiles(self._context, self._transfers, even_pinned=False)
        for name in dict.fromkeys(query.users) or [None]:
            for replicas in fitting(await unfinished.survey(matcher(query.paths), name)):
                yield ReplicasSurveyed(replicas)

    async def _forget(self, query: ForgetReplicas) -> AsyncIterator[AdminPage]:
        try:
            for name in dict.fromkeys(query.users) or [None]:
                async for page in self._forget_for(name, query):
                    first, *rest = fitting(page.kept)
                    yield ReplicasForgotten(page.dropped, page.dropped_bytes, first)
                    for kept in rest:
                        yield ReplicasForgotten(kept=kept)
        finally:
            self._maintenance.sweep_soon()
            self._maintenance.usage.invalidate()
        if query.caller_uid is None:  # so that the admin's next command shows the result
            await self._maintenance.usage.current()

    async def _forget_for(
        self, name: str | None, query: ForgetReplicas
    ) -> AsyncIterator[Forgotten]:
        """Remove the selected copies of one user, or (None) of all."""
        context, matches = self._context, matcher(query.paths)
        even_pinned = query.force and name is None  # the pin may be another user's
        unfinished = UnfinishedFiles(context, self._transfers, even_pinned=even_pinned)
        yield await unfinished.forget(matches, name, query.unused_s)

        user = None if name is None else await context.on_disk(context.cache.user_named, name)
        pages = context.cache.forget(matches, query.unused_s, force=query.force, user=user)
        async for page in self._from_disk(pages):
            yield page

    async def _usage(self) -> AsyncIterator[AdminPage]:
        """The last measurement, so that no disk can delay the answer."""
        users: dict[str, dict[Use, int]] = {}
        for (user, use), size_bytes in self._maintenance.usage.latest.items():
            users.setdefault(user, {})[use] = size_bytes
        for some in fitting(UserUsage(*item) for item in users.items()):
            yield UsageReported(some)

    async def _from_disk(self, pages: Iterator[Item]) -> AsyncIterator[Item]:
        while (page := await self._context.on_disk(next, pages, None)) is not None:
            yield page


def _caller_of(query: AdminQuery) -> User | None:
    """The user to whom a query is narrowed; None for an admin's. Raises BadMessage."""
    if isinstance(query, ReportUsage) or query.caller_uid is None:
        return None
    if len(query.users) != 1:
        raise BadMessage("a user's query must name exactly that user")
    return User(query.caller_uid, query.users[0])


def fitting(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Divide items into lists that each fit into a message. No items give one empty list."""
    page: list[Item] = []
    size_bytes = 0
    for item in items:
        if size_bytes >= PAGE_BYTES or len(page) == SURVEYED_MAX:
            yield page
            page, size_bytes = [], 0
        page.append(item)
        size_bytes += len(msgspec.msgpack.encode(item))
    yield page
