"""The handshake's choice between MACs, encryption and refusal."""

from __future__ import annotations

import os
from itertools import product

import pytest

from swarmcache.engine.wire import noise
from swarmcache.engine.wire.auth import HELLO_BYTES, Acceptor, ClusterKey, Initiator, Keyring
from swarmcache.engine.wire.records import Ciphers
from swarmcache.errors import AuthenticationFailed, BadMessage, EncryptionMismatch

OLD, NEW = (ClusterKey.from_secret(secret) for secret in (b"the old secret", b"the new secret"))
MODES = ("off", "prefer", "require")
MARK = slice(HELLO_BYTES - 16, HELLO_BYTES - 8)
NONCE_END = slice(-40, -32)


def sides(calling, serving, calling_keys=(OLD,), serving_keys=(OLD,)):
    return (
        Initiator(Keyring(calling_keys, calling), "peer", os.urandom(32), b"caller"),
        Acceptor(Keyring(serving_keys, serving), "peer", os.urandom(32), b"server"),
    )


def shake(initiator, acceptor, alter=lambda number, frame: frame):
    """Returns the frames as they were sent."""
    frames, frame = [], initiator.first()
    while frame is not None:
        receiver = initiator if len(frames) % 2 else acceptor
        assert len(frame) == receiver.wanted_bytes
        frames.append(frame)
        frame = receiver.handle(bytes(alter(len(frames) - 1, bytearray(frame))))
    return frames


@pytest.mark.parametrize("modes", [*product(MODES, MODES)])
def test_both_sides_come_to_the_same_result(modes):
    both = sides(*modes)
    shake(*both)
    if set(modes) == {"off", "require"}:
        for side, mode in zip(both, modes, strict=True):
            cause = "required here" if mode == "require" else "other side requires encryption"
            with pytest.raises(EncryptionMismatch, match=cause):
                side.session_keys()
        return
    one, other = (side.session_keys() for side in both)
    assert (both[0].peer_identity, both[1].peer_identity) == (b"server", b"caller")
    for sender, receiver in ((one, other), (other, one)):
        frame = sender.seal(b"a marker")
        assert (b"a marker" in frame) == ("off" in modes)
        assert receiver.open(frame) == b"a marker"


@pytest.mark.parametrize("modes", [*product(MODES[1:], MODES[1:])])
@pytest.mark.parametrize("stripped", [{0}, {1}, {0, 1}])
def test_removing_the_offers_of_encryption_fails_the_handshake(modes, stripped):
    def strip(number, frame):
        if number in stripped:
            where = NONCE_END if number else MARK
            assert frame[where].startswith(modes[number].encode())
            frame[where] = bytes(8)
        return frame

    both = sides(*modes)
    with pytest.raises(AuthenticationFailed):
        shake(*both, strip)
    assert not any(side.done for side in both)


def test_the_challenge_of_a_plain_handshake_cannot_answer_an_offer():
    """Someone in the middle asks the acceptor for a plain handshake of their own."""
    initiator, acceptor = sides("prefer", "prefer")
    initiator.first()
    challenge = acceptor.handle(sides("off", "off")[0].first())
    with pytest.raises(AuthenticationFailed):
        initiator.handle(challenge)


def test_an_acceptor_that_has_agreed_to_encrypt_takes_no_plain_proof():
    proof = shake(*sides("off", "prefer"))[2]
    with pytest.raises(BadMessage):
        shake(*sides("prefer", "prefer"), lambda number, frame: proof if number == 2 else frame)


@pytest.mark.slow
def test_no_byte_of_an_encrypting_handshake_can_be_changed():
    for number, sent in enumerate(shake(*sides("prefer", "prefer"))):
        for at in range(len(sent)):

            def flip(current, frame, number=number, at=at):
                if current == number:
                    frame[at] ^= 1
                return frame

            initiator, acceptor = sides("prefer", "prefer")
            with pytest.raises((AuthenticationFailed, BadMessage)):
                shake(initiator, acceptor, flip)
            assert not initiator.done


def test_a_replay_fails_before_the_acceptor_makes_a_key(monkeypatch):
    frames = shake(*sides("require", "require"))
    monkeypatch.delattr(noise, "X25519PrivateKey")
    _, acceptor = sides("require", "require")
    assert len(acceptor.handle(frames[0])) <= len(frames[0])
    with pytest.raises(AuthenticationFailed):
        acceptor.handle(frames[2])
    assert not acceptor.done


def test_the_keys_do_not_follow_from_the_secret_and_the_nonces():
    def first_record():
        keyring = Keyring([OLD], "require")
        both = Initiator(keyring, "peer", bytes(32)), Acceptor(keyring, "peer", bytes(32))
        shake(*both)
        return both[0].session_keys().seal(b"")

    assert first_record() != first_record()


@pytest.mark.parametrize(
    "rings", [([OLD], [OLD, NEW]), ([OLD, NEW], [NEW, OLD]), ([NEW, OLD], [NEW])]
)
def test_each_step_of_a_rotation_encrypts_in_both_directions(rings):
    for calling, serving in (rings, rings[::-1]):
        both = sides("require", "require", calling, serving)
        shake(*both)
        assert [side.key for side in both] == [calling[0]] * 2
        assert all(isinstance(side.session_keys(), Ciphers) for side in both)


def test_another_secret_is_reported_before_a_mismatch_of_modes():
    with pytest.raises(AuthenticationFailed, match="secret"):
        shake(*sides("off", "require", [OLD], [NEW]))


@pytest.mark.parametrize(("mode", "frames"), [("off", 3), ("require", 4)])
def test_a_short_frame_at_any_step_ends_the_handshake_for_good(mode, frames):
    for position in range(frames):
        initiator, acceptor = sides(mode, mode)
        receivers, frame = [acceptor, initiator] * 2, initiator.first()
        for receiver in receivers[:position]:
            frame = receiver.handle(frame)

        with pytest.raises(BadMessage):
            receivers[position].handle(frame[:-1])
        with pytest.raises(BadMessage):
            receivers[position].handle(frame)
