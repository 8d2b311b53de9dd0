"""Finds the network interfaces of this machine, with their addresses and speeds."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from swarmcache.engine.logic.networks import Interface, ranked
from swarmcache.engine.net.lifecycle import bind
from swarmcache.errors import LocalError
from swarmcache.values.units import HostPort

_SIOCGIFFLAGS, _SIOCGIFADDR, _IFF_UP = 0x8913, 0x8915, 0x1
_SYSFS = Path("/sys/class/net")


def named(name: str) -> Interface:
    """The interface of ``--interface``. Raises LocalError."""
    if name in _names() and (address := _address_of(name)):
        return Interface(name, address)
    usable = ", ".join(filter(_address_of, _names()))
    raise LocalError(f"--interface {name} has no IP address", remedy=f"use one of {usable}")


def running() -> list[Interface]:
    """The interfaces that have a link, and an address that other machines may reach."""
    found = []
    with suppress(OSError):
        for name in filter(str.isascii, _names()):
            if _has_link(name) and (address := _address_of(name)) and _is_external(address):
                found.append(Interface(name, address, _speed_mbit(_SYSFS / name)))
    return found


def of_host_name(interfaces: Sequence[Interface]) -> Interface:
    """The interface with the host name's address, or else the first that others may reach.

    Raises LocalError.
    """
    # Many systems map their host name to 127.0.1.1.
    for address in [*_resolved(socket.gethostname()), *filter(None, map(_address_of, _names()))]:
        if _is_external(address):
            # Binding succeeds only for an address of this machine.
            with suppress(OSError), bind(HostPort(address, 0)):
                secondary = Interface(address, address)
                return next((each for each in interfaces if each.address == address), secondary)
    raise LocalError("found no address for other nodes to connect to", remedy="use --interface")


def advice_on_advertised(host: str) -> str:
    """A hint if an interface is faster than the one with this name or address; else empty."""
    if len(interfaces := running()) < 2:
        return ""
    addresses = _resolved(host)
    own = next((each for each in interfaces if each.address in addresses), None)
    if own is None or (best := ranked(own, interfaces)[0]) == own:
        return ""
    return (
        f"{best.name} ({best.address}) looks faster than {own.name}, which the daemon advertises:"
        " if it connects all nodes, give setup their names on it, as in --advertise %H-ib"
    )


def _names() -> list[str]:
    return [name for _, name in socket.if_nameindex()]


def _resolved(host: str) -> list[str]:
    """The addresses of a host, IPv4 first; none if the lookup fails."""
    with suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        return [str(each[4][0]) for each in sorted(found, key=lambda each: each[0])]
    return []


def _is_external(address: str) -> bool:
    parsed = ipaddress.ip_address(address)
    return not (parsed.is_loopback or parsed.is_link_local)


def _speed_mbit(entry: Path) -> int | None:
    """The speed of the interface with this sysfs entry: None if unknown, 0 without hardware.

    A bond, VLAN or bridge counts as the hardware below it, since a veth claims 10 Gbit/s.
    """
    with suppress(OSError, ValueError):
        names = os.listdir(entry)
        if "device" in names:
            return max(0, int((entry / "speed").read_text())) or None
        below = [_speed_mbit(entry / name) for name in names if name.startswith("lower_")]
        return sum(filter(None, below)) or (None if None in below else 0)
    return None


def _has_link(interface: str) -> bool:
    """Whether an interface has a carrier or, if sysfs does not say, is up.

    IFF_RUNNING would lag a second behind a new link, such as a container's.
    """
    with suppress(OSError):
        return (_SYSFS / interface / "carrier").read_text() == "1\n"
    with suppress(OSError):
        return bool(struct.unpack_from("H", _ask(interface, _SIOCGIFFLAGS), 16)[0] & _IFF_UP)
    return False


def _ask(interface: str, request: int) -> bytes:
    """Make an ioctl on an interface, and return its struct ifreq: netdevice(7). Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        return fcntl.ioctl(sock, request, struct.pack("40s", os.fsencode(interface)))


def _address_of(interface: str) -> str | None:
    """An interface's IPv4 address, or else a global IPv6 address."""
    with suppress(OSError):
        return socket.inet_ntoa(_ask(interface, _SIOCGIFADDR)[20:24])
    with suppress(OSError), open("/proc/net/if_inet6") as lines:
        for address, _, _, scope, _, name in map(str.split, lines):
            if name == interface and scope == "00":
                return str(ipaddress.IPv6Address(int(address, 16)))
    return None
