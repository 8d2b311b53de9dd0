"""Noise against published vectors and an independent implementation, and the records on top."""

from __future__ import annotations

import json
import os
import sys
import threading
from importlib.resources import files
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from noise.connection import NoiseConnection

from swarmcache.engine.wire import noise
from swarmcache.engine.wire.noise import CipherState, Handshake
from swarmcache.engine.wire.records import RECORD_BYTES, SEALED_RECORD_BYTES, Records, sealed_bytes
from swarmcache.errors import AuthenticationFailed
from tests.support.engine import wire

VECTORS = json.loads(files(wire).joinpath("noise_vectors.json").read_text())["vectors"]
PSK, KEY = bytes(range(32)), bytes(range(32, 64))


def records() -> Records:
    """Opens what it has sealed."""
    return Records(CipherState(KEY), CipherState(KEY))


@pytest.mark.parametrize("vector", VECTORS)
def test_published_vectors(vector):
    def field(name):
        return bytes.fromhex(vector.get(name, ""))

    psk, prologue = field("preshared_key"), field("prologue")
    initiator = Handshake(psk, prologue, initiator=True, ephemeral=field("gen_init_ephemeral"))
    responder = Handshake(psk, prologue, initiator=False, ephemeral=field("gen_resp_ephemeral"))
    for number, (writer, reader) in enumerate([(initiator, responder), (responder, initiator)]):
        payload, ciphertext = field(f"msg_{number}_payload"), field(f"msg_{number}_ciphertext")
        assert writer.write(payload) == ciphertext
        assert reader.read(ciphertext) == payload
    one, other = Records(*initiator.split()), Records(*responder.split())
    for number, (writer, reader) in enumerate([(one, other), (other, one)], 2):
        payload, ciphertext = field(f"msg_{number}_payload"), field(f"msg_{number}_ciphertext")
        assert writer.seal(payload) == ciphertext
        assert reader.open(ciphertext) == payload


@pytest.mark.parametrize("initiator", [True, False])
def test_another_implementation_reads_and_writes_records_across_rekeying(initiator, monkeypatch):
    monkeypatch.setattr(noise, "REKEY_MESSAGES", 3)
    ours = Handshake(PSK, b"prologue", initiator=initiator)
    theirs = NoiseConnection.from_name(noise.PROTOCOL_NAME)
    theirs.set_psks(PSK)
    theirs.set_prologue(b"prologue")
    (theirs.set_as_responder if initiator else theirs.set_as_initiator)()
    theirs.start_handshake()
    if initiator:
        theirs.read_message(ours.write())
    ours.read(bytes(theirs.write_message()))
    if not initiator:
        theirs.read_message(ours.write())
    assert ours.hash == theirs.get_handshake_hash()
    session, payload = Records(*ours.split()), os.urandom(7 * RECORD_BYTES + 5)

    sealed, opened, written = session.seal(payload), b"", b""
    for number in range(8):
        if number in (3, 6):
            theirs.rekey_inbound_cipher()
            theirs.rekey_outbound_cipher()
        opened += theirs.decrypt(sealed[number * SEALED_RECORD_BYTES :][:SEALED_RECORD_BYTES])
        written += theirs.encrypt(payload[number * RECORD_BYTES :][:RECORD_BYTES])

    assert opened == payload
    assert session.open(written) == payload


@pytest.mark.parametrize(("psk", "prologue"), [(KEY, b"same"), (PSK, b"other")])
def test_another_key_or_prologue_fails_the_first_message_for_good(psk, prologue):
    responder = Handshake(PSK, b"same", initiator=False)
    with pytest.raises(AuthenticationFailed):
        responder.read(Handshake(psk, prologue, initiator=True).write())
    with pytest.raises(AssertionError, match="cannot write"):
        responder.write()


def test_a_public_key_of_low_order_is_refused():
    initiator = Handshake(PSK, b"", initiator=True)
    initiator.write()
    with pytest.raises(AuthenticationFailed, match="public key is invalid"):
        initiator.read(bytes(48))


def test_the_reserved_nonce_is_never_used():
    state = CipherState(KEY)
    state._n = noise.NONCE_MAX - 1
    state.encrypt(b"the last")
    with pytest.raises(AuthenticationFailed, match="no longer"):
        state.encrypt(b"one more")


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.integers(0, 3), st.integers(-17, 17))
def test_a_payload_of_any_size_arrives(full, more):
    payload, session = Random(0).randbytes(abs(full * RECORD_BYTES + more)), records()
    sealed = session.seal(payload)
    assert len(sealed) == sealed_bytes(len(payload))
    assert session.open(sealed) == payload


@pytest.mark.parametrize("order", ["ab", "a", "aabz", "baz", "az", "abzz", "z", ""])
def test_records_that_are_missing_repeated_or_reordered_do_not_open(order):
    session, size = records(), SEALED_RECORD_BYTES
    sealed = session.seal(bytes(2 * RECORD_BYTES))
    parts = {"a": sealed[:size], "b": sealed[size : 2 * size], "z": sealed[2 * size :]}
    with pytest.raises(AuthenticationFailed):
        session.open(b"".join(parts[name] for name in order))


@pytest.mark.parametrize("size", [RECORD_BYTES, 2 * RECORD_BYTES + 5])
def test_a_library_without_encrypt_into_makes_and_checks_the_same_records(size, monkeypatch):
    payload = Random(0).randbytes(size)
    sealed, aead = records().seal(payload), noise.AESGCM(KEY)
    old = SimpleNamespace(encrypt=aead.encrypt, decrypt=aead.decrypt)
    monkeypatch.setattr(noise, "AESGCM", lambda _: old)
    monkeypatch.setattr(noise, "_HAS_INTO", False)

    assert records().seal(payload) == sealed
    assert records().open(sealed) == payload
    with pytest.raises(AuthenticationFailed):
        records().open(sealed[:-16] + bytes(16))


def test_nothing_opens_after_a_bad_record():
    session = records()
    first, second = session.seal(b"first"), session.seal(b"second")
    for frame in (first[:-1], first, second):
        with pytest.raises(AuthenticationFailed):
            session.open(frame)


@pytest.mark.parametrize("direction", ["seal", "open"])
def test_records_are_encrypted_and_decrypted_outside_the_gil(direction):
    """With this switch interval, another thread runs only while this one has released the GIL."""
    plain, sealed = (memoryview(bytearray(n)) for n in (RECORD_BYTES, SEALED_RECORD_BYTES))
    records().seal_part(plain, sealed)
    may_run, ran = threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: may_run.wait() and ran.set())
    thread.start()
    interval_s, aead = sys.getswitchinterval(), records()
    sys.setswitchinterval(1000)
    try:
        may_run.set()
        for _ in range(500_000):
            if direction == "seal":
                aead.seal_part(plain, sealed)
            else:
                aead._receive._n = 0
                aead.open_part(sealed, plain)
            if released := ran.is_set():
                break
    finally:
        sys.setswitchinterval(interval_s)
        thread.join()
    assert released
