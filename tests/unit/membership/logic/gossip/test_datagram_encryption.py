"""Encrypted gossip datagrams, and the plain copies for nodes that cannot read them."""

from __future__ import annotations

from itertools import product

import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.modes import CTR

from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.membership.logic.gossip.datagram_auth import (
    COPIES_LINGER_US,
    ENVELOPE_BYTES,
    LISTED_US,
    NODES_MAX,
    SKEW_US,
    DatagramAuth,
    Opened,
)
from swarmcache.membership.logic.gossip.payloads import encode_ping
from swarmcache.membership.logic.gossip.records import node_id

OLD, NEW = (ClusterKey.from_secret(secret) for secret in (b"the old secret", b"the new secret"))
A, B, C = "node-a:7381", "node-b:7381", "node-c:7381"
NOW_US = 1_800_000_000_000_001
MODES = ("off", "prefer", "require")
MARKER = b"a marker"


def node(address, mode, keys=(OLD,)):
    return DatagramAuth(Keyring(keys, mode), address, NOW_US - 1)


def sends_plain(sender, time_us):
    return any(MARKER in each for each in sender.datagrams(MARKER, C, time_us))


@pytest.mark.parametrize("modes", [*product(MODES, MODES)])
def test_in_a_mixed_cluster_a_payload_arrives_once_unless_off_meets_require(modes):
    a, b = node(A, modes[0]), node(B, modes[1])
    a.learn(True, NOW_US)
    opened = [b.open(each, NOW_US) for each in a.datagrams(MARKER, B, NOW_US)]
    expected = [] if set(modes) == {"off", "require"} else [Opened(node_id(A), MARKER)]
    assert [*filter(None, opened)] == expected
    if modes[1] != "off":
        assert b.refused == ({} if expected else {"plain": 1})


@pytest.mark.parametrize("payload", [b"x", MARKER])
def test_the_mac_is_the_counter_and_the_size_is_that_of_a_plain_datagram(payload):
    datagram = node(A, "require").seal(payload, B, NOW_US)
    head, mac, body = datagram[:19], datagram[19:35], datagram[35:]
    cipher = Cipher(algorithms.AES(OLD.datagram_cipher_key), CTR(mac))
    assert len(datagram) == ENVELOPE_BYTES + len(payload)
    assert mac == blake3(node_id(B) + head + payload, key=OLD.datagram_key).digest(16)
    assert cipher.decryptor().update(body) == payload


def test_a_changed_cut_redirected_or_repeated_datagram_is_rejected():
    datagram, b = node(A, "require").seal(MARKER, B, NOW_US), node(B, "prefer")
    for at in range(len(datagram)):
        assert (
            b.open(datagram[:at] + bytes([datagram[at] ^ 3]) + datagram[at + 1 :], NOW_US) is None
        )
        assert b.open(datagram[:at], NOW_US) is None
    assert node(C, "require").open(datagram, NOW_US) is None
    assert b.open(datagram, NOW_US) is not None
    assert b.open(datagram, NOW_US) is None


def test_a_repeated_nonce_does_not_repeat_the_key_stream():
    """The cluster time can be set back."""
    payloads = (bytes(64), bytes(63) + b"\1")
    first, second = (node(A, "require").seal(each, B, NOW_US) for each in payloads)

    assert first[:19] == second[:19]
    assert first[-64:-48] != second[-64:-48]


def test_an_encrypted_datagram_cannot_pass_as_a_plain_one():
    datagram = node(A, "require").seal(MARKER, B, NOW_US)
    as_plain = bytes([datagram[0] - 1]) + datagram[1 : -len(MARKER)] + MARKER
    assert node(B, "prefer").open(as_plain, NOW_US) is None


def test_any_accepted_secret_opens_a_datagram():
    datagram = node(A, "require", [NEW, OLD]).seal(MARKER, B, NOW_US)
    assert node(B, "require", [OLD, NEW]).open(datagram, NOW_US).payload == MARKER
    assert node(B, "require", [OLD]).open(datagram, NOW_US) is None


def test_plain_copies_follow_the_trackers_word():
    a, later_us = node(A, "prefer"), NOW_US + 10 * COPIES_LINGER_US
    assert not sends_plain(a, NOW_US)
    a.learn(True, NOW_US)
    assert sends_plain(a, later_us)
    a.learn(False, later_us)
    a.learn(False, later_us + COPIES_LINGER_US - 1)
    assert sends_plain(a, later_us + COPIES_LINGER_US - 1)
    assert not sends_plain(a, later_us + COPIES_LINGER_US)


def test_require_sends_no_plain_copy():
    a = node(A, "require")
    a.learn(True, NOW_US)
    assert not sends_plain(a, NOW_US)


def test_a_datagram_of_a_plain_node_starts_the_copies_and_its_replay_does_not_extend_them():
    b, datagram = node(B, "prefer"), node(A, "off").seal(b"", B, NOW_US)
    b.open(datagram, NOW_US)
    assert sends_plain(b, NOW_US)
    b.open(datagram, NOW_US + 1000)
    assert not sends_plain(b, NOW_US + COPIES_LINGER_US)


def test_dropping_the_encrypted_datagrams_does_not_spread_plain_ones():
    a, b = node(A, "prefer"), node(B, "prefer")
    a.learn(True, NOW_US)
    _, copy = a.datagrams(MARKER, B, NOW_US)
    assert b.open(copy, NOW_US) is not None
    assert not sends_plain(b, NOW_US)


def ping(address, mode="off", keys=(OLD,)):
    sender = node(address, mode, keys)
    sender.learn(True, NOW_US)
    return sender.datagrams(encode_ping(1, address), B, NOW_US)[-1]


def test_require_names_a_plain_node_until_it_encrypts_or_is_silent_for_long():
    b = node(B, "require")
    for time_us in (NOW_US, NOW_US + 1_000_000):  # the second is a replay
        assert b.open(ping(A), time_us) is None
    assert b.plain_nodes.ages_s(NOW_US + 2_000_000) == {A: 2.0}
    assert b.plain_nodes.ages_s(NOW_US + LISTED_US) == {}
    b.open(ping(A, "require"), NOW_US)
    assert b.plain_nodes.ages_s(NOW_US) == {}


def test_only_a_recent_authentic_ping_of_a_plain_node_names_it():
    b = node(B, "require")
    b.open(ping(A, "prefer"), NOW_US)
    b.open(ping(A, keys=[NEW]), NOW_US)
    b.open(ping(A)[:-1] + b"2", NOW_US)
    b.open(node(A, "off").seal(MARKER, B, NOW_US), NOW_US)
    b.open(ping(A), NOW_US + SKEW_US + 1)
    assert b.plain_nodes.ages_s(NOW_US) == {}


def test_the_plain_nodes_that_were_heard_last_are_kept():
    b, addresses = node(B, "require"), [f"n{number:03}:7381" for number in range(NODES_MAX + 2)]
    for each in addresses:
        b.open(ping(each), NOW_US)
    assert [*b.plain_nodes.ages_s(NOW_US)] == addresses[2:]
