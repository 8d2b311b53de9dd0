"""The I/O driver of the ``GossipState`` state machine: UDP socket, clock, DNS and peers file.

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
    TryConnect,
)
from swarmcache.membership.logic.gossip.members import MemberRecord, Members
from swarmcache.membership.logic.gossip.records import EPOCH_MAX, NodeProfile, NodeStatus
from swarmcache.membership.logic.gossip.state import GossipState
from swarmcache.membership.udp import Address, Datagrams
from swarmcache.system.clock import boot_id, now_s
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver
from swarmcache.system.service.event_loop import BackgroundTasks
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

# Of the peers file.
PEERS_MAX = 64
FILE_MAX_BYTES = 64 << 10
# More digits than any epoch has. Python parses very long numbers slowly or not at all.
DIGITS_MAX = 40
_FILE_NAME, _NEXT_FILE_NAME = "peers", "peers.next"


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
        self._gossip = GossipState(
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

    def known(self) -> list[MemberRecord]:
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


class PeersFile:
    """Seed nodes that are kept across restarts, for joining while the tracker is down.

        <cache.dir>/.swarmcache/peers       "epoch NUMBER", "time BOOT NUMBER" if it is known, then
                                            one advertised address a line

    The epoch is this daemon's incarnation number, stored so that the next one is higher whatever
    the clock says. The time is the tracker's clock minus this host's monotonic clock, in ms, and is
    valid until the next boot. The file is not synced: a daemon that loses it gets seeds from the
    tracker.

    Accesses the file through a directory file descriptor, so that nothing is written below the
    mount point of a lost disk. May be used from any thread, but not concurrently.

    ``offset_s``: see ``ClusterTime``; None if the tracker has not sent its time since boot. A new
    value is stored by the next ``write``.
    """

    def __init__(self, directory: str | None) -> None:
        """Read the file. With ``directory`` None, nothing is stored. Raises OSError."""
        self._directory_fd = None if directory is None else os.open(directory, OPEN_DIRECTORY)
        self._directory = directory
        self._boot = boot_id().hex()
        self.epoch, self.offset_s, self.peers = self._read()

    def close(self) -> None:
        if self._directory_fd is not None:
            os.close(self._directory_fd)

    def begin(self, time_ms: int) -> int:
        """Store and return a new incarnation number, higher than all before. Raises OSError."""
        self.epoch = min(max(time_ms, self.epoch + 1), EPOCH_MAX)
        self.write(self.peers)
        return self.epoch

    def write(self, peers: list[str]) -> None:
        """Store up to ``PEERS_MAX`` addresses. Raises OSError."""
        self.peers = peers[:PEERS_MAX]
        if self._directory_fd is None:
            return
        if self._directory is not None and os.fstat(self._directory_fd).st_nlink == 0:
            fd = os.open(self._directory, OPEN_DIRECTORY)  # a cleaner has removed the former one
            os.close(self._directory_fd)
            self._directory_fd = fd

        lines = [f"epoch {self.epoch}", *self.peers]
        if self.offset_s is not None:
            lines.insert(1, f"time {self._boot} {round(self.offset_s * 1000)}")
        text = "".join(f"{line}\n" for line in lines)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        fd = os.open(_NEXT_FILE_NAME, flags, 0o600, dir_fd=self._directory_fd)
        try:
            os.write(fd, text.encode())
        finally:
            os.close(fd)
        os.rename(
            _NEXT_FILE_NAME,
            _FILE_NAME,
            src_dir_fd=self._directory_fd,
            dst_dir_fd=self._directory_fd,
        )

    def _read(self) -> tuple[int, float | None, list[str]]:
        """The epoch, offset and peers; empty values if the file is missing or corrupt."""
        if self._directory_fd is None:
            return 0, None, []
        try:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            fd = os.open(_FILE_NAME, flags, dir_fd=self._directory_fd)
        except FileNotFoundError:
            return 0, None, []
        try:
            lines = os.read(fd, FILE_MAX_BYTES).decode(errors="replace").splitlines()
        finally:
            os.close(fd)

        word, _, number = (lines or [""])[0].partition(" ")
        if word != "epoch" or not _is_number(number):
            return 0, None, []
        epoch, peers = min(int(number), EPOCH_MAX - 1), lines[1:]
        if not (peers and peers[0].startswith("time ")):
            return epoch, None, peers[:PEERS_MAX]
        _, boot, offset = (*peers[0].split(" "), "", "")[:3]
        known = boot == self._boot and _is_number(offset)
        return epoch, int(offset) / 1000 if known else None, peers[1 : 1 + PEERS_MAX]


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX
