"""Commands for the caches of all nodes: ``replicas`` and ``forget``."""

from __future__ import annotations

import os
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Annotated, Any

import typer

from swarmcache.engine.client import threads
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.commands.options import ConfigOption, JsonOption, SocketOption, real_paths
from swarmcache.engine.terminal.output import (
    JsonArray,
    print_line,
    printing,
)
from swarmcache.engine.wire import json_output
from swarmcache.engine.wire.control import (
    PATHS_MAX,
    USER_NAME_MAX,
    USERS_MAX,
    AdminPage,
    ForgetReplicas,
    KeptReplica,
    ReplicasForgotten,
    ReplicasSurveyed,
    SurveyReplicas,
)
from swarmcache.system.console import report
from swarmcache.tools.cache.nodes import Nodes, selected_nodes
from swarmcache.tools.cache.replica_list import ReplicaList
from swarmcache.values.paths import overlap
from swarmcache.values.quantities import parse_duration
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use

RESOLVING_MAX_S = 2.0  # for a path of the site list, which only decides on a notice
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

    Lists what "forget" selects: everything, or only what is at or below PATH. A cached directory,
    an environment and an unpacked archive have one line each, under the path of the source. A line
    shows the size, the number of nodes that hold it, the time since its last use on any node, and
    its users. The last line is the sum of the others. Its size with all replicas also counts
    each user's own copy of a directory's small files. The size of a whole directory includes what
    jobs have written into its copy, as last counted.

    Each user has the strongest reason for which the copy stays on any node: pinned, claimed or held
    by the job that is named, in use, young if it was used within cache.min_age, or idle. A download
    is unfinished. A file has one time of last use for all its users.

    --json has an object for each finished file, also within a directory, with the users of each
    node, but none for a file that a job has added. Jobs' trees and the outputs of "cf -d" are not
    listed; "status" counts them.

    Root and the user who runs the daemon see the copies of all users, and others see their own. It
    also works on a head node that runs the tracker but no daemon, if you can read the cluster's
    secret file. On another host without a daemon, use "srun swarmcache replicas".

    Exit code 1: a node could not be queried; it is named on stderr.
    """

    query = SurveyReplicas(_request_paths(paths), _request_users(users), per_file=as_json)
    listing = ReplicaList()

    def add(node: str, page: AdminPage) -> None:
        if isinstance(page, ReplicasSurveyed):
            listing.add(nodes.names[node], page.replicas)

    with selected_nodes(socket, config_file, node_names) as nodes:
        nodes.report_down("it is down", even_unnamed=False)
        nodes.ask(query, add)
    if as_json:
        listing.print_json()
    else:
        listing.print_table()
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
            "--force", "-f", help="Also remove what is pinned, or claimed by running jobs."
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

    Files that ended jobs have written into a copy go with it, such as the checkpoint of a killed
    job. The size that is printed includes them if the whole copy goes, but the number of files does
    not.

    Root and the user who runs the daemon remove the copies of all users, or of those in --user.
    Others remove only their own. It also works on a head node that runs the tracker but no daemon,
    if you can read the cluster's secret file. If that host lacks the file server's mount, give PATH
    without symbolic links. On another host without a daemon, use "srun swarmcache forget".

    For one user, only that user's copies go, and with --force also that user's pins and claims.
    Other users keep what they have got or prefetched, so a file that they share frees no room. Such
    a file has one time of last use for all its users. A directory that an admin or the site list
    has pinned stays.

    Downloads that no client waits for are ended too, unless you give --unused-for above 0.

    A copy that is held or in use is kept and named on stderr; "rm" on its node can remove it. A
    copy also counts as in use while its daemon sends it to a peer, or syncs it to disk after a
    download. A copy that is pinned, or claimed by a running job, is kept and named too, unless you
    give --force. After an admin's --force, the nodes fetch a path in the setting site.paths again;
    stderr says so. A directory that is kept is named once, for all its files.

    A node that is down keeps its copies, so repeat the command when it is back. Such a node is
    named on stderr if the tracker has seen it within the last day.

    Exit code 0: all selected files were removed. 1: a file was kept, a node could not be queried,
    or no node is running.
    """

    unused_s = None if unused_for is None else _unused_s(unused_for)
    if unused_s is None and not (paths or node_names or users):
        raise typer.BadParameter("expected a PATH or --unused-for, --node or --user")
    query = ForgetReplicas(_request_paths(paths), _request_users(users), unused_s, force)
    with selected_nodes(socket, config_file, node_names) as nodes:
        _forget_on(nodes, query, as_json=as_json)
    raise typer.Exit(nodes.code)


def _unused_s(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise typer.BadParameter(f"expected {error}", param_hint="--unused-for") from error


def _forget_on(nodes: Nodes, query: ForgetReplicas, *, as_json: bool) -> None:
    """Remove files on the nodes, and print a line per node."""
    totals = {node: Counter[str]() for node in nodes.names}

    def add(node: str, page: AdminPage) -> None:
        if isinstance(page, ReplicasForgotten):
            kept_files = sum(kept.files for kept in page.kept)
            totals[node].update(files=page.dropped, bytes=page.dropped_bytes, kept=kept_files)
            for kept in page.kept:
                path = os.fsdecode(kept.path)
                nodes.fail(f"{nodes.names[node]}: {path!r} was kept: {_why_kept(kept)}")

    nodes.report_down("it is down, and keeps its copies", even_unnamed=True)
    if not nodes.names:
        nodes.fail("no node was reached, so nothing was removed")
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

    if query.users and nodes.names and not any(total.total() for total in totals.values()):
        report(f"found no such copy of {', '.join(query.users)}")
    if query.force and not query.users:  # otherwise the pins of the list have kept its paths
        for listed in _listed_among(query.paths, nodes.status):
            report(f"{listed!r} is in site.paths, so the nodes will fetch it again: {_UNLIST}")


def _why_kept(kept: KeptReplica) -> str:
    by = f" by {kept.by}" if kept.by else ""
    texts = {
        Use.PINNED: f"it is pinned{by or ' (--force removes it)'}",
        Use.CLAIMED: f"it is claimed{by} (--force removes it)",
        Use.HELD: f"it is held{by}",
        Use.YOUNG: "it is young: used within cache.min_age (--unused-for 0 removes it)",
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
    """The daemon's settings, as TOML values. Only a permanent one reports them, to an admin."""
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
