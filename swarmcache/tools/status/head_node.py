"""Lets ``status``, ``replicas`` and ``forget`` work on a head that runs no daemon."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from swarmcache.engine.client.local_socket import standing_sockets
from swarmcache.engine.config import load
from swarmcache.engine.net.this_host import is_this_host
from swarmcache.engine.wire.status import Cluster
from swarmcache.errors import ConfigError, DaemonUnavailable, ReasonCode, RemoteError
from swarmcache.system.service.start_up import without_certificates
from swarmcache.tools.status.node_queries import Ask
from swarmcache.values.locations import private_secret_dir


def ask_tracker_instead(
    no_daemon: DaemonUnavailable, socket: Path | None, config_file: Path | None
) -> tuple[Ask, Cluster]:
    """Return the way to ask the nodes, and the tracker's status. Raises DaemonUnavailable.

    Access to the cluster's secret replaces the daemon's check of the user.

    Scripts use the exit code of ``status`` to check a daemon. So the error stands wherever a daemon
    is expected: on other hosts, if its socket was named, and if it has left its socket behind.
    """
    if socket or os.environ.get("SWARMCACHE_SOCKET"):
        raise no_daemon
    try:
        config = load({}, os.environ, config_file)
    except ConfigError as error:
        if no_daemon.reason_code != ReasonCode.NO_DAEMON:  # it has a cause of its own
            raise no_daemon from None
        raise DaemonUnavailable(
            f"{no_daemon.problem}, and the settings are unusable: {error.problem}",
            remedy=error.remedy,
        ) from error

    sockets = standing_sockets(None, os.fsencode(config_file) if config_file else None)
    if any(map(os.path.lexists, sockets)) or not is_this_host(config.cluster.tracker):
        raise no_daemon
    if config.cluster.secret_file is None and not os.path.isdir(private_secret_dir(os.geteuid())):
        raise no_daemon  # this user has never started a tracker here

    with without_certificates():  # only a head pays for the import of aiohttp
        from swarmcache.engine.net.direct import ask_nodes, tracker_status

    try:
        return partial(ask_nodes, config), tracker_status(config)
    except ConfigError as error:
        raise DaemonUnavailable(
            f"{no_daemon.problem}, and asking the tracker needs the cluster's secret:"
            f" {error.problem}",
            remedy=error.remedy or "run this as root or the secret's owner, or on a node",
        ) from error
    except RemoteError as error:
        raise DaemonUnavailable(
            f"{no_daemon.problem}, and asking the tracker failed: {error}"
        ) from error
