"""Chooses the reader of an archive. The format is recognised by content, not by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.compression import decode_streams, decoder_of
from swarmcache.inputs.archives.members import Member
from swarmcache.inputs.archives.streams import ArchiveFile, Stream
from swarmcache.inputs.archives.tar_reader import HEADER_BYTES, is_header, tar_members
from swarmcache.inputs.archives.variants import NoArchive
from swarmcache.inputs.archives.zip_reader import LOCAL_MAGIC, Index, ZipReader, find_index

_UNSUPPORTED = {
    b"7z\xbc\xaf\x27\x1c": "7z",
    b"Rar!\x1a\x07": "RAR",
    b"\x04\x22\x4d\x18": "LZ4",
    b"LZIP": "lzip",
    b"\x89LZO": "lzop",
    b"\x5d\0\0": "LZMA",
    b"\x1f\x9d": "compress (.Z)",
    b"!<arch>\n": "ar",
    b"07070": "cpio",
    b"\xc7\x71": "cpio",
}
_PROGRAMS = (b"\x7fELF", b"MZ", b"#!")  # what begins a self-extracting zip file
_SPLIT_ZIP = b"PK\7\x08"


def read_members(
    file: ArchiveFile, block_bytes: int, on_total: Callable[[int, int], None]
) -> Iterator[Member]:
    """Return the members in order. ``on_total`` gets their space and number, if an index has them.

    Raises ArchiveRefused, OSError and MemoryError, also while iterating.
    """
    head = file.read(0, HEADER_BYTES)
    stream = Stream(file.pieces(0, file.size_bytes))
    if is_header(head):  # first, since its last member may be a zip file
        return tar_members(stream, end_is_known=False)
    if decoder_of(head) is not None:
        return _compressed_tar_members(Stream(decode_streams(stream, file.limits)))
    for magic, name in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise ArchiveRefused(f"the {name} format is unsupported", remedy="use tar or zip")

    index = _index_of_only_volume(file) if head.startswith(_SPLIT_ZIP) else find_index(file)
    if index is not None:
        if index.shift_bytes and not head.startswith(_PROGRAMS):
            raise ArchiveRefused("it ends with a zip file, but begins with data of another kind")
        reader = ZipReader(file, index)
        on_total(*reader.measure(block_bytes))
        return reader.members()

    if head.startswith(LOCAL_MAGIC):
        problem = "the zip file has no index, so it is truncated or the first volume of several"
        raise ArchiveRefused(problem)
    if not head:
        raise NoArchive("it is empty, and so neither a tar file nor a zip file")
    return tar_members(stream, end_is_known=False)  # one without members, or a refusal


def _index_of_only_volume(file: ArchiveFile) -> Index:
    """The index of a zip file that is marked as split, provided that it is complete.

    ``zip -s`` marks its first volume also if that is the only one. Raises ArchiveRefused.
    """
    with suppress(ArchiveRefused):  # about the index of a member that is a zip file itself
        if (index := find_index(file)) is not None and not index.shift_bytes:
            return index
    raise ArchiveRefused("it is the first volume of a split zip file", remedy="join it: zip -s 0")


def _compressed_tar_members(stream: Stream) -> Iterator[Member]:
    head = stream.peek(HEADER_BYTES)
    if any(head) and not is_header(head) and head[257:262] != b"ustar":
        if decoder_of(head) is not None or head.startswith(LOCAL_MAGIC):
            raise ArchiveRefused("it is compressed twice", remedy="decompress it once")
        raise ArchiveRefused("it is compressed, but its content is no tar file")
    return tar_members(stream, end_is_known=True)
