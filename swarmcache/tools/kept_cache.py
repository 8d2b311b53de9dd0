"""Lets ``ls``, ``rm`` and ``status`` turn to the cache of ``run --keep-cache`` outside a job."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.local_socket import standing_sockets
from swarmcache.errors import ConfigError, DaemonUnavailable, ReasonCode
from swarmcache.system.console import report
from swarmcache.system.service.start_up import without_certificates


def kept_cache_instead(
    no_daemon: DaemonUnavailable, socket: Path | None, config_file: Path | None
) -> Path | None:
    """The kept cache that stands in for a missing daemon, if there is one.

    There is none where a daemon is expected: with ``--socket``, or if it has left one behind.
    """
    from swarmcache.run.workspace.kept_cache import find_kept_cache

    if socket or no_daemon.reason_code != ReasonCode.NO_DAEMON:
        return None
    sockets = standing_sockets(None, os.fsencode(config_file) if config_file else None)
    if any(map(os.path.lexists, sockets)):
        return None

    named_file = {"SWARMCACHE_CONFIG": str(config_file)} if config_file else {}
    with suppress(ConfigError, ValueError):  # no job could have used such a setting either
        return find_kept_cache({**os.environ, **named_file})
    return None


@contextmanager
def client_of_cache(socket: Path | None, config_file: Path | None) -> Iterator[BaseClient]:
    """A client of this node's daemon, or else of the kept cache. Raises SwarmcacheError."""
    client, kept = BaseClient(socket, config_file), None
    try:
        client.connections.give_back(client.connections.connect())
    except DaemonUnavailable as error:
        if (kept := kept_cache_instead(error, socket, config_file)) is None:
            raise
    if kept is None:
        yield client
        return

    report(f"no daemon runs here; using the kept cache {kept}")
    with client_of_kept_cache(kept) as client:
        yield client


@contextmanager
def client_of_kept_cache(cache: Path) -> Iterator[BaseClient]:
    """A client of a daemon that serves a kept cache during the block. Raises SwarmcacheError."""
    with without_certificates():
        from swarmcache.run.server.inspection import serving_kept_cache

    with serving_kept_cache(cache) as socket, BaseClient(socket) as client:
        yield client
