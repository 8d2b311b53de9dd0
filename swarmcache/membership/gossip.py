"""The I/O driver of the ``Gossip`` state machine: UDP socket, clock, DNS and peers file.

The socket has the same number as the control port. Datagrams are authenticated on arrival, and one
task passes the valid ones to the state machine. The others are dropped without a reply.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from swarmcache.engine.net.dns import Resolver
from swarmcache.engine.wire import status as doc
from swarmcache.engine.wire.auth import Keyring
from swarmcache.engine.wire.control import Registered, Renewed
from swarmcache.membership.logic.gossip.datagram_auth import (
    DATAGRAM_MAX_BYTES,
    ENVELOPE_BYTES,
    ClusterTime,
    DatagramAuth,
    Opened,
)
from swarmcache.membership.logic.gossip.events import (
    CONNECT_S,
    ConnectOutcome,
    ConnectTried,
    DatagramReceived,
    GossipEffect,
    GossipEvent,
    Leaving,
    MembersChanged,
    SeedsKnown,
    SendDatagram,
    StatusMeasured,
    TimePassed,
    TryConnect,
)
from swarmcache.membership.logic.gossip.members import Member, Members
from swarmcache.membership.logic.gossip.records import NodeProfile, NodeStatus
from swarmcache.membership.logic.gossip.state import Gossip
from swarmcache.membership.peers_file import PEERS_MAX, PeersFile
from swarmcache.membership.udp import Address, Datagrams
from swarmcache.system.clock import now_s
from swarmcache.system.service.background import BackgroundTasks
from swarmcache.system.service.driver import Driver
from swarmcache.system.service.executor import ThreadPool

log = logging.getLogger(__name__)

# How often this node measures its status. Small changes are not published early.
MEASURE_S = 2.0
# How often the peers file is written, and how often its nodes are contacted while the tracker is
# down.
SAVE_PEERS_S = 60.0
ASK_FORMER_S = 10.0
FORMER_ASKED = 3
FILE_S = 5.0  # timeout for writing the peers file
CONNECTS_MAX = 64


class GossipServer:
    """One node's gossip service. ``members`` is available after ``start``."""

    def __init__(
        self,
        sock: socket.socket,
        profile: NodeProfile,
        keyring: Keyring,
        file: PeersFile,
        measure: Callable[[], Awaitable[NodeStatus]],
        on_change: Callable[[MembersChanged], None],
        *,
        rate_max_bytes_per_s: float,
    ) -> None:
        """Takes ownership of ``sock`` and ``file``. ``measure`` returns this node's status.
        ``on_change`` is called in the event loop when the membership changes."""
        self._time = ClusterTime(time.time(), now_s())
        if file.offset_s is not None:
            self._time.offset_s = file.offset_s
        self._auth = DatagramAuth(keyring, profile.address.node, self._time.us(now_s()))
        self._datagrams = Datagrams(sock, self._open)
        self._datagrams.drop_others(ENVELOPE_BYTES, DATAGRAM_MAX_BYTES, self._auth.versions)
        self._file = file
        self._file_thread = ThreadPool(1, "peers file")
        self._measure = measure
        self._on_change = on_change
        self._profile = profile
        self._rate_max_bytes_per_s = rate_max_bytes_per_s
        self._tracker_heard_s = -math.inf
        self._connects = 0
        self._background = BackgroundTasks("gossip")
        self._spawn = self._background.spawn
        self._resources = AsyncExitStack()

    async def start(self) -> None:
        """Join the gossip. Raises OSError, leaving only the socket and the file open."""
        try:
            await self._with_file(self._file.begin, self._time.us(now_s()) // 1000)
        except OSError as error:
            log.warning("cannot store the epoch in the peers file: %s", error)
        self._gossip = Gossip(
            self._profile,
            self._file.epoch,
            random.Random(os.urandom(16)),
            budget_bytes_per_s=self._rate_max_bytes_per_s,
        )
        self._shell: Driver[GossipEvent, GossipEffect] = Driver(
            self._gossip, self._carry_out, TimePassed()
        )
        async with AsyncExitStack() as stack:
            await self._datagrams.start()
            stack.push_async_callback(self._datagrams.stop)
            self._resolver = Resolver(self._datagrams.family, self._spawn)
            stack.callback(self._resolver.close)
            stack.push_async_callback(self._background.end)
            self._shell.handle(TimePassed())
            self._shell.handle(StatusMeasured(await self._measure()))
            self._shell.handle(SeedsKnown(self._file.peers))
            for task in (
                self._receive(),
                self._measure_periodically(),
                self._maintain_peers_file(),
            ):
                self._spawn(task)
            stack.callback(self._leave)
            self._resources = stack.pop_all()

    async def stop(self) -> None:
        """Announce that this node leaves, and stop."""
        await self._resources.aclose()
        try:
            await self._with_file(self._file.write, self._peers())
        except OSError as error:
            log.warning("cannot write the peers file: %s", error)
        self._file_thread.shutdown(wait=False)
        self._file.close()

    # --- queries, in the event loop ---------------------------------------------------------------

    @property
    def members(self) -> Members:
        return self._gossip.members

    def known(self) -> list[Member]:
        """All known nodes, this one included; see ``Members.all``."""
        return self._gossip.members.all(self._gossip.hangs_since_s(now_s()))

    def tracker_said(self, message: Registered | Renewed, *, encrypted: bool) -> None:
        """Adopt from a tracker's message the cluster time, the seeds and the need for plain text.

        ``encrypted``: whether the message itself was encrypted. If not, or if the tracker says so,
        some nodes need unencrypted datagrams.
        """
        self._tracker_heard_s = now_s()
        if message.time_s:
            self._time.learn(message.time_s, now_s())
            self._file.offset_s = self._time.offset_s
        plain_nodes = message.plain_nodes or not encrypted
        self._auth.learn(plain_nodes, self._time.us(now_s()))
        if message.seeds:
            self._shell.handle(SeedsKnown(message.seeds))

    def status(self) -> doc.Gossip:
        """The gossip's part of the node status.

        ``others``: the number of other live nodes. ``refused``: dropped datagrams by reason.
        """
        return {
            "others": self.members.alive_count(self._gossip.hangs_since_s(now_s())),
            "refused": dict(self._auth.refused + self._datagrams.lost()),
            "plain_nodes": self._auth.plain_nodes.ages_s(self._time.us(now_s())),
        }

    # --- datagrams and connections ----------------------------------------------------------------

    async def _receive(self) -> None:
        """Pass datagrams to the state machine.

        This is the only task that receives gossip, so an exception must lose just one datagram.
        """
        while True:
            opened = await self._datagrams.receive()
            try:
                self._shell.handle(DatagramReceived(opened.sender_id, opened.payload))
            except Exception:
                log.exception("internal error while handling a gossip datagram")

    def _open(self, datagram: bytes) -> Opened | None:
        """Authenticate a datagram; None if it is refused."""
        return self._auth.open(datagram, self._time.us(now_s()))

    def _carry_out(self, effect: GossipEffect) -> None:
        match effect:
            case SendDatagram():
                self._send(effect)
            case TryConnect():
                self._try_connect(effect.node)
            case MembersChanged():
                for node in effect.alive:
                    log.info("%s is alive", node)
                for node in effect.dead:
                    log.info("%s is gone", node)
                self._on_change(effect)

    def _send(self, effect: SendDatagram) -> None:
        def send(address: Address) -> None:
            time_us = self._time.us(now_s())
            for datagram in self._auth.datagrams(effect.payload, effect.address, time_us):
                self._datagrams.send(datagram, address)

        self._resolver.resolve(effect.address, send)

    def _try_connect(self, node: str) -> None:
        if self._connects < CONNECTS_MAX:
            self._connects += 1
            self._spawn(self._connect(node))
        else:
            self._shell.handle(ConnectTried(node, ConnectOutcome.UNKNOWN))

    async def _connect(self, node: str) -> None:
        """Probe the node's control port over TCP."""
        loop = asyncio.get_running_loop()
        found: asyncio.Future[Address] = loop.create_future()

        def take(address: Address) -> None:
            if not found.done():
                found.set_result(address)

        self._resolver.resolve(node, take)
        try:
            async with asyncio.timeout(CONNECT_S):
                address = await found
                _, writer = await asyncio.open_connection(*address[:2])
        except ConnectionRefusedError:
            outcome = ConnectOutcome.REFUSED
        except OSError:  # includes TimeoutError
            outcome = ConnectOutcome.UNKNOWN
        else:
            outcome = ConnectOutcome.ACCEPTED
            writer.transport.abort()
        finally:
            self._connects -= 1
        self._shell.handle(ConnectTried(node, outcome))

    # --- periodic tasks ---------------------------------------------------------------------------

    async def _measure_periodically(self) -> None:
        """Report this node's status to the state machine every ``MEASURE_S``.

        Survives exceptions, or this node would publish a stale status for ever.
        """
        while True:
            await asyncio.sleep(MEASURE_S)
            try:
                self._shell.handle(StatusMeasured(await self._measure()))
            except Exception:
                log.exception("internal error while measuring this node's status")

    async def _maintain_peers_file(self) -> None:
        """Save the live members periodically, and use the saved ones as seeds without a tracker."""
        written_s = now_s()
        while True:
            await asyncio.sleep(ASK_FORMER_S)
            if now_s() - self._tracker_heard_s > SAVE_PEERS_S and self._file.peers:
                seeds = random.sample(self._file.peers, min(FORMER_ASKED, len(self._file.peers)))
                self._shell.handle(SeedsKnown(seeds))
            if now_s() - written_s >= SAVE_PEERS_S:
                written_s = now_s()
                try:
                    await self._with_file(self._file.write, self._peers())
                except OSError as error:
                    log.warning("cannot write the peers file: %s", error)

    async def _with_file(self, function: Callable[..., object], *args: object) -> None:
        """Run file I/O in its thread. Raises OSError, also if the disk hangs."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(FILE_S):
                await loop.run_in_executor(self._file_thread, function, *args)
        except TimeoutError as error:
            raise TimeoutError(f"the disk has not answered for {FILE_S:g} s") from error

    def _peers(self) -> list[str]:
        """A sample of the live members, filled up with previously saved ones."""
        known = [each.profile.address.node for each in self._gossip.members.live() if each.profile]
        nodes = [node for node in known if node != self._profile.address.node]
        sample = random.sample(nodes, min(PEERS_MAX, len(nodes)))
        return list(dict.fromkeys([*sample, *self._file.peers]))[:PEERS_MAX]

    def _leave(self) -> None:
        self._shell.handle(Leaving())
        self._shell.stop()
