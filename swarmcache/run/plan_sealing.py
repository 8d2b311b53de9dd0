"""Encrypts the plan of a job, which has its secret, for launchers that send in clear. No I/O.

srun copies its stdin to all agents, so the plan is encrypted once, under a random key. Each agent
answers with a fresh public key, and gets that key wrapped (RFC 3394) under the result of ECDH.
The curve is P-256, which OpenSSL has in FIPS mode too.

The encryption stops eavesdroppers, but authenticates neither side. The launcher is trusted to
deliver its lines unchanged, as it is trusted to start the right program.
"""

from __future__ import annotations

import hashlib
import os

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap, aes_key_wrap

from swarmcache.run.logic.protocol import KeyWanted, Plan, PlanKey, SealedPlan

_CURVE = ec.SECP256R1()
_KEY_BYTES = 32
_NONCE = bytes(12)  # a key encrypts only one plan
_ADDRESS_BYTES = 9  # every agent gets all ``PlanKey`` lines, so they are short


class _KeyPair:
    """One side of an ECDH exchange. ``public_key``: its point, uncompressed."""

    def __init__(self) -> None:
        self._private_key = ec.generate_private_key(_CURVE)
        point = self._private_key.public_key().public_numbers()
        self.public_key = b"\4" + point.x.to_bytes(_KEY_BYTES) + point.y.to_bytes(_KEY_BYTES)

    def wrapping_key(self, other: bytes) -> bytes:
        """The key in common with the other side's public key. Raises ValueError if that is none."""
        theirs = ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, other)
        shared = self._private_key.exchange(ec.ECDH(), theirs)
        both = b"".join(sorted([self.public_key, other]))
        return hashlib.sha256(b"swarmcache plan key" + shared + both).digest()


class PlanSealer:
    """The coordinator's side. ``sealed`` goes to all agents."""

    def __init__(self, plan: Plan) -> None:
        self._pair = _KeyPair()
        self._key = os.urandom(_KEY_BYTES)
        ciphertext = AESGCM(self._key).encrypt(_NONCE, msgspec.msgpack.encode(plan), None)
        self.sealed = SealedPlan(self._pair.public_key, ciphertext)

    def key_for(self, request: KeyWanted) -> PlanKey:
        """The reply to one agent. Raises ValueError if its public key is invalid."""
        wrapped = aes_key_wrap(self._pair.wrapping_key(request.public_key), self._key)
        return PlanKey(request.public_key[-_ADDRESS_BYTES:], wrapped)


class PlanOpener:
    """An agent's side. ``request`` goes to the coordinator."""

    def __init__(self, sealed: SealedPlan) -> None:
        self._pair = _KeyPair()
        self._sealed = sealed
        self.request = KeyWanted(self._pair.public_key)

    def open(self, reply: PlanKey) -> Plan | None:
        """The plan, or None if the reply is for another agent."""
        if reply.to != self._pair.public_key[-_ADDRESS_BYTES:]:
            return None
        key = aes_key_unwrap(self._pair.wrapping_key(self._sealed.sender), reply.wrapped)
        encoded = AESGCM(key).decrypt(_NONCE, self._sealed.ciphertext, None)
        return msgspec.msgpack.decode(encoded, type=Plan)
