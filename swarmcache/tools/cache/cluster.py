"""Commands for the caches of all nodes: ``replicas`` and ``forget``."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import typer

from swarmcache.engine.client import cache_client, threads
from swarmcache.engine.client.daemon_client import Client
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.commands.head_advice import referring_to_nodes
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
from swarmcache.engine.wire.local import (
    NODES_MAX,
    PATHS_MAX,
    AboutNodes,
    ForgetOn,
    NodeForgot,
    NodeReplicas,
    NodeSilent,
    ReplicasOn,
    decode_node_answer,
    encode_request,
)
from swarmcache.errors import DaemonUnavailable
from swarmcache.system.console import report
from swarmcache.values.batches import batches
from swarmcache.values.paths import overlap
from swarmcache.values.quantities import parse_duration
from swarmcache.values.units import rounded_size

# The largest reply: a page of 256 replicas with paths of maximum length.
REPLY_MAX_BYTES = 4 << 20
RESOLVING_MAX_S = 2.0  # for a path of the site list, which only decides on a notice
NodeReply = NodeReplicas | NodeForgot | NodeSilent
PATH_HELP = "The path of a source file or directory, which need not exist any more. / selects all."
_UNLIST = "take it off that list, reload the daemons, and repeat this command"

app = typer.Typer()

OptionalPaths = Annotated[
    list[str] | None, typer.Argument(metavar="PATH...", show_default=False, help=PATH_HELP)
]


@app.command()
def replicas(
    paths: OptionalPaths = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """List the files in the caches of all nodes.

    Lists all files, or only those at or below PATH. Each line shows a file's size, the number of
    nodes that hold it, the time since its last use on any node, and its path. --json also names the
    nodes. Only root and the user who runs the daemon may call it.

    Other nodes do not report paths, only version ids: hashes that identify each version of a file.
    So a file that this node has not cached is shown by its hash.

    The command also works on a head node that runs the tracker but no daemon, if you can read the
    cluster's secret file. That node caches nothing, so all files are shown by their hashes.

    Exit code 1: a node could not be queried; it is named on stderr.
    """

    selected = _request_paths(paths)
    with Client(socket, config_file) as client:
        try:
            status = client.status()
        except DaemonUnavailable as error:
            survey = _survey_directly(error, selected, socket, config_file)
        else:
            survey = Survey(Nodes(status))
            for answer in survey.nodes.ask(client, ReplicasOn(paths=selected)):
                survey.add(answer)
    _print_files(survey.files, as_json=as_json)
    raise typer.Exit(survey.nodes.code)


@app.command()
def forget(
    paths: OptionalPaths = None,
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
    --unused-for. If you give that option, you may omit PATH to cover all files. The originals are
    not affected. Only root and the user who runs the daemon may call it.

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
    elif not paths:
        raise typer.BadParameter("expected a PATH or --unused-for")
    with referring_to_nodes(config_file), Client(socket, config_file) as client:
        request = ForgetOn([], _request_paths(paths), unused_s, force)
        code = forget_replicas(client, request, as_json=as_json)
    raise typer.Exit(code)


@dataclass(slots=True)
class File:
    """A file version and the nodes that hold it. ``idle_s`` is the minimum over those nodes."""

    size_bytes: int
    idle_s: float
    path: bytes = b""
    nodes: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Totals:
    """The running totals of ``forget`` for one node."""

    dropped: int = 0
    dropped_bytes: int = 0
    kept: int = 0


class Nodes(ExitStatus):
    """The live nodes, according to gossip and the tracker, and the errors of querying them."""

    def __init__(self, status: dict[str, Any]) -> None:
        super().__init__()
        self.names: dict[str, str] = {}  # by address
        if own := status.get("node"):
            self.names[own["address"]] = str(own.get("name") or own["address"])
        cluster, members = status.get("cluster"), status.get("members") or []
        alive = [each for each in members if each["state"] in ("alive", "suspect")]
        for each in [*alive, *(cluster or {}).get("nodes", [])]:
            self.names.setdefault(each["node"], str(each.get("name") or each["node"]))
        if cluster is None and len(self.names) == 1:
            self.fail(f"only this node can be queried: {status.get('reason')}")
        # If two nodes have the same name, show all by their addresses.
        if len(set(self.names.values())) < len(self.names):
            self.names = {node: node for node in self.names}

    def ask(
        self, client: Client, request: AboutNodes, nodes: Sequence[str] | None = None
    ) -> Iterator[NodeReply]:
        """Yield the replies of these nodes (default: all), which the daemon relays.

        Raises DaemonUnavailable, DaemonRefused, BadMessage.
        """
        for asked in batches(self.names if nodes is None else nodes, NODES_MAX):
            request.nodes = asked
            answers: Iterator[NodeReply] = cache_client.ask_stream(
                client.connections, encode_request(request), decode_node_answer, REPLY_MAX_BYTES
            )
            yield from answers

    def report(self, silent: NodeSilent) -> None:
        self.fail(f"cannot query {self.names[silent.node]}: {silent.reason}")


@dataclass(slots=True)
class Survey:
    """The files in all caches, by version id."""

    nodes: Nodes
    files: dict[str, File] = field(default_factory=dict)

    def add(self, answer: NodeReply) -> None:
        if isinstance(answer, NodeSilent):
            self.nodes.report(answer)
        elif isinstance(answer, NodeReplicas):
            for each in answer.replicas:
                file = self.files.setdefault(each.version_id, File(each.size_bytes, each.idle_s))
                file.idle_s = min(file.idle_s, each.idle_s)
                file.path = file.path or each.path
                file.nodes.append(self.nodes.names[answer.node])


def _survey_directly(
    no_daemon: DaemonUnavailable, paths: list[bytes], socket: Path | None, config_file: Path | None
) -> Survey:
    """Ask the tracker and the nodes without a local daemon.

    On a head node, access to the secret replaces the daemon's check of the user.
    """
    from swarmcache.engine.net.direct import survey_replicas
    from swarmcache.tools.status.head_node import ask_tracker_instead

    config, cluster = ask_tracker_instead(no_daemon, socket, config_file)
    survey = Survey(Nodes({"cluster": cluster}))
    survey_replicas(config, list(survey.nodes.names), paths, survey.add)
    return survey


def _print_files(files: dict[str, File], *, as_json: bool) -> None:
    # Sort by path, with unknown paths last.
    sorted_files = sorted(files.items(), key=lambda item: (not item[1].path, item[1].path, item[0]))
    with printing(), ExitStack() as stack:
        array = stack.enter_context(JsonArray()) if as_json else None
        for number, (version_id, file) in enumerate(sorted_files):
            if array is not None:
                array.add(_file_fields(version_id, file))
                continue
            if number == 0:
                print(_row("size", "replicas", "used", "file"))
            shown = shown_path(file.path) if file.path else version_id
            used = duration_text(file.idle_s)
            print_line(_row(rounded_size(file.size_bytes), str(len(file.nodes)), used, shown))


def _file_fields(version_id: str, file: File) -> json_output.ReplicatedFile:
    """Return the JSON object for a file."""
    fields: json_output.ReplicatedFile = {
        "version_id": version_id,
        "path": None,
        "size_bytes": file.size_bytes,
        "idle_s": file.idle_s,
        "nodes": sorted(file.nodes),
    }
    return {**fields, **path_fields(file.path)} if file.path else fields


def _row(size: str, replicas: str, used: str, name: str) -> str:
    return f"{size:>10}  {replicas:>8}  {used:>5}  {name}"


def forget_replicas(client: Client, request: ForgetOn, *, as_json: bool) -> int:
    """Remove files on all nodes, print a line per node, and return the exit code."""
    status = client.status()
    nodes = Nodes(status)
    for address, name in _down_nodes(status).items():
        if address not in nodes.names:
            nodes.fail(f"cannot query {name} ({address}): it is down, and keeps its copies")

    known: dict[str, bytes] = {}  # other nodes report only version ids
    for answer in nodes.ask(client, ReplicasOn(paths=request.paths), [status["node"]["address"]]):
        if isinstance(answer, NodeSilent):
            nodes.report(answer)
        elif isinstance(answer, NodeReplicas):
            known |= {each.version_id: each.path for each in answer.replicas}

    totals = {node: Totals() for node in nodes.names}
    for answer in nodes.ask(client, request):
        if isinstance(answer, NodeSilent):
            nodes.report(answer)
        elif isinstance(answer, NodeForgot):
            node = totals[answer.node]
            node.dropped += answer.dropped
            node.dropped_bytes += answer.dropped_bytes
            node.kept += len(answer.kept)
            for kept in answer.kept:
                path = kept.path or known.get(kept.version_id, b"")
                shown = repr(os.fsdecode(path)) if path else kept.version_id
                nodes.fail(f"{nodes.names[answer.node]}: {shown} was kept: {kept.why}")
    with printing(), ExitStack() as stack:
        array = stack.enter_context(JsonArray()) if as_json else None
        for name, node in sorted((nodes.names[each], node) for each, node in totals.items()):
            if array is not None:
                fields = json_output.ForgottenFiles(
                    node=name,
                    dropped=node.dropped,
                    dropped_bytes=node.dropped_bytes,
                    kept=node.kept,
                )
                array.add(fields)
            elif node.dropped or node.kept:
                size = rounded_size(node.dropped_bytes)
                print_line(f"{name}: {node.dropped} files dropped, {size}; {node.kept} kept")

    if request.force:  # otherwise the pins of the list have kept its paths
        for listed in _listed_among(request.paths, status):
            report(f"{listed!r} is in site.paths, so the nodes will fetch it again: {_UNLIST}")
    return nodes.code


def _down_nodes(status: dict[str, Any]) -> dict[str, str]:
    """The names of the nodes that gossip or the tracker has lost, by address."""
    if not _permanent_settings(status):  # a node leaves a job's swarm with its job
        return {}

    gone = [each for each in status.get("members") or [] if each["state"] in ("dead", "left")]
    gone += (status.get("cluster") or {}).get("lost", [])
    return {each["node"]: each["name"] or each["node"] for each in gone}


def _listed_among(paths: Sequence[bytes], status: dict[str, Any]) -> Iterator[str]:
    """The paths of this node's site list that overlap with ``paths``; with none, all of them."""
    text = _permanent_settings(status).get("site.paths", "[]")
    for listed in tomllib.loads(f"paths = {text}")["paths"]:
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
