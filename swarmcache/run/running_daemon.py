"""What a node has already: a running daemon, and the means to meet ``--encrypt``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from swarmcache.engine.client.local_socket import Connection, connect, standing_sockets
from swarmcache.engine.wire.status import Encryption
from swarmcache.errors import ConfigError, DaemonUnavailable, LocalProtocolMismatch, SwarmcacheError
from swarmcache.values.locations import find_config_file

UNCOVERED = (
    "--encrypt does not cover the permanent daemon there, which commands use unless they have the"
    " SWARMCACHE_SOCKET of run"
)


def has_permanent_daemon() -> bool:
    """Whether the site's or the user's daemon listens. Clients prefer it to a job's."""
    try:
        paths = standing_sockets(None, None)
    except DaemonUnavailable:  # invalid settings, which the agents report
        return False
    for path in paths:
        try:
            Connection(path).close()
        except DaemonUnavailable:
            continue
        return True
    return False


def daemon_fault() -> DaemonUnavailable | None:
    """Why a client here finds no daemon that it can use: a permanent one, or that of ``start``."""
    try:
        connect(None, None).check_protocol()
    except DaemonUnavailable as error:
        return error
    return None


def protocol_mismatch() -> LocalProtocolMismatch | None:
    """The ``daemon_fault``, if it is that the daemon has another protocol number."""
    fault = daemon_fault()
    return fault if isinstance(fault, LocalProtocolMismatch) else None


def configured_encryption() -> Encryption | None:
    """The value of ``cluster.encryption``; None if nothing sets it.

    The settings are loaded only if there are any, since the job waits for the import.
    """
    has_file = find_config_file(os.environ, os.geteuid(), os.path.exists) is not None
    if not (has_file or any("ENCRYPTION" in name.upper() for name in os.environ)):
        return None
    from swarmcache.engine.config.loading import load_setting

    try:
        mode: Encryption | None = load_setting(("cluster", "encryption"), os.environ)
    except ConfigError:  # the agents report it
        return None
    return mode


def inability_to_encrypt() -> str:
    """Why the daemons of this installation could not encrypt; empty if they can."""
    try:
        from swarmcache.engine.wire.noise import check_library

        check_library()
    except ImportError as error:
        return f"{error}: pip install --upgrade cryptography"
    except ConfigError as error:
        return str(error)
    return ""


def refusal_to_encrypt() -> str:
    """Why a job that requires encryption must not use this node's daemon; empty if it may."""
    from swarmcache.engine.client.daemon_client import BaseClient

    try:
        with BaseClient() as client:
            return refusal(client.status())
    except SwarmcacheError as error:
        return f"cannot ask this node's daemon whether it encrypts: {error}"


def refusal(status: Mapping[str, Any]) -> str:
    """Why a daemon with this status does not meet ``--encrypt``; empty if it does.

    A tracker that is down is no reason: the daemon itself makes no plain connection.
    """
    cluster = status.get("cluster")
    if status["node"].get("encryption") != "require":
        who = "the daemon that is running on this node"
    elif cluster is not None and cluster.get("encryption") != "require":
        who = "the tracker of this node's daemon"
    else:
        return ""
    return (
        f"{who} does not require encryption: it needs cluster.encryption ="
        ' "require" or, if "start" has started it, that command needs --encrypt'
    )
