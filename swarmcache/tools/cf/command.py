"""Registers ``cf`` and ``install-cf`` with typer. ``cli.main`` normally runs ``cf`` directly."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from swarmcache.tools.cf.main import run_cf

app = typer.Typer()


@app.command(
    context_settings={"ignore_unknown_options": True, "help_option_names": []},
    add_help_option=False,
)
def cf(
    words: Annotated[list[str] | None, typer.Argument(metavar="...", show_default=False)] = None,
) -> None:
    """Emulate CacheManager's client. See: swarmcache cf --help."""
    raise typer.Exit(run_cf(words or []))


@app.command("install-cf")
def install_cf(
    prefix: Annotated[
        Path, typer.Option("--prefix", help="Where to install. Most callers expect /usr/local.")
    ],
) -> None:
    """Install cf for existing CacheManager callers.

    cf is the client command of RWTH Aachen's CacheManager. This installs a replacement that uses
    swarmcache: the command PREFIX/bin/cf, and the directory PREFIX/cache-manager for programs that
    import the client as a Python package. Files that swarmcache did not write are never replaced.
    Run it again after moving swarmcache to another Python.
    """
    from swarmcache.engine.terminal.output import printing
    from swarmcache.tools.cf.install import install

    installed = install(prefix)
    with printing():
        for path in installed:
            print(path)
