"""The wire format of a gossip payload: a sequence of sections, each with a one-byte kind and a
self-delimiting body. Lists start with a one-byte length.

Decoding raises only BadMessage, for any input, and inflates at most ``INFLATED_MAX_BYTES``.

*Introductions* are members' status records with their profiles, and most of the traffic when a
whole cluster starts. Its nodes are similar, so deflate shrinks a member from 82 bytes to about 17.

* The id and the tag are omitted, since they follow from the profile. So is the replica digest,
  which is incompressible and arrives with the next status record.
* The name is omitted if it equals the host of the address, as it nearly always does.
* Members are sorted by address and stored by column, which compresses better than by row.

Before compression, a part consists of:

1. One byte: the number of members.
2. A table with a row of ``ROW_BYTES`` per member: byte 0 of all rows, then byte 1, and so on.
3. The *words*, strings that end with NUL: all addresses, then all names, racks and versions.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import TypeAlias

from msgspec import Struct

from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.records import (
    BUCKETS,
    DIGEST_AT,
    DIGEST_BYTES,
    ID_BYTES,
    PROFILE_HEAD_BYTES,
    PROFILE_MAX_BYTES,
    RING,
    RUMOUR,
    RUMOUR_BYTES,
    STATUS_BYTES,
    TAG_BYTES,
    NodeProfile,
    Rumour,
    RumourKind,
    StatusRecord,
    is_address,
    node_id,
    pack_profile,
    profile_tag,
    read_profile,
    read_status,
)

# A datagram has at most 1,232 bytes, which every IPv6 path carries unfragmented. 48 are reserved
# for the envelope.
PAYLOAD_MAX_BYTES = 1184

# A member's packed record, and the profile whose tag is in that record.
Introduction: TypeAlias = tuple[bytes, NodeProfile]

# A row: the transmitted bytes of the record, the profile's header, and whether the name is the
# host.
_RECORD_COLUMNS = [
    *range(ID_BYTES, DIGEST_AT),
    *range(DIGEST_AT + DIGEST_BYTES, STATUS_BYTES - TAG_BYTES),
]
_RECORD_BYTES = len(_RECORD_COLUMNS)
_HEAD_BYTES = PROFILE_HEAD_BYTES + 1
_FLAGS_AT = DIGEST_AT - ID_BYTES  # in a row; the omitted digest belongs just before the flags
ROW_BYTES = _RECORD_BYTES + _HEAD_BYTES
WORDS = 4  # per member: address, name, rack and version
# This many members with realistically varied disks fit into a datagram.
TOGETHER_MAX = 80
# With little memory zlib writes short blocks, so numbers and names get separate Huffman codes. That
# saves 8%.
MEMORY_LEVEL = 3
INFLATED_MAX_BYTES = 1 + TOGETHER_MAX * (ROW_BYTES + PROFILE_MAX_BYTES)


class Ping(Struct):
    """A direct probe. It carries the sender's ``address``, which the receiver may not know."""

    number: int
    address: str


class Ack(Struct):
    """The reply to ``Ping`` or ``PingFor``: the target is alive."""

    number: int


class PingFor(Struct):
    """SWIM's ping-req: asks the receiver to ping ``target``."""

    number: int
    target: int


class Nack(Struct):
    """Lifeguard's reply to ``PingFor``: the helper is alive but has no ack from the target yet."""

    number: int


class Numbered(Struct):
    """Asks the receiver to ack this datagram with ``Received``."""

    number: int


class Received(Struct):
    """Acks these datagrams."""

    numbers: Sequence[int]


class Rumours(Struct):
    """To be forwarded to all nodes between the receiver and ``limit`` on the ring."""

    limit: int
    rumours: list[Rumour]


class Statuses(Struct):
    """To be forwarded to all nodes between the receiver and ``limit`` on the ring.

    ``packed``: the concatenated records. ``records`` decodes them, which is slower.
    """

    limit: int
    packed: bytes

    @property
    def records(self) -> list[StatusRecord]:
        starts = range(0, len(self.packed), STATUS_BYTES)
        return [read_status(self.packed[at : at + STATUS_BYTES]) for at in starts]


class Profiles(Struct):
    """The reply to ``ProfilesWanted``."""

    profiles: list[NodeProfile]


class ProfilesWanted(Struct):
    """Asks for the profiles of these nodes."""

    subjects: list[int]


class StatusesWanted(Struct):
    """Requests the status records of these nodes, which are overdue at the sender."""

    subjects: list[int]


class Digests(Struct):
    """A checksum of the sender's members per bucket; requests the records of buckets that differ.

    ``answered``: this is itself a reply, and must not be answered with more digests.
    """

    sums: Sequence[int]
    answered: bool


class Introductions(Struct):
    """The reply to ``IntroductionsWanted``, possibly empty. It is not forwarded."""

    members: list[Introduction]


class IntroductionsWanted(Struct):
    """Requests the members that the sender lacks from ``start`` up to ``limit`` on the ring; the
    whole ring if they are equal.

    ``marks``: a Bloom filter with one byte per position, set to 1 at each known id modulo its
    length. The length varies between requests, so the false positives do too.
    """

    start: int
    limit: int
    marks: bytes


Section: TypeAlias = (
    Ping | Ack | PingFor | Nack | Numbered | Received | Rumours | Statuses | Profiles
    | ProfilesWanted | StatusesWanted | Digests | Introductions | IntroductionsWanted
)  # fmt: skip

_NUMBER = struct.Struct(">BI")
_PING = struct.Struct(">BIB")
_PING_FOR = struct.Struct(">BIHI")
_LIST = struct.Struct(">BB")
_SPREAD = struct.Struct(">BHIB")
_DIGESTS = struct.Struct(f">BB{BUCKETS}I")
_ID = struct.Struct(">HI")
_INTRODUCTIONS = struct.Struct(">BH")
_INTRODUCTIONS_WANTED = struct.Struct(">BHIHIH")

(_KIND_PING, _KIND_ACK, _KIND_PING_FOR, _KIND_NACK, _KIND_NUMBERED, _KIND_RECEIVED, _KIND_RUMOURS,
 _KIND_STATUSES, _KIND_PROFILES, _KIND_PROFILES_WANTED, _KIND_STATUSES_WANTED, _KIND_DIGESTS,
 _KIND_INTRODUCTIONS, _KIND_INTRODUCTIONS_WANTED) = range(1, 15)  # fmt: skip

NUMBER_BYTES = _NUMBER.size
SPREAD_HEAD_BYTES = _SPREAD.size
LIST_HEAD_BYTES = _LIST.size
STATUSES_MAX = (PAYLOAD_MAX_BYTES - NUMBER_BYTES - SPREAD_HEAD_BYTES) // STATUS_BYTES
assert STATUS_BYTES == 32 and PROFILE_MAX_BYTES == 160 and RUMOUR_BYTES == 24
# A request is preceded by the requester's record and profile.
_ASKER_BYTES = SPREAD_HEAD_BYTES + STATUS_BYTES + LIST_HEAD_BYTES + 1 + PROFILE_MAX_BYTES
MARKS_MAX = 8 * (PAYLOAD_MAX_BYTES - _ASKER_BYTES - _INTRODUCTIONS_WANTED.size)
assert _ASKER_BYTES + _DIGESTS.size <= PAYLOAD_MAX_BYTES
_DIGITS = bytes.maketrans(b"\0\1", b"01")
_MARKS = bytes.maketrans(b"01", b"\0\1")


def encode_ping(number: int, address: str) -> bytes:
    """``address``: at most 255 bytes."""
    data = address.encode()
    return _PING.pack(_KIND_PING, number, len(data)) + data


def encode_ack(number: int) -> bytes:
    return _NUMBER.pack(_KIND_ACK, number)


def encode_ping_for(number: int, target: int) -> bytes:
    return _PING_FOR.pack(_KIND_PING_FOR, number, target >> 32, target & 0xFFFFFFFF)


def encode_nack(number: int) -> bytes:
    return _NUMBER.pack(_KIND_NACK, number)


def encode_numbered(number: int) -> bytes:
    return _NUMBER.pack(_KIND_NUMBERED, number)


def encode_received(numbers: Sequence[int]) -> bytes:
    return struct.pack(f">BB{len(numbers)}I", _KIND_RECEIVED, len(numbers), *numbers)


def encode_rumours(limit: int, rumours: Sequence[bytes]) -> bytes:
    return _spread(_KIND_RUMOURS, limit, rumours)


def stay(target: int) -> int:
    """A limit that makes ``target`` forward nothing."""
    return (target + 1) % RING


def encode_statuses(limit: int, records: Sequence[bytes | bytearray]) -> bytes:
    return _spread(_KIND_STATUSES, limit, records)


def encode_profiles(profiles: Sequence[bytes]) -> bytes:
    """Each packed profile is prefixed with a one-byte length."""
    parts = [part for each in profiles for part in (bytes((len(each),)), each)]
    return _LIST.pack(_KIND_PROFILES, len(profiles)) + b"".join(parts)


def profiles_for_datagrams(profiles: Iterable[bytes]) -> list[list[bytes]]:
    """Split packed profiles into groups that each fit into one datagram."""
    groups: list[list[bytes]] = []
    free_bytes = 0
    for each in profiles:
        if len(each) + 1 > free_bytes:
            groups.append([])
            free_bytes = PAYLOAD_MAX_BYTES - LIST_HEAD_BYTES
        groups[-1].append(each)
        free_bytes -= len(each) + 1
    return groups


def encode_profiles_wanted(subjects: Sequence[int]) -> bytes:
    return _ids(_KIND_PROFILES_WANTED, subjects)


def encode_statuses_wanted(subjects: Sequence[int]) -> bytes:
    return _ids(_KIND_STATUSES_WANTED, subjects)


def encode_digests(sums: Iterable[int], *, answered: bool) -> bytes:
    return _DIGESTS.pack(_KIND_DIGESTS, answered, *sums)


def encode_introductions(members: Sequence[Introduction]) -> Iterator[bytes]:
    """Yield sections that each need their own datagram."""
    for packed in pack_introductions(members, PAYLOAD_MAX_BYTES - _INTRODUCTIONS.size):
        yield _INTRODUCTIONS.pack(_KIND_INTRODUCTIONS, len(packed)) + packed


def encode_introductions_wanted(start: int, limit: int, marks: bytes | bytearray) -> bytes:
    """``marks``: at most ``MARKS_MAX``, see ``IntroductionsWanted``. They are sent as bits."""
    size = len(marks)
    bits = int(marks.translate(_DIGITS), 2).to_bytes((size + 7) // 8, "big")
    stretch = (start >> 32, start & 0xFFFFFFFF, limit >> 32, limit & 0xFFFFFFFF)
    return _INTRODUCTIONS_WANTED.pack(_KIND_INTRODUCTIONS_WANTED, *stretch, size) + bits


def _spread(kind: int, limit: int, records: Sequence[bytes | bytearray]) -> bytes:
    head = _SPREAD.pack(kind, limit >> 32, limit & 0xFFFFFFFF, len(records))
    return head + b"".join(records)


def _ids(kind: int, subjects: Sequence[int]) -> bytes:
    ids = b"".join([each.to_bytes(ID_BYTES, "big") for each in subjects])
    return _LIST.pack(kind, len(subjects)) + ids


# --- decoding -----------------------------------------------------------------------------------


def decode_payload(payload: bytes) -> list[Section]:
    """All sections of a payload. Raises only BadMessage."""
    if len(payload) > PAYLOAD_MAX_BYTES:
        raise BadMessage(f"a datagram of {len(payload)} bytes")
    sections: list[Section] = []
    at = 0
    try:
        while at < len(payload):
            section, at = _decode_section(payload, at)
            sections.append(section)
    except struct.error as error:
        raise BadMessage("a truncated datagram") from error
    return sections


def _decode_section(payload: bytes, at: int) -> tuple[Section, int]:
    """The section at offset ``at``, and the offset of the next one."""
    kind = payload[at]
    if kind == _KIND_NUMBERED:
        return Numbered(_NUMBER.unpack_from(payload, at)[1]), at + NUMBER_BYTES
    if kind in (_KIND_RUMOURS, _KIND_STATUSES):
        return _decode_spread(kind, payload, at)
    if kind in (_KIND_PROFILES, _KIND_PROFILES_WANTED, _KIND_STATUSES_WANTED, _KIND_RECEIVED):
        return _decode_list(kind, payload, at)
    if kind == _KIND_PING:
        _, number, length = _PING.unpack_from(payload, at)
        data, at = _take(payload, at + _PING.size, length)
        try:
            address = data.decode()
        except UnicodeDecodeError as error:
            raise BadMessage("an address that is not text") from error
        if not is_address(address):
            raise BadMessage("a ping without an address")
        return Ping(number, address), at
    if kind == _KIND_PING_FOR:
        _, number, high, low = _PING_FOR.unpack_from(payload, at)
        return PingFor(number, high << 32 | low), at + _PING_FOR.size
    if kind == _KIND_DIGESTS:
        _, answered, *sums = _DIGESTS.unpack_from(payload, at)
        return Digests(sums, bool(answered)), at + _DIGESTS.size
    if kind == _KIND_INTRODUCTIONS:
        _, length = _INTRODUCTIONS.unpack_from(payload, at)
        data, at = _take(payload, at + _INTRODUCTIONS.size, length)
        return Introductions(read_introductions(data)), at
    if kind == _KIND_INTRODUCTIONS_WANTED:
        return _decode_introductions_wanted(payload, at)
    _, number = _NUMBER.unpack_from(payload, at)
    if kind == _KIND_ACK:
        return Ack(number), at + NUMBER_BYTES
    if kind == _KIND_NACK:
        return Nack(number), at + NUMBER_BYTES
    raise BadMessage(f"a section of kind {kind}")


def _decode_spread(kind: int, payload: bytes, at: int) -> tuple[Section, int]:
    _, high, low, count = _SPREAD.unpack_from(payload, at)
    limit = high << 32 | low
    at += SPREAD_HEAD_BYTES
    if kind == _KIND_STATUSES:
        data, at = _take(payload, at, count * STATUS_BYTES)
        return Statuses(limit, data), at
    data, at = _take(payload, at, count * RUMOUR_BYTES)
    return Rumours(limit, [_read_rumour(*fields) for fields in RUMOUR.iter_unpack(data)]), at


def _read_rumour(
    kind: int, a: int, b: int, c: int, d: int, e: int, f: int, g: int, h: int, age: int
) -> Rumour:
    if not RumourKind.SUSPECT.value <= kind <= RumourKind.LEFT.value:
        raise BadMessage(f"a rumour of kind {kind}")
    return Rumour(RumourKind(kind), a << 32 | b, c << 32 | d, e << 16 | f, g << 32 | h, age)


def _decode_list(kind: int, payload: bytes, at: int) -> tuple[Section, int]:
    _, count = _LIST.unpack_from(payload, at)
    at += LIST_HEAD_BYTES
    if kind == _KIND_RECEIVED:
        data, at = _take(payload, at, 4 * count)
        return Received(struct.unpack(f">{count}I", data)), at
    if kind == _KIND_PROFILES:
        profiles = []
        for _ in range(count):
            length, at = _take(payload, at, 1)
            packed, at = _take(payload, at, length[0])
            profiles.append(read_profile(packed))
        return Profiles(profiles), at
    data, at = _take(payload, at, ID_BYTES * count)
    subjects = [high << 32 | low for high, low in _ID.iter_unpack(data)]
    if kind == _KIND_PROFILES_WANTED:
        return ProfilesWanted(subjects), at
    return StatusesWanted(subjects), at


def _decode_introductions_wanted(payload: bytes, at: int) -> tuple[Section, int]:
    _, a, b, c, d, size = _INTRODUCTIONS_WANTED.unpack_from(payload, at)
    if not size:
        raise BadMessage("a request without marks")
    bits, at = _take(payload, at + _INTRODUCTIONS_WANTED.size, (size + 7) // 8)
    digits = f"{int.from_bytes(bits, 'big'):0{size}b}".encode()
    return IntroductionsWanted(a << 32 | b, c << 32 | d, digits[-size:].translate(_MARKS)), at


def _take(payload: bytes, at: int, length: int) -> tuple[bytes, int]:
    data = payload[at : at + length]
    if len(data) < length:
        raise BadMessage("a truncated datagram")
    return data, at + length


def pack_introductions(members: Sequence[Introduction], free_bytes: int) -> Iterator[bytes]:
    """Pack into parts of at most ``free_bytes`` bytes, which must hold one member. An empty list
    gives one part.

    The first member goes into the first part, so that the same members are not always in the last
    part, for which the budget may not suffice.
    """
    ordered = sorted(members, key=_address)
    start = ordered.index(members[0]) if members else 0
    members = ordered[start:] + ordered[:start]
    count = TOGETHER_MAX
    while True:
        packed = _deflated(members[:count])
        if len(packed) <= free_bytes:
            yield packed
            members = members[count:]
            if not members:
                return
        else:
            # Too large: retry with proportionally fewer members, and at least one fewer.
            count = min(count, len(members))
            count = max(min(count * free_bytes // len(packed), count - 1), 1)


def read_introductions(packed: bytes) -> list[Introduction]:
    """Decode one part. The replica digests of its records are zero. Raises BadMessage."""
    inflater = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        data = inflater.decompress(packed, INFLATED_MAX_BYTES + 1)
    except zlib.error as error:
        raise BadMessage("introductions that are not deflated") from error
    if not inflater.eof or inflater.unused_data or not data:
        raise BadMessage("truncated or oversized introductions")

    # Split the data into its three sections. The last NUL leaves an empty word at the end.
    count, at = data[0], 1 + data[0] * ROW_BYTES
    table, words = data[1:at], data[at:].split(b"\0")
    if len(table) < count * ROW_BYTES or len(words) != count * WORDS + 1 or words[-1]:
        raise BadMessage("introductions that do not match their count")

    # The data is stored by column, so every ``count``-th byte or word belongs to one member.
    found: list[Introduction] = []
    no_digest = bytes(DIGEST_BYTES)
    for number in range(count):
        row = table[number::count]
        subject, tag, profile = _read_member(
            row[_RECORD_BYTES:] + b"\0".join(words[number:-1:count])
        )
        # Put the omitted id, digest and tag back into the record.
        record = (subject, row[:_FLAGS_AT], no_digest, row[_FLAGS_AT:_RECORD_BYTES], tag)
        found.append((b"".join(record), profile))
    return found


@lru_cache(maxsize=1 << 14)
def _read_member(travelled: bytes) -> tuple[bytes, bytes, NodeProfile]:
    """The id, tag and profile for a transmitted header and strings."""
    node, name, rack, version = travelled[_HEAD_BYTES:].split(b"\0")
    if travelled[PROFILE_HEAD_BYTES]:  # the name was omitted
        name = _host(node)
    text = b"\0".join((node, name, rack, version, b""))
    profile = read_profile(travelled[:PROFILE_HEAD_BYTES] + text)
    return node_id(profile.address.node), profile_tag(profile), profile


@lru_cache(maxsize=1 << 14)
def _head_and_words(profile: NodeProfile) -> tuple[bytes, ...]:
    """The transmitted form of a profile: its header, then its four words."""
    packed = pack_profile(profile)
    node, name, rack, version = packed[PROFILE_HEAD_BYTES:-1].split(b"\0")
    is_host = name == _host(node)
    head = packed[:PROFILE_HEAD_BYTES] + bytes((is_host,))
    return head, node, b"" if is_host else name, rack, version


def _deflated(members: Sequence[Introduction]) -> bytes:
    """Encode and compress these members as one part."""
    records = b"".join([record for record, _ in members])
    profiles = [_head_and_words(profile) for _, profile in members]
    heads = b"".join([each[0] for each in profiles])
    columns = [records[at::STATUS_BYTES] for at in _RECORD_COLUMNS]
    columns += [heads[at::_HEAD_BYTES] for at in range(_HEAD_BYTES)]
    texts = [b"\0".join([each[1 + word] for each in profiles] + [b""]) for word in range(WORDS)]
    deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS, memLevel=MEMORY_LEVEL)
    data = b"".join((bytes((len(members),)), *columns, *texts))
    return deflater.compress(data) + deflater.flush()


def _address(member: Introduction) -> str:
    return member[1].address.node


def _host(node: bytes) -> bytes:
    return node.rpartition(b":")[0]
