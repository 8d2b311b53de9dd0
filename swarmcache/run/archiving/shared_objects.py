"""Extracts from an extension module what the dynamic linker reads: the segments of an ELF file.

The rest is symbols and debug information, which are 11 of uvloop's 13 MiB. See elf(5).
"""

from __future__ import annotations

import os
import re
import struct

_ELF_64_BITS = b"\x7fELF\x02"
# The offset of the table of segments, the size of its entries, and their number.
_FILE_HEADER = struct.Struct("=32xQ14xHH6x")
# A segment's offset and size in the file.
_SEGMENT_HEADER = struct.Struct("=8xQ16xQ")
# In a search path for libraries, these stand for the directory of the file itself.
_OWN_DIRECTORY = (b"$ORIGIN", b"${ORIGIN}")
_GLIBC = {b"libc", b"libdl", b"libm", b"libpthread", b"librt", b"libutil"}


def relocatable_image(path: str) -> bytes | None:
    """A smaller file that loads like this one from any path, if there is one. Raises OSError."""
    with open(path, "rb") as file:
        if file.read(len(_ELF_64_BITS)) != _ELF_64_BITS:
            return None

        ranges = _loaded_ranges(file.fileno())
        image = bytearray(max(offset + size_bytes for offset, size_bytes in ranges))
        for offset, size_bytes in ranges:
            file.seek(offset)
            image[offset : offset + size_bytes] = file.read(size_bytes)

    return None if _needs_own_directory(bytes(image)) else bytes(image)


def _needs_own_directory(image: bytes) -> bool:
    """Whether it may find a library by its own path. conda gives all modules such a search path."""
    searches_there = any(word in image for word in _OWN_DIRECTORY)
    named_libraries = set(re.findall(rb"(lib[\w+.-]+?)\.so", image))
    return searches_there and not named_libraries <= _GLIBC


def _loaded_ranges(fd: int) -> list[tuple[int, int]]:
    """The offsets and sizes of the headers and the segments."""
    table_offset, entry_bytes, count = _FILE_HEADER.unpack(os.pread(fd, _FILE_HEADER.size, 0))
    table = os.pread(fd, entry_bytes * count, table_offset)
    segments = [_SEGMENT_HEADER.unpack_from(table, index * entry_bytes) for index in range(count)]
    return [(0, _FILE_HEADER.size), (table_offset, len(table)), *segments]
