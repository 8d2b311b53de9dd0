"""The options of ``swarmcache doctor``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from swarmcache.engine.commands.options import ConfigOption, JsonOption, SocketOption
from swarmcache.engine.terminal.output import print_line, printing
from swarmcache.system.console import EXIT_FAILED

app = typer.Typer()


@app.command()
def doctor(
    directories: Annotated[
        list[Path] | None,
        typer.Argument(metavar="DIR...", show_default=False, help="Directories for --clean."),
    ] = None,
    clean: Annotated[
        bool,
        typer.Option(
            "--clean",
            help='Instead of the checks, remove the temporary files that killed "swarmcache cp"'
            " commands have left below DIR (default: the current directory).",
        ),
    ] = False,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Diagnose this installation and suggest fixes.

    Checks the settings, the secret, the daemon and the tracker. As root or the daemon's user, it
    also checks the cache directories. Without a daemon, it says whether "run" will work.

    It warns of each reason for which jobs got original paths in the last hour, with the nodes, and
    of this node's pins whose originals are gone.

    Exit code 0: no problems were found. 1: at least one was, such as a missing daemon. A warning
    does not count.
    """
    if clean:
        from swarmcache.tools.doctor.clean import clean as clean_up

        raise typer.Exit(EXIT_FAILED if clean_up(directories or [Path()]) else 0)
    if directories:
        raise typer.BadParameter("requires --clean", param_hint="DIR")
    from swarmcache.tools.doctor.checks import examine

    report = examine(socket, config_file)
    with printing():
        if as_json:
            print(json.dumps(report.as_dict(), sort_keys=True))
        else:
            for line in report.lines():
                print_line(line)
    raise typer.Exit(EXIT_FAILED if report.findings else 0)
