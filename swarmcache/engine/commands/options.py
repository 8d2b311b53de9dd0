"""What the typer commands share: options, arguments and the form of their usage line."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand

from swarmcache.engine.client.files.source import is_bucket_url, real_path_of
from swarmcache.engine.client.names import is_too_long
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.commands.fast_parser import parse_timeout
from swarmcache.errors import SourceUnreadable
from swarmcache.system.console import BadOption
from swarmcache.system.linux import PATH_MAX

ConfigOption = Annotated[Path | None, typer.Option("--config", help="The configuration file.")]
SocketOption = Annotated[Path | None, typer.Option("--socket", help="The daemon's Unix socket.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
NullOption = Annotated[
    bool, typer.Option("-0", "--null", help="End each path with NUL instead of a newline.")
]
ProgressOption = Annotated[
    bool,
    typer.Option(
        "--progress/--no-progress",
        help="Show progress on stderr: a bar on a terminal, and otherwise a line every 30 s.",
    ),
]
BundleOption = Annotated[
    bool | None,
    typer.Option(
        "--bundle/--no-bundle",
        show_default=False,
        help="Whether FILE is a bundle: a text file that lists the files to act on, one path"
        " per line. By default, only files named *.bundle are.",
    ),
]
MaxStaleOption = Annotated[
    str | None,
    typer.Option(
        "--max-stale",
        metavar="DURATION",
        help="Reuse a scan of a directory that is up to this old, such as 10m, instead of"
        " scanning it again. Changes since that scan may be missed.",
    ),
]
ExtractLimitOption = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE",
        help="Refuse an archive that unpacks to more than this size, such as 500GiB. Default:"
        " 200 times the archive's size, and at least 1GiB.",
    ),
]
WritableOption = Annotated[
    list[str] | None,
    typer.Option(
        "--writable",
        metavar="GLOB",
        show_default=False,
        help="In the copy of a directory, make the matching files writable for you. Writes do"
        " not reach the originals. May be repeated.",
    ),
]


def timeout_option(help_text: str, min_s: float = 0, panel: str | None = None) -> Any:
    """An option for a time limit: seconds, a duration such as 30s, or "never"."""

    def parse(value: object) -> float:
        try:
            timeout_s = parse_timeout(str(value))
        except ValueError as error:
            raise typer.BadParameter(f"expected {error}") from error
        if timeout_s < min_s:
            raise typer.BadParameter(f"expected at least {min_s:g} s")
        return timeout_s

    return typer.Option(parser=parse, metavar="DURATION", help=help_text, rich_help_panel=panel)


def execute(prepare: Callable[..., Callable[[], int]], parameters: dict[str, Any]) -> NoReturn:
    """Run a command as the fast parser does. ``prepare`` has the typer command's parameters."""
    try:
        raise typer.Exit(prepare(**parameters)())
    except BadOption as error:
        raise typer.BadParameter(str(error), param_hint=error.option) from error


def real_paths(names: list[str] | None) -> list[bytes]:
    """Resolve PATH arguments to the absolute real paths that the daemon uses."""
    paths = side_by_side(_source_path_of, map(os.fsencode, names or []))
    if not all(names or []):
        raise typer.BadParameter("is empty", param_hint="PATH")
    if any(map(is_too_long, paths)):
        raise typer.BadParameter(f"has more than {PATH_MAX - 1} bytes", param_hint="PATH")
    return paths


def _source_path_of(name: bytes) -> bytes:
    """The real path of a name, or the path under which the copy of a URL is known."""
    if not is_bucket_url(name):
        return real_path_of(name)
    from swarmcache.inputs.buckets.urls import BucketUrl

    try:
        return BucketUrl(name).source_path
    except SourceUnreadable as error:
        raise SourceUnreadable(f"{os.fsdecode(name)!r}: {error}") from error


class PlainUsage(TyperCommand):
    """A command whose usage line has each argument's ``metavar``, in brackets if it is optional.

    Some versions of typer add braces, and dots that the ``metavar`` has already. Some also put the
    Python type, such as ``<list[str]>``, into the list of arguments.
    """

    # The type of the context is click's or typer's private one, depending on its version.
    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        pieces = ["[OPTIONS]"]
        for parameter in self.params:
            if parameter.param_type_name == "argument":
                name = str(parameter.metavar)
                pieces.append(name if parameter.required else f"[{name}]")
        return pieces

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for parameter in self.get_params(ctx):
            row = parameter.get_help_record(ctx)
            if row is None:
                continue
            if parameter.param_type_name == "argument":
                sections["Arguments"].append((str(parameter.metavar), row[1]))
            else:
                sections["Options"].append(row)

        for title, rows in sections.items():
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)
