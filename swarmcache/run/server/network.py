"""A server's part in the choice of the swarm's network; see ``engine/logic/networks.py``.

Each server *offers* to run the tracker, at one address per interface. In the *trial*, the other
nodes connect to all addresses of the chosen server, and the coordinator picks the best that all
reach. Its ``Join`` messages arrive on stdin.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress

import msgspec
from msgspec import Struct

from swarmcache.engine.config.loading import load_setting
from swarmcache.engine.logic.networks import Interface, ranked
from swarmcache.engine.net import interfaces
from swarmcache.engine.net.lifecycle import bind
from swarmcache.run.logic.protocol import NCCL_VARIABLE, Hello, Join, Probed
from swarmcache.run.reports import send
from swarmcache.values.units import HostPort

_CONNECT_MAX_S = 1.5  # TCP repeats a lost SYN after one second


class Networks(Struct, frozen=True):
    """This node's interfaces, best first, and the one that it uses without a trial."""

    default: Interface
    best_first: list[Interface]

    @classmethod
    def only(cls, interface: Interface) -> Networks:
        return cls(interface, [interface])

    @classmethod
    def find(cls, option: str | None, *, shared: bool = False) -> Networks:
        """Rank this node's interfaces.

        ``option`` is ``--interface``. Raises LocalError, ConfigError.

        A ``shared`` swarm has no trial, since its later nodes are unknown. It trusts the setting.
        """
        if option is not None:
            return cls.only(interfaces.named(option))
        setting, found = load_setting(("run", "interface"), os.environ), interfaces.running()
        default = interfaces.of_host_name(found)
        best = ranked(default, found, setting, os.environ.get(NCCL_VARIABLE, ""))
        return cls(best[0] if shared and best[0].name == setting else default, best)

    def toward(self, address: str) -> Interface | None:
        """The interface of the route to an address, if it is one of these. Sends no packet."""
        target = HostPort.parse(address)
        with suppress(OSError), _socket_for(target, socket.SOCK_DGRAM) as sock:
            sock.connect((target.host, target.port))
            source = sock.getsockname()[0]
            return next((each for each in self.best_first if each.address == source), None)
        return None


def next_join() -> Join | None:
    """Read the next ``Join`` from stdin; None if stdin ends before."""
    with open(0, "rb", buffering=0, closefd=False) as orders:
        line = orders.readline()
    return msgspec.json.decode(line, type=Join) if line else None


def find_tracker(networks: Networks) -> tuple[str, socket.socket | None] | None:
    """Offer to run the tracker. Returns its address, and its socket if it is to run here.

    None if stdin ends before. Raises OSError.
    """
    listeners, default = {}, ""
    for interface in networks.best_first:
        try:
            listener = bind(HostPort(interface.address, 0))
            offer = str(HostPort(interface.address, listener.getsockname()[1]))
        except OSError:
            if interface == networks.default:
                raise
            continue

        listeners[offer] = listener
        if interface == networks.default:
            default = offer
    send(Hello(socket.gethostname(), default, list(listeners)))

    if (join := next_join()) and join.trial:
        if join.trial == list(listeners):  # this node's offer was chosen
            _accept_probes(listeners.values())
        else:
            _probe(join, networks)
        join = next_join()

    result = (join.tracker, listeners.pop(join.tracker, None)) if join else None
    for listener in listeners.values():
        listener.close()
    return result


def _accept_probes(listeners: Iterable[socket.socket]) -> None:
    """Accept and close connections until stdin is readable.

    A job may have more nodes than a backlog has room for.
    """
    with selectors.PollSelector() as selector:
        selector.register(0, selectors.EVENT_READ)
        for listener in listeners:
            listener.setblocking(False)
            selector.register(listener, selectors.EVENT_READ, listener)
        while True:
            for key, _ in selector.select():
                if key.fd == 0:
                    return
                with suppress(OSError):
                    key.data.accept()[0].close()


def _probe(join: Join, networks: Networks) -> None:
    """Connect to all offers at once and report each result, until stdin is readable."""
    with selectors.PollSelector() as selector, ExitStack() as sockets:
        selector.register(0, selectors.EVENT_READ)
        pending = set()
        for offer in join.trial:
            if _may_lead_there(offer, join.tracker, networks):
                target = HostPort.parse(offer)
                sock = sockets.enter_context(_socket_for(target, socket.SOCK_STREAM))
                if sock.connect_ex((target.host, target.port)) in (0, errno.EINPROGRESS):
                    selector.register(sock, selectors.EVENT_WRITE, (offer, sock))
                    pending.add(offer)
            if offer not in pending:
                send(Probed(offer, reached=False))

        end_s = time.monotonic() + _CONNECT_MAX_S
        while pending and (ready := selector.select(end_s - time.monotonic())):
            for key, _ in ready:
                if key.fd == 0:
                    return
                offer, sock = selector.unregister(key.fd).data
                pending.remove(offer)
                send(Probed(offer, not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)))
        for offer in pending:
            send(Probed(offer, reached=False))


def _may_lead_there(offer: str, default: str, networks: Networks) -> bool:
    """Whether an offered address is worth probing.

    It is not if this node has that address too, as with docker0, or lacks a link to that network.

    A route through the default network gains nothing, and may end at a gateway or at that one node.
    """
    own = networks.toward(offer)
    if own is None or own.address == HostPort.parse(offer).host:
        return False
    return offer == default or own != networks.toward(default)


def _socket_for(target: HostPort, kind: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in target.host else socket.AF_INET
    return socket.socket(family, kind | socket.SOCK_NONBLOCK)
