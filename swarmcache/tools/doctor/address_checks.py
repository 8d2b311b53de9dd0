"""Checks that the address that a node advertises resolves, and leads to that node."""

from __future__ import annotations

import asyncio
import socket

from swarmcache.engine.config import Config
from swarmcache.engine.net.direct import direct_rpc, is_this_host
from swarmcache.engine.net.interfaces import advice_on_advertised
from swarmcache.engine.net.link import node_behind
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.engine.wire.status import Node
from swarmcache.errors import ConfigError, RemoteError
from swarmcache.tools.doctor.cluster_checks import connect_error
from swarmcache.tools.doctor.findings import Finding, Found, Note, name_list
from swarmcache.values.units import HostPort

RENAME = (
    "correct DNS or /etc/hosts, or advertise another name (daemon.advertise, or --advertise in"
    " the daemon's unit)"
)


def check_advertised(config: Config, node: Node | None) -> Found:
    """Check a running daemon's address or, if ``node`` is None, the configured one."""
    address = config.daemon.advertise
    if node is not None:
        address = HostPort.parse(node["address"]) if node.get("address") else None
    if address is None:
        return
    try:
        hosts = _resolve(address)
    except OSError as error:
        what = f"the advertised name does not resolve: {error.strerror}"
        yield Finding(what, str(address), RENAME)
        return

    where = str(address) if hosts == {address.host} else f"{address} ({name_list(hosts)})"
    if advice := advice_on_advertised(address.host):
        yield Note(advice, where)
    if not is_this_host(address):
        yield from _check_foreign(config, address, where, node)
    elif not address.is_loopback and all(HostPort(host, 0).is_loopback for host in hosts):
        # Debian maps the host name to 127.0.1.1, which says nothing about the other nodes' DNS.
        what = "the advertised name resolves to a loopback address here"
        if config.daemon.listen.host == address.host:
            remedy = "correct /etc/hosts, or set daemon.listen to 0.0.0.0:PORT"
            yield Finding(f"{what}, so the daemon listens only on that", where, remedy)
        else:
            yield Note(f"{what}; doctor on another node shows whether it works there", where)
    elif node is not None and (why := connect_error(address)):
        yield Finding(
            f"the daemon cannot be reached at its advertised address: {why}",
            where,
            "make daemon.listen include that address and port; 0.0.0.0 stands for all addresses",
        )


def _resolve(address: HostPort) -> set[str]:
    """The IP addresses of a host. Raises OSError."""
    found = socket.getaddrinfo(address.host, 0, type=socket.SOCK_STREAM)
    return {str(each[4][0]) for each in found}


def _check_foreign(config: Config, address: HostPort, where: str, node: Node | None) -> Found:
    """Check an advertised address that is not one of this machine's.

    Port forwarding may lead such an address to this node, so ask who answers there.
    """
    what = "the advertised address is not an address of this machine"
    if node is None:
        yield Note(f"{what}; it works only if it is forwarded here", where)
        return
    try:
        other = asyncio.run(_node_at(config, address))
    except ConfigError:  # this user cannot read the secret
        yield Note(f"{what}; run this as root to check that it is forwarded here", where)
    except RemoteError as error:
        yield Finding(f"{what}, and does not lead here: {error}", where, RENAME)
    else:
        if (other.name, other.node) != (node["name"], node["address"]):
            yield Finding(f"{what}, and leads to {name_list([other.name])}", where, RENAME)


async def _node_at(config: Config, address: HostPort) -> NodeAddress:
    """The authenticated node at an address. Raises ConfigError, RemoteError."""
    async with direct_rpc(config) as rpc:
        link = await rpc.connect(str(address), "admin")
        await link.wait_closed()
        return await node_behind(link)
