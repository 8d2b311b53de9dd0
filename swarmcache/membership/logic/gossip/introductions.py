"""The compressed encoding of *introductions*: members' status records with their profiles.

Introductions are most of the traffic when a whole cluster starts. The nodes of a cluster are
similar, so deflate shrinks a member from 82 bytes to about 17.

* The id and the tag are omitted, since they follow from the profile. So is the replica digest,
  which is incompressible and arrives with the next status record.
* The name is omitted if it equals the host of the address, as it nearly always does.
* Members are sorted by address and stored by column, which compresses better than by row.

Before compression, a part consists of:

1. One byte: the number of members.
2. A table with a row of ``ROW_BYTES`` per member: byte 0 of all rows, then byte 1, and so on.
3. The *words*, strings that end with NUL: all addresses, then all names, racks and versions.

Decoding raises only BadMessage, for any input, and inflates at most ``INFLATED_MAX_BYTES``.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import TypeAlias

from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.records import (
    DIGEST_AT,
    DIGEST_BYTES,
    ID_BYTES,
    PROFILE_HEAD_BYTES,
    PROFILE_MAX_BYTES,
    STATUS_BYTES,
    TAG_BYTES,
    NodeProfile,
    node_id,
    pack_profile,
    profile_tag,
    read_profile,
)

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
        subject, tag, profile = _read(row[_RECORD_BYTES:] + b"\0".join(words[number:-1:count]))
        # Put the omitted id, digest and tag back into the record.
        record = (subject, row[:_FLAGS_AT], no_digest, row[_FLAGS_AT:_RECORD_BYTES], tag)
        found.append((b"".join(record), profile))
    return found


@lru_cache(maxsize=1 << 14)
def _read(travelled: bytes) -> tuple[bytes, bytes, NodeProfile]:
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
