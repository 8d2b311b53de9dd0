"""Calls to the tracker and to daemons from a command, on a host that has no daemon.

The command authenticates with the cluster's secret, as a daemon does. It has no identity and does
not register, so it never counts as a node.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, cast

from swarmcache.engine.config import Config
from swarmcache.engine.net.lifecycle import cluster_keyring
from swarmcache.engine.net.link import client_session
from swarmcache.engine.net.rpc import NodeReply, Rpc, ask_each, remote_pages
from swarmcache.engine.wire.control import AdminQuery, Status, StatusRequest, decode_from_tracker
from swarmcache.engine.wire.status import Cluster
from swarmcache.errors import BadMessage, PeerHangs

REPLY_MAX_S = 10.0  # the status of 10,000 nodes has a few megabytes
CLOSE_MAX_S = 1.0  # an orderly close only spares the other side a warning in its log


def tracker_status(config: Config) -> Cluster:
    """Ask the tracker at ``cluster.tracker`` for its part of the status document. Blocks.

    Raises ConfigError if this user cannot use the secret, AuthenticationFailed if the tracker has
    another one, and other RemoteErrors.
    """
    return asyncio.run(_tracker_status(config))


async def _tracker_status(config: Config) -> Cluster:
    address = str(config.cluster.tracker)
    async with (
        direct_rpc(config) as rpc,
        rpc.call(address, "tracker", decode_from_tracker) as channel,
    ):
        channel.send(StatusRequest(0))
        try:
            reply = await asyncio.wait_for(channel.receive(), REPLY_MAX_S)
        except (TimeoutError, PeerHangs) as error:
            raise PeerHangs(f"{address} does not answer") from error
    if not isinstance(reply, Status):
        raise BadMessage(f"{address} did not reply with its status")
    return cast(Cluster, reply.cluster)


def ask_nodes(
    config: Config, nodes: list[str], query: AdminQuery, on_reply: Callable[[NodeReply], None]
) -> None:
    """Send an admin's query to daemons. Blocks. Raises ConfigError."""

    async def deliver(reply: NodeReply) -> None:
        on_reply(reply)

    async def ask() -> None:
        async with direct_rpc(config) as rpc:
            await ask_each(nodes, query, partial(remote_pages, rpc), deliver)

    asyncio.run(ask())


@asynccontextmanager
async def direct_rpc(config: Config) -> AsyncIterator[Rpc]:
    """An RPC client for the duration of the block. Raises ConfigError."""
    keyring = cluster_keyring(config, _secret_owner(config))
    tasks: set[asyncio.Task[None]] = set()

    def spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    async with client_session() as session:
        try:
            yield Rpc(session, keyring, None, spawn)
        finally:
            if tasks:
                await asyncio.wait(tasks, timeout=CLOSE_MAX_S)


def _secret_owner(config: Config) -> int | None:
    """The uid that owns the secret file, if it can be found.

    The servers may run as another user, whose secret root can use too.
    """
    with suppress(OSError):  # reported when the file is read
        if config.cluster.secret_file is not None:
            return os.stat(config.cluster.secret_file).st_uid
    return None
