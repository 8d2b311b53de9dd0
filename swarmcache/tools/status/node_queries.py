"""Queries to the nodes, through the daemon or directly from a head without one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from swarmcache.engine.client import cache_client, threads
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.net.this_host import is_this_host
from swarmcache.engine.wire import json_output
from swarmcache.engine.wire.control import AdminQuery, ReportUsage, UsageReported
from swarmcache.engine.wire.local import (
    NODES_MAX,
    AskNodes,
    NodePage,
    NodeSilent,
    decode_node_answer,
    encode_request,
)
from swarmcache.system.clock import now_s
from swarmcache.values.batches import batches
from swarmcache.values.units import HostPort
from swarmcache.values.usage import kept_bytes

REPLY_MAX_BYTES = 4 << 20  # a page as JSON
ASKING_MAX_S = 5.0  # ``status`` asks no further nodes after this time
RESOLVING_MAX_S = 2.0  # for the tracker's name

NodeReply = NodePage | NodeSilent
# Sends a query to the nodes at these addresses, and passes on their replies. Raises RemoteError.
Ask = Callable[[list[str], AdminQuery, Callable[[NodeReply], None]], None]


def through_daemon(client: BaseClient) -> Ask:
    def ask(nodes: list[str], query: AdminQuery, on_reply: Callable[[NodeReply], None]) -> None:
        for asked in batches(nodes, NODES_MAX):
            request = encode_request(AskNodes(asked, query))
            replies: Iterator[NodeReply] = cache_client.ask_stream(
                client.connections, request, decode_node_answer, REPLY_MAX_BYTES
            )
            for reply in replies:
                on_reply(reply)

    return ask


def ranks_users(status: Mapping[str, Any]) -> bool:
    """Whether ``status`` asks all nodes: only for an admin, and only on the tracker's host.

    Elsewhere, a health check of every node would make each of them call all others.
    """
    node = status.get("node")
    if status.get("cluster") is None:
        return False
    if node is None:  # the tracker has accepted the caller's secret
        return True
    if node.get("settings") is None:  # only an admin gets them
        return False

    tracker = HostPort.parse(node["tracker"])
    try:
        return threads.call(lambda _: is_this_host(tracker), [], RESOLVING_MAX_S)
    except threads.TimedOut:
        return False


def ask_for_users(connected: Sequence[Mapping[str, Any]], ask: Ask) -> json_output.Users:
    """Ask the tracker's nodes for their users, beginning with those that keep most."""
    users = json_output.Users(shares=[], silent=[], unasked=len(connected))

    def add(reply: NodeReply) -> None:
        if isinstance(reply, NodeSilent):
            users["silent"].append({"node": reply.node, "reason": reply.reason})
        elif isinstance(reply.page, UsageReported):
            for each in reply.page.users:
                usage = {use.value: size_bytes for use, size_bytes in each.usage.items()}
                share = json_output.UserShare(
                    node=reply.node, user=each.user, usage=usage, kept_bytes=kept_bytes(usage)
                )
                users["shares"].append(share)

    end_s = now_s() + ASKING_MAX_S
    ranked = sorted(connected, key=lambda node: -kept_bytes(node.get("usage", {})))
    for nodes in batches((node["node"] for node in ranked), NODES_MAX):
        ask(nodes, ReportUsage(), add)
        users["unasked"] -= len(nodes)
        if now_s() >= end_s:
            break

    users["shares"].sort(key=lambda share: (-share["kept_bytes"], share["user"], share["node"]))
    return users
