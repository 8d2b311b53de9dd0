"""Reads the members of a zip file by its index, the central directory, one entry at a time.

The layout is that of PKWARE's APPNOTE.TXT, with Info-ZIP's extra fields.
"""

from __future__ import annotations

import stat
import struct
import time
import zlib
from collections.abc import Iterator

from msgspec import Struct

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives import compression
from swarmcache.inputs.archives.streams import (
    SECOND_NS,
    ArchiveFile,
    Kind,
    Member,
    Stream,
    corrupt,
    disk_bytes,
    shown,
)
from swarmcache.values.blocks import USUAL_BLOCK_BYTES

LOCAL_MAGIC = b"PK\3\4"
LINK_MAX_BYTES = 4095  # as in Linux
COMMENT_MAX_BYTES = 0xFFFF

_ENTRY_MAGIC = b"PK\1\2"
_END_MAGIC = b"PK\5\6"
_END64_MAGIC = b"PK\6\6"
_LOCATOR_MAGIC = b"PK\6\7"

# magic, disk, entries, size and offset of the index, length of the comment
_END = struct.Struct("<4sH4xHIIH")
_END64 = struct.Struct("<4s12xI12xQQQ")
_LOCATOR_BYTES = 20
# magic, system, flags, method, time, date, CRC, compressed size, size, lengths of the name, the
# extra fields and the comment, attributes, offset
_ENTRY = struct.Struct("<4sxB2xHHHHIIIHHH4xII")
_LOCAL = struct.Struct("<4s22xHH")  # magic, lengths of the name and the extra fields
_FIELD = struct.Struct("<HH")  # tag, length

_UNIX_SYSTEMS = (3, 19)  # the latter is macOS
_ENCRYPTED, _UTF8 = 0x1, 0x800  # flags
_DOS_DIRECTORY = 0x10
_ZIP64, _NTFS, _TIMESTAMP, _OLD_UNIX, _UNICODE_PATH = 0x1, 0xA, 0x5455, 0x5855, 0x7075
_IN_ZIP64 = 0xFFFFFFFF
_NTFS_EPOCH_S = -11_644_473_600
_STORED, _DEFLATE64, _LZMA = 0, 9, 14
_DECODERS: dict[int, compression.Decoder] = {
    8: compression.decode_deflate,
    12: compression.decode_bzip2,
    93: compression.decode_streams,  # Zstandard may have several frames
    95: compression.decode_xz,
}
_METHOD_NAMES = {1: "Shrink", 6: "Implode", 96: "JPEG", 97: "WavPack", 98: "PPMd"}


class Index(Struct):
    """Where the central directory is, and how many entries it claims.

    ``shift_bytes`` precede the zip file and are missing from its offsets: a program, say.
    """

    start: int
    end: int
    entries: int
    shift_bytes: int


class _Entry(Struct):
    stored_name: bytes
    system: int
    flags: int
    method: int
    dos_time: int
    dos_date: int
    crc: int
    attributes: int
    fields: dict[int, bytes]
    size_bytes: int
    compressed_bytes: int
    offset: int


def find_index(file: ArchiveFile) -> Index | None:
    """Locate the index; None if this is no zip file, or only its start. Raises ArchiveRefused."""
    tail_at = max(0, file.size_bytes - COMMENT_MAX_BYTES - _END.size)
    tail = file.read(tail_at, file.size_bytes)
    for position in _possible_end_records(tail):
        _, disk, entries, size_bytes, offset, comment_bytes = _END.unpack_from(tail, position)
        end = tail_at + position
        trailing_bytes = file.size_bytes - end - _END.size - comment_bytes

        end64 = end - _LOCATOR_BYTES - _END64.size
        if end64 >= 0:
            record = file.read(end64, _END64.size + 4)
            if record.startswith(_END64_MAGIC) and record.endswith(_LOCATOR_MAGIC):
                _, disk, entries, size_bytes, offset = _END64.unpack_from(record)
                end = end64

        start = end - size_bytes
        if not _is_index_at(file, start, size_bytes):
            continue  # these bytes are part of a comment, or of something else

        if disk:
            raise ArchiveRefused("it is one part of a split zip file", remedy="join it: zip -s 0")
        if start < offset:
            raise ArchiveRefused(
                "data is missing before its zip index, as in one volume of several"
            )
        if start > offset and (trailing_bytes or file.read(0, 4) == LOCAL_MAGIC):
            raise corrupt("its zip index covers only a part of it, as in joined or cut files")
        if LOCAL_MAGIC in tail[len(tail) - max(0, trailing_bytes) :]:
            raise corrupt("further members follow its zip index")
        return Index(start, end, entries, start - offset)
    return None


def _possible_end_records(tail: bytes) -> Iterator[int]:
    """The positions with the magic of an end record and room for one, from the last."""
    if len(tail) < _END.size:
        return
    position = tail.rfind(_END_MAGIC, 0, len(tail) - _END.size + len(_END_MAGIC))
    while position >= 0:
        yield position
        position = tail.rfind(_END_MAGIC, 0, position)


def _is_index_at(file: ArchiveFile, start: int, size_bytes: int) -> bool:
    if not size_bytes:  # nothing may precede an empty index
        return start == 0
    return start >= 0 and file.read(start, 4) == _ENTRY_MAGIC


class ZipReader:
    """Reads one zip file. Methods and members raise ArchiveRefused and OSError."""

    def __init__(self, file: ArchiveFile, index: Index) -> None:
        self._file = file
        self._index = index
        self._decoders = _DECODERS | {_DEFLATE64: compression.Deflate64()}

    def measure(self, block_bytes: int) -> tuple[int, int]:
        """Check the index and the size limit. Return the space and the number of the members."""
        size_bytes = space_bytes = count = stored_bytes = 0
        for entry in self._entries(with_fields=False):
            if entry.flags & _ENCRYPTED:
                raise ArchiveRefused(f"its member {shown(_name(entry))} is encrypted")
            if entry.method not in self._decoders and entry.method not in (_STORED, _LZMA):
                method = _METHOD_NAMES.get(entry.method, entry.method)
                problem = f"has the unsupported compression method {method}"
                raise ArchiveRefused(f"its member {shown(_name(entry))} {problem}")

            count += 1
            size_bytes += disk_bytes(entry.size_bytes, USUAL_BLOCK_BYTES)
            data_bytes = 0 if stat.S_ISLNK(_mode(entry)) else entry.size_bytes
            space_bytes += disk_bytes(data_bytes, block_bytes)
            stored_bytes += _LOCAL.size + entry.compressed_bytes
            self._file.limits.check_size(size_bytes)

        # Without ZIP64 the count has 16 bits, and either wraps around or stays at its maximum.
        if (count - self._index.entries) % 0x10000 and self._index.entries != 0xFFFF:
            raise corrupt(f"its zip index has {count} of {self._index.entries} entries")
        if stored_bytes > self._index.start:
            raise corrupt("its members overlap")
        return space_bytes, count

    def members(self) -> Iterator[Member]:
        return map(self._member, self._entries(with_fields=True))

    def _entries(self, *, with_fields: bool) -> Iterator[_Entry]:
        """Parse the index. Unless ``with_fields``, extra fields are read only for ZIP64."""
        stream = Stream(self._file.pieces(self._index.start, self._index.end))
        while fixed := stream.read(_ENTRY.size):
            if len(fixed) < _ENTRY.size or not fixed.startswith(_ENTRY_MAGIC):
                raise corrupt("its zip index has an invalid entry")
            _, system, flags, method, dos_time, dos_date, crc, *rest = _ENTRY.unpack(fixed)
            compressed, size, name_bytes, extra_bytes, comment_bytes, attributes, offset = rest

            texts_bytes = name_bytes + extra_bytes + comment_bytes
            texts = stream.read(texts_bytes)
            if len(texts) < texts_bytes:
                raise corrupt("its zip index ends within an entry")
            name = texts[:name_bytes]

            numbers = [size, compressed, offset]
            fields = {}
            if with_fields or _IN_ZIP64 in numbers:
                fields = _fields(texts[name_bytes : name_bytes + extra_bytes])
            if fields.get(_ZIP64):
                _widen(numbers, fields[_ZIP64])

            yield _Entry(
                name, system, flags, method, dos_time, dos_date, crc, attributes, fields, *numbers
            )

    def _member(self, entry: _Entry) -> Member:
        start = self._read_local_header(entry)
        name = _name(entry)
        mode = _mode(entry)
        member = Member(name, Kind.FILE, mode, _mtime_ns(entry))
        content = self._content(entry, start, name)

        is_directory = stat.S_ISDIR(mode) if mode else entry.attributes & _DOS_DIRECTORY
        if not entry.size_bytes and (name.endswith(b"/") or is_directory):
            member.kind = Kind.DIRECTORY
        elif stat.S_ISLNK(mode):
            if entry.size_bytes > LINK_MAX_BYTES:
                raise ArchiveRefused(f"the target of its link {shown(name)} is too long")
            member.kind = Kind.SYMLINK
            member.target = b"".join(content)
        elif stat.S_ISCHR(mode) or stat.S_ISBLK(mode):  # zip marks the data of a pipe as a FIFO
            member.kind = Kind.SPECIAL
        else:
            member.size_bytes = entry.size_bytes
            member.content = content
        return member

    def _read_local_header(self, entry: _Entry) -> int:
        """Return the offset of the data. Adds the extra fields that the index omits."""
        offset = entry.offset + self._index.shift_bytes
        name = entry.stored_name
        header = self._file.read(offset, _LOCAL.size + len(name))
        if len(header) >= _LOCAL.size:
            magic, name_bytes, extra_bytes = _LOCAL.unpack_from(header)
            if magic == LOCAL_MAGIC and name_bytes == len(name) and header.endswith(name):
                if extra_bytes and _TIMESTAMP not in entry.fields:
                    extra = self._file.read(offset + len(header), extra_bytes)
                    entry.fields = _fields(extra) | entry.fields
                return offset + len(header) + int(extra_bytes)
        raise corrupt(f"the header of {shown(_name(entry))} does not match the zip index")

    def _content(self, entry: _Entry, start: int, name: bytes) -> Iterator[bytes]:
        """Decompress the data of an entry, and check its size and CRC."""
        limits = self._file.limits
        pieces = self._file.pieces(start, start + entry.compressed_bytes)
        if entry.method == _LZMA:
            pieces = compression.decode_zip_lzma(Stream(pieces), limits, entry.size_bytes)
        elif entry.method != _STORED and entry.compressed_bytes:
            pieces = self._decoders[entry.method](Stream(pieces), limits)

        left_bytes = entry.size_bytes
        crc = 0
        for decoded in pieces:
            # Without an end marker, the last bytes of LZMA data can decode to a surplus.
            piece = decoded[:left_bytes] if entry.method == _LZMA else decoded
            left_bytes -= len(piece)
            if left_bytes < 0:
                break
            crc = zlib.crc32(piece, crc)
            yield piece
            if len(piece) < len(decoded):
                break

        if left_bytes:
            raise corrupt(f"{shown(name)} does not have the size that the zip index gives")
        if crc != entry.crc:
            raise corrupt(f"{shown(name)} has a wrong CRC")


def _widen(numbers: list[int], zip64_field: bytes) -> None:
    """Replace each number that did not fit into 32 bits by the next one of the ZIP64 field."""
    start = 0
    for position, number in enumerate(numbers):
        if number == _IN_ZIP64:
            numbers[position] = int.from_bytes(zip64_field[start : start + 8], "little")
            start += 8


def _fields(extra: bytes) -> dict[int, bytes]:
    """The extra fields by tag, without an incomplete last one, which may be mere padding."""
    fields = {}
    start = 0
    while start + 4 <= len(extra):
        tag, size_bytes = _FIELD.unpack_from(extra, start)
        start += 4 + size_bytes
        if start <= len(extra):
            fields[tag] = extra[start - size_bytes : start]
    return fields


def _mode(entry: _Entry) -> int:
    """The ``st_mode`` of a member; zero if its system has none."""
    return entry.attributes >> 16 if entry.system in _UNIX_SYSTEMS else 0


def _name(entry: _Entry) -> bytes:
    """The name of an entry in UTF-8, unless a Unix system has stored other bytes."""
    name = entry.stored_name
    from_unix = entry.system in _UNIX_SYSTEMS
    unicode = entry.fields.get(_UNICODE_PATH, b"")

    # The CRC differs if a program has renamed the member without knowing the field.
    if unicode[5:] and unicode[:5] == struct.pack("<BI", 1, zlib.crc32(name)):
        name = unicode[5:]
    elif not from_unix and not entry.flags & _UTF8:
        try:
            name.decode()
        except UnicodeDecodeError:
            name = name.decode("cp437").encode()
    return name if from_unix or b"/" in name else name.replace(b"\\", b"/")


def _mtime_ns(entry: _Entry) -> int:
    """The mtime of an entry, from an extra field in UTC if there is one."""
    ntfs = entry.fields.get(_NTFS, b"")
    if ntfs[4:8] == b"\1\0\x18\0":  # the tag and length of its times
        ticks = int.from_bytes(ntfs[8:16], "little")
        if ticks:
            return ticks * 100 + _NTFS_EPOCH_S * SECOND_NS

    date, clock = entry.dos_date, entry.dos_time
    year = 1980 + (date >> 9)

    stamp = entry.fields.get(_TIMESTAMP, b"")
    has_mtime = stamp and stamp[0] & 1
    seconds = stamp[1:5] if has_mtime else entry.fields.get(_OLD_UNIX, b"")[4:8]
    if len(seconds) == 4:
        return int.from_bytes(seconds, "little", signed=year < 2038) * SECOND_NS

    # The DOS time is local, in a zone that is not recorded.
    local = (year, date >> 5 & 15, date & 31, clock >> 11, clock >> 5 & 63, 2 * (clock & 31))
    return int(time.mktime((*local, 0, 0, -1))) * SECOND_NS
