"""``swarmcache env``."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.api import Client
from swarmcache.commands.get import directory_options, print_answers
from swarmcache.commands.options import (
    ConfigOption,
    MaxStaleOption,
    ProgressOption,
    SocketOption,
    timeout_option,
    usage_errors,
)

app = typer.Typer()


@app.command()
def env(
    directory: Annotated[str, typer.Argument(metavar="DIR", show_default=False)],
    strict: Annotated[
        bool, typer.Option("--strict", help="Exit with 3 if DIR was not cached.")
    ] = False,
    timeout: Annotated[
        float | None,
        timeout_option("Print the original path after this long."),
    ] = None,
    max_stale: MaxStaleOption = None,
    progress: ProgressOption = True,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Cache a venv, uv or conda environment and print a path from which it runs.

    Use the path in place of DIR, for example in source "$(swarmcache env DIR)/bin/activate" or
    conda activate "$(swarmcache env DIR)". If DIR cannot be cached or relocated, its real path is
    printed instead and the reason goes to stderr.

    Exit code 0: the printed path is usable. 1: DIR is missing or unreadable. 2: usage error. 3:
    with --strict, DIR was not cached.
    """
    with usage_errors():
        options = directory_options(max_stale, None)
    max_stale_s = options.max_stale_s if options else None
    client = Client(socket, config_file)
    raise typer.Exit(
        print_answers(
            lambda on_progress: [
                client.env(directory, timeout, on_progress, max_stale_s=max_stale_s)
            ],
            strict=strict,
            progress=progress,
        )
    )
