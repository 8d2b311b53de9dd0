"""The options of ``swarmcache env`` for typer. Add each new one to ``fast_parser.ENV`` too."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.engine.commands.options import (
    ConfigOption,
    MaxStaleOption,
    ProgressOption,
    SocketOption,
    execute,
    timeout_option,
)
from swarmcache.inputs.environments.main import prepare_env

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
    """Cache a Python environment and print a path from which it runs.

    DIR may be a venv, uv or conda environment. The paths inside it are rewritten to lead to the
    copy. Use the printed path in place of DIR, for example in source "$(swarmcache env
    DIR)/bin/activate" or conda activate "$(swarmcache env DIR)". If caching or rewriting fails, the
    original's real path is printed instead and the reason goes to stderr.

    DIR may also be an archive from conda-pack, venv-pack or tar. It is unpacked and its paths are
    rewritten, so it needs no conda-unpack. If that fails, no path is printed.

    Exit code 0: the printed path is usable. 1: DIR is missing or unreadable, or is an archive that
    failed. 2: usage error. 3: with --strict, DIR was not cached.
    """
    execute(prepare_env, locals())
