"""Chooses the reader of an archive. The format is recognised by content, not by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from swarmcache.client.archives.compression import decode_streams, decoder_of
from swarmcache.client.archives.members import Member
from swarmcache.client.archives.streams import ArchiveFile, Stream
from swarmcache.client.archives.tar_reader import HEADER_BYTES, is_header, tar_members
from swarmcache.client.archives.zip_reader import LOCAL_MAGIC, ZipReader, find_index
from swarmcache.errors import ArchiveRefused

_UNSUPPORTED = {
    b"7z\xbc\xaf\x27\x1c": "7z",
    b"Rar!\x1a\x07": "RAR",
    b"\x04\x22\x4d\x18": "LZ4",
    b"LZIP": "lzip",
    b"\x89LZO": "lzop",
    b"\x5d\0\0": "LZMA",
    b"\x1f\x9d": "compress (.Z)",
    b"PK\7\x08": "split zip",
}


def read_members(file: ArchiveFile, on_total: Callable[[int, int], None]) -> Iterator[Member]:
    """Return the members in order. ``on_total`` gets their space and number, if an index has them.

    Raises ArchiveRefused, OSError and MemoryError, also while iterating.
    """
    head = file.read(0, HEADER_BYTES)
    stream = Stream(file.pieces(0, file.size_bytes))
    if is_header(head):  # first, since its last member may be a zip file
        return tar_members(stream, end_is_known=False)
    if decoder_of(head) is not None:
        return tar_members(Stream(decode_streams(stream, file.limits)), end_is_known=True)
    if (index := find_index(file)) is not None:
        reader = ZipReader(file, index)
        on_total(*reader.measure())
        return reader.members()
    if head.startswith(LOCAL_MAGIC):
        raise ArchiveRefused("it is truncated or corrupt: the zip file has no index at its end")
    for magic, name in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise ArchiveRefused(f"the {name} format is unsupported", remedy="use tar or zip")
    return tar_members(stream, end_is_known=False)  # an empty one, or a refusal
