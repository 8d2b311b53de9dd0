"""Lists or removes replicas on many nodes, for root or the daemon's user.

The local daemon calls each named node. These trust it as they trust any authenticated node, and
each decides what it may remove. Paths travel as hashes, which every node matches against its own
index, so neither a global index nor the source is needed. Replies are paged with backpressure: a
node sends the next page only after the client has read the previous one.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import TypeAlias

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.dispatch import cancel_on_disconnect
from swarmcache.engine.daemon.local.ipc import LocalConnection, is_admin
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.net.rpc import Channel, NodeReply, Query, ask_each, remote_pages
from swarmcache.engine.store.cache_listing import Forgotten
from swarmcache.engine.store.index.rows import Surveyed
from swarmcache.engine.wire.control import (
    ForgetReplicas,
    FromAdmin,
    GoOn,
    HeldReplica,
    KeptReplica,
    ReplicasForgotten,
    ReplicasSurveyed,
    SurveyFailed,
    SurveyReplicas,
    decode_from_admin,
)
from swarmcache.engine.wire.local import (
    AboutNodes,
    ForgetOn,
    KnownReplica,
    NodeForgot,
    NodeReplicas,
    NotForgotten,
)
from swarmcache.engine.wire.path_digests import PathMatcher, path_digest
from swarmcache.errors import BadMessage, LocalError
from swarmcache.tools.cache.unfinished import UnfinishedFiles
from swarmcache.values.ids import VersionId

Page: TypeAlias = list[Surveyed] | Forgotten


class AdminHandler:
    """Handles the local request and serves the ``admin`` RPC."""

    def __init__(
        self, context: Context, transfers: FileTransfers, on_forgotten: Callable[[], None]
    ) -> None:
        self._on_forgotten = on_forgotten
        self._transfers = transfers
        self._context = context
        context.rpc.serve("admin", decode_from_admin, self._serve)

    async def handle(self, connection: LocalConnection, request: AboutNodes, _: list[int]) -> None:
        if not is_admin(connection.user):
            raise LocalError("only root and the daemon's own user may do that")
        cancel_on_disconnect(connection)
        digests = [path_digest(path) for path in request.paths]
        query: Query = SurveyReplicas(digests)
        if isinstance(request, ForgetOn):
            query = ForgetReplicas(digests, request.unused_s, request.force)

        async def send(reply: NodeReply) -> None:
            connection.send(reply)
            await connection.drained()

        nodes = request.nodes or [self._context.address.node]
        await ask_each(nodes, partial(self._pages, query), send)

    def _pages(self, query: Query, node: str) -> AsyncIterator[NodeReply]:
        if node == self._context.address.node:
            return (_own_answer(node, page) async for page in self._own_pages(query))
        return remote_pages(self._context.rpc, query, node)

    async def _serve(self, channel: Channel[FromAdmin]) -> None:
        """Answer another node's query, one page at a time."""
        query = await channel.receive()
        if isinstance(query, GoOn):
            raise BadMessage("expected a query about replicas")
        try:
            async for page in self._own_pages(query):
                channel.send(_message(page))
                await channel.receive()  # any message asks for the next page
        except LocalError as error:
            channel.send(SurveyFailed(str(error)[:1024]))
        else:
            forgets = isinstance(query, ForgetReplicas)
            channel.send(ReplicasForgotten(last=True) if forgets else ReplicasSurveyed(last=True))

    async def _own_pages(self, query: Query) -> AsyncIterator[Page]:
        """List or remove this node's matching replicas, a page at a time. Raises LocalError."""
        cache, matches = self._context.cache, PathMatcher(query.paths).matches
        pages: Iterator[Page]
        if isinstance(query, ForgetReplicas):
            force = query.force is True
            unfinished = UnfinishedFiles(self._context, self._transfers, even_pinned=force)
            yield await unfinished.forget(matches, query.unused_s)
            pages = cache.forget(matches, query.unused_s, force=force)
        else:
            pages = cache.survey(matches)

        while (page := await self._context.on_disk(next, pages, None)) is not None:
            yield page
        if isinstance(query, ForgetReplicas):
            self._on_forgotten()


def _message(page: Page) -> ReplicasSurveyed | ReplicasForgotten:
    """A page for another node. It contains no paths."""
    if isinstance(page, Forgotten):
        kept = [KeptReplica(VersionId(file.version_id), why) for file, why in page.kept]
        return ReplicasForgotten(page.dropped, page.dropped_bytes, kept)
    return ReplicasSurveyed(
        [HeldReplica(VersionId(file.version_id), file.size_bytes, _idle_s(file)) for file in page]
    )


def _own_answer(node: str, page: Page) -> NodeReply:
    """Turn one of this node's pages into a reply for the local client, with paths."""
    if isinstance(page, Forgotten):
        kept = [NotForgotten(file.version_id.hex(), why, file.path) for file, why in page.kept]
        return NodeForgot(node, page.dropped, page.dropped_bytes, kept)
    return NodeReplicas(
        node,
        [
            KnownReplica(file.version_id.hex(), file.size_bytes, _idle_s(file), file.path)
            for file in page
        ],
    )


def _idle_s(found: Surveyed) -> float:
    return round(max(time.time() - found.last_used_s, 0.0), 3)
