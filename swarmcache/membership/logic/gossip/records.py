"""The wire format of status records, profiles and rumours. ``payloads.py`` builds datagrams from
them.

A node's *ring id* is the first ``ID_BYTES`` of the BLAKE3 hash of its advertised address. Ids
collide in one of 5 million clusters of 10,000 nodes. The two nodes are then sometimes confused: one
may be shown with the other's free space, and neither is declared dead while one is alive. Both
still serve and fetch files, which uses addresses.

A *status record* has 32 bytes. Sizes are rounded down to whole MiB and 11 significant bits, which
loses at most 1 MiB or one part in 1,024. Uploads and downloads saturate at 255. A *profile* has at
most 160 bytes, and no id, since that follows from the address.

Records carry an age instead of a timestamp: each relay adds the time for which it held them.

Decoding a profile raises only BadMessage, for any input.
"""

from __future__ import annotations

import struct
from enum import Enum
from functools import lru_cache
from typing import NamedTuple

from blake3 import blake3
from msgspec import Struct

from swarmcache.engine.wire.control import NodeAddress
from swarmcache.errors import BadMessage

ID_BYTES = 6
RING = 1 << (8 * ID_BYTES)
# Milliseconds since 1970 fit for 8,900 years.
EPOCH_MAX = (1 << 48) - 1
SEQ_MAX = (1 << 24) - 1
DIGEST_BYTES = 4
TAG_BYTES = 2
AGE_UNIT_S = 0.1
AGE_UNITS_MAX = 0xFFFF
# Bytes for address, name, rack and version together, each terminated by a zero byte.
TEXT_BYTES = 150
ADDRESS_BYTES_MAX = 128
BUCKETS = 128
MEBIBYTE = 1 << 20
MANTISSA_BITS = 11
COUNT_MAX = 255


def age_units(age_s: float) -> int:
    """An age in the units of a record."""
    return min(max(int(age_s / AGE_UNIT_S), 0), AGE_UNITS_MAX)


def ring_id(node: str) -> int:
    """The ring position of the node with this advertised address."""
    return int.from_bytes(node_id(node), "big")


@lru_cache(maxsize=1 << 16)
def node_id(node: str) -> bytes:
    """The ring id as ``ID_BYTES`` bytes, as it appears in an envelope."""
    return blake3(node.encode(errors="surrogateescape")).digest(ID_BYTES)


class DiskHealth(Enum):
    """The state of a node's cache: it accepts replicas, is full, or is failing."""

    OK = 0
    FULL = 1
    SICK = 2


class MemberState(Enum):
    """SWIM's member states. SUSPECT: the node failed a probe and has not refuted that."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class NodeProfile(Struct, frozen=True):
    """A node's rarely changing attributes. ``address.node`` is its TCP and UDP address."""

    address: NodeAddress
    rack: str
    version: str
    capacity_bytes: int

    def __hash__(self) -> int:
        """Hash only the address, for speed: a node rarely has two profiles."""
        return hash(self.address.node)


class NodeStatus(Struct, frozen=True):
    """A node's frequently changing attributes.

    ``held_digest``: a truncated digest of its set of replicas, which shows only that the set has
    changed. ``is_acting``: the node is the acting tracker.
    """

    free_bytes: int = 0
    used_bytes: int = 0
    pinned_bytes: int = 0
    uploads: int = 0
    downloads: int = 0
    disk: DiskHealth = DiskHealth.OK
    held_digest: bytes = bytes(DIGEST_BYTES)
    is_acting: bool = False

    @property
    def measured(self) -> bool:
        """Whether the node has measured its disk. A measured disk without free or evictable space
        would be FULL."""
        return self.disk != DiskHealth.OK or self.free_bytes > 0 or self.used_bytes > 0


# --- sizes --------------------------------------------------------------------------------------


def pack_size(size_bytes: int) -> int:
    """A size as a 16-bit float in MiB, with 11 significant bits, rounded down. 0 if negative."""
    units = max(size_bytes, 0) // MEBIBYTE
    exponent = max(units.bit_length() - MANTISSA_BITS, 0)
    if exponent > 31:
        return 0xFFFF
    return exponent << MANTISSA_BITS | units >> exponent


def unpack_size(packed: int) -> int:
    """The size in bytes of a ``pack_size`` value."""
    mantissa = packed & ((1 << MANTISSA_BITS) - 1)
    return (mantissa << (packed >> MANTISSA_BITS)) * MEBIBYTE


# --- status -------------------------------------------------------------------------------------

# Free, used, pinned, uploads, downloads, replica digest, flags, profile tag.
_BODY = struct.Struct(f">HHHBB{DIGEST_BYTES}sB{TAG_BYTES}s")
BODY_BYTES = _BODY.size
# The last bytes of a body, flags and tag. They rarely change, and a change is urgent.
LASTING_BYTES = 1 + TAG_BYTES
_IS_ACTING = 4
# Subject, epoch, seq, age, body. Numbers of 6 and 3 bytes are two fields each.
STATUS = struct.Struct(f">HIHIBHH{BODY_BYTES}s")
STATUS_BYTES = STATUS.size
# Offsets in a packed record. Its *stamp*, epoch and seq, compares correctly as bytes, so relays
# need not unpack records.
EPOCH_BYTES = 6
SEQ_BYTES = 3
AGE_AT = ID_BYTES + EPOCH_BYTES + SEQ_BYTES
AGE = struct.Struct(">H")
BODY_AT = AGE_AT + AGE.size
DIGEST_AT = BODY_AT + struct.calcsize(">HHHBB")


class StatusRecord(NamedTuple):
    """A status that its subject published ``age`` units of ``AGE_UNIT_S`` ago.

    ``epoch`` is the subject's incarnation number. The higher (epoch, seq) is the later record.
    """

    subject: int
    epoch: int
    seq: int
    age: int
    body: bytes


def status_body(status: NodeStatus, tag: bytes) -> bytes:
    """The part of a status record after subject, epoch, seq and age."""
    flags = status.disk.value | (_IS_ACTING if status.is_acting else 0)
    return _BODY.pack(
        pack_size(status.free_bytes),
        pack_size(status.used_bytes),
        pack_size(status.pinned_bytes),
        min(max(status.uploads, 0), COUNT_MAX),
        min(max(status.downloads, 0), COUNT_MAX),
        status.held_digest,
        flags,
        tag,
    )


def read_body(body: bytes) -> NodeStatus:
    """Decode a body, which may hold any bytes. An unknown disk health counts as SICK."""
    free, used, pinned, uploads, downloads, digest, flags, _ = _BODY.unpack(body)
    disk = DiskHealth(min(flags & 3, DiskHealth.SICK.value))
    return NodeStatus(
        unpack_size(free),
        unpack_size(used),
        unpack_size(pinned),
        uploads,
        downloads,
        disk,
        digest,
        bool(flags & _IS_ACTING),
    )


def body_tag(body: bytes | bytearray) -> bytes | bytearray:
    """The tag of the subject's profile."""
    return body[-TAG_BYTES:]


def lasting(body: bytes) -> bytes:
    """The bytes of a body or packed record whose change is urgent."""
    return body[-LASTING_BYTES:]


def pack_status(record: StatusRecord) -> bytes:
    subject, epoch, seq, age, body = record
    return STATUS.pack(
        subject >> 32,
        subject & 0xFFFFFFFF,
        epoch >> 32,
        epoch & 0xFFFFFFFF,
        seq >> 16,
        seq & 0xFFFF,
        age,
        body,
    )


def read_status(packed: bytes) -> StatusRecord:
    """Decode a record from any 32 bytes."""
    a, b, c, d, e, f, age, body = STATUS.unpack(packed)
    return StatusRecord(a << 32 | b, c << 32 | d, e << 16 | f, age, body)


# --- profile ------------------------------------------------------------------------------------

_PROFILE_HEAD = struct.Struct(">HQ")
PROFILE_HEAD_BYTES = _PROFILE_HEAD.size
PROFILE_MAX_BYTES = PROFILE_HEAD_BYTES + TEXT_BYTES


@lru_cache(maxsize=1 << 14)
def pack_profile(profile: NodeProfile) -> bytes:
    """Encode a profile, truncating name, rack and version to fit ``PROFILE_MAX_BYTES``.

    Raises ValueError if the address is invalid or too long.
    """
    address = profile.address
    node = address.node.encode()
    if len(node) > ADDRESS_BYTES_MAX or not is_address(address.node):
        raise ValueError(f"{address.node!r} is not host:port in {ADDRESS_BYTES_MAX} bytes")
    free_bytes = TEXT_BYTES - len(node) - 4
    text = node + b"\0"
    for each in (address.name, profile.rack, profile.version):
        word = each.replace("\0", "").encode(errors="replace")[:free_bytes]
        word = word.decode(errors="ignore").encode()
        free_bytes -= len(word)
        text += word + b"\0"
    capacity_bytes = min(profile.capacity_bytes, (1 << 64) - 1)
    return _PROFILE_HEAD.pack(address.data_port, capacity_bytes) + text


@lru_cache(maxsize=1 << 14)
def read_profile(packed: bytes) -> NodeProfile:
    """Raises BadMessage."""
    if not _PROFILE_HEAD.size < len(packed) <= PROFILE_MAX_BYTES:
        raise BadMessage(f"a profile of {len(packed)} bytes")
    data_port, capacity_bytes = _PROFILE_HEAD.unpack_from(packed)
    words = packed[_PROFILE_HEAD.size :].split(b"\0")
    if len(words) != 5 or words[4]:
        raise BadMessage("a profile must have exactly four strings")
    try:
        node, name, rack, version = (word.decode() for word in words[:4])
    except UnicodeDecodeError as error:
        raise BadMessage("a profile that is not text") from error
    if len(words[0]) > ADDRESS_BYTES_MAX or not data_port or not is_address(node):
        raise BadMessage("a profile without an address")
    return NodeProfile(NodeAddress(node, data_port, name), rack, version, capacity_bytes)


@lru_cache(maxsize=1 << 14)
def is_address(node: str) -> bool:
    """Whether this can be the advertised ``host:port`` of a node."""
    host, colon, port = node.rpartition(":")
    if not host or not colon or not node.isprintable() or " " in node:
        return False
    return port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536


@lru_cache(maxsize=1 << 14)
def profile_tag(profile: NodeProfile) -> bytes:
    """The short hash by which status records refer to this profile."""
    return blake3(pack_profile(profile)).digest(TAG_BYTES)


# --- rumour -------------------------------------------------------------------------------------


class RumourKind(Enum):
    """What a node claims about another node, or about itself when it leaves."""

    SUSPECT = 1
    DEAD = 2
    LEFT = 3


# Kind, subject, epoch, seq, origin, age.
RUMOUR = struct.Struct(">BHIHIBHHIH")
RUMOUR_BYTES = RUMOUR.size


class Rumour(NamedTuple):
    """A claim that ``origin`` made about ``subject``, ``age`` units of ``AGE_UNIT_S`` ago. (epoch,
    seq) is the subject's latest record that the origin knew."""

    kind: RumourKind
    subject: int
    epoch: int
    seq: int
    origin: int
    age: int


def pack_rumour(rumour: Rumour) -> bytes:
    kind, subject, epoch, seq, origin, age = rumour
    return RUMOUR.pack(
        kind.value,
        subject >> 32,
        subject & 0xFFFFFFFF,
        epoch >> 32,
        epoch & 0xFFFFFFFF,
        seq >> 16,
        seq & 0xFFFF,
        origin >> 32,
        origin & 0xFFFFFFFF,
        age,
    )
