"""A daemon's session with the tracker or acting tracker: the I/O driver of ``Failover``.

When this daemon is the acting tracker, it also runs the tracker server and connects to it like any
other node.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections.abc import Callable
from random import Random
from typing import Any, TypeAlias

import aiohttp
import msgspec
from aiohttp import web

from swarmcache.engine.config import START_TRACKER, Config
from swarmcache.engine.logic.node.events import TrackerConnected, TrackerLost, TrackerMessage
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.net.link import (
    Link,
    address_of,
    connect,
    connect_to_node,
    node_behind,
    serve,
)
from swarmcache.engine.net.tracker_server import TrackerServer
from swarmcache.engine.wire.auth import Keyring
from swarmcache.engine.wire.control import (
    Heartbeat,
    Locate,
    Located,
    Message,
    NodeAddress,
    Refused,
    Register,
    Registered,
    Renewed,
    decode_election_state,
    decode_from_tracker,
    encode,
)
from swarmcache.engine.wire.status import TrackerSession
from swarmcache.errors import (
    AuthenticationFailed,
    BadMessage,
    EncryptionMismatch,
    NetworkProtocolMismatch,
    PeerHangs,
    PeerUnavailable,
    SwarmcacheError,
    TurnedAway,
)
from swarmcache.membership.logic.failover import (
    CONNECT_S,
    ActingTrackerGone,
    AskNode,
    BeginActing,
    CloseConnection,
    Election,
    EndActing,
    FailoverEffect,
    LeaveActingTracker,
    NodeReplied,
    NodeUnreachable,
    StoreRejection,
    TrackerGone,
    TrackerHangs,
    TrackerReached,
    TrackerRefuses,
    TrackerUnreachable,
    TryTracker,
    UseActingTracker,
    UseTracker,
)
from swarmcache.membership.rejection_file import RejectionFile
from swarmcache.system.clock import now_s
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver
from swarmcache.system.service.event_loop import Spawn
from swarmcache.system.service.start_up import collect_garbage_rarely

log = logging.getLogger(__name__)

# An acting tracker's lease ids start at a random value above this. The tracker's are microseconds
# since 1970.
LEASE_IDS_FROM = 1 << 60
BARRIER_REQUEST_ID = 0  # the ids of real requests start at 1
BARRED = "no failover, because the tracker has rejected this node's cluster.encryption; "

SessionHandler: TypeAlias = Callable[[TrackerConnected | TrackerLost | TrackerMessage], None]


class TrackerClient:
    """Keeps a daemon connected to whichever node is the tracker.

    One per daemon. It accepts connections from construction on; call ``start`` and ``stop``.
    """

    _ask_s = CONNECT_S  # the timeout of ``AskNode``
    _change_level = logging.WARNING  # of the log messages about a change of tracker

    def __init__(
        self,
        config: Config,
        session: aiohttp.ClientSession,
        keyring: Keyring,
        address: NodeAddress,
        machine: Election,
        spawn: Spawn,
        handle: SessionHandler,
        rejection: RejectionFile | None = None,
    ) -> None:
        """``handle`` receives the session's events, in the event loop. Without ``rejection``, none
        is stored."""
        self._rejection = rejection or RejectionFile([], config)
        self._config = config
        self._http = session
        self._keyring = keyring
        self._identity = msgspec.msgpack.encode(address)
        self._spawn = spawn
        self._handle = handle
        self._machine = machine
        self._shell: Driver[Any, Any] = Driver(self._machine, self._carry_out, TimePassed())
        self._offered: dict[str, Link] = {}  # connections that may become the session, by node
        self._reached: Link | None = None
        self._slots = config.slots_table()  # as last sent by the tracker
        self._plain_nodes: list[str] = []  # the nodes that the tracker last listed as rejected
        self._server: TrackerServer | None = None
        # Why the tracker is unavailable (None while it is connected), and the remedy.
        self._reason: str | None = ""
        self._remedy = ""
        self._barrier_passed = asyncio.Event()
        self.link: Link | None = None

    # --- interface for the daemon -----------------------------------------------------------------

    def start(self) -> None:
        """Start connecting to the tracker."""
        self._shell.handle(TimePassed())

    async def stop(self) -> None:
        """Close our session, and those that we serve as acting tracker."""
        self._shell.stop()
        if self._server is not None:
            await self._server.wait_closed()
        link, self.link = self.link, None
        if link is not None:
            await link.wait_closed()

    def send(self, message: Message) -> None:
        """Send to the tracker. The message is dropped if there is no session."""
        if isinstance(message, Register | Heartbeat):
            message.key_tags = self._keyring.tags()
        if isinstance(message, Register):
            message.version = self._keyring.release.version
        if self.link is not None:
            self.link.send(encode(message))

    async def barrier(self, link: Link) -> None:
        """Wait until the tracker has handled all that was sent on ``link``, or that session ends.

        This is flow control for one caller at a time. The tracker replies to an empty
        ``Locate`` in order.
        """
        if link is self.link:
            self._barrier_passed.clear()
            link.send(encode(Locate(BARRIER_REQUEST_ID, [])))
            await self._barrier_passed.wait()

    @property
    def is_acting(self) -> bool:
        """Whether this daemon is the acting tracker."""
        return self._machine.is_acting

    @property
    def with_tracker(self) -> bool:
        """Whether the session is with the tracker itself."""
        return self._machine.with_tracker

    def status(self) -> TrackerSession:
        """The session's part of the node status.

        ``stand_in``: the acting tracker in use, or None. ``tracker_mend``: the remedy if the
        tracker is unavailable. ``other_settings``: the file servers whose slot limit differs on the
        tracker. ``rejected_nodes``: as the tracker last listed them in ``Registered.rejected``.
        """
        config = self._config
        known = config.slots_table().keys() | self._slots.keys()
        others = [name for name in known if config.slots_max(name) != self._slots_max(name)]
        return {
            "other_settings": sorted(others),
            "tracker": str(config.cluster.tracker),
            "tracker_mend": self._remedy,
            "tracker_connected": self._machine.with_tracker,
            "stand_in": self._machine.session,
            "rejected_nodes": self._plain_nodes,
        }

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Reply to a node's election query. If we are the acting tracker, this starts a session."""
        return await serve(request, self._keyring, "stand-in", self._identity, self._answer)

    async def _answer(self, link: Link) -> None:
        asking = await node_behind(link)
        link.send(encode(self._machine.answer(asking.node, now_s())))
        if self._server is not None:
            await self._server.talk(link)
        else:
            await link.drained()
            await link.wait_closed()

    # --- effects --------------------------------------------------------------------------------

    def _carry_out(self, effect: FailoverEffect) -> None:
        match effect:
            case TryTracker():
                self._spawn(self._try_tracker())
            case AskNode():
                self._spawn(self._ask(effect.node))
            case UseTracker():
                assert self._reached is not None, "no connection to the tracker"
                self._begin_session(self._reached, TrackerConnected(failover=effect.report))
            case UseActingTracker():
                log.log(self._change_level, "failover: %s is the acting tracker", effect.node)
                self._begin_session(
                    self._offered.pop(effect.node), TrackerConnected(is_acting=True)
                )
            case CloseConnection():
                self._offered.pop(effect.node).close()
            case LeaveActingTracker():
                link = self.link
                assert link is not None, "left without a session"
                self._end_session(link, f"left {effect.node}: {effect.reason}")
                link.close()
            case BeginActing():
                self._begin_acting(effect.grants_from_s)
            case EndActing():
                text = "this node is no longer the acting tracker: %s"
                log.log(self._change_level, text, effect.reason)
                assert self._server is not None, "ended before it began"
                self._server.close()
                self._spawn(self._server.wait_closed())
                self._server = None
            case StoreRejection():
                self._rejection.store(effect.barred)

    def _begin_session(self, link: Link, event: TrackerConnected) -> None:
        self.link = link
        self._barrier_passed.set()
        self._handle(event)

    def _end_session(self, link: Link, reason: str) -> None:
        """Report the session as lost. Does nothing if ``link`` is no longer the session."""
        if self.link is link:
            self.link = None
            self._barrier_passed.set()
            self._report_lost(reason)

    def _begin_acting(self, grants_from_s: float) -> None:
        """Start a tracker in this process, which grants no lease before ``grants_from_s``."""
        log.log(self._change_level, "failover: this node is the acting tracker")
        collect_garbage_rarely()
        state = TrackerState(
            Random(os.urandom(16)),
            slots_max=self._slots_max,
            peers_max=self._config.transfer.peers_max,
            stall_s=self._config.get.stall_s,
            first_lease_id=LEASE_IDS_FROM + int.from_bytes(os.urandom(7)),
            grants_from_s=grants_from_s,
            slots_table=self._slots,
            now_s=now_s(),
        )
        self._server = TrackerServer(state, None, self._keyring)

    def _slots_max(self, file_server: str) -> int:
        return self._slots.get(file_server, self._slots["default"])

    # --- connections ----------------------------------------------------------------------------

    async def _try_tracker(self) -> None:
        """Connect to the configured tracker, and receive from it until the connection ends."""
        address = self._config.cluster.tracker
        try:
            link = await connect(self._http, address, self._keyring, "tracker", self._identity)
        except SwarmcacheError as error:
            self._remedy = _remedy_for(error)
            barred = self._rejection.rejected and not isinstance(error, TurnedAway)
            reason = f"{BARRED if barred else ''}no connection to the tracker: {error}"
            self._report_lost(reason, is_lasting=isinstance(error, NetworkProtocolMismatch))
            if isinstance(error, TurnedAway):
                self._shell.handle(TrackerRefuses(isinstance(error, EncryptionMismatch)))
            else:
                hangs = isinstance(error, PeerHangs)
                self._shell.handle(TrackerHangs() if hangs else TrackerUnreachable())
            return

        self._reached = link
        self._shell.handle(TrackerReached())
        why = await _receive(link, lambda data: self._take(link, data))
        self._remedy = _remedy_for(why)
        self._end_session(link, f"lost the tracker: {why}")
        self._shell.handle(TrackerRefuses() if isinstance(why, TurnedAway) else TrackerGone())
        await link.wait_closed()

    def _report_lost(self, reason: str, *, is_lasting: bool = False) -> None:
        """Log the reason unless it is a repeat, and notify the daemon if it has no session."""
        if reason != self._reason:
            log.log(self._change_level, "%s", reason)
        self._reason = reason
        if self.link is None:
            self._handle(TrackerLost(reason, is_lasting))

    async def _ask(self, node: str) -> None:
        """Send an election query. If that node is the acting tracker, the link may become the
        session."""
        try:
            link = await connect_to_node(
                self._http,
                node,
                self._keyring,
                "stand-in",
                self._identity,
                timeout_s=self._ask_s,
            )
        except SwarmcacheError as error:
            log.info("failover query to %s failed: %s", node, error)
            self._shell.handle(NodeUnreachable(node, gone=_is_gone(node, error)))
            return
        timeout = asyncio.get_running_loop().call_later(self._ask_s, link.close)
        answered = False

        def take(data: bytes) -> None:
            """Handle the reply to the query, and any later message as one of a tracker."""
            nonlocal answered
            if answered:
                self._take(link, data)
                return
            answer = decode_election_state(data)
            answered = True
            timeout.cancel()
            if answer.by == node and not answer.tracker:
                self._offered[node] = link
            self._shell.handle(NodeReplied(node, answer))

        why = await _receive(link, take)
        timeout.cancel()
        if not answered:
            self._shell.handle(NodeUnreachable(node))
        elif self.link is link:
            self._end_session(link, f"lost the acting tracker {node}: {why}")
            self._shell.handle(ActingTrackerGone(node))
        await link.wait_closed()

    def _take(self, link: Link, data: bytes) -> None:
        """Handle a tracker's message, and pass it to the daemon if ``link`` is the session."""
        message = decode_from_tracker(data)
        if self.link is not link:
            return
        if isinstance(message, Located) and message.request_id == BARRIER_REQUEST_ID:
            self._barrier_passed.set()
            return
        if isinstance(message, Refused) and not message.version_id:
            raise TurnedAway(message.reason, remedy=message.remedy)

        if isinstance(message, Registered):
            if self.with_tracker:
                if self._reason is not None:  # Registered also follows a change of secrets.
                    log.info("connected to the tracker at %s", self._config.cluster.tracker)
                self._reason, self._remedy = None, ""
                self._plain_nodes = []
            if "default" in message.slots_max:
                self._slots = message.slots_max
        if isinstance(message, Registered | Renewed) and message.rejected is not None:
            self._plain_nodes = message.rejected
        self._handle(TrackerMessage(message))


async def _receive(link: Link, take: Callable[[bytes], None]) -> SwarmcacheError:
    """Receive until the connection ends, and return the reason.

    An unexpected exception ends the connection too. Otherwise the daemon would keep a session that
    receives nothing, and never reconnect.
    """
    try:
        await link.receive(take)
    except SwarmcacheError as error:
        return error
    except Exception as error:
        log.exception("closing a tracker connection after an internal error")
        return PeerUnavailable(f"internal error: {error}")
    return PeerUnavailable("it closed the connection")


def _is_gone(node: str, error: SwarmcacheError) -> bool:
    """Whether a failed connection proves that no daemon has this address."""
    try:
        address_of(node)
    except BadMessage:
        return True
    return isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.ECONNREFUSED


def _remedy_for(error: SwarmcacheError) -> str:
    """The remedy for a failed connection to the tracker."""
    match error:
        case SwarmcacheError() if error.remedy:
            return error.remedy
        case AuthenticationFailed():
            return (
                "bring the tracker's secret and cluster.label here, or these there, and restart "
                "whichever has changed"
            )
        case BadMessage():
            return "correct cluster.tracker"
        case PeerHangs():
            return "check the tracker's log, and restart it"
        case _:
            return START_TRACKER
