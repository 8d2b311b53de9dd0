"""``Noise_NNpsk0_25519_AESGCM_SHA256``, as in revision 34 of the Noise Protocol Framework.

    -> psk, e
    <- e, ee

Names and section numbers are those of https://noiseprotocol.org/noise.html. There is no I/O here.
``auth.py`` decides whether a connection uses this, and imports it only then.

Noise limits a message to 64 KiB, and a call for each would bound a node's rate. So the handshake
also yields a key per direction for *records* of bulk data, which are longer.

Invariant: a key is used once with each nonce, and is replaced after ``REKEY_BYTES``.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from functools import cached_property
from typing import NamedTuple

import cryptography
from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmcache.errors import AuthenticationFailed, ConfigError

PROTOCOL_NAME = b"Noise_NNpsk0_25519_AESGCM_SHA256"
KEY_BYTES = 32  # also DHLEN and HASHLEN
TAG_BYTES = 16
MESSAGE_MAX_BYTES = 65535
# Section 11.3 leaves the interval to the application. This is a sixth of what TLS 1.3 allows for
# AES-GCM (RFC 8446, section 5.5).
REKEY_BYTES = 64 << 30
NONCE_MAX = (1 << 64) - 1  # reserved for REKEY
assert len(PROTOCOL_NAME) == KEY_BYTES, "a longer name is hashed, and a shorter one padded"
# The first version of ``cryptography`` that encrypts without a copy and outside the GIL.
FAST_LIBRARY = 50

_RECORD_KEYS_LABEL = b"swarmcache records"
_HAS_INTO = hasattr(AESGCM, "encrypt_into")  # since version 47
_nonce = struct.Struct("!4xQ").pack  # section 12.4


def check_library() -> None:
    """Raises ConfigError if OpenSSL lacks what connections need."""
    try:
        X25519PrivateKey.generate()
    except UnsupportedAlgorithm as error:
        raise ConfigError(
            "OpenSSL offers no X25519 for encryption, as in FIPS mode",
            remedy='give --no-encrypt to "run" or "start", or set cluster.encryption = "off"',
        ) from error


def slow_library() -> str:
    """The installed version of ``cryptography`` if it is before ``FAST_LIBRARY``, or else ""."""
    version = cryptography.__version__
    return version if int(version.partition(".")[0]) < FAST_LIBRARY else ""


class CipherState:
    """One direction of a connection's messages, or of its records (section 5.1). Not thread-safe.

    Both ends rekey by the bytes on the wire, so they need no signal. After one failure to decrypt,
    nothing else decrypts.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._n = 0
        self._used_bytes = 0  # with the current key

    @cached_property
    def _aead(self) -> AESGCM:
        """Made on first use, since most connections carry no records."""
        return AESGCM(self._key)

    def encrypt(self, plaintext: bytes | memoryview, ad: bytes = b"") -> bytes:
        """Encrypt the next message, with the associated data ``ad``."""
        assert len(plaintext) + TAG_BYTES <= MESSAGE_MAX_BYTES, "too long for one message"
        nonce = self._next_nonce(len(plaintext) + TAG_BYTES)
        return self._aead.encrypt(nonce, plaintext, ad)

    def decrypt(self, ciphertext: bytes | memoryview, ad: bytes = b"") -> bytes:
        """The reverse of ``encrypt``. Raises AuthenticationFailed."""
        nonce = self._next_nonce(len(ciphertext))
        try:
            return self._aead.decrypt(nonce, ciphertext, ad)
        except InvalidTag as error:
            raise self._failed() from error

    def encrypt_into(self, plaintext: memoryview, into: memoryview) -> None:
        """Encrypt the next record into a buffer that is ``TAG_BYTES`` longer than the plaintext."""
        nonce = self._next_nonce(len(into))
        if _HAS_INTO:
            self._aead.encrypt_into(nonce, plaintext, None, into)
        else:
            into[:] = self._aead.encrypt(nonce, plaintext, None)

    def decrypt_into(self, ciphertext: memoryview, into: memoryview) -> None:
        """The reverse of ``encrypt_into``.

        Raises AuthenticationFailed, after which the buffer's content is invalid.
        """
        nonce = self._next_nonce(len(ciphertext))
        try:
            if _HAS_INTO:
                self._aead.decrypt_into(nonce, ciphertext, None, into)
            else:
                into[:] = self._aead.decrypt(nonce, ciphertext, None)
        except InvalidTag as error:
            raise self._failed() from error

    def _next_nonce(self, ciphertext_bytes: int) -> bytes:
        """Take the nonce for a ciphertext of this size, after any rekeying that is due."""
        n = self._n
        if n == NONCE_MAX:
            raise AuthenticationFailed("the keys of this connection can no longer be used")
        if self._used_bytes >= REKEY_BYTES:  # section 4.2
            self._key = self._aead.encrypt(_nonce(NONCE_MAX), bytes(KEY_BYTES), None)[:KEY_BYTES]
            self._aead = AESGCM(self._key)
            self._used_bytes = 0
        self._n = n + 1
        self._used_bytes += ciphertext_bytes
        return _nonce(n)

    def _failed(self) -> AuthenticationFailed:
        """Make this state unusable, and return the error for the message that did not decrypt."""
        number, self._n = self._n - 1, NONCE_MAX
        return AuthenticationFailed(
            f"ciphertext {number} cannot be decrypted: altered, replayed or out of order"
        )


class Directions(NamedTuple):
    """One side's states for sending and for receiving."""

    send: CipherState
    receive: CipherState


class Handshake:
    """One side's HandshakeState with its SymmetricState (sections 5.2, 5.3 and 9).

    The initiator calls ``write`` and ``read``, the responder ``read`` and ``write``, and both then
    ``split``. ``ephemeral`` is the private key of a test vector.

    ``_e`` is this side's ephemeral key, ``_re`` the other side's, and ``_ck`` the chaining key.
    """

    def __init__(
        self, psk: bytes, prologue: bytes, *, initiator: bool, ephemeral: bytes | None = None
    ) -> None:
        assert len(psk) == KEY_BYTES, "a pre-shared key has 32 bytes"
        self._initiator = initiator
        self._given_e = ephemeral
        self._e: X25519PrivateKey | None = None
        self._re = b""
        self._steps = ["write", "read", "split"] if initiator else ["read", "write", "split"]
        self._ck = self.hash = PROTOCOL_NAME
        self._mix_hash(prologue)
        # The token "psk". The key that it yields is unused, since the token "e" replaces it.
        self._ck, temp_h, _ = _hkdf(self._ck, psk, 3)
        self._mix_hash(temp_h)

    def write(self, payload: bytes = b"") -> bytes:
        """This side's message. Raises AuthenticationFailed for the other side's invalid key."""
        later = self._begin("write")
        given = self._given_e
        self._e = (
            X25519PrivateKey.from_private_bytes(given) if given else X25519PrivateKey.generate()
        )
        public = self._e.public_key().public_bytes_raw()
        ciphertext = self._mix_ephemeral(public).encrypt(payload, self.hash)
        self._mix_hash(ciphertext)
        self._steps = later
        return public + ciphertext

    def read(self, message: bytes) -> bytes:
        """The payload of the other side's message. Raises AuthenticationFailed."""
        later = self._begin("read")
        if not KEY_BYTES + TAG_BYTES <= len(message) <= MESSAGE_MAX_BYTES:
            raise AuthenticationFailed(f"a handshake message of {len(message)} bytes")
        self._re, ciphertext = message[:KEY_BYTES], message[KEY_BYTES:]
        payload = self._mix_ephemeral(self._re).decrypt(ciphertext, self.hash)
        self._mix_hash(ciphertext)
        self._steps = later
        return payload

    def split(self) -> tuple[Directions, Directions]:
        """The states for messages, and those for records. The handshake forgets its keys."""
        self._begin("split")
        states = self._derive(b""), self._derive(_RECORD_KEYS_LABEL)
        self._ck, self._e = b"", None
        return states

    def _derive(self, label: bytes) -> Directions:
        """Two states from the secret chaining key. The empty label gives those of Noise."""
        first, second = map(CipherState, _hkdf(self._ck, label, 2))
        return Directions(first, second) if self._initiator else Directions(second, first)

    def _begin(self, step: str) -> list[str]:
        """Check that ``step`` is due, and return the later steps.

        The caller stores them only on success, so that a failed handshake cannot go on.
        """
        steps, self._steps = self._steps, []
        assert steps[:1] == [step], f"the handshake cannot {step} now"
        return steps[1:]

    def _mix_ephemeral(self, public: bytes) -> CipherState:
        """The token "e", and in the second message "ee". Returns the state for the payload."""
        self._mix_hash(public)
        self._ck, key = _hkdf(self._ck, public, 2)
        if self._e is not None and self._re:
            try:
                shared = self._e.exchange(X25519PublicKey.from_public_bytes(self._re))
            except ValueError as error:  # a point of low order; section 12.1 allows the error
                raise AuthenticationFailed("the other side's public key is invalid") from error
            self._ck, key = _hkdf(self._ck, shared, 2)
        return CipherState(key)

    def _mix_hash(self, data: bytes) -> None:
        self.hash = hashlib.sha256(self.hash + data).digest()


def _hkdf(chaining_key: bytes, material: bytes, count: int) -> list[bytes]:
    """Derive ``count`` keys with HKDF (section 4.3)."""
    temp_key = hmac.digest(chaining_key, material, "sha256")
    outputs = [b""]
    for number in range(1, count + 1):
        outputs.append(hmac.digest(temp_key, outputs[-1] + bytes([number]), "sha256"))
    return outputs[1:]
