"""The I/O driver of ``TrackerState``: node connections and the lease journal.

Used by the tracker process (``tracker.py``) and by a daemon that is the acting tracker
(``membership/tracker_session.py``).
"""

from __future__ import annotations

import logging
from typing import cast

import msgspec

from swarmcache.engine.lease_journal import LeaseJournal
from swarmcache.engine.logic.tracker.events import (
    CloseSession,
    JournalEffect,
    JournalEnd,
    JournalGrant,
    JournalNode,
    JournalPresent,
    MessageReceived,
    NodeConnected,
    NodeLost,
    NodeRejected,
    ReportStatistics,
    SendMessage,
    TrackerEffect,
    TrackerEvent,
)
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.logic.tracker.statistics import statistics_line
from swarmcache.engine.net.link import Link
from swarmcache.engine.wire.auth import Keyring
from swarmcache.engine.wire.control import (
    Lease,
    Message,
    NodeAddress,
    Refused,
    Registered,
    Renewed,
    Status,
    WriteLease,
    decode_to_tracker,
    encode,
)
from swarmcache.engine.wire.status import Cluster
from swarmcache.errors import EncryptionMismatch, Incompatible, NetworkProtocolMismatch
from swarmcache.system.clock import now_s
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver

log = logging.getLogger(__name__)

REJECTED_CACHED_S = 1.0  # thousands of heartbeats a second share one list


class TrackerServer:
    """Serves one ``TrackerState``. An acting tracker has no journal, because its leases expire
    before a successor may grant."""

    def __init__(self, state: TrackerState, journal: LeaseJournal | None, keyring: Keyring) -> None:
        self._state = state
        self._journal = journal
        self._keyring = keyring
        self._driver: Driver[TrackerEvent, TrackerEffect] = Driver(
            state, self._carry_out, TimePassed()
        )
        self._links: dict[int, Link] = {}
        self._sessions = 0
        self._plain_nodes: set[int] = set()  # sessions; empty unless this tracker encrypts
        self._rejected: list[str] = []
        self._rejected_until_s = 0.0
        self._told_rejected: dict[int, list[str]] = {}  # by session
        self._unjournalled: set[int] = set()  # leases whose journal write failed
        self._closed = False
        self._driver.handle(TimePassed())

    def status(self) -> Cluster:
        return self._completed(self._state.status(now_s()))

    def reject(self, identity: bytes, cause: Incompatible) -> Refused | None:
        """Record a daemon that the handshake has refused, and return the refusal to send it."""
        try:
            node = msgspec.msgpack.decode(identity, type=NodeAddress).node
        except msgspec.MsgspecError:  # a command
            return None
        why = self._naming(node, cause)
        if not self._closed:
            self._driver.handle(NodeRejected(node, why))
        return Refused(why.problem, remedy=why.remedy)

    def _naming(self, node: str, cause: Incompatible) -> Incompatible:
        """The cause in words that name both sides, and so are true on any host."""
        if isinstance(cause, NetworkProtocolMismatch):
            problem = f"{node} runs {cause.other_release}, and the tracker {cause.own_release}"
            return Incompatible(problem, remedy=cause.remedy)
        if self._keyring.encryption == "require":
            problem = f"the tracker requires encryption, and {node} does not encrypt"
        else:
            problem = f"{node} requires encryption, and the tracker does not encrypt"
        return EncryptionMismatch(problem, remedy=cause.remedy)

    def is_idle(self, but_for: str) -> bool:
        """Whether no lease is outstanding, and no node other than ``but_for`` is connected."""
        return self._state.is_idle(but_for)

    async def talk(self, link: Link) -> None:
        """Serve a node until its connection ends."""
        if self._closed:
            await link.wait_closed()
            return
        self._sessions += 1
        session = self._sessions
        self._links[session] = link
        if self._keyring.encryption != "off" and link.identity and not link.encrypted:
            self._plain_nodes.add(session)
        self._driver.handle(NodeConnected(session, link.remote))
        try:
            await link.receive(
                lambda data: self._driver.handle(MessageReceived(session, decode_to_tracker(data)))
            )
        finally:
            del self._links[session]
            self._plain_nodes.discard(session)
            self._told_rejected.pop(session, None)
            if not self._closed:
                self._driver.handle(NodeLost(session, link.timed_out))
            await link.wait_closed()

    def close(self) -> None:
        """Close all connections, and stop granting and renewing leases."""
        self._closed = True
        self._driver.stop()
        for link in self._links.values():
            link.close()

    async def wait_closed(self) -> None:
        """``close``, and wait until all connections have ended."""
        self.close()
        for link in list(self._links.values()):
            await link.wait_closed()
        if self._journal is not None:
            self._journal.close()

    def _carry_out(self, effect: TrackerEffect) -> None:
        match effect:
            case SendMessage():
                link = self._links.get(effect.session)
                if isinstance(effect.message, Status):
                    self._completed(cast(Cluster, effect.message.cluster))
                elif link is not None and isinstance(effect.message, Registered | Renewed):
                    self._add_plain_nodes(effect.session, effect.message)
                if link is not None:
                    self._send(link, effect.message, effect.delay_max_s)
            case CloseSession():
                link = self._links.get(effect.session)
                if link is not None:
                    log.warning("closing the connection from %s: %s", link.remote, effect.reason)
                    link.finish()
            case ReportStatistics():
                log.info("%s", statistics_line(effect.report))
            case JournalGrant() | JournalEnd() | JournalPresent() | JournalNode():
                if self._journal is not None:
                    self._write_journal(self._journal, effect)

    def _add_plain_nodes(self, session: int, message: Registered | Renewed) -> None:
        """Tell a node of those that do not encrypt, whether they are connected or rejected."""
        if self._plain_nodes:
            message.plain_nodes = True
        if self._keyring.encryption != "require":
            return
        if (at_s := now_s()) >= self._rejected_until_s:
            self._rejected = self._state.rejected_for_encryption(at_s)
            self._rejected_until_s = at_s + REJECTED_CACHED_S
        told = [] if isinstance(message, Registered) else self._told_rejected.get(session, [])
        if told != self._rejected:
            message.rejected = self._rejected
        self._told_rejected[session] = self._rejected

    def _completed(self, status: Cluster) -> Cluster:
        """Add the keys and the encryption to a status, in place. Only the connections know them."""
        status["key_tags"] = self._keyring.tags()
        status["encryption"] = self._keyring.encryption
        status["connections"] = dict(self._keyring.connections)
        for node in status["nodes"]:
            link = self._links.get(self._state.session_of(node["node"]))  # None after ``close``
            node["encrypted"] = link is not None and link.encrypted
            if link is not None:
                node["encryption"] = link.peer_encryption
        return status

    def _send(self, link: Link, message: Message, delay_max_s: float) -> None:
        """Send a message. For a lease that could not be journalled, close the link instead."""
        if isinstance(message, (Lease, WriteLease)) and message.lease_id in self._unjournalled:
            self._unjournalled.remove(message.lease_id)
            link.close()  # the lease expires unused, so no successor needs to know of it
        else:
            link.send(encode(message), delay_max_s)

    def _write_journal(self, journal: LeaseJournal, effect: JournalEffect) -> None:
        match effect:
            case JournalGrant():
                # The lease stays in this set if the write raises an exception.
                self._unjournalled.add(effect.lease_id)
                journal.grant(effect.lease_id, effect.node)
                self._unjournalled.remove(effect.lease_id)
            case JournalEnd():
                journal.end(effect.lease_id)
            case JournalPresent():
                journal.present()
            case JournalNode():
                journal.list_node(effect.node, listed=effect.listed)
