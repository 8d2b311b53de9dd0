"""Decoders whose memory and output per step are bounded.

Each reads one compressed stream, and yields after every step, also one without output. It raises
ArchiveRefused, or MemoryError if the process may not have a window that the limits allow.
"""

from __future__ import annotations

import bz2
import lzma
import mmap
import struct
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Protocol

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.streams import PIECE_BYTES, Limits, Stream, corrupt, truncated
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.units import rounded_size

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

Decoder = Callable[[Stream, Limits], Iterator[bytes]]

MAGIC_BYTES = 6
STRAY_MAX_BYTES = 32  # too few for a compressed tar header
XZ_STATE_BYTES = 1 << 20  # what liblzma needs beside the window
ZSTD_USUAL_BYTES = 8 << 20  # the window of levels up to 19
ZSTD_WINDOW_LOG_MAX = 31  # of libzstd
DEFLATE64_STEP_BYTES = 512  # 18 bits can stand for 64 KiB, so this gives at most 15 MiB
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_ZSTD_ONE_SEGMENT = 0x20  # a flag: the window is the whole content
_TEXT = b"\0\t\n\r\x1a" + bytes(range(0x20, 0x7F))


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: memoryview | bytes, max_length: int) -> bytes: ...


class _Zlib:
    """Gives zlib the interface of the other libraries."""

    def __init__(self, window_bits: int) -> None:
        self._zlib = zlib.decompressobj(window_bits)
        self.eof, self.needs_input, self.unused_data = False, True, b""

    def decompress(self, data: memoryview | bytes, max_length: int) -> bytes:
        piece = self._zlib.decompress(data or self._zlib.unconsumed_tail, max_length)
        self.eof, self.unused_data = self._zlib.eof, self._zlib.unused_data
        self.needs_input = len(piece) < max_length
        return piece


def _run(
    name: str, decompressor: _Decompressor, source: Stream, *, has_end: bool = True
) -> Iterator[bytes]:
    """Feed ``source`` to a decompressor, and yield its output in bounded pieces.

    ``name``: the format, for messages. ``has_end``: the format requires an end marker.
    """
    while not decompressor.eof:
        data: memoryview | bytes = b""
        if decompressor.needs_input and not (data := source.take()):
            if has_end:
                raise truncated(f"its {name} data has no end")
            return
        try:
            piece = decompressor.decompress(data, PIECE_BYTES)
        except (zlib.error, lzma.LZMAError, zstd.ZstdError, OSError) as error:  # the last is bz2's
            raise corrupt(f"its {name} data is invalid or has a wrong CRC ({error})") from error
        yield piece
    source.put_back(decompressor.unused_data)


def decode_gzip(source: Stream, _: Limits) -> Iterator[bytes]:
    return _run("gzip", _Zlib(16 + zlib.MAX_WBITS), source)


def decode_deflate(source: Stream, _: Limits) -> Iterator[bytes]:
    return _run("Deflate", _Zlib(-zlib.MAX_WBITS), source)


def decode_bzip2(source: Stream, _: Limits) -> Iterator[bytes]:
    return _run("bzip2", bz2.BZ2Decompressor(), source)


def decode_xz(source: Stream, limits: Limits) -> Iterator[bytes]:
    """Decode an xz stream, within the limit on its window.

    The first block's header names the window. liblzma refuses a later, larger one.
    """
    window_bytes = 0
    # The block header follows the 12 bytes of the stream header. Its first byte gives its size, and
    # the byte after the LZMA2 filter's id and length encodes the window.
    block = source.peek(12 + 1024)[12:]
    size_bytes = 4 * block[0] if block else 0
    header, crc = block[:size_bytes], block[size_bytes : size_bytes + 4]
    _, lzma2, properties = header.rpartition(b"\x21\x01")  # the last filter
    if lzma2 and properties and zlib.crc32(header) == int.from_bytes(crc, "little"):
        window_bytes = (2 | properties[0] & 1) << (properties[0] // 2 + 11)

    memory_bytes = min(max(window_bytes, limits.window_bytes) + XZ_STATE_BYTES, sys.maxsize)
    output_bytes = 0
    for piece in _run("xz", lzma.LZMADecompressor(lzma.FORMAT_XZ, memory_bytes), source):
        output_bytes += len(piece)
        limits.check_window(window_bytes, output_bytes)
        yield piece


def decode_zip_lzma(source: Stream, limits: Limits, size_bytes: int) -> Iterator[bytes]:
    """LZMA as in zip files: with a header of its own, and an optional end marker."""
    if len(header := source.read(9)) < 9:
        raise truncated("its LZMA data has no header")
    properties, window_bytes = struct.unpack("<4xBI", header)
    window_bytes = min(window_bytes, size_bytes)
    limits.check_window(window_bytes, size_bytes)
    options = {"lc": properties % 9, "lp": properties // 9 % 5, "pb": properties // 45}
    options |= {"id": lzma.FILTER_LZMA1, "dict_size": window_bytes}
    try:
        decompressor = lzma.LZMADecompressor(lzma.FORMAT_RAW, filters=[options])
    except lzma.LZMAError as error:
        raise ArchiveRefused("its LZMA data has unsupported options") from error
    return _run("LZMA", decompressor, source, has_end=False)


def decode_zstd(source: Stream, limits: Limits) -> Iterator[bytes]:
    """Decode a Zstandard frame, even if its header declares a window that is too large.

    libzstd allocates the declared window, so the header is rewritten to one that is usable.

    Until that window is full, the output is the same. No checksum covers the header.
    """
    window_bytes = _zstd_window_bytes(source.peek(18))
    if window_bytes > 1 << ZSTD_WINDOW_LOG_MAX:
        raise ArchiveRefused(f"its Zstandard window of {rounded_size(window_bytes)} is unsupported")

    # Go down by powers of two until the window can be allocated.
    usable_bytes = min(window_bytes, 1 << (limits.window_bytes - 1).bit_length())
    while usable_bytes > ZSTD_USUAL_BYTES and not _can_allocate(usable_bytes + ZSTD_USUAL_BYTES):
        usable_bytes = 1 << (usable_bytes - 1).bit_length() - 1

    def check_output(size_bytes: int) -> None:
        limits.check_window(window_bytes, size_bytes)
        if min(window_bytes, size_bytes) > usable_bytes:
            raise MemoryError

    if usable_bytes < window_bytes:
        header = source.read(6)
        if header[4] & _ZSTD_ONE_SEGMENT:
            check_output(window_bytes)
        source.put_back(header[:5] + bytes([(usable_bytes.bit_length() - 11) << 3]))

    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX}
    size_bytes = 0
    try:
        for piece in _run("Zstandard", zstd.ZstdDecompressor(options=options), source):
            size_bytes += len(piece)
            check_output(size_bytes)
            yield piece
    except ArchiveRefused as refusal:
        if isinstance(refusal.__cause__, zstd.ZstdError):  # as for a match beyond that window
            check_output(size_bytes + 2 * PIECE_BYTES)
        raise


def _zstd_window_bytes(header: bytes) -> int:
    """The window size in a frame header (RFC 8878, 3.1.1.1); zero for a skippable frame."""
    if len(header) < 6 or not header.startswith(_ZSTD_MAGIC):
        return 0
    if not header[4] & _ZSTD_ONE_SEGMENT:
        return (8 + (header[5] & 7)) << (7 + (header[5] >> 3))
    start = 5 + (0, 1, 2, 4)[header[4] & 3]
    return int.from_bytes(header[start : start + (1 << (header[4] >> 6))], "little")


def _can_allocate(size_bytes: int) -> bool:
    """Whether this much memory can be mapped. Jobs often have a limit on their address space."""
    try:
        mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE).close()
    except OSError:
        return False
    return True


class Deflate64:
    """A decoder for the members of one zip file.

    ``inflate64`` cannot resume after a limited output, so it gets little input at a time. It never
    releases an object that it is given (1.0.4), so it always gets the same one.
    """

    def __init__(self) -> None:
        self._input = bytearray(DEFLATE64_STEP_BYTES)

    def __call__(self, source: Stream, _: Limits) -> Iterator[bytes]:
        with IMPORTING:
            import inflate64

        inflater = inflate64.Inflater()
        while not inflater.eof:
            if not (data := source.read(DEFLATE64_STEP_BYTES)):
                raise truncated("its Deflate64 data has no end")
            self._input[:] = data.ljust(DEFLATE64_STEP_BYTES, b"\0")
            try:
                piece = inflater.inflate(self._input)
            except ValueError as error:
                raise corrupt("its Deflate64 data is invalid") from error
            yield piece


_DECODERS: dict[bytes, Decoder] = {
    b"\x1f\x8b": decode_gzip,
    b"BZh": decode_bzip2,
    b"\xfd7zXZ\0": decode_xz,
    _ZSTD_MAGIC: decode_zstd,
    # Skippable frames. pzstd writes one first.
    **{bytes([first]) + b"\x2a\x4d\x18": decode_zstd for first in range(0x50, 0x60)},
}


def decoder_of(head: bytes) -> Decoder | None:
    """The decoder for data that begins with these bytes, or None if the format is unknown."""
    return next((each for magic, each in _DECODERS.items() if head.startswith(magic)), None)


def decode_streams(source: Stream, limits: Limits) -> Iterator[bytes]:
    """Decode joined streams, with any zeros between them, and count all output against the limit.

    Text or a few bytes may follow. Anything else could be a stream with a corrupt beginning.
    """
    size_bytes = 0
    while (decoder := decoder_of(head := source.peek(MAGIC_BYTES))) is not None:
        for piece in decoder(source, limits):
            size_bytes += len(piece)
            limits.check_size(size_bytes)
            yield piece
        source.skip_zeros()

    if head and any(magic.startswith(head) for magic in _DECODERS):
        raise truncated("it ends at the beginning of a compressed stream")
    start = source.position
    if len(source.peek(STRAY_MAX_BYTES + 1)) > STRAY_MAX_BYTES:
        while rest := source.take():
            if bytes(rest).translate(None, _TEXT):
                raise corrupt(f"unknown data follows its compressed data, at byte {start}")
