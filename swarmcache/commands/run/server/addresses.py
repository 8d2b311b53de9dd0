"""Chooses the IP address at which the other nodes of a swarm reach this one."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
from contextlib import suppress

from swarmcache.base.units import HostPort
from swarmcache.errors import LocalError
from swarmcache.runtime.lifecycle import bind

_SIOCGIFADDR = 0x8915


def own_address(interface: str | None) -> str:
    """The address of ``interface``, or else that of the host name. Raises LocalError."""
    interfaces = [name for _, name in socket.if_nameindex()]
    if interface is not None:
        if interface in interfaces and (address := _address_of(interface)):
            return address
        usable = ", ".join(filter(_address_of, interfaces))
        raise LocalError(
            f"--interface {interface} has no IP address", remedy=f"use one of {usable}"
        )
    candidates: list[str | None] = []
    with suppress(OSError):
        found = socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM)
        candidates += [str(each[4][0]) for each in sorted(found, key=lambda each: each[0])]
    # Many systems map their host name to 127.0.1.1.
    candidates += map(_address_of, interfaces)
    for address in filter(None, candidates):
        parsed = ipaddress.ip_address(address)
        if not parsed.is_loopback and not parsed.is_link_local:
            with suppress(OSError), bind(HostPort(address, 0)):
                return address
    raise LocalError("found no address for other nodes to connect to", remedy="use --interface")


def _address_of(interface: str) -> str | None:
    """An interface's IPv4 address, or else a global IPv6 address."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        request = struct.pack("40s", os.fsencode(interface))  # struct ifreq: netdevice(7)
        return socket.inet_ntoa(fcntl.ioctl(sock, _SIOCGIFADDR, request)[20:24])
    with suppress(OSError), open("/proc/net/if_inet6") as lines:
        for address, _, _, scope, _, name in map(str.split, lines):
            if name == interface and scope == "00":
                return str(ipaddress.IPv6Address(int(address, 16)))
    return None
