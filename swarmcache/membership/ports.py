"""Binds a daemon's control and gossip ports, and derives the address that it advertises."""

from __future__ import annotations

import errno
import logging
import socket

import msgspec

from swarmcache.engine.config import Config
from swarmcache.engine.net.lifecycle import bind, bind_datagrams
from swarmcache.engine.wire.auth import IDENTITY_MAX_BYTES
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.errors import ConfigError
from swarmcache.membership.logic.gossip.records import ADDRESS_BYTES_MAX
from swarmcache.values.units import HostPort

log = logging.getLogger(__name__)

BINDS_MAX = 16  # attempts to find an ephemeral port that is free for both TCP and UDP


def bind_ports(config: Config) -> tuple[socket.socket, socket.socket | None]:
    """The TCP listener and, if gossip is on, a UDP socket on the same port. Raises OSError."""
    for _ in range(BINDS_MAX):
        listener = bind(config.daemon.listen)
        if config.gossip.rate_max_bytes_per_s is None:
            return listener, None
        try:
            return listener, bind_datagrams(listener)
        except OSError:
            listener.close()
            if config.daemon.listen.port:
                raise
    raise OSError(errno.EADDRINUSE, "no port is free for TCP and UDP")


def node_address(config: Config, bound: HostPort, data_port: int) -> NodeAddress:
    """The address of a node whose control port is ``bound``. Raises ConfigError."""
    advertised = HostPort(config.advertised.host, config.advertised.port or bound.port)
    if bound.is_loopback and not advertised.is_loopback:
        log.warning(
            "this node advertises %s but listens on the loopback address %s, which other nodes"
            " cannot reach. Correct /etc/hosts, or set daemon.listen to 0.0.0.0:%d",
            advertised,
            bound.host,
            bound.port,
        )
    node = str(advertised)
    address = NodeAddress(node, data_port, socket.gethostname()[:64], config.daemon.rack)
    if len(msgspec.msgpack.encode(address)) > IDENTITY_MAX_BYTES:
        raise ConfigError(f"the advertised address {node} and daemon.rack are too long together")
    if config.gossip.rate_max_bytes_per_s is not None and len(node.encode()) > ADDRESS_BYTES_MAX:
        raise ConfigError(
            f'daemon.advertise = "{node}": expected at most {ADDRESS_BYTES_MAX} bytes, which is'
            ' what the gossip carries, or gossip.rate_max = "off"'
        )
    return address
