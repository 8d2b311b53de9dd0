"""The options of ``swarmcache demo``."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.engine.terminal.output import printing

app = typer.Typer()


@app.command()
def demo(
    size: Annotated[str, typer.Option(help="Size of the file, such as 64MiB.")] = "256MiB",
    stay: Annotated[
        bool, typer.Option("--stay", help="Keep fetching new files, slowly, until Ctrl-C.")
    ] = False,
) -> None:
    """Run a swarm of four nodes on this host, then clean up.

    Starts a tracker and four daemons, and fetches one file on all four nodes. Prints the address of
    the tracker's web dashboard. Give --stay to keep the demo running while you watch it.
    """
    from swarmcache.tools.demo.run import run_demo
    from swarmcache.values.quantities import parse_size

    try:
        size_bytes = parse_size(size)
    except ValueError as error:
        raise typer.BadParameter(f"expected {error}", param_hint="--size") from error
    with printing():
        code = run_demo(size_bytes, stay=stay)
    raise typer.Exit(code)
