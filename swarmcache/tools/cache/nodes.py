"""The nodes that ``replicas`` and ``forget`` query, and how the commands reach them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import typer

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.terminal.output import (
    ExitStatus,
)
from swarmcache.engine.wire.control import (
    AdminPage,
    AdminQuery,
)
from swarmcache.engine.wire.local import NodeSilent
from swarmcache.errors import DaemonUnavailable
from swarmcache.tools.status.node_queries import Ask, NodeReply, through_daemon


class Nodes(ExitStatus):
    """The selected nodes that gossip or the tracker knows, and the errors of querying them.

    ``named``: the values of ``--node``. Raises BadParameter if one of them is no node.
    """

    def __init__(self, status: dict[str, Any], ask: Ask, named: Sequence[str]) -> None:
        super().__init__()
        self.status = status
        self._ask = ask
        self._are_named = bool(named)
        live = _live_nodes(status)
        down = {node: name for node, name in _down_nodes(status).items() if node not in live}
        selected = _select(live | down, named)
        if status.get("cluster") is None and len(live) == 1 and not named:
            self.fail(f"only this node can be queried: {status.get('reason')}")

        # If two nodes have the same name, show all by their addresses.
        are_unique = len(set(live.values())) == len(live)
        self.names = {node: live[node] if are_unique else node for node in live if node in selected}
        self._down = {node: name for node, name in down.items() if node in selected}

    def report_down(self, reason: str, *, even_unnamed: bool) -> None:
        for node, name in self._down.items() if self._are_named or even_unnamed else ():
            self.fail(f"cannot query {name} ({node}): {reason}")

    def ask(self, query: AdminQuery, on_page: Callable[[str, AdminPage], None]) -> None:
        """Pass on each page of the answers, with the address of its node. Raises RemoteError."""

        def on_reply(reply: NodeReply) -> None:
            if isinstance(reply, NodeSilent):
                self.fail(f"cannot query {self.names[reply.node]}: {reply.reason}")
            else:
                on_page(reply.node, reply.page)

        self._ask(list(self.names), query, on_reply)


@contextmanager
def selected_nodes(
    socket: Path | None, config_file: Path | None, named: list[str] | None
) -> Iterator[Nodes]:
    """The nodes as the daemon knows them or, on a head without one, as the tracker does."""
    with BaseClient(socket, config_file) as client:
        try:
            ask, status = through_daemon(client), client.status()
        except DaemonUnavailable as error:
            from swarmcache.tools.status.head_node import ask_tracker_instead

            ask, cluster = ask_tracker_instead(error, socket, config_file)
            status = {"node": None, "cluster": cluster}
        yield Nodes(status, ask, named or [])


def _live_nodes(status: dict[str, Any]) -> dict[str, str]:
    """The names of the nodes that run, by address."""
    names = {}
    if own := status["node"]:
        names[own["address"]] = str(own.get("name") or own["address"])
    alive = [each for each in status.get("members") or [] if each["state"] in ("alive", "suspect")]
    for each in [*alive, *(status.get("cluster") or {}).get("nodes", [])]:
        names.setdefault(each["node"], str(each.get("name") or each["node"]))
    return names


def _down_nodes(status: dict[str, Any]) -> dict[str, str]:
    """The names of the nodes that gossip or the tracker has lost, by address."""
    if status["node"] and not status["node"]["permanent"]:  # a node leaves a job's swarm with it
        return {}

    gone = [each for each in status.get("members") or [] if each["state"] in ("dead", "left")]
    gone += (status.get("cluster") or {}).get("lost", [])
    return {each["node"]: each["name"] or each["node"] for each in gone}


def _select(names: dict[str, str], named: Sequence[str]) -> set[str]:
    """The addresses for some addresses and host names, full or short; without any, all."""
    short_names = {node: name.partition(".")[0] for node, name in names.items() if name != node}
    selected = set() if named else set(names)
    for wanted in named:
        found = {node for node, name in names.items() if wanted in (node, name)}
        found = found or {node for node, name in short_names.items() if wanted == name}
        if not found:
            problem = f"no node is called {wanted!r}; 'swarmcache status' lists the nodes"
            raise typer.BadParameter(problem, param_hint="--node")
        selected |= found
    return selected
