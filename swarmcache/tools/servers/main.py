"""Loads the settings and runs a server: the daemon or the tracker.

The fast parser calls this, so that typer and its libraries stay out of a server's memory.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from swarmcache.engine.config.loading import Loaded, load_with_origins
from swarmcache.errors import LocalError
from swarmcache.system.service.logs import ServerLog, formatter_for
from swarmcache.system.service.start_up import lasting_imports

log = logging.getLogger(__name__)


def prepare_daemon(
    *,
    listen: str | None = None,
    advertise: str | None = None,
    tracker: str | None = None,
    cache_dir: list[Path] | None = None,
    socket: str | Path | None = None,
    secret_file: str | Path | None = None,
    config_file: str | Path | None = None,
    log_level: str = "info",
) -> Callable[[], int]:
    """Return the function that runs the daemon."""
    options = {
        "daemon.listen": listen,
        "daemon.advertise": advertise,
        "daemon.socket": _path(socket),
        "cluster.tracker": tracker,
        "cluster.secret_file": _path(secret_file),
        "cache.dir": cache_dir or None,
    }
    return partial(_run_daemon, options, _path(config_file), log_level)


def prepare_tracker(
    *,
    listen: str | None = None,
    state_dir: str | Path | None = None,
    secret_file: str | Path | None = None,
    config_file: str | Path | None = None,
    log_level: str = "info",
) -> Callable[[], int]:
    """Return the function that runs the tracker."""
    options = {
        "tracker.listen": listen,
        "tracker.state_dir": _path(state_dir),
        "cluster.secret_file": _path(secret_file),
    }
    return partial(_run_tracker, options, _path(config_file), log_level)


def _path(given: str | Path | None) -> Path | None:
    return None if given is None else Path(given)


def _run_daemon(options: dict[str, Any], config_file: Path | None, log_level: str) -> int:
    from swarmcache.engine.daemon.local.listener import passed_socket

    with passed_socket() as passed:
        _start_log(log_level)
        settings = _settings(config_file, options)
        with lasting_imports():
            from swarmcache.engine.config.listing import describe
            from swarmcache.peer import run_daemon

        _serve(run_daemon(settings.config, passed, describe(settings, os.environ)))
    return 0


def _run_tracker(options: dict[str, Any], config_file: Path | None, log_level: str) -> int:
    _start_log(log_level)
    settings = _settings(config_file, options)
    with lasting_imports():
        from swarmcache.tracker import run_tracker

    _serve(run_tracker(settings.config))
    return 0


def _settings(config_file: Path | None, options: dict[str, Any]) -> Loaded:
    """Load the settings and log how ambiguous values were read. Raises ConfigError."""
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


def _start_log(level: str) -> None:
    handler = ServerLog(sys.stderr)
    handler.setFormatter(formatter_for(sys.stderr))
    logging.basicConfig(handlers=[handler], level=level.upper())
