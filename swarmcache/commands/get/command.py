"""The options of ``swarmcache get`` for typer. Add each new one to ``fast_parser.GET`` too."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.commands.get.main import prepare_get
from swarmcache.commands.options import (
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
        help="Each FILE is a tar or zip archive: unpack it in the cache and print the directory."
        " If that fails, print nothing for it and exit with 1. With --writable, each call gets a"
        " new directory. For a packed environment, see env.",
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
            "Time limit for all FILEs together. Then the original paths are printed, and the"
            " downloads continue in the background.",
        ),
    ] = None,
    progress: ProgressOption = True,
    nul: NullOption = False,
    bundle: BundleOption = None,
    all_or_nothing: Annotated[
        bool,
        typer.Option(
            "--all-or-nothing",
            help="Cache all files of a bundle, or cache none and print the bundle's own path.",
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
    path is printed instead and the reason goes to stderr. A directory is cached with all files
    below it, and its copy is a directory. A bundle is a file with one path per line; its result is
    a file with the paths to use, in the same order. hf://ORG/NAME names a Hugging Face model.

    Exit code 0: every printed path is usable. 1: a FILE is missing or unreadable; the other paths
    are still printed. 2: usage error. 3: with --strict, a FILE was not cached.
    """
    execute(prepare_get, locals())
