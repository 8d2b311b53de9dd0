"""The encoding of introductions: size, round trips and malformed input."""

from __future__ import annotations

import contextlib
import zlib
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simulations.gossip.cluster import some_status
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.payloads import (
    INFLATED_MAX_BYTES,
    ROW_BYTES,
    Introduction,
    pack_introductions,
    read_introductions,
)
from swarmcache.membership.logic.gossip.records import (
    ADDRESS_BYTES_MAX,
    DIGEST_AT,
    DIGEST_BYTES,
    PROFILE_MAX_BYTES,
    STATUS_BYTES,
    NodeProfile,
    StatusRecord,
    pack_profile,
    pack_status,
    profile_tag,
    ring_id,
    status_body,
)

ROOM = 1000


def introduction(profile: NodeProfile, rng: Random) -> Introduction:
    body = status_body(some_status(rng), profile_tag(profile))
    epoch = 1_700_000_000_000 + rng.randrange(10_000)
    record = StatusRecord(ring_id(profile.address.node), epoch, rng.randrange(9), 3, body)
    return pack_status(record), profile


def cluster(count: int) -> list[Introduction]:
    """Consecutively named nodes, as in most clusters."""
    rng = Random(1)
    names = [f"node{number:04d}" for number in rng.sample(range(10_000), count)]
    return [
        introduction(NodeProfile(NodeAddress(f"{name}:7381", 7382, name), "r", "1", 1 << 40), rng)
        for name in names
    ]


def as_received(members: list[Introduction]) -> list[Introduction]:
    """The members as they arrive: without digests, sorted by address."""
    known = [
        (record[:DIGEST_AT] + bytes(DIGEST_BYTES) + record[DIGEST_AT + DIGEST_BYTES :], profile)
        for record, profile in members
    ]
    return sorted(known, key=lambda each: each[1].address.node)


def test_introductions_compress_to_a_quarter() -> None:
    members = cluster(200)

    parts = list(pack_introductions(members, ROOM))

    plain_bytes = sum(STATUS_BYTES + len(pack_profile(profile)) for _, profile in members)
    assert sum(map(len, parts)) < plain_bytes / 4
    assert max(map(len, parts)) <= ROOM


@given(st.lists(st.tuples(st.text(max_size=40), st.integers(0, 1 << 64)), max_size=60))
def test_introductions_round_trip(words: list[tuple[str, int]]) -> None:
    rng = Random(1)
    profiles = [
        NodeProfile(NodeAddress(f"host{number}:1", 1, ""), word.replace("\0", ""), "", size)
        for number, (word, size) in enumerate(words)
    ]
    members = [introduction(profile, rng) for profile in profiles]

    parts = list(pack_introductions(members, ROOM))

    read = [each for part in parts for each in read_introductions(part)]
    expected = as_received(members)
    assert [record for record, _ in read] == [record for record, _ in expected]
    assert [pack_profile(each) for _, each in read] == [pack_profile(each) for _, each in expected]


def test_the_first_member_is_in_the_first_part_and_none_is_lost() -> None:
    """Otherwise the highest addresses would be learned last when budgets are low."""
    members = cluster(200)
    members = members[150:] + members[:150]

    first, *others = [read_introductions(part) for part in pack_introductions(members, ROOM)]

    assert others
    assert members[0][1] in [profile for _, profile in first]
    names = [profile.address.node for part in [first, *others] for _, profile in part]
    assert sorted(names) == sorted(profile.address.node for _, profile in members)


def test_the_longest_profile_fits_alone() -> None:
    node = "h" * (ADDRESS_BYTES_MAX - 2) + ":1"
    name = "".join(map(chr, range(33, 51)))
    longest = NodeProfile(NodeAddress(node, 1, name), "", "", 1 << 63)
    assert len(pack_profile(longest)) == PROFILE_MAX_BYTES
    member = introduction(longest, Random(1))

    parts = list(pack_introductions([member] * 3, ROW_BYTES + PROFILE_MAX_BYTES))

    assert [each for part in parts for each in read_introductions(part)] == as_received(
        [member] * 3
    )


def deflated(data: bytes) -> bytes:
    deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS)
    return deflater.compress(data) + deflater.flush()


@given(st.binary(max_size=300), st.booleans())
def test_any_bytes_are_introductions_or_a_bad_message(data: bytes, deflate: bool) -> None:
    with contextlib.suppress(BadMessage):
        read_introductions(deflated(data) if deflate else data)


@given(st.data())
def test_introductions_with_some_bytes_changed_are_read_or_a_bad_message(
    data: st.DataObject,
) -> None:
    [packed] = pack_introductions(cluster(5), ROOM)
    inflated = bytearray(zlib.decompress(packed, wbits=-zlib.MAX_WBITS))
    for at in data.draw(st.lists(st.integers(0, len(inflated) - 1), max_size=4)):
        inflated[at] = data.draw(st.integers(0, 255))

    with contextlib.suppress(BadMessage):
        read_introductions(deflated(bytes(inflated)))


def test_a_decompression_bomb_is_rejected() -> None:
    bomb = deflated(bytes(2 * INFLATED_MAX_BYTES))
    assert len(bomb) < 100

    with pytest.raises(BadMessage, match="oversized"):
        read_introductions(bomb)


@pytest.mark.parametrize("end", ["", "more"])
def test_truncated_or_padded_introductions_are_rejected(end: str) -> None:
    [packed] = pack_introductions(cluster(5), ROOM)

    with pytest.raises(BadMessage):
        read_introductions(packed + end.encode() if end else packed[:-3])
