"""The options of ``swarmcache get`` for typer. Add each new one to ``fast_parser.GET`` too."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.engine.commands.get.main import prepare_get
from swarmcache.engine.commands.options import (
    BundleOption,
    ConfigOption,
    ExtractLimitOption,
    MaxStaleOption,
    NullOption,
    ProgressOption,
    SocketOption,
    WritableOption,
    execute,
    timeout_option,
)

app = typer.Typer()

ExtractOption = Annotated[
    bool,
    typer.Option(
        "--extract",
        help="Each FILE is a tar or zip archive: unpack it in the cache and print the"
        " directory. If that fails, print nothing for it and exit with 1. With"
        " --writable, the archive is unpacked into a new directory each time. For an"
        ' archive of a Python environment, use "swarmcache env" instead.',
    ),
]


@app.command()
def get(
    files: Annotated[list[str], typer.Argument(metavar="FILE...", show_default=False)],
    strict: Annotated[
        bool, typer.Option("--strict", help="Exit with 3 if a FILE was not cached.")
    ] = False,
    timeout: Annotated[
        float | None,
        timeout_option(
            "Time limit for all FILEs together. When it expires, the original paths of the"
            " unfinished FILEs are printed. An s3:// URL has none, so it fails. Downloads of"
            " files continue in the background.",
        ),
    ] = None,
    progress: ProgressOption = True,
    nul: NullOption = False,
    bundle: BundleOption = None,
    all_or_nothing: Annotated[
        bool,
        typer.Option(
            "--all-or-nothing",
            help="If any file that a bundle lists cannot be cached, cache none of them and print"
            " the path of the original bundle.",
        ),
    ] = False,
    max_stale: MaxStaleOption = None,
    writable: WritableOption = None,
    extract: ExtractOption = False,
    extract_limit: ExtractLimitOption = None,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Cache each FILE and print one usable path per FILE, in order.

    The path is that of a verified copy on this node's disk. If FILE cannot be cached, its original
    path is printed instead and the reason goes to stderr.

    FILE may be a directory, which is cached with all files below it, or a Hugging Face model as
    hf://ORG/NAME. It may also be a bundle: a *.bundle file with one path per line. The listed files
    are then cached, and the printed path is that of a new list with the paths to use, in the same
    order.

    s3://BUCKET/KEY names an object, or else the prefix KEY/ as a directory. It has no original path
    to print in place of a copy.

    Exit code 0: every printed path is usable. 1: a FILE is missing or unreadable, or a URL is not
    cached; the other paths are still printed. 2: usage error. 3: with --strict, a FILE was not
    cached.
    """
    execute(prepare_get, locals())
