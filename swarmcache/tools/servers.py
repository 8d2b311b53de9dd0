"""``swarmcache daemon`` and ``swarmcache tracker``: load the settings and run a server."""

from __future__ import annotations

import logging
import os
import sys
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from swarmcache.engine.commands.options import ConfigOption, SocketOption
from swarmcache.errors import LocalError
from swarmcache.system.service.start_up import lasting_imports

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from swarmcache.engine.config.loading import Loaded


log = logging.getLogger(__name__)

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
    from swarmcache.engine.daemon.local.listener import passed_socket

    options = {
        "daemon.listen": listen,
        "daemon.advertise": advertise,
        "daemon.socket": socket,
        "cluster.tracker": tracker,
        "cluster.secret_file": secret_file,
        "cache.dir": cache_dir or None,
    }
    with passed_socket() as passed:
        _start_log(log_level)
        settings = _settings(config_file, options)
        with lasting_imports():
            from swarmcache.engine.config.listing import describe
            from swarmcache.peer import run_daemon

        _serve(run_daemon(settings.config, passed, describe(settings, os.environ)))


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
    _start_log(log_level)
    settings = _settings(
        config_file,
        {
            "tracker.listen": listen,
            "tracker.state_dir": state_dir,
            "cluster.secret_file": secret_file,
        },
    )
    with lasting_imports():
        from swarmcache.tracker import run_tracker

    _serve(run_tracker(settings.config))


def _settings(config_file: Path | None, options: dict[str, Any]) -> Loaded:
    """Load the settings and log how ambiguous values were read. Raises ConfigError."""
    from swarmcache.engine.config.loading import load_with_origins

    loaded = load_with_origins(options, os.environ, config_file)
    for warning in loaded.warnings:
        log.warning("%s", warning)
    return loaded


def _serve(server: Coroutine[Any, Any, None]) -> None:
    """Run a server until it stops. Raises LocalError if it cannot bind its address."""
    import asyncio

    import uvloop

    try:
        # uvloop uses less CPU time than asyncio's loop.
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(server)
    except OSError as error:  # the address is in use or not local
        raise LocalError(f"cannot serve: {error.strerror or error}") from error


def _start_log(level: LogLevel) -> None:
    from swarmcache.system.service.logs import ServerLog, formatter_for

    handler = ServerLog(sys.stderr)
    handler.setFormatter(formatter_for(sys.stderr))
    logging.basicConfig(handlers=[handler], level=level.upper())
