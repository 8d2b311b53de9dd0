"""``swarmcache status``. Its text is in ``tables.py``."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from msgspec import Struct

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.options import ConfigOption, JsonOption, SocketOption
from swarmcache.engine.terminal.layout import ERROR, Line, Screen, paragraph
from swarmcache.engine.terminal.output import DAY_S, printing
from swarmcache.errors import DaemonUnavailable, PeerUnavailable, RemoteError
from swarmcache.system.console import report
from swarmcache.tools.status.node_queries import Ask, ask_for_users, ranks_users, through_daemon
from swarmcache.tools.status.tables import Limits, statistics_lines, status_lines
from swarmcache.values.quantities import parse_duration

INTERVAL_S = 2.0
INTERVAL_MIN_S = 0.1  # each update costs the tracker a status of all nodes
TERMINAL_ROWS_MAX = 20  # of each table

app = typer.Typer()

TrackerOption = Annotated[
    bool, typer.Option("--tracker", help="Show statistics since the tracker started.")
]
AllOption = Annotated[
    bool, typer.Option("--all", "-a", help="Show all rows and columns, and whole paths.")
]
WatchOption = Annotated[bool, typer.Option("--watch", "-w", help="Update the output until Ctrl-C.")]
IntervalOption = Annotated[
    str | None,
    typer.Option(
        "--interval",
        metavar="DURATION",
        help="The time between updates. Implies --watch. Default: 2s.",
    ),
]


@app.command()
def status(
    tracker: TrackerOption = False,
    everything: AllOption = False,
    watch: WatchOption = False,
    interval: IntervalOption = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Show this node and the cluster: nodes, disks, transfers, slots, the site list.

    On a terminal, a table has the columns that fit and at most 20 rows. Nodes with a problem come
    first. Each node reports its own figures; "updated" is the age of that report. Transfers and
    slots come from the tracker. Only root sees the names of files that this node fetches for other
    users.

    A node's "state" is what the other nodes know of it: alive, suspect if it has stopped answering,
    dead if it stays silent, left after a regular stop, or connected if only the tracker knows it.
    Its "disk" is ok, full, sick if the node can cache nothing, or "1 lost" if one of several is out
    of use. "cached" includes what unfinished downloads have reserved. "replicas" counts the items
    that the node offers to its peers; many small files can be one item.

    "Usage" divides the bytes by reason. All but idle and overhead are "kept": they cannot be
    evicted. The five nodes that keep most are ranked, and for an admin on the tracker's host also
    the users. For that, the nodes are asked; one that does not answer is named.

    For a file server, "writing" counts the slots that cp has taken, "waiting" the transfers and
    writes that are queued for a slot, and "read" the bytes that it has sent. For a transfer, "read"
    is the part that is on at least one node.

    For a path of the site list, "cached on" counts the nodes with a complete, pinned copy, out of
    all that are connected or were lost within 24 hours. "oldest check" is the longest time for
    which a copy has not been compared with the original. "not cached" counts the entries that are
    only links to the original. "number" is what the dashboard and the metrics call the path. A node
    that lacks the path is fetching, down, unlisted if its site.paths lacks the path, unreadable if
    the path is missing, empty or denied there, or incomplete. Any other word is the reason why its
    last check has failed.

    --tracker shows statistics for the whole cluster: requests, cache hits, fallbacks to the
    original path, bytes from file servers and from peers, and the number of copies. It also shows
    the waits for slots, and how many leases (grants of a slot) have expired or failed. Nodes report
    their figures at least every ten seconds.

    The command also works on a head node that runs the tracker but no daemon, if you can read the
    cluster's secret file. With --json, the keys "node" and "members" are then null, since they come
    from a daemon.

    On any other host without a daemon, it shows the cache that "run --keep-cache" has left there,
    unless a socket is named.

    --watch repeats the output: in place on a terminal, and appended in a pipe or file. With --json
    it prints one object per line, with the Unix time as "time_s". It continues while the daemon or
    the tracker is down.

    Exit code 1: this node's daemon does not answer, and no kept cache is shown. With --tracker, or
    on a head node without a daemon, the exit code is also 1 if the tracker does not answer.
    """
    view = View(socket, config_file, tracker, everything, watch or interval is not None)
    if view.repeats:
        _repeat(view.update_json if as_json else view.update_text, _interval_s(interval))
    elif as_json:
        _print_json(view.query())
    else:
        screen = Screen()
        screen.append(view.lines(view.query(), screen))


class View(Struct, frozen=True):
    """What the options of ``status`` select."""

    socket: Path | None
    config_file: Path | None
    statistics: bool
    everything: bool
    repeats: bool = False

    def query(self) -> dict[str, Any]:
        """Return what ``--json`` prints. Raises RemoteError."""
        with BaseClient(self.socket, self.config_file) as client:
            ask: Ask | None = through_daemon(client)
            try:
                answer = client.connections.status(measure=True)
            except DaemonUnavailable as error:
                answer, ask = self._without_daemon(error)
            if not self.statistics:
                return _document(answer, ask)
        if answer.get("cluster") is None:
            raise PeerUnavailable(f"cannot query the tracker: {answer.get('reason')}")
        return dict(answer["cluster"]["statistics"])

    def _without_daemon(self, no_daemon: DaemonUnavailable) -> tuple[dict[str, Any], Ask | None]:
        """The status of this host's tracker, or else of its kept cache. Raises RemoteError."""
        from swarmcache.tools.kept_cache import client_of_kept_cache, kept_cache_instead
        from swarmcache.tools.status.head_node import ask_tracker_instead

        try:
            ask, cluster = ask_tracker_instead(no_daemon, self.socket, self.config_file)
        except DaemonUnavailable as error:
            if error is not no_daemon:  # this is a head node, or the settings are faulty
                raise
            # Scripts check a named daemon this way, and a watch would keep jobs from the cache.
            if os.environ.get("SWARMCACHE_SOCKET") or self.statistics or self.repeats:
                raise
            if (kept := kept_cache_instead(no_daemon, self.socket, self.config_file)) is None:
                raise
            with client_of_kept_cache(kept) as client:
                (directory,) = client.status()["node"]["directories"]
            directory |= {"path": str(kept)}
            return {"reason": "no daemon runs here", "kept_cache": directory}, None
        return {"cluster": cluster, "reason": ""}, ask

    def lines(self, answer: dict[str, Any], screen: Screen) -> list[Line]:
        limits = Limits(screen.width, TERMINAL_ROWS_MAX if screen.is_terminal else None)
        render = statistics_lines if self.statistics else status_lines
        return list(
            render(answer, Limits(sys.maxsize, ranked_max=None) if self.everything else limits)
        )

    def update_json(self) -> None:
        """Print one update of ``--watch --json``. An error is reported, and the watch goes on."""
        try:
            _print_json({**self.query(), "time_s": round(time.time(), 3)})
        except RemoteError as error:
            report(str(error))

    def update_text(self) -> None:
        """Show one update of ``--watch``: the status, or the error in its place."""
        screen = Screen()  # the terminal may have been resized
        try:
            lines = self.lines(self.query(), screen)
        except RemoteError as error:
            lines = list(paragraph(str(error), screen.width, ERROR))
        lines.insert(0, Line(time.strftime("%Y-%m-%d %H:%M:%S")))
        if screen.can_redraw:
            screen.redraw(lines)
        else:
            screen.append([*lines, Line()])


def _document(answer: dict[str, Any], ask: Ask | None) -> dict[str, Any]:
    """The ``json_output.Status`` for what the daemon or the tracker has answered."""
    document = {key: answer.get(key) for key in ("node", "cluster", "reason", "members")}
    if "kept_cache" in answer:
        document["kept_cache"] = answer["kept_cache"]
    if ask is not None and ranks_users(answer):
        document["users"] = ask_for_users(answer["cluster"]["nodes"], ask)
    return document


def _print_json(answer: dict[str, Any]) -> None:
    with printing():
        print(json.dumps(answer, sort_keys=True))


def _interval_s(text: str | None) -> float:
    try:
        interval_s = INTERVAL_S if text is None else parse_duration(text)
    except ValueError as error:
        raise typer.BadParameter(f"expected {error}", param_hint="--interval") from error
    if not INTERVAL_MIN_S <= interval_s <= DAY_S:
        raise typer.BadParameter(f"expected {INTERVAL_MIN_S}s to 1d", param_hint="--interval")
    return interval_s


def _repeat(update: Callable[[], None], interval_s: float) -> NoReturn:
    while True:
        update()
        time.sleep(interval_s)
