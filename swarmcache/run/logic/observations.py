"""What a node has seen its job open, as it travels to the coordinator. Pure logic.

Paths are real paths. The *weight* of a file is its size, but at least one block, so that many small
files count too.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection

import msgspec

BLOCK_BYTES = 4096
# Less than this, such as a script and its settings, is not worth naming.
WEIGHT_MIN_BYTES = 64 << 10
# A directory can stand for its entries once the job has read in this many of them.
ENTRIES_MIN = 4
FINDINGS_MAX = 8


class InputUse(msgspec.Struct):
    """The use of one input's copy on one node.

    Nodes with the same ``digest`` have listed the same files: all of them, or a sample.
    """

    index: int
    files: int  # in the copy
    listed_files: int
    digest: int
    bitmap: bytes  # little-endian, with a bit for each listed file that was opened
    has_gaps: bool = False  # opens of the listed files may have been missed


class Extent(msgspec.Struct):
    """What a mount of a path would copy. ``is_recent``: the user has recently changed some."""

    weight_bytes: int
    is_recent: bool = False


class DirectoryReads(msgspec.Struct):
    """The files that a node has opened in one directory of a file server, and has not written."""

    path: bytes
    files: int
    measured_files: int
    measured_bytes: int  # their weight


class ServerReads(msgspec.Struct):
    """What a node has used on file servers while the job ran.

    ``attributed``: the files, directories and environments whose use is known to be the job's.
    """

    directories: list[DirectoryReads] = []
    files: dict[bytes, Extent] = {}  # a few large ones of each directory
    trees: dict[bytes, Extent] = {}  # directories that are measured completely, or recent
    environments: list[bytes] = []  # and libraries of Pythons; each is cached as a whole
    base_pythons: list[bytes] = []  # the prefixes that a mount of these environments covers
    written: list[bytes] = []  # a directory stands for its files too
    read_max_bytes: int = 0  # from all file systems together
    attributed: list[bytes] = []


class Observation(msgspec.Struct):
    """The result of one node. ``input_paths``: the real path of each input.

    ``bypasses_mounts``: originals of mounted files were opened on the node, and no copy of one.
    """

    uses: list[InputUse] = []
    reads: ServerReads = msgspec.field(default_factory=ServerReads)
    input_paths: list[bytes] = []
    can_mount: bool = True
    bypasses_mounts: bool = False


def bitmap_of(keys: Collection[int], opened_keys: Collection[int]) -> tuple[int, bytes]:
    """The digest and bitmap of a use. A key stands for the same file on all nodes."""
    ordered = sorted(keys)
    digits = "".join("1" if key in opened_keys else "0" for key in ordered)
    bitmap = int(digits or "0", 2).to_bytes(-(-len(ordered) // 8), "little")
    return zlib.crc32(msgspec.msgpack.encode(ordered)), bitmap


def encode(observation: Observation) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(observation))


def decode(data: bytes) -> Observation | None:
    """The inverse of ``encode``; None if a part of the data has been lost."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=Observation)
    except (zlib.error, msgspec.DecodeError):
        return None
