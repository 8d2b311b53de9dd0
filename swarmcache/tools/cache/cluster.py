"""Commands for the caches of all nodes: ``replicas`` and ``forget``."""

from __future__ import annotations

import os
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import typer

from swarmcache.engine.client import threads
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.commands.options import ConfigOption, JsonOption, SocketOption, real_paths
from swarmcache.engine.terminal.output import (
    ExitStatus,
    JsonArray,
    duration_text,
    path_fields,
    print_line,
    printing,
    shown_path,
)
from swarmcache.engine.wire import json_output
from swarmcache.engine.wire.control import (
    PATHS_MAX,
    USER_NAME_MAX,
    USERS_MAX,
    AdminPage,
    AdminQuery,
    ForgetReplicas,
    KeptReplica,
    ReplicasForgotten,
    ReplicasSurveyed,
    ReplicaUser,
    SurveyReplicas,
)
from swarmcache.engine.wire.local import NodeSilent
from swarmcache.errors import DaemonUnavailable
from swarmcache.system.console import report
from swarmcache.tools.status.node_queries import Ask, NodeReply, through_daemon
from swarmcache.values.paths import overlap
from swarmcache.values.quantities import parse_duration
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use

RESOLVING_MAX_S = 2.0  # for a path of the site list, which only decides on a notice
USERS_SHOWN_MAX = 3  # on the line of a file
PATH_HELP = "The path of a source file or directory, which need not exist any more. / selects all."
_UNLIST = "take it off that list, reload the daemons, and repeat this command"

app = typer.Typer()

OptionalPaths = Annotated[
    list[str] | None, typer.Argument(metavar="PATH...", show_default=False, help=PATH_HELP)
]
NodeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        metavar="NAME",
        show_default=False,
        help="Only the node with this host name or HOST:PORT. May be repeated.",
    ),
]
UserOption = Annotated[
    list[str] | None,
    typer.Option(
        "--user",
        metavar="NAME",
        show_default=False,
        help="Only the copies of the user with this name. May be repeated.",
    ),
]


@app.command()
def replicas(
    paths: OptionalPaths = None,
    node_names: NodeOption = None,
    users: UserOption = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """List the files in the caches of all nodes.

    Lists all files, or only those at or below PATH. Each line shows a file's size, the number of
    nodes that hold it, the time since its last use on any node, its users, and its path. Each user
    has the strongest reason for which the file stays on any node: pinned, claimed or held by the
    job that is named, in_use, young if it was used within cache.min_age, or idle. in_use and young
    apply to all users of a file. --json has the users of each node. Jobs' trees and the outputs of
    "cf -d" are not listed; "status" counts them.

    Only root and the user who runs the daemon may call it. It also works on a head node that runs
    the tracker but no daemon, if you can read the cluster's secret file.

    Exit code 1: a node could not be queried; it is named on stderr.
    """

    query = SurveyReplicas(_request_paths(paths), _request_users(users))
    files: dict[bytes, File] = {}  # by version id

    def add(node: str, page: AdminPage) -> None:
        for each in page.replicas if isinstance(page, ReplicasSurveyed) else ():
            file = files.setdefault(each.version_id, File(each.path, each.size_bytes, each.idle_s))
            file.idle_s = min(file.idle_s, each.idle_s)
            file.holders += [(nodes.names[node], user) for user in each.users]

    with _nodes(socket, config_file, node_names) as nodes:
        nodes.report_down("it is down", even_unnamed=False)
        nodes.ask(query, add)
    _print_files(files, as_json=as_json)
    raise typer.Exit(nodes.code)


@app.command()
def forget(
    paths: OptionalPaths = None,
    node_names: NodeOption = None,
    users: UserOption = None,
    unused_for: Annotated[
        str | None,
        typer.Option(
            "--unused-for",
            metavar="TIME",
            show_default=False,
            help="Only remove files unused for this long, such as 30d. With 0, even files that"
            " were just used are removed. Default: the setting cache.min_age, normally 1h.",
        ),
    ] = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force", "-f", help="Also remove what is pinned, or what running jobs have got."
        ),
    ] = False,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Remove files from the caches of all nodes.

    Removes the copies of the files at or below PATH that have been unused for the time in
    --unused-for. With that option, --node or --user, you may omit PATH to cover all files. The
    originals, the trees of jobs, the files that a running job has added to a copy and the outputs
    of "cf -d" are never removed.

    Only root and the user who runs the daemon may call it. It also works on a head node that runs
    the tracker but no daemon, if you can read the cluster's secret file. If that host lacks the
    file server's mount, give PATH without symbolic links.

    With --user, only that user's copies go, and with --force also that user's pins and claims.
    Other users keep theirs, so a file that they share frees no room. Such a file has one time of
    last use for all its users. A directory that another user has pinned stays.

    Downloads that no client waits for are ended too, unless you give --unused-for above 0.

    A copy that is in use is kept and named on stderr; "swarmcache rm" on its node can remove it. A
    copy also counts as in use while its daemon sends it to a peer, or syncs it to disk after a
    download. A copy that a running job has got, or that "swarmcache pin" protects, is kept and
    named too, unless you give --force. The nodes then fetch a path in the setting site.paths again;
    stderr says so.

    A node that is down keeps its copies, so repeat the command when it is back. Such a node is
    named on stderr if the tracker has seen it within the last day.

    Exit code 0: all selected files were removed. 1: a file was kept, or a node could not be
    queried.
    """

    unused_s = None
    if unused_for is not None:
        try:
            unused_s = parse_duration(unused_for)
        except ValueError as error:
            raise typer.BadParameter(f"expected {error}", param_hint="--unused-for") from error
    elif not (paths or node_names or users):
        raise typer.BadParameter("expected a PATH or --unused-for, --node or --user")
    query = ForgetReplicas(_request_paths(paths), _request_users(users), unused_s, force)
    with _nodes(socket, config_file, node_names) as nodes:
        _forget_on(nodes, query, as_json=as_json)
    raise typer.Exit(nodes.code)


@dataclass(slots=True)
class File:
    """A file version and its users on each node. ``idle_s`` is the minimum over those nodes."""

    path: bytes
    size_bytes: int
    idle_s: float
    holders: list[tuple[str, ReplicaUser]] = field(default_factory=list)

    @property
    def nodes(self) -> list[str]:
        return sorted({node for node, _ in self.holders})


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
def _nodes(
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
    if status["node"] and not _permanent_settings(status):  # a node leaves a job's swarm with it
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


def _print_files(files: dict[bytes, File], *, as_json: bool) -> None:
    sorted_files = sorted(files.items(), key=lambda item: (item[1].path, item[0]))
    if as_json:
        with printing(), JsonArray() as array:
            for version_id, file in sorted_files:
                array.add(_file_fields(version_id, file))
        return

    users = [_users_text(file) for _, file in sorted_files]
    width = max(map(len, ["users", *users]))

    def print_row(size: str, replicas: str, used: str, users: str, name: str) -> None:
        print_line(f"{size:>10}  {replicas:>8}  {used:>5}  {users:<{width}}  {name}")

    with printing():
        if files:
            print_row("size", "replicas", "used", "users", "file")
        for (_, file), text in zip(sorted_files, users, strict=True):
            size, used = rounded_size(file.size_bytes), duration_text(file.idle_s)
            print_row(size, str(len(file.nodes)), used, text, shown_path(file.path))


def _users_text(file: File) -> str:
    """The first few users of a file, each with the strongest reason on any node."""
    texts: dict[str, str] = {}
    users = {user for _, user in file.holders}
    for each in sorted(users, key=lambda it: (list(Use).index(it.use), it.user, it.job)):
        reason = f"{each.use} by {each.job}" if each.job else each.use
        texts.setdefault(each.user, f"{each.user or '-'}: {reason}")

    shown = list(texts.values())[:USERS_SHOWN_MAX]
    if len(shown) < len(texts):
        shown.append(f"{len(texts) - len(shown)} more")
    return ", ".join(shown)


def _file_fields(version_id: bytes, file: File) -> json_output.ReplicatedFile:
    """Return the JSON object for a file."""
    return {
        **path_fields(file.path),
        "version_id": version_id.hex(),
        "size_bytes": file.size_bytes,
        "idle_s": file.idle_s,
        "nodes": file.nodes,
        "holders": [
            {"node": node, "user": each.user, "reason": each.use.value, "job": each.job}
            for node, each in sorted(file.holders, key=lambda it: (it[0], it[1].user))
        ],
    }


def _forget_on(nodes: Nodes, query: ForgetReplicas, *, as_json: bool) -> None:
    """Remove files on the nodes, and print a line per node."""
    totals = {node: Counter[str]() for node in nodes.names}

    def add(node: str, page: AdminPage) -> None:
        if isinstance(page, ReplicasForgotten):
            totals[node].update(files=page.dropped, bytes=page.dropped_bytes, kept=len(page.kept))
            for kept in page.kept:
                path = os.fsdecode(kept.path)
                nodes.fail(f"{nodes.names[node]}: {path!r} was kept: {_why_kept(kept)}")

    nodes.report_down("it is down, and keeps its copies", even_unnamed=True)
    nodes.ask(query, add)
    with printing(), ExitStack() as stack:
        array = stack.enter_context(JsonArray()) if as_json else None
        for node in sorted(totals, key=nodes.names.__getitem__):
            name, total = nodes.names[node], totals[node]
            if array is not None:
                fields = json_output.ForgottenFiles(
                    node=name,
                    dropped=total["files"],
                    dropped_bytes=total["bytes"],
                    kept=total["kept"],
                )
                array.add(fields)
            elif total.total():
                size = rounded_size(total["bytes"])
                print_line(f"{name}: {total['files']} files dropped, {size}; {total['kept']} kept")

    if query.users and not any(total.total() for total in totals.values()):
        report(f"found no such copy of {', '.join(query.users)}")
    if query.force and not query.users:  # otherwise the pins of the list have kept its paths
        for listed in _listed_among(query.paths, nodes.status):
            report(f"{listed!r} is in site.paths, so the nodes will fetch it again: {_UNLIST}")


def _why_kept(kept: KeptReplica) -> str:
    texts = {
        Use.PINNED: f"{kept.by} has pinned it" if kept.by else "it is pinned",
        Use.CLAIMED: f"{kept.by} has got it and still runs (--force removes it)",
        Use.HELD: f"{kept.by} holds it",
        Use.YOUNG: "it was used within cache.min_age (--unused-for 0 removes it)",
    }
    return texts.get(kept.use, "it is in use")


def _listed_among(paths: Sequence[bytes], status: dict[str, Any]) -> Iterator[str]:
    """The paths of the site list that overlap with ``paths``; with none, all of them."""
    if status["node"]:
        text = _permanent_settings(status).get("site.paths", "[]")
        site_list = tomllib.loads(f"paths = {text}")["paths"]
    else:
        site_list = [each["path"] for each in status["cluster"]["site"]]

    for listed in site_list:
        real = _resolved(os.fsencode(listed))
        if any(overlap(real, path) for path in paths or [b"/"]):
            yield listed


def _resolved(path: bytes) -> bytes:
    """The real path, or the path as it is if its mount hangs."""
    try:
        return threads.call(lambda _: real_path_of(path), [path], RESOLVING_MAX_S)
    except threads.TimedOut:
        return path


def _permanent_settings(status: dict[str, Any]) -> dict[str, str]:
    """The settings of a permanent daemon, as TOML values. A job's daemon reports none."""
    values: dict[str, str] = (status["node"].get("settings") or {}).get("values", {})
    return values


def _request_paths(names: list[str] | None) -> list[bytes]:
    paths = real_paths(names)
    if len(paths) > PATHS_MAX:
        raise typer.BadParameter(f"expected at most {PATHS_MAX} paths", param_hint="PATH")
    return paths


def _request_users(names: list[str] | None) -> list[str]:
    names = names or []
    if len(names) > USERS_MAX:
        raise typer.BadParameter(f"expected at most {USERS_MAX} users", param_hint="--user")
    for name in names:
        if not (name.isprintable() and 0 < len(name) <= USER_NAME_MAX):
            raise typer.BadParameter(f"{name!r} is no user's name", param_hint="--user")
    return names
