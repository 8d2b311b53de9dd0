"""Authentication, encryption and replay protection for gossip datagrams.

Each payload has an envelope of ``ENVELOPE_BYTES``::

    version u8, key id 4 B, sender 6 B, nonce u64, MAC 16 B, payload

The MAC is keyed BLAKE3 over all of that and the receiver's id, which is not transmitted. So a
modified, redirected or reflected datagram is rejected. The key id, derived from the secret and the
cluster label, is checked first, then the MAC, before anything else is parsed. A rejected datagram
gets no reply.

Encryption is the SIV construction (Rogaway and Shrimpton, 2006): the MAC of the plain payload is
also the initial counter with which AES-256-CTR encrypts that payload, under another key. If a nonce
repeats after the cluster time was set back, this reveals at most that two datagrams are equal.
AES-GCM-SIV would do the same, but OpenSSL lacks it before 3.2 and in FIPS mode.

Datagrams cannot negotiate. With "prefer" a node accepts both versions, and adds a plain copy to
each datagram only while it has authenticated evidence of a node that does not encrypt: the
tracker's word, or a plain datagram that is not such a copy. A copy's nonce is a multiple of
``COPY_STEP_US``, so dropping datagrams on the way cannot make two such nodes send plain ones.

The nonce is the *cluster time* in microseconds, or the previous nonce plus one if that is greater.
A restarted sender is therefore accepted immediately, without persistent state. A nonce more than
``SKEW_US`` from the receiver's time is rejected. The receiver keeps a replay window for each recent
sender. Other senders' nonces must exceed a floor, initially the receiver's start time, so datagrams
recorded earlier are rejected.

Cluster time is the tracker's wall clock (``ClusterTime``). A node learns it on connecting and keeps
it across daemon restarts until the next boot (``PeersFile``). Until then it uses its own wall
clock, which may be off by half a minute.

Limits: any holder of the secret can impersonate any node. A node that boots while the tracker is
down, with a clock more than a minute off, is isolated until the tracker returns. If the tracker
restarts with its clock set back by more than a minute, datagrams recorded in the repeated interval
can be replayed once to each node.

Invariant: no nonce of a sender is accepted twice, or after ``WINDOW`` later ones.
"""

from __future__ import annotations

import hmac
import math
import struct
from collections import Counter, OrderedDict
from itertools import pairwise
from typing import NamedTuple

from blake3 import blake3

from swarmcache.engine.wire.auth import KEY_ID_BYTES, ClusterKey, Keyring
from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.payloads import PAYLOAD_MAX_BYTES, Ping, decode_payload
from swarmcache.membership.logic.gossip.records import ID_BYTES, node_id
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL

# The first byte of a datagram. Those of another protocol number are dropped as foreign.
VERSION, VERSION_ENCRYPTED = 2 * NETWORK_PROTOCOL, 2 * NETWORK_PROTOCOL + 1
MAC_BYTES = 16  # 128 bits, and a forger gets no reply that would confirm a guess
KEY_TAG_BYTES = 4
_HEAD = struct.Struct(f">B{KEY_TAG_BYTES}s{ID_BYTES}sQ")
ENVELOPE_BYTES = _HEAD.size + MAC_BYTES
DATAGRAM_MAX_BYTES = ENVELOPE_BYTES + PAYLOAD_MAX_BYTES
_TAG = slice(1, 1 + KEY_TAG_BYTES)
assert ENVELOPE_BYTES <= 48, "only 48 of 1,232 bytes are reserved for the envelope"
assert KEY_TAG_BYTES <= KEY_ID_BYTES

# Unsynchronised wall clocks are rarely further apart for long. Kerberos allows 5 minutes.
SKEW_US = 60_000_000
# Datagrams between two nodes rarely get reordered. One that this many others overtake counts as
# lost.
WINDOW = 8
# Senders with a replay window; more than any cluster has. Only authenticated senders get one, and
# evicting one raises the floor, so its datagrams cannot be replayed.
SENDERS_MAX = 16_384
# One in this many datagrams of a node that does not encrypt looks like a copy, and is no evidence.
COPY_STEP_US = 256
# Plain copies outlast the evidence by this long, in which all nodes reach a restarted tracker.
COPIES_LINGER_US = 60_000_000

# Without a tracker, a daemon contacts each node in its peers file every 4 minutes on average.
LISTED_US = 15 * 60_000_000
NODES_MAX = 64  # enough to show the cause


class Opened(NamedTuple):
    """An authenticated datagram. ``sender_id``: the ``node_id`` of the sender's address."""

    sender_id: bytes
    payload: bytes


class ClusterTime:
    """The tracker's wall clock, estimated as this node's monotonic clock plus ``offset_s``."""

    def __init__(self, wall_s: float, now_s: float) -> None:
        """``wall_s``: this node's wall clock, used until the tracker reports its own."""
        self.offset_s = wall_s - now_s

    def learn(self, tracker_s: float, now_s: float) -> None:
        """Adopt the time that the tracker has just reported."""
        self.offset_s = tracker_s - now_s

    def us(self, now_s: float) -> int:
        """Microseconds since 1970."""
        return max(int((self.offset_s + now_s) * 1e6), 0)


class DatagramAuth:
    """Seals and opens one node's datagrams. ``node``: its advertised address. ``time_us``: the
    cluster time."""

    def __init__(self, keyring: Keyring, node: str, time_us: int) -> None:
        self.refused: Counter[str] = Counter()  # datagrams, by reason
        self._keyring = keyring
        self._own_id = node_id(node)
        self._senders: OrderedDict[bytes, tuple[int, ...]] = OrderedDict()  # oldest first
        self._mode = keyring.encryption
        # The first bytes of the datagrams that this node can check.
        self.versions = range(VERSION, (VERSION if self._mode == "off" else VERSION_ENCRYPTED) + 1)
        self._copies_until_us: float
        self._begin(time_us)

    def learn(self, plain_nodes: bool, time_us: int) -> None:
        """Take the tracker's word on whether any node does not encrypt. It holds until the next."""
        self._observe_time(time_us)
        linger_us = min(self._copies_until_us, float(time_us + COPIES_LINGER_US))
        self._copies_until_us = math.inf if plain_nodes else linger_us

    def _begin(self, time_us: int) -> None:
        self._copies_until_us = 0.0
        self._latest_us = time_us
        self._sealed = 0
        self._floor = time_us
        self._senders.clear()
        self.plain_nodes = _PlainNodes()

    def datagrams(self, payload: bytes, node: str, time_us: int) -> list[bytes]:
        """What to send to the node with this advertised address: ``seal``, and any plain copy."""
        sealed = self.seal(payload, node, time_us)
        if self._mode == "prefer" and time_us < self._copies_until_us:
            return [sealed, self._envelope(VERSION, payload, node)]
        return [sealed]

    def seal(self, payload: bytes, node: str, time_us: int) -> bytes:
        """The next datagram, which is encrypted unless that is off."""
        assert len(payload) <= PAYLOAD_MAX_BYTES, "it would not fit a datagram"
        self._observe_time(time_us)
        self._sealed = max(self._sealed + 1, time_us)
        if self._mode == "off":
            return self._envelope(VERSION, payload, node)
        self._sealed += -self._sealed % COPY_STEP_US
        return self._envelope(VERSION_ENCRYPTED, payload, node)

    def _envelope(self, version: int, payload: bytes, node: str) -> bytes:
        key = self._keyring.primary
        head = _HEAD.pack(version, key.key_id[:KEY_TAG_BYTES], self._own_id, self._sealed)
        mac = _mac(key, node_id(node), head, payload)
        return head + mac + (payload if version == VERSION else _apply_cipher(key, mac, payload))

    def open(self, datagram: bytes, time_us: int) -> Opened | None:
        """The contents, or None for a forged or replayed datagram. Never raises."""
        opened = self._open(datagram, time_us)
        if isinstance(opened, Opened):
            return opened
        if opened:
            self.refused[opened] += 1
        return None

    def _open(self, datagram: bytes, time_us: int) -> Opened | str:
        """The contents, or the reason for rejecting the datagram: none for an unneeded copy."""
        key = self._key(datagram)
        if key is None:
            return "foreign"
        head = datagram[: _HEAD.size]
        version, _, sender_id, nonce = _HEAD.unpack(head)
        plain = version == VERSION
        mac, body = datagram[_HEAD.size : ENVELOPE_BYTES], datagram[ENVELOPE_BYTES:]
        payload = body if plain else _apply_cipher(key, mac, body)
        if not _verify(key, self._own_id, head, payload, mac):
            return "forged"
        is_copy = plain and self._mode != "off" and not nonce % COPY_STEP_US
        if plain and self._mode == "require":
            if not is_copy and abs(nonce - time_us) <= SKEW_US:
                self.plain_nodes.dropped(sender_id, payload, nonce)
            return "" if is_copy else "plain"
        self._observe_time(time_us)
        if sender_id == self._own_id:
            return "own"
        if abs(nonce - time_us) > SKEW_US:
            return "untimely"
        if not self._is_new(sender_id, nonce):
            return "" if is_copy else "repeated"
        if not plain:
            self.plain_nodes.forget(sender_id)
        elif not is_copy:
            self._copies_until_us = max(self._copies_until_us, float(time_us + COPIES_LINGER_US))
        return Opened(sender_id, payload)

    def _key(self, datagram: bytes) -> ClusterKey | None:
        """The accepted key that the header names, if size and version are valid."""
        if (
            not ENVELOPE_BYTES <= len(datagram) <= DATAGRAM_MAX_BYTES
            or datagram[0] not in self.versions
        ):
            return None
        tag = datagram[_TAG]
        for key in self._keyring.accepted:
            if key.key_id[:KEY_TAG_BYTES] == tag:
                return key
        return None

    def _observe_time(self, time_us: int) -> None:
        """Reset if the cluster time has stepped back by more than the accepted skew."""
        if time_us < self._latest_us - SKEW_US:
            self._begin(time_us)
        self._latest_us = max(self._latest_us, time_us)

    def _is_new(self, sender_id: bytes, nonce: int) -> bool:
        """Record the nonce, and return whether it is new."""
        recent = self._senders.get(sender_id, (self._floor,))
        if nonce <= recent[0] or nonce in recent:
            return False
        self._senders[sender_id] = tuple(sorted((*recent, nonce))[-WINDOW:])
        self._senders.move_to_end(sender_id)
        if len(self._senders) > SENDERS_MAX:
            _, evicted = self._senders.popitem(last=False)
            self._floor = max(self._floor, evicted[-1])
        return True

    def check(self) -> None:
        assert len(self._senders) <= SENDERS_MAX, "too many replay windows"
        for recent in self._senders.values():
            assert 1 < len(recent) <= WINDOW, "a sender without a nonce"
            assert all(a < b for a, b in pairwise(recent)), "a duplicate nonce"


class _PlainNodes:
    """The nodes whose gossip a node with "require" drops because it is not encrypted.

    ``status`` and ``doctor`` name them while the tracker, which lists the nodes that it rejects, is
    down. The evidence is an authenticated ping, since that carries its sender's address. Every
    probe and every attempt to join has one. All times are cluster times.

    Invariant: at most ``NODES_MAX`` nodes are kept, those that were heard last.
    """

    def __init__(self) -> None:
        self._heard: dict[bytes, tuple[str, int]] = {}  # address and time by id, oldest first

    def dropped(self, sender_id: bytes, payload: bytes, sent_us: int) -> None:
        """Take an authenticated plain datagram. A replay does not renew its sender's entry."""
        address, heard_us = self._heard.get(sender_id, ("", 0))
        address = address or _pinged_by(payload)
        if address and sent_us > heard_us:
            self.forget(sender_id)
            self._heard[sender_id] = address, sent_us
            if len(self._heard) > NODES_MAX:
                del self._heard[next(iter(self._heard))]

    def forget(self, sender_id: bytes) -> None:
        """That node encrypts now."""
        self._heard.pop(sender_id, None)

    def ages_s(self, time_us: int) -> dict[str, float]:
        """The recently heard nodes by address, each with the age of its last datagram."""
        return {
            address: max(round((time_us - heard_us) / 1e6, 3), 0.0)
            for address, heard_us in sorted(self._heard.values())
            if time_us - heard_us < LISTED_US
        }


def _apply_cipher(key: ClusterKey, mac: bytes, data: bytes) -> bytes:
    """Encrypt or decrypt the payload that has this MAC. In counter mode the two are the same."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # noqa: PLC0415

    return Cipher(algorithms.AES(key.datagram_cipher_key), modes.CTR(mac)).encryptor().update(data)


def _verify(key: ClusterKey, receiver_id: bytes, head: bytes, payload: bytes, mac: bytes) -> bool:
    return hmac.compare_digest(_mac(key, receiver_id, head, payload), mac)


def _mac(key: ClusterKey, receiver_id: bytes, head: bytes, payload: bytes) -> bytes:
    return blake3(receiver_id + head + payload, key=key.datagram_key).digest(length=MAC_BYTES)


def _pinged_by(payload: bytes) -> str:
    """The sender's address if the payload has a ping, or else ""."""
    try:
        return next((it.address for it in decode_payload(payload) if isinstance(it, Ping)), "")
    except BadMessage:
        return ""
