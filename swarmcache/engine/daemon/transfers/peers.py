"""The control connections to torrent partners, at most one per node."""

from __future__ import annotations

import logging
from contextlib import suppress

import msgspec

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.logic.node import events
from swarmcache.engine.logic.node.torrents import DISTRUST_S
from swarmcache.engine.net.link import Link, node_behind
from swarmcache.engine.wire.control import Message, NodeAddress, decode_between_nodes, encode
from swarmcache.errors import EncryptionMismatch, Incompatible, SwarmcacheError

log = logging.getLogger(__name__)


class PeerLinks:
    """Carries out the effects that concern partners, and turns their messages into events."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._submit = context.submit
        self._links: dict[str, Link] = {}
        self._mismatched: set[str] = set()  # their last connection failed for its encryption
        self._encoded: tuple[Message | None, bytes] = (None, b"")
        context.rpc.accept("peer", self._receive, self._refused)

    async def close(self) -> None:
        for link in list(self._links.values()):
            await link.wait_closed()

    def carry_out(self, effect: events.PeerEffect) -> None:
        match effect:
            case events.SendToPeer() if effect.node in self._links:
                if self._encoded[0] is not effect.message:  # one message often goes to many peers
                    self._encoded = (effect.message, encode(effect.message))
                self._links[effect.node].send(self._encoded[1])
            case events.DialPeer():
                self._context.spawn(self._dial(effect.address.node))
            case events.HangUp() if effect.node in self._links:
                self._links.pop(effect.node).close()
            case events.DistrustPeer():
                log.error("peer %s sends corrupt data; not used for %g s", effect.node, DISTRUST_S)
            case events.WarnUnreachable():
                advice = "Check the firewall and daemon.advertise on both nodes"
                if effect.node in self._mismatched:
                    advice = "Only one of the two nodes encrypts: check cluster.encryption"
                log.warning(
                    "peer %s is unreachable (%s); files that only it holds are read from the file"
                    " server. %s",
                    effect.node,
                    effect.reason,
                    advice,
                )

    def _refused(self, identity: bytes, cause: Incompatible) -> None:
        """Note a node whose incoming connection was refused for its encryption."""
        if not isinstance(cause, EncryptionMismatch):
            return
        with suppress(msgspec.MsgspecError):  # not a node
            self._mismatched.add(msgspec.msgpack.decode(identity, type=NodeAddress).node)

    async def _dial(self, node: str) -> None:
        try:
            link = await self._context.rpc.connect(node, "peer")
        except SwarmcacheError as error:
            log.info("cannot reach %s: %s", node, error)
            if isinstance(error, EncryptionMismatch):
                self._mismatched.add(node)
            else:
                self._mismatched.discard(node)
            self._submit(events.PeerLost(node, str(error)))
            return
        await self._receive(link)

    async def _receive(self, link: Link) -> None:
        """Receive until the connection ends. It replaces an earlier one to the same node."""
        address = await node_behind(link)
        node = address.node
        self._mismatched.discard(node)
        previous = self._links.get(node)
        self._links[node] = link
        if previous is not None:
            previous.close()
        self._submit(events.PeerConnected(address))
        reason = "it closed the connection"
        try:
            await link.receive(
                lambda data: self._submit(events.PeerMessage(node, decode_between_nodes(data)))
            )
        except SwarmcacheError as error:
            reason = str(error)
        finally:
            if self._links.get(node) is link:
                del self._links[node]
                self._submit(events.PeerLost(node, reason))
            await link.wait_closed()
