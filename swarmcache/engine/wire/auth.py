"""Mutual authentication with the cluster secret, and the choice between MACs and encryption.

There is no I/O here; nonces are arguments. All frames have fixed sizes (``wanted_bytes``), so a
stream needs no other framing::

    initiator -> acceptor   HELLO      purpose, identity, nonce, key id, mode, release
    acceptor  -> initiator  CHALLENGE  identity, nonce, release, mode, proof of the acceptor
    initiator -> acceptor   PROOF      proof of the initiator

If neither mode is "off", the two messages of ``noise.py`` take the place of PROOF. Their prologue
is HELLO and CHALLENGE without its proof. The first thus proves the key over the acceptor's nonce,
and the acceptor computes no Diffie-Hellman for a stranger or a replay.

These frames are the same for all protocol numbers, and must stay so. Two sides with different
numbers complete the handshake and then refuse each other, so that both can trust that cause.

A proof is keyed BLAKE3 over the prover's role and the handshake transcript. It is therefore bound
to one role, purpose, identity and connection, which defeats replay, reflection and relaying to
another kind of server. HELLO is as large as CHALLENGE, to prevent amplification.

During key rotation a process accepts several keys, and HELLO names one. An acceptor that lacks it
replies with its primary key, so that both sides see the mismatch.

The secret is not stretched. It must be 32 random bytes, not a passphrase, because a CHALLENGE
allows offline guessing.

Invariant: ``done`` is true exactly if the other side has proven that it knows the key, for this
purpose, over a nonce that this side chose. A failed handshake stays failed. With "require",
``session_keys`` returns only keys that encrypt, and it returns none for another protocol number.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

from blake3 import blake3
from msgspec import Struct

from swarmcache.engine.wire.records import TAG_BYTES, Ciphers
from swarmcache.engine.wire.status import Encryption
from swarmcache.errors import (
    AuthenticationFailed,
    BadMessage,
    EncryptionMismatch,
    NetworkProtocolMismatch,
)
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL, UNNUMBERED, describe_release

if TYPE_CHECKING:
    from swarmcache.engine.wire.noise import Handshake

Purpose = Literal["tracker", "stand-in", "peer", "holder", "donor", "admin", "prefetch", "data"]

KEY_BYTES = 32
NONCE_BYTES = 32
IDENTITY_MAX_BYTES = 255
MAC_BYTES = 16  # 128 bits: a forger has one try per connection
KEY_ID_BYTES = 8
TAG_CHARACTERS = 8
_PROOF_SIZE_BYTES = 32

_MAGIC = b"swarmc02"
_KIND_HELLO, _KIND_CHALLENGE, _KIND_PROOF, _KIND_NOISE_1, _KIND_NOISE_2 = 1, 2, 3, 4, 5
# magic, kind, purpose, identity length, identity, nonce, key id, mode, release
_HELLO = struct.Struct("!8sB8sB255s32s8s8s8s")
# magic, kind, identity length, identity, nonce of 128 bits, release, mode, proof
_CHALLENGE = struct.Struct("!8sBB255s16s8s8s32s")
_PROOF = struct.Struct("!8sB32s")
_NOISE = struct.Struct(f"!8sB{KEY_BYTES + TAG_BYTES}s")
HELLO_BYTES = _HELLO.size
CHALLENGE_BYTES = _CHALLENGE.size
PROOF_BYTES = _PROOF.size
assert CHALLENGE_BYTES <= HELLO_BYTES, "the handshake must not amplify"

# Any other bytes mean "off".
_MARKS: dict[Encryption, bytes] = {"off": b"", "prefer": b"prefer\0\1", "require": b"require\1"}
_MODES = {mark: mode for mode, mark in _MARKS.items()}
ENCRYPT_ON_BOTH = 'set cluster.encryption to "prefer" or "require" on both'

_LABEL_ACCEPTOR = b"acceptor proves "
_LABEL_INITIATOR = b"initiator proves"
_LABEL_TO_ACCEPTOR = b"to the acceptor "
_LABEL_TO_INITIATOR = b"to the initiator"
# Releases without a number send zeros or random bytes in this place, which lack the tag.
_RELEASE_TAG = b"rlse"
_RELEASE = struct.Struct("!4sB3s")  # tag, protocol number, a byte for each part of the version
_NO_VERSION = bytes(3)


class ClusterKey(Struct, frozen=True):
    """The keys derived from a secret: for proofs, session keys and datagrams, and two for
    encryption. ``key_id`` is public."""

    key_id: bytes
    proof_key: bytes
    session_key: bytes
    datagram_key: bytes
    noise_key: bytes
    datagram_cipher_key: bytes

    @classmethod
    def from_secret(cls, secret: bytes, label: str = "") -> ClusterKey:
        """Derive the keys. Clusters with different labels get different ones from one secret."""
        material = blake3(label.encode()).digest() + secret

        def derived(use: str, size_bytes: int = KEY_BYTES) -> bytes:
            context = f"swarmcache 2026 cluster secret: {use}"
            return blake3(material, derive_key_context=context).digest(length=size_bytes)

        return cls(
            derived("key id", KEY_ID_BYTES),
            derived("proofs"),
            derived("sessions"),
            derived("datagrams"),
            derived("noise"),
            derived("encrypted datagrams"),
        )

    @property
    def tag(self) -> str:
        """A short public fingerprint, for display."""
        return self.key_id[: TAG_CHARACTERS // 2].hex()

    def __repr__(self) -> str:
        return f"<ClusterKey {self.tag}>"


class Keyring:
    """The current keys of a process, whether it encrypts, and its release. Any thread may read it.

    It initiates with the first key and accepts all, so a secret can be rotated node by node.
    ``connections`` counts the authenticated handshakes by their result.
    """

    def __init__(
        self, keys: Sequence[ClusterKey], encryption: Encryption = "off", version: str = ""
    ) -> None:
        self.encryption = encryption
        self.release = Release(version)
        self.connections = {"encrypted": 0, "plain": 0, "refused": 0}
        self.replace(keys)

    @property
    def primary(self) -> ClusterKey:
        """The key for outgoing handshakes and datagrams."""
        return self.accepted[0]

    def replace(self, keys: Sequence[ClusterKey]) -> None:
        assert keys, "a keyring needs a key"
        self.accepted = tuple(keys)

    def tags(self) -> list[str]:
        """The fingerprints of the keys, in order."""
        return [key.tag for key in self.accepted]

    def __repr__(self) -> str:
        return f"<Keyring {', '.join(self.tags())}>"


class SessionKeys:
    """MACs for one connection's messages after the handshake. Not thread-safe.

    The MAC covers the direction and a sequence number, so a replayed, reordered, dropped or
    reflected message is detected.
    """

    def __init__(self, send: bytes, receive: bytes) -> None:
        assert len(send) == KEY_BYTES, "a key has 32 bytes"
        assert len(receive) == KEY_BYTES, "a key has 32 bytes"
        self._send = send
        self._receive = receive
        self._sent_count = 0
        self._received_count = 0

    def seal(self, payload: bytes) -> bytes:
        """The next message to send: a MAC of ``MAC_BYTES``, then the payload."""
        mac = _mac(self._send, self._sent_count, payload)
        self._sent_count += 1
        return mac + payload

    def open(self, frame: bytes) -> bytes:
        """The payload of the next received message. Raises AuthenticationFailed."""
        payload = frame[MAC_BYTES:]
        expected = _mac(self._receive, self._received_count, payload)
        if not hmac.compare_digest(expected, frame[:MAC_BYTES]):
            raise AuthenticationFailed(
                f"message {self._received_count} has a wrong MAC: altered, replayed or out of order"
            )
        self._received_count += 1
        return payload


class _Side:
    """The state common to both sides of a handshake.

    ``nonce`` is 32 fresh random bytes; ``identity`` is this side's, at most 255 bytes.
    """

    def __init__(
        self, keys: Keyring, purpose: Purpose, nonce: bytes, identity: bytes = b""
    ) -> None:
        assert len(nonce) == NONCE_BYTES, "a nonce has 32 bytes"
        assert len(identity) <= IDENTITY_MAX_BYTES, "an identity has at most 255 bytes"
        self._accepted = keys.accepted
        self._key = keys.primary
        self._purpose = purpose
        self._nonce = nonce
        self._identity = identity
        self._peer_identity = b""
        self._transcript = b""
        self._state: Literal["new", "waiting", "encrypting", "done", "failed"] = "new"
        self._mode = keys.encryption
        self._peer_mode: Encryption = "off"
        self._release = keys.release
        self._peer_release = keys.release
        self._connections = keys.connections
        self._ciphers: Ciphers | None = None

    @property
    def done(self) -> bool:
        """Whether the other side has proven that it knows the key."""
        return self._state == "done"

    @property
    def peer_identity(self) -> bytes:
        """The other side's identity. Requires ``done``."""
        assert self.done, "nothing is proven yet"
        return self._peer_identity

    @property
    def peer_encryption(self) -> Encryption:
        """The other side's setting. Requires ``done``."""
        assert self.done, "nothing is proven yet"
        return self._peer_mode

    @property
    def key(self) -> ClusterKey:
        """The key that the other side has proven to know. Requires ``done``."""
        assert self.done, "nothing is proven yet"
        return self._key

    def session_keys(self) -> SessionKeys | Ciphers:
        """What protects the connection's messages. Requires ``done``; call it once.

        Raises NetworkProtocolMismatch, and EncryptionMismatch if one side requires encryption and
        the other does not offer it.
        """
        assert self.done, "nothing is proven yet"
        if self._peer_release.protocol != self._release.protocol:
            raise NetworkProtocolMismatch(str(self._release), str(self._peer_release))
        if self._ciphers is not None:
            self._connections["encrypted"] += 1
            return self._ciphers
        if "require" not in (self._mode, self._peer_mode):
            self._connections["plain"] += 1
            return self._mac_keys()
        self._connections["refused"] += 1
        if self._mode == "require":
            problem = "encryption is required here, and the other side does not encrypt"
        else:
            problem = "the other side requires encryption, which is off here"
        raise EncryptionMismatch(problem, remedy=ENCRYPT_ON_BOTH)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._purpose}, {self._state}>"

    def _mac_keys(self) -> SessionKeys:
        raise NotImplementedError

    @property
    def _encrypts(self) -> bool:
        return "off" not in (self._mode, self._peer_mode)

    def _begin_noise(self, *, initiator: bool) -> Handshake:
        from swarmcache.engine.wire.noise import Handshake  # noqa: PLC0415 (unless it is "off")

        return Handshake(self._key.noise_key, self._transcript, initiator=initiator)

    def _proof(self, label: bytes) -> bytes:
        return blake3(label + self._transcript, key=self._key.proof_key).digest()

    def _session_key(self, label: bytes) -> bytes:
        return blake3(label + self._transcript, key=self._key.session_key).digest()

    def _begin_frame(self, state: Literal["new", "waiting", "encrypting"]) -> None:
        """Check that a frame is expected, and mark the handshake failed until it is accepted."""
        if self._state != state:
            raise BadMessage(f"no handshake frame was expected (handshake is {self._state})")
        self._state = "failed"


class Initiator(_Side):
    """The connecting side."""

    _noise: Handshake

    @property
    def wanted_bytes(self) -> int:
        """The size of the next frame, or 0 if none is expected."""
        return {"waiting": CHALLENGE_BYTES, "encrypting": _NOISE.size}.get(self._state, 0)

    def first(self) -> bytes:
        """The HELLO frame. Call this once, before receiving anything."""
        assert self._state == "new", "HELLO is sent once"
        self._state = "waiting"
        self._transcript = _HELLO.pack(
            _MAGIC,
            _KIND_HELLO,
            self._purpose.encode(),
            len(self._identity),
            self._identity,
            self._nonce,
            self._key.key_id,
            _MARKS[self._mode],
            self._release.encode(),
        )
        return self._transcript

    def handle(self, frame: bytes) -> bytes | None:
        """Take the next frame, and return the frame to send, if any.

        Raises AuthenticationFailed if the acceptor has another key or purpose, and BadMessage for
        an unexpected frame.
        """
        if self._state == "encrypting":
            self._begin_frame("encrypting")
            _read_noise(self._noise, frame, _KIND_NOISE_2, "accepting")
            self._ciphers = Ciphers(*self._noise.split())
            self._state = "done"
            return None

        self._begin_frame("waiting")
        _check_frame(frame, _KIND_CHALLENGE, CHALLENGE_BYTES, "accepting")
        _, _, identity_size_bytes, identity, _, release, mark, proof = _CHALLENGE.unpack(frame)
        self._peer_identity = _unpadded(identity, identity_size_bytes, "accepting")

        self._transcript += frame[:-_PROOF_SIZE_BYTES]
        if not hmac.compare_digest(self._proof(_LABEL_ACCEPTOR), proof):
            raise _not_proven("accepting")

        self._peer_mode = _MODES.get(mark, "off")
        self._peer_release = Release.decode(release)
        if self._encrypts:
            self._noise = self._begin_noise(initiator=True)
            self._state = "encrypting"
            return _NOISE.pack(_MAGIC, _KIND_NOISE_1, self._noise.write())

        self._state = "done"
        return _PROOF.pack(_MAGIC, _KIND_PROOF, self._proof(_LABEL_INITIATOR))

    def _mac_keys(self) -> SessionKeys:
        return SessionKeys(
            send=self._session_key(_LABEL_TO_ACCEPTOR),
            receive=self._session_key(_LABEL_TO_INITIATOR),
        )


class Acceptor(_Side):
    """The accepting side."""

    @property
    def wanted_bytes(self) -> int:
        """The size of the next frame, or 0 if none is expected."""
        sizes = {"new": HELLO_BYTES, "waiting": PROOF_BYTES, "encrypting": _NOISE.size}
        return sizes.get(self._state, 0)

    def handle(self, frame: bytes) -> bytes | None:
        """Take the next frame, and return the frame to send, if any.

        Raises AuthenticationFailed if the initiator has another key or purpose, and BadMessage for
        an unexpected frame.
        """
        if self._state == "waiting":
            self._handle_proof(frame)
            return None
        if self._state == "encrypting":
            return self._handle_noise(frame)
        return self._handle_hello(frame)

    def seal_refusal(self, payload: bytes) -> bytes:
        """The only message of a connection for which ``session_keys`` has raised."""
        assert self.done, "nothing is proven yet"
        return (self._ciphers or self._mac_keys()).seal(payload)

    def _mac_keys(self) -> SessionKeys:
        return SessionKeys(
            send=self._session_key(_LABEL_TO_INITIATOR),
            receive=self._session_key(_LABEL_TO_ACCEPTOR),
        )

    def _handle_hello(self, frame: bytes) -> bytes:
        self._begin_frame("new")
        _check_frame(frame, _KIND_HELLO, HELLO_BYTES, "connecting")
        _, _, purpose, identity_size_bytes, identity, _, key_id, mark, release = _HELLO.unpack(
            frame
        )
        if purpose.rstrip(b"\0") != self._purpose.encode():
            raise AuthenticationFailed(
                f"the connecting side wants {purpose!r}, but {self._purpose!r} is served here"
            )

        # An unknown key id leaves the primary key, whose proof the initiator then rejects.
        self._key = next((key for key in self._accepted if key.key_id == key_id), self._key)
        self._peer_identity = _unpadded(identity, identity_size_bytes, "connecting")
        self._peer_mode = _MODES.get(mark, "off")
        self._peer_release = Release.decode(release)

        body = _CHALLENGE.pack(
            _MAGIC,
            _KIND_CHALLENGE,
            len(self._identity),
            self._identity,
            self._nonce,
            self._release.encode(),
            _MARKS[self._mode],
            bytes(_PROOF_SIZE_BYTES),
        )[:-_PROOF_SIZE_BYTES]

        self._transcript = frame + body
        self._state = "encrypting" if self._encrypts else "waiting"
        return body + self._proof(_LABEL_ACCEPTOR)

    def _handle_noise(self, frame: bytes) -> bytes:
        self._begin_frame("encrypting")
        noise = self._begin_noise(initiator=False)
        _read_noise(noise, frame, _KIND_NOISE_1, "connecting")
        reply = _NOISE.pack(_MAGIC, _KIND_NOISE_2, noise.write())
        self._ciphers = Ciphers(*noise.split())
        self._state = "done"
        return reply

    def _handle_proof(self, frame: bytes) -> None:
        self._begin_frame("waiting")
        _check_frame(frame, _KIND_PROOF, PROOF_BYTES, "connecting")
        _, _, proof = _PROOF.unpack(frame)
        if not hmac.compare_digest(self._proof(_LABEL_INITIATOR), proof):
            raise _not_proven("connecting")
        self._state = "done"


def _read_noise(noise: Handshake, frame: bytes, kind: int, sender: str) -> None:
    _check_frame(frame, kind, _NOISE.size, sender)
    try:
        noise.read(_NOISE.unpack(frame)[2])
    except AuthenticationFailed as error:
        raise _not_proven(sender) from error


def _not_proven(sender: str) -> AuthenticationFailed:
    return AuthenticationFailed(
        f"the {sender} side does not know the cluster's secret, or has another cluster.label"
    )


def _mac(key: bytes, count: int, payload: bytes) -> bytes:
    return blake3(count.to_bytes(8, "big") + payload, key=key).digest(length=MAC_BYTES)


def _check_frame(frame: bytes, kind: int, size_bytes: int, sender: str) -> None:
    if len(frame) != size_bytes:
        raise BadMessage(
            f"the {sender} side sent {len(frame)} bytes as a handshake frame of {size_bytes}"
        )
    if frame[: len(_MAGIC)] != _MAGIC or frame[len(_MAGIC)] != kind:
        raise BadMessage(f"the {sender} side speaks another protocol")


def _unpadded(identity: bytes, size_bytes: int, sender: str) -> bytes:
    if any(identity[size_bytes:]):
        raise BadMessage(f"the {sender} side sent an identity longer than it says")
    return identity[:size_bytes]


class Release(Struct, frozen=True):
    """A process's version and network protocol number, as it states them in a handshake.

    ``protocol`` decides whether two processes work together; ``version`` is for display.
    """

    version: str
    protocol: int = NETWORK_PROTOCOL

    @classmethod
    def decode(cls, data: bytes) -> Release:
        tag, protocol, parts = _RELEASE.unpack(data)
        if tag != _RELEASE_TAG:
            return cls("", UNNUMBERED)
        return cls("" if parts == _NO_VERSION else ".".join(map(str, parts)), protocol)

    def encode(self) -> bytes:
        """Eight bytes. Only a version that begins with three numbers below 256 is included."""
        try:
            parts = bytes(map(int, self.version.split(".")[:3]))
        except ValueError:
            parts = _NO_VERSION
        return _RELEASE.pack(_RELEASE_TAG, self.protocol, parts)

    def __str__(self) -> str:
        return describe_release(self.version, self.protocol)
