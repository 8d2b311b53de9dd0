"""The calling side of the ``admin`` RPC, for a daemon or for a command on a host without one.

``tools/cache/admin_handler.py`` describes the RPC and serves it.

With it, ``replicas`` lists and ``forget`` removes the replicas of other nodes. A node answers in
*pages*, and sends the next one after ``GoOn``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import TypeAlias

from swarmcache.engine.net.rpc import Rpc
from swarmcache.engine.wire.control import (
    ForgetReplicas,
    GoOn,
    ReplicasForgotten,
    ReplicasSurveyed,
    SurveyFailed,
    SurveyReplicas,
    decode_to_admin,
)
from swarmcache.engine.wire.local import (
    KnownReplica,
    NodeForgot,
    NodeReplicas,
    NodeSilent,
    NotForgotten,
)
from swarmcache.errors import PeerUnavailable, SwarmcacheError

CALLS_MAX = 32  # concurrent, per request
PAGE_MAX_S = 30.0  # a page is only a few files, but the disk may be busy

Query: TypeAlias = SurveyReplicas | ForgetReplicas
NodeReply: TypeAlias = NodeReplicas | NodeForgot | NodeSilent


async def ask_each(
    nodes: Iterable[str],
    pages_of: Callable[[str], AsyncIterator[NodeReply]],
    deliver: Callable[[NodeReply], Awaitable[None]],
) -> None:
    """Deliver the pages of all nodes, one at a time. Those of a node that fails end with
    ``NodeSilent``."""
    calls, delivering = asyncio.Semaphore(CALLS_MAX), asyncio.Lock()

    async def replies_of(node: str) -> AsyncIterator[NodeReply]:
        try:
            async for page in pages_of(node):
                yield page
        except SwarmcacheError as error:
            yield NodeSilent(node, str(error))

    async def relay(node: str) -> None:
        async with calls:
            async for reply in replies_of(node):
                async with delivering:
                    await deliver(reply)

    async with asyncio.TaskGroup() as group:
        for node in dict.fromkeys(nodes):
            group.create_task(relay(node))


async def remote_pages(rpc: Rpc, query: Query, node: str) -> AsyncIterator[NodeReply]:
    """Send a query to one node, and yield the pages of its answer. Raises RemoteError."""
    async with rpc.call(node, "admin", decode_to_admin) as channel:
        channel.send(query)
        while True:
            message = await channel.receive(PAGE_MAX_S)
            if isinstance(message, SurveyFailed):
                raise PeerUnavailable(message.reason)
            yield _reply(node, message)
            if message.last:
                return
            channel.send(GoOn())


def _reply(node: str, message: ReplicasSurveyed | ReplicasForgotten) -> NodeReply:
    """Convert a page from the protocol between nodes to that between client and daemon."""
    if isinstance(message, ReplicasForgotten):
        kept = [NotForgotten(each.version_id.hex(), each.why) for each in message.kept]
        return NodeForgot(node, message.dropped, message.dropped_bytes, kept)
    return NodeReplicas(
        node,
        [
            KnownReplica(each.version_id.hex(), each.size_bytes, each.idle_s)
            for each in message.replicas
        ],
    )
