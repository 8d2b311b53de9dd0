"""Noise against published vectors and an independent implementation, and the records on top."""

from __future__ import annotations

import json
import os
import sys
import threading
import tracemalloc
from importlib.resources import files
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from noise.connection import NoiseConnection

from swarmcache.engine.wire import noise
from swarmcache.engine.wire.noise import CipherState, Directions, Handshake
from swarmcache.engine.wire.records import (
    PIECE_BYTES,
    RECORD_MAX_BYTES,
    SEALED_PIECE_BYTES,
    TAG_BYTES,
    Ciphers,
    record_slices,
)
from swarmcache.errors import AuthenticationFailed
from tests.support.engine import wire

VECTORS = json.loads(files(wire).joinpath("noise_vectors.json").read_text())["vectors"]
PSK, KEY = bytes(range(32)), bytes(range(32, 64))


def ciphers() -> Ciphers:
    """Opens what it has sealed."""
    return Ciphers(*(Directions(CipherState(key), CipherState(key)) for key in (KEY, PSK)))


def connected() -> list[Ciphers]:
    one, other = Handshake(PSK, b"", initiator=True), Handshake(PSK, b"", initiator=False)
    other.read(one.write())
    one.read(other.write())
    return [Ciphers(*one.split()), Ciphers(*other.split())]


def sealed_record(end, data):
    sealed = bytearray(len(data) + TAG_BYTES)
    end.seal_record(memoryview(data), memoryview(sealed))
    return bytes(sealed)


def opened_record(end, sealed):
    data = bytearray(len(sealed) - TAG_BYTES)
    end.open_record(memoryview(sealed), memoryview(data))
    return bytes(data)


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
    one, other = Ciphers(*initiator.split()), Ciphers(*responder.split())
    for number, (writer, reader) in enumerate([(one, other), (other, one)], 2):
        payload, ciphertext = field(f"msg_{number}_payload"), field(f"msg_{number}_ciphertext")
        assert writer.seal(payload) == ciphertext
        assert reader.open(ciphertext) == payload


@pytest.mark.parametrize("initiator", [True, False])
def test_another_implementation_reads_and_writes_messages_across_rekeying(initiator, monkeypatch):
    monkeypatch.setattr(noise, "REKEY_BYTES", 3 * SEALED_PIECE_BYTES)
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
    session, payload = Ciphers(*ours.split()), os.urandom(7 * PIECE_BYTES + 5)

    sealed, opened, written = session.seal(payload), b"", b""
    for number in range(8):
        if number in (3, 6):
            theirs.rekey_inbound_cipher()
            theirs.rekey_outbound_cipher()
        opened += theirs.decrypt(sealed[number * SEALED_PIECE_BYTES :][:SEALED_PIECE_BYTES])
        written += theirs.encrypt(payload[number * PIECE_BYTES :][:PIECE_BYTES])

    assert opened == payload
    assert session.open(written) == payload


@pytest.mark.parametrize(("psk", "prologue"), [(KEY, b"same"), (PSK, b"other")])
def test_another_key_or_prologue_fails_the_first_message_for_good(psk, prologue):
    responder = Handshake(PSK, b"same", initiator=False)
    with pytest.raises(AuthenticationFailed):
        responder.read(Handshake(psk, prologue, initiator=True).write())
    with pytest.raises(AssertionError, match="cannot write"):
        responder.write()


def test_an_unfinished_handshake_yields_no_keys():
    initiator = Handshake(PSK, b"", initiator=True)
    initiator.write()
    with pytest.raises(AssertionError, match="cannot split"):
        initiator.split()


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
    payload, session = Random(0).randbytes(abs(full * PIECE_BYTES + more)), ciphers()
    sealed = session.seal(payload)
    assert len(sealed) == len(payload) + TAG_BYTES * (len(payload) // PIECE_BYTES + 1)
    assert session.open(sealed) == payload


@pytest.mark.parametrize("order", ["ab", "a", "aabz", "baz", "az", "abzz", "z", ""])
def test_pieces_that_are_missing_repeated_or_reordered_do_not_open(order):
    session, size = ciphers(), SEALED_PIECE_BYTES
    sealed = session.seal(bytes(2 * PIECE_BYTES))
    parts = {"a": sealed[:size], "b": sealed[size : 2 * size], "z": sealed[2 * size :]}
    with pytest.raises(AuthenticationFailed):
        session.open(b"".join(parts[name] for name in order))


def test_records_have_keys_of_their_own_for_each_direction_and_connection():
    (one, other), (stranger, _) = connected(), connected()

    sealed = [sealed_record(end, b"data") for end in (one, other, stranger)]

    assert len({*sealed, one.seal(b"data"), other.seal(b"data")}) == 5
    assert opened_record(other, sealed[0]) == opened_record(one, sealed[1]) == b"data"


def test_the_key_of_records_is_replaced_by_their_bytes(monkeypatch):
    sizes = [59, 8, 1, 65, 1, 1]  # with their tags: 99 bytes, then 98 and some more
    same_key = ciphers()
    before = [sealed_record(same_key, bytes(size)) for size in sizes]
    monkeypatch.setattr(noise, "REKEY_BYTES", 99)
    end, keys, sealed = ciphers(), [], []

    for size in sizes:
        sealed.append(sealed_record(end, bytes(size)))
        keys.append(end.seal_record.__self__._key)

    assert [keys.index(key) for key in keys] == [0, 0, 2, 2, 2, 5]
    assert [it in before for it in sealed] == [True, True, False, False, False, False]
    assert [opened_record(end, it) for it in sealed] == list(map(bytes, sizes))


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.integers(0, 40 << 20), st.integers(1, 96))
def test_both_ends_cut_a_response_into_the_same_records(size, section_chunks):
    step = section_chunks << 18
    sections = [min(step, size - start) for start in range(0, size, step)]

    sent = list(record_slices(size, step))
    received = [it.stop - it.start for each in sections for it in record_slices(each, each)]

    assert [it.stop - it.start for it in sent] == received
    assert [0, *(it.stop for it in sent)] == [*(it.start for it in sent), size]
    assert all(0 < each <= RECORD_MAX_BYTES for each in received)


def test_a_library_without_encrypt_into_makes_and_checks_the_same_records(monkeypatch):
    data = Random(0).randbytes(200_000)
    sealed, aead = sealed_record(ciphers(), data), noise.AESGCM(PSK)
    old = SimpleNamespace(encrypt=aead.encrypt, decrypt=aead.decrypt)
    monkeypatch.setattr(noise, "AESGCM", lambda _: old)
    monkeypatch.setattr(noise, "_HAS_INTO", False)

    assert sealed_record(ciphers(), data) == sealed
    assert opened_record(ciphers(), sealed) == data
    with pytest.raises(AuthenticationFailed):
        opened_record(ciphers(), sealed[:-16] + bytes(16))


def test_a_record_is_decrypted_without_a_copy():
    end, data = ciphers(), memoryview(bytearray(RECORD_MAX_BYTES))
    sealed = memoryview(sealed_record(end, data))
    tracemalloc.start()
    try:
        end.open_record(sealed, data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < RECORD_MAX_BYTES / 10


def test_nothing_opens_after_a_bad_record():
    end = ciphers()
    first, second = sealed_record(end, b"first"), sealed_record(end, b"second")
    for sealed in (first[:-1], second):
        with pytest.raises(AuthenticationFailed):
            opened_record(end, sealed)


def test_nothing_opens_after_a_bad_message():
    session = ciphers()
    first, second = session.seal(b"first"), session.seal(b"second")
    for frame in (first[:-1], first, second):
        with pytest.raises(AuthenticationFailed):
            session.open(frame)


@pytest.mark.parametrize("direction", ["seal", "open"])
def test_records_are_encrypted_and_decrypted_outside_the_gil(direction):
    """With this switch interval, another thread runs only while this one has released the GIL."""
    plain, sealed = (memoryview(bytearray(n)) for n in (PIECE_BYTES, SEALED_PIECE_BYTES))
    ciphers().seal_record(plain, sealed)
    may_run, ran = threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: may_run.wait() and ran.set())
    thread.start()
    interval_s, aead = sys.getswitchinterval(), ciphers()
    sys.setswitchinterval(1000)
    try:
        may_run.set()
        for _ in range(500_000):
            if direction == "seal":
                aead.seal_record(plain, sealed)
            else:
                aead.open_record.__self__._n = 0
                aead.open_record(sealed, plain)
            if released := ran.is_set():
                break
    finally:
        sys.setswitchinterval(interval_s)
        thread.join()
    assert released
