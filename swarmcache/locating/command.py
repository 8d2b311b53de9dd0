"""Commands that find replicas: ``locate``, ``hosts`` and ``path``."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import Annotated

import typer

from swarmcache.engine.client.batches import looking_ahead
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.head_advice import referring_to_nodes
from swarmcache.engine.commands.options import (
    BundleOption,
    ConfigOption,
    JsonOption,
    NullOption,
    SocketOption,
)
from swarmcache.engine.terminal.output import (
    ExitStatus,
    JsonArray,
    path_fields,
    print_line,
    printing,
    shown_path,
)
from swarmcache.engine.wire import json_output
from swarmcache.errors import DaemonRefused, DirectoryUnusable, SourceUnreadable
from swarmcache.locating.client import (
    FileLocations,
    Member,
    local_path,
    locate,
    members_by_path,
    rank_hosts,
)
from swarmcache.system.console import report

FILES_HELP = "A file, a directory (all files below it) or a bundle (the files that it lists)."

app = typer.Typer()

Files = Annotated[list[str], typer.Argument(metavar="FILE...", show_default=False, help=FILES_HELP)]
LimitOption = Annotated[
    int | None, typer.Option("--limit", min=1, metavar="N", help="List at most N nodes.")
]


@app.command("locate")
def locate_command(
    files: Files,
    limit: LimitOption = None,
    bundle: BundleOption = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Print NODE:PATH:SIZE for every replica of FILE.

    A replica is a complete copy on one node. Each is checked first, and is omitted if it is
    missing, modified or of an older version of FILE. --limit applies to each FILE.

    NODE is the host name and SIZE is in bytes. PATH is the location of your copy on that node. Each
    user has their own PATH to a replica, which exists only once they have requested FILE there.
    "swarmcache get FILE" on that node creates yours without a download.

    Exit code 1: a FILE, or a file below it, is missing or unreadable, or the tracker is
    unreachable. The known replicas are still printed.
    """

    client = BaseClient(socket, config_file)
    with referring_to_nodes(config_file):
        code = show_locations(
            client, list(map(os.fsencode, files)), limit=limit, bundle=bundle, as_json=as_json
        )
    raise typer.Exit(code)


@app.command()
def hosts(
    files: Files,
    limit: LimitOption = None,
    bundle: BundleOption = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Print NODE BYTES: how much of the FILEs each node holds.

    The node with the most bytes comes first, so that a scheduler can place a job near its files.
    Each copy is checked first, and does not count if it is missing, modified or outdated.

    Exit code 1: a FILE, or a file below it, is missing or unreadable, or the tracker is
    unreachable. The known nodes are still printed.
    """

    client = BaseClient(socket, config_file)
    with referring_to_nodes(config_file):
        code = show_hosts(
            client, list(map(os.fsencode, files)), limit=limit, bundle=bundle, as_json=as_json
        )
    raise typer.Exit(code)


@app.command("path")
def path_command(
    files: Files,
    bundle: BundleOption = None,
    nul: NullOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Print the path that the copy of FILE has or would have.

    Copies nothing. For a directory it prints one path. For a *.bundle file, which lists paths, it
    prints one for each listed file. Without a daemon, the path is derived from the settings.

    Exit code 1: a FILE is missing or unreadable; the other paths are still printed.
    """

    raise typer.Exit(
        show_paths(
            BaseClient(socket, config_file),
            list(map(os.fsencode, files)),
            bundle=bundle,
            end=b"\0" if nul else b"\n",
            config_file=config_file,
        )
    )


def show_locations(
    client: BaseClient,
    paths: Sequence[bytes],
    *,
    limit: int | None,
    bundle: bool | None,
    as_json: bool,
) -> int:
    """Print all replicas and return the exit code."""
    errors = _Errors()
    with printing(), ExitStack() as stack:
        array = stack.enter_context(JsonArray()) if as_json else None
        for file in errors.files(locate(client.connections, paths, limit, report, bundle)):
            if array is not None:
                array.add(_fields(file))
                continue
            for replica in file.replicas:
                print_line(f"{replica.node}:{shown_path(replica.path)}:{replica.size_bytes}")
    return errors.code


def show_hosts(
    client: BaseClient,
    paths: Sequence[bytes],
    *,
    limit: int | None,
    bundle: bool | None,
    as_json: bool,
) -> int:
    """Print the nodes, ranked by their cached bytes, and return the exit code."""
    errors = _Errors()
    nodes = rank_hosts(errors.files(locate(client.connections, paths, None, report, bundle)))
    with printing(), ExitStack() as stack:
        array = stack.enter_context(JsonArray()) if as_json else None
        for each in nodes[:limit]:
            if array is not None:
                array.add(json_output.Host(node=each.node, size_bytes=each.size_bytes))
            else:
                print_line(f"{each.node} {each.size_bytes}")
    return errors.code


def show_paths(
    client: BaseClient,
    paths: Iterable[bytes],
    *,
    bundle: bool | None,
    end: bytes,
    config_file: Path | None,
) -> int:
    """Print the local path of each copy and return the exit code."""

    def with_copy(member: Member) -> tuple[Member, bytes | str]:
        """A member, and the path of its copy or else the text of an error."""
        if member.fault:
            return member, member.fault
        try:
            return member, local_path(client.connections, member.path, config_file)
        except (SourceUnreadable, DaemonRefused, DirectoryUnusable) as error:
            return member, str(error)

    errors = _Errors()
    members = chain.from_iterable(members_by_path(paths, bundle))
    with printing():
        for member, copy in looking_ahead(with_copy, members):
            if isinstance(copy, bytes):
                sys.stdout.buffer.write(copy + end)
            else:
                errors.fail(copy, member.path)
        sys.stdout.buffer.flush()
    return errors.code


class _Errors(ExitStatus):
    """Reports unreadable files and incomplete replica lists."""

    def __init__(self) -> None:
        super().__init__()
        self._reasons: set[str] = set()

    def files(self, files: Iterable[FileLocations]) -> Iterator[FileLocations]:
        """Yield the readable files, reporting any errors."""
        for file in files:
            if not file.readable:
                self.fail(file.reason, file.path)
                continue
            if file.reason and file.reason not in self._reasons:  # one line, not one per file
                self._reasons.add(file.reason)
                self.fail(f"other nodes may hold replicas, too: {file.reason}")
            if file.more:
                nodes = "1 more node is" if file.more == 1 else f"{file.more} more nodes are"
                report(f"{os.fsdecode(file.path)!r}: {nodes} reported to hold it")
            yield file


def _fields(file: FileLocations) -> json_output.LocatedFile:
    """Return the JSON object for a file."""
    return {
        **path_fields(file.path),
        "size_bytes": file.size_bytes,
        "more": file.more,
        "reason": file.reason,
        "replicas": [
            {"node": each.node, **path_fields(each.path), "linked": each.linked}
            for each in file.replicas
        ],
    }
