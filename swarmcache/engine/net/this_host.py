"""Finds out whether this host is the tracker's or a daemon's, without asking either."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from swarmcache.values.units import HostPort

if TYPE_CHECKING:
    from swarmcache.engine.config import Config


def is_this_host(address: HostPort) -> bool:
    """Whether a name resolves to an address of this host. Sends nothing to that address."""
    try:
        found = socket.getaddrinfo(address.host, 0, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return False
    for family, kind, _, _, where in found:
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(where)
            return True
    return False


def is_head(config: Config) -> bool:
    """Whether this machine is to run a tracker that serves other machines."""
    tracker = config.cluster.tracker
    return not (tracker.is_loopback and config.tracker.listen.is_loopback) and is_this_host(tracker)


def daemon_traces(config: Config) -> list[str]:
    """The files that show that a daemon has run on this machine."""
    used = [each for each in config.cache.dirs if os.path.lexists(each / ".swarmcache")]
    return [str(path) for path in (config.daemon.socket, *used) if os.path.lexists(path)]
