"""Reads the members of a tar file as a stream: V7, ustar, pax and GNU, with their sparse files.

Invariant: every byte of the stream belongs to a member, a header or padding, or the archive is
refused. Memory is bounded by the limits below.

``tarfile`` is not used: it misreads large sparse files and GNU headers, and keeps every header.
"""

from __future__ import annotations

import re
import struct
from array import array
from collections.abc import Iterable, Iterator

from msgspec import Struct, field

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.streams import (
    SECOND_NS,
    Kind,
    Member,
    Stream,
    corrupt,
    shown,
    truncated,
)
from swarmcache.inputs.archives.variants import NoArchive
from swarmcache.values.units import rounded_size

HEADER_BYTES = 512
EXTENDED_MAX_BYTES = 8 << 20  # of a pax header or long name; extended attributes can be large
VALUE_MAX_BYTES = 8192  # what is kept of a value in it; this is already too long for a name
EXTENTS_MAX = 1 << 20  # of a sparse file; they take 16 bytes each
SIZE_MAX_BYTES = (1 << 63) - 1

# name, mode, size, mtime, checksum, type, link target, magic, prefix of the name
_FIELDS = struct.Struct("100s8s16x12s12s8sc100s6s82x155s12x")
_NAME = slice(0, 100)
_SIZE = slice(124, 136)
_CHECKSUM = slice(148, 156)
_TYPE = slice(156, 157)
_MAGIC = slice(257, 262)
_GNU_REAL_SIZE = slice(483, 495)  # of a sparse file
_POSIX_MAGIC = b"ustar\0"  # GNU's differs, and has times and a sparse map in place of the prefix
_KINDS = {
    **dict.fromkeys((b"0", b"\0", b"7", b"S"), Kind.FILE),
    **dict.fromkeys((b"3", b"4", b"6"), Kind.SPECIAL),
    **dict.fromkeys((b"5", b"D"), Kind.DIRECTORY),
    b"1": Kind.HARD_LINK,
    b"2": Kind.SYMLINK,
}
_LONG_NAMES = {b"L": b"path", b"K": b"linkpath"}
_EXTENDED_TYPES = (b"x", b"X", b"g", b"L", b"K")
_KEPT_KEYS = {b"path", b"linkpath", b"size", b"mtime", b"GNU.volume.filename"} | {
    b"GNU.sparse." + key for key in (b"name", b"size", b"realsize", b"major", b"minor")
}
_MAP_KEYS = (b"GNU.sparse.offset", b"GNU.sparse.numbytes", b"GNU.sparse.map")
_RECORD = re.compile(rb"(\d{1,20}) ([^=]+)=")
_TIME = re.compile(rb"(-?)(\d{1,30})(?:\.(\d{0,9})\d*)?")
_LIST_ITEM = re.compile(rb"[^,]+")


class _Extensions(Struct):
    """What extended headers say about the next member, or about all that follow."""

    values: dict[bytes, bytes] = field(default_factory=dict)
    extents: array[int] | None = None


def is_header(block: bytes) -> bool:
    """Whether a block has the checksum of a tar header."""
    if len(block) != HEADER_BYTES:
        return False
    try:
        stored = _number(block[_CHECKSUM])
    except ValueError:
        return False

    total = sum(block) - sum(block[_CHECKSUM]) + 8 * ord(" ")
    if stored == total:
        return True
    # Some old programs added up signed bytes.
    return stored == total - 256 * sum(byte > 127 for byte in block)


def tar_members(stream: Stream, *, end_is_known: bool) -> Iterator[Member]:
    """Yield the members of a tar file. Raises ArchiveRefused and OSError.

    ``end_is_known``: a truncated stream raises by itself, so no end marker is needed.
    """
    for_all = _Extensions()
    for_next: _Extensions | None = None
    while True:
        header = _next_header(stream, end_is_known, in_member=for_next is not None)
        if header is None:
            return

        offset = stream.position - HEADER_BYTES
        type_flag = header[_TYPE]
        try:
            if type_flag == b"g":
                _read_extensions(stream, header, for_all)
            elif type_flag in _EXTENDED_TYPES:
                for_next = for_next or _Extensions()
                _read_extensions(stream, header, for_next)
            elif type_flag == b"V":  # a label
                _skip(stream, _size(header[_SIZE]), header[_NAME])
                for_next = None
            elif for_next is None:
                yield _member(stream, header, for_all.values, None)
            else:
                yield _member(stream, header, for_all.values | for_next.values, for_next.extents)
                for_next = None
        except ValueError as error:
            raise corrupt(f"the tar header at byte {offset} has an invalid field") from error

        padding_bytes = -stream.position % HEADER_BYTES
        if len(stream.read(padding_bytes)) < padding_bytes:
            raise truncated("its last tar block is incomplete")


def _next_header(stream: Stream, end_is_known: bool, *, in_member: bool) -> bytes | None:
    """Read a header; None at the end. It reads past end markers, since archives may be joined."""
    start = stream.position
    block = stream.read(HEADER_BYTES)
    if is_header(block):
        return block

    if in_member and not any(block):
        raise truncated(f"a member is missing after its extended header, at byte {start}")
    if not block and start:
        if end_is_known:
            return None
        raise ArchiveRefused(
            "it has no end marker, so it may be truncated",
            remedy="if it is complete, append 1024 zero bytes to it",
        )

    # Skip whole blocks of zeros.
    stream.put_back(block)
    zeros_bytes = stream.skip_zeros()
    stream.put_back(bytes(zeros_bytes % HEADER_BYTES))
    offset = stream.position
    block = stream.read(HEADER_BYTES)

    only_padding_left = len(block) < HEADER_BYTES and not block.strip(b"\0\r\n")
    if offset and zeros_bytes and only_padding_left:
        return None
    if not start and (offset or block[_MAGIC] != b"ustar"):
        raise NoArchive("it is neither a tar file (plain, gz, bz2, xz, zst) nor a zip file")
    if offset - start >= 2 * HEADER_BYTES and is_header(block):
        return block

    if offset > start:
        raise corrupt(f"data follows the zero block at byte {start} of the tar file")
    if len(block) < HEADER_BYTES:
        raise truncated("it ends within a tar header")
    raise corrupt(f"the tar header at byte {start} has a wrong checksum")


def _member(
    stream: Stream, header: bytes, values: dict[bytes, bytes], extents: array[int] | None
) -> Member:
    """The member that a header and its extensions describe. Raises ValueError if invalid."""
    name, mode, size, mtime, _, type_flag, target, magic, prefix = _FIELDS.unpack(header)
    name = _text(name)
    if magic == _POSIX_MAGIC and prefix[0]:
        name = _text(prefix) + b"/" + name
    name = values.get(b"GNU.sparse.name") or values.get(b"path") or name

    if type_flag == b"M" or b"GNU.volume.filename" in values:
        raise ArchiveRefused("it is a later volume of a multi-volume tar file")
    if type_flag not in _KINDS or (type_flag == b"S" and magic == _POSIX_MAGIC):
        problem = f"its member {shown(name)} has the unsupported tar type {shown(type_flag)}"
        raise ArchiveRefused(problem)

    size_bytes = _decimal(values[b"size"]) if values.get(b"size") else _size(size)
    mtime_ns = _time_ns(values[b"mtime"]) if values.get(b"mtime") else _number(mtime) * SECOND_NS
    member = Member(name, _KINDS[type_flag], _number(mode), mtime_ns)

    if member.kind is not Kind.FILE:
        member.target = values.get(b"linkpath") or _text(target)
        if type_flag == b"D":  # the listing of an incremental archive
            _skip(stream, size_bytes, name)
        return member
    if name.endswith(b"/") and not size_bytes:  # V7 has no type for directories
        member.kind = Kind.DIRECTORY
        return member

    member.size_bytes = size_bytes
    member.extents = extents
    if type_flag == b"S":
        member.size_bytes = _size(header[_GNU_REAL_SIZE])
        member.extents = _read_gnu_map(stream, header)
    else:
        size_bytes -= _apply_pax_sparse(stream, values, member)
    if member.extents is not None and not _is_map(member.extents, size_bytes, member.size_bytes):
        raise corrupt(f"the sparse map of {shown(name)} does not match its size")

    member.content = _content(stream, size_bytes, name)
    return member


def _apply_pax_sparse(stream: Stream, values: dict[bytes, bytes], member: Member) -> int:
    """Give a member its real size and extents, if its pax header says that it is sparse.

    Returns how many bytes of its data the map has taken. Raises ValueError.
    """
    real_size = values.get(b"GNU.sparse.realsize") or values.get(b"GNU.sparse.size", b"")
    is_sparse = real_size or member.extents is not None or b"GNU.sparse.major" in values
    if not is_sparse:
        return 0
    member.size_bytes = _decimal(real_size)

    major = values.get(b"GNU.sparse.major", b"0")
    minor = values.get(b"GNU.sparse.minor", b"0")
    if major == b"0":  # the map was in the pax header
        member.extents = member.extents or array("q")
        return 0
    if (major, minor) != (b"1", b"0"):
        raise ArchiveRefused(f"its member {shown(member.name)} has an unsupported sparse format")

    map_start = stream.position
    member.extents = _read_pax_map(stream)
    return stream.position - map_start


def _content(stream: Stream, size_bytes: int, name: bytes) -> Iterator[memoryview]:
    while size_bytes:
        if not (piece := stream.take(size_bytes)):
            raise truncated(f"it ends within {shown(_text(name))}")
        size_bytes -= len(piece)
        yield piece


def _skip(stream: Stream, size_bytes: int, name: bytes) -> None:
    for _ in _content(stream, size_bytes, name):
        pass


def _read_whole(stream: Stream, size_bytes: int) -> bytes:
    if len(data := stream.read(size_bytes)) < size_bytes:
        raise truncated("it ends within a tar header")
    return data


def _read_extensions(stream: Stream, header: bytes, extensions: _Extensions) -> None:
    """Add a GNU long name, or the records of a pax header, to ``extensions``."""
    size_bytes = _size(header[_SIZE])
    if size_bytes > EXTENDED_MAX_BYTES:
        problem = f"it has a pax header or a name of more than {rounded_size(EXTENDED_MAX_BYTES)}"
        raise ArchiveRefused(problem)
    data = _read_whole(stream, size_bytes)

    name_key = _LONG_NAMES.get(header[_TYPE])
    if name_key:
        extensions.values[name_key] = _text(data[:VALUE_MAX_BYTES])
    else:
        _add_pax_records(data, extensions)


def _add_pax_records(data: bytes, extensions: _Extensions) -> None:
    """Parse lines of the form "LENGTH KEY=VALUE". Raises ValueError."""
    start = 0
    while start < len(data) and data[start]:
        record = _RECORD.match(data, start)
        if record is None:
            raise ValueError("no pax record")

        length, key = record.groups()
        value_start = record.end()
        end = start + int(length)
        if end <= value_start or data[end - 1 : end] != b"\n":
            raise ValueError("a pax record has a wrong length")

        if key in _KEPT_KEYS:
            extensions.values[key] = data[value_start : end - 1][:VALUE_MAX_BYTES]
        elif key in _MAP_KEYS:  # the sparse formats 0.0 and 0.1
            extensions.extents = extensions.extents or array("q")
            items = _LIST_ITEM.finditer(data, value_start, end - 1)
            _extend(extensions.extents, (_decimal(item[0]) for item in items))
        start = end


def _read_gnu_map(stream: Stream, header: bytes) -> array[int]:
    """Read GNU's sparse map: four extents in the header, and 21 in each further block."""
    extents = array("q")
    fields, has_more = header[386:482], header[482]
    while True:
        numbers = (fields[start : start + 12] for start in range(0, len(fields), 12))
        _extend(extents, (_size(number) for number in numbers if number[0]))
        if not has_more:
            return extents
        block = _read_whole(stream, HEADER_BYTES)
        fields, has_more = block[:504], block[504]


def _read_pax_map(stream: Stream) -> array[int]:
    """Read a sparse map of format 1.0: lines before the data, with the count and the extents."""
    numbers = array("q")
    rest = b""
    while not numbers or len(numbers) <= 2 * numbers[0]:
        *lines, rest = (rest + _read_whole(stream, HEADER_BYTES)).split(b"\n")
        if not lines:
            raise ValueError("no line of a sparse map")
        _extend(numbers, map(_decimal, lines))
    del numbers[0]
    return numbers


def _extend(extents: array[int], numbers: Iterable[int]) -> None:
    for number in numbers:
        if len(extents) > 2 * EXTENTS_MAX:
            raise ArchiveRefused(f"it has a sparse file of more than {EXTENTS_MAX} extents")
        extents.append(number)


def _is_map(extents: array[int], data_bytes: int, size_bytes: int) -> bool:
    """Whether the extents are in order, add up to the stored data, and fit into the file."""
    end = 0
    numbers = iter(extents)
    for offset, length in zip(numbers, numbers, strict=False):
        if offset < end:
            return False
        end = offset + length
        data_bytes -= length
    return len(extents) % 2 == 0 and data_bytes == 0 and end <= size_bytes


def _text(data: bytes) -> bytes:
    return data.partition(b"\0")[0]


def _number(data: bytes) -> int:
    """Octal, or big-endian after a marker byte. Raises ValueError, like the next three."""
    if data[:1] == b"\x80":
        return int.from_bytes(data[1:])
    if data[:1] == b"\xff":
        return int.from_bytes(data, signed=True)
    return int(data.partition(b"\0")[0].strip() or b"0", 8)


def _size(data: bytes) -> int:
    if not 0 <= (size_bytes := _number(data)) <= SIZE_MAX_BYTES:
        raise ValueError("no size")
    return size_bytes


def _decimal(data: bytes) -> int:
    if len(data) > 30 or not data.isdigit() or (number := int(data)) > SIZE_MAX_BYTES:
        raise ValueError("no size")
    return number


def _time_ns(data: bytes) -> int:
    if (time := _TIME.fullmatch(data)) is None:
        raise ValueError("no time")
    return int(time[1] + time[2] + (time[3] or b"").ljust(9, b"0"))
