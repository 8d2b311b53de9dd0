"""What a node has seen its job open, as it travels to the coordinator. Pure logic.

Paths are real paths.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Collection, Mapping

import msgspec

# Enough to tell a few chosen files from a directory that is read.
NAMES_MAX = 16
# The sizes in one class differ by 4 % at most, which bounds the error in the bytes of a union.
_CLASSES_PER_DOUBLING = 16


class Opened(msgspec.Struct):
    """Which of the listed files of an input were opened.

    The files are ordered by size. Nodes with the same ``digest`` have listed the same ones.
    """

    digest: int
    size_classes: list[tuple[int, int]]  # runs of files of like size: their number and bytes
    bitmap: bytes  # little-endian, with a bit for each file
    size_bytes: int  # of the opened ones


class InputUse(msgspec.Struct):
    """The use of one input's copy on one node."""

    index: int
    files: int  # in the copy
    opened: Opened
    is_sampled: bool = False  # only some of the files are listed
    is_partial: bool = False  # the input has further files, which are not cached
    has_gaps: bool = False  # opens of the listed files may have been missed
    has_other_uses: bool = False  # the job can have used it without opening a listed file


class DirectoryReads(msgspec.Struct):
    """The files that the job has opened in one directory of a file server, and has not written."""

    path: bytes
    sizes: dict[bytes, int]  # of up to ``NAMES_MAX`` names; 0 if unknown


class ServerReads(msgspec.Struct):
    """What the job has used on file servers."""

    directories: list[DirectoryReads] = []
    environments: list[bytes] = []  # and libraries of Pythons; each is cached as a whole
    base_pythons: list[bytes] = []  # the prefixes that a mount of these environments covers
    written: list[bytes] = []
    subdirectories: dict[bytes, int] = {}  # their number, in the directories that were listed
    mount_points: list[bytes] = []
    home: bytes = b""


class Observation(msgspec.Struct):
    """The result of one node. ``input_paths``: the real path of each input."""

    uses: list[InputUse] = []
    reads: ServerReads = msgspec.field(default_factory=ServerReads)
    input_paths: list[bytes] = []
    had_late_copies: bool = False


def opened_of(sizes: Mapping[int, int], opened_keys: Collection[int]) -> Opened:
    """Describe the opened files. A key is a number that stands for the same file on all nodes."""
    # By size, and then by key, so that each file has the same bit on all nodes.
    keys = sorted(sorted(sizes), key=sizes.__getitem__)
    digits = "".join("1" if key in opened_keys else "0" for key in reversed(keys))
    bitmap = int(digits or "0", 2).to_bytes(-(-len(keys) // 8), "little")

    counts: Counter[int] = Counter()
    class_bytes: Counter[int] = Counter()
    for size_bytes, count in sorted(Counter(sizes.values()).items()):
        size_class = int(math.log2(size_bytes + 1) * _CLASSES_PER_DOUBLING)
        counts[size_class] += count
        class_bytes[size_class] += count * size_bytes

    return Opened(
        digest=zlib.crc32(msgspec.msgpack.encode(keys)),
        size_classes=[(count, class_bytes[size_class]) for size_class, count in counts.items()],
        bitmap=bitmap,
        size_bytes=sum(sizes[key] for key in opened_keys),
    )


def encode(observation: Observation) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(observation))


def decode(data: bytes) -> Observation | None:
    """The inverse of ``encode``; None if a part of the data has been lost."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=Observation)
    except (zlib.error, msgspec.DecodeError):
        return None
