"""The protocol number in the handshake."""

import itertools
import random

import pytest

from swarmcache.engine.wire.auth import (
    HELLO_BYTES,
    Acceptor,
    ClusterKey,
    Initiator,
    Keyring,
    Release,
)
from swarmcache.errors import AuthenticationFailed, NetworkProtocolMismatch
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL, UNNUMBERED

MODES = ("off", "prefer", "require")


def sides(releases, modes=("off", "off")):
    keyrings = [Keyring([ClusterKey.from_secret(b"s" * 32)], mode) for mode in modes]
    for keyring, release in zip(keyrings, releases, strict=True):
        keyring.release = release
    return Initiator(keyrings[0], "peer", bytes(32)), Acceptor(keyrings[1], "peer", b"n" * 32)


def shake_hands(initiator, acceptor, hello=None):
    frame, receivers = hello or initiator.first(), itertools.cycle([acceptor, initiator])
    while frame is not None:
        frame = next(receivers).handle(frame)


@pytest.mark.parametrize("modes", list(itertools.product(MODES, MODES)), ids="-".join)
def test_both_sides_refuse_another_number_and_name_both_releases(modes):
    initiator, acceptor = sides([Release("0.15.0", 5), Release("1.2.3", 6)], modes)
    shake_hands(initiator, acceptor)
    names = ["swarmcache 0.15.0 (protocol 5)", "swarmcache 1.2.3 (protocol 6)"]

    for side, expected in ((initiator, names), (acceptor, names[::-1])):
        with pytest.raises(NetworkProtocolMismatch) as refusal:
            side.session_keys()
        assert [refusal.value.own_release, refusal.value.other_release] == expected


def test_other_versions_with_the_same_number_work_together():
    initiator, acceptor = sides([Release("0.15.0"), Release("0.16.1")])
    shake_hands(initiator, acceptor)

    assert acceptor.session_keys().open(initiator.session_keys().seal(b"text")) == b"text"


def test_a_number_that_is_changed_on_the_way_fails_the_handshake():
    initiator, acceptor = sides([Release("0.15.0", 6), Release("0.15.0", 5)])
    hello = initiator.first()[: HELLO_BYTES - 8] + Release("0.15.0", 5).encode()

    with pytest.raises(AuthenticationFailed):
        shake_hands(initiator, acceptor, hello)


def test_zeros_and_random_bytes_state_no_number():
    rng = random.Random(1)
    for data in (bytes(8), *(rng.randbytes(8) for _ in range(1000))):
        assert Release.decode(data).protocol == UNNUMBERED


@pytest.mark.parametrize(
    ("version", "shown"),
    [("0.15.2", "0.15.2"), ("0.16.0.dev3", "0.16.0"), ("1.0rc1", ""), ("2027.1.0", ""), ("", "")],
)
def test_any_version_can_be_stated(version, shown):
    assert Release.decode(Release(version).encode()) == Release(shown, NETWORK_PROTOCOL)
