"""The options of ``daemon`` and ``tracker`` for typer. Add new ones to ``fast_parser`` too."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from swarmcache.engine.commands.options import ConfigOption, SocketOption
from swarmcache.tools.servers.main import prepare_daemon, prepare_tracker

app = typer.Typer()


class LogLevel(StrEnum):
    """The verbosity of a server's log on stderr."""

    debug = "debug"
    info = "info"
    warning = "warning"
    error = "error"


TrackerOption = Annotated[
    str | None, typer.Option("--tracker", metavar="HOST:PORT", help="The tracker's address.")
]
ListenOption = Annotated[
    str | None,
    typer.Option(
        "--listen", metavar="HOST:PORT", help="The address to bind. Port 0: any free port."
    ),
]
SecretOption = Annotated[
    Path | None, typer.Option("--secret-file", help="The file with the cluster's secret.")
]
LogLevelOption = Annotated[LogLevel, typer.Option(help="The verbosity of the log on stderr.")]


@app.command()
def daemon(
    listen: ListenOption = None,
    advertise: Annotated[
        str | None,
        typer.Option("--advertise", metavar="HOST:PORT", help="The address that peers connect to."),
    ] = None,
    tracker: TrackerOption = None,
    cache_dir: Annotated[
        list[Path] | None,
        # Without a parser, typer would stat the path and block on a hung disk.
        typer.Option("--cache-dir", help="A cache directory. May be repeated.", parser=Path),
    ] = None,
    socket: SocketOption = None,
    secret_file: SecretOption = None,
    config_file: ConfigOption = None,
    log_level: LogLevelOption = LogLevel.info,
) -> None:
    """Run the node daemon in the foreground, until SIGTERM."""
    prepare_daemon(
        listen=listen,
        advertise=advertise,
        tracker=tracker,
        cache_dir=cache_dir,
        socket=socket,
        secret_file=secret_file,
        config_file=config_file,
        log_level=log_level,
    )()


@app.command()
def tracker(
    listen: ListenOption = None,
    state_dir: Annotated[
        Path | None,
        typer.Option(
            "--state-dir",
            help="The directory in which the tracker records the slots that it has granted, so"
            " that it knows them after a restart.",
        ),
    ] = None,
    secret_file: SecretOption = None,
    config_file: ConfigOption = None,
    log_level: LogLevelOption = LogLevel.info,
) -> None:
    """Run the tracker in the foreground, until SIGTERM."""
    prepare_tracker(
        listen=listen,
        state_dir=state_dir,
        secret_file=secret_file,
        config_file=config_file,
        log_level=log_level,
    )()
