"""What the readers of tar and zip files give to the unpacker, and the refusals that they share."""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from swarmcache.errors import ArchiveRefused
from swarmcache.values.blocks import USUAL_BLOCK_BYTES, in_blocks

SHOWN_MAX_BYTES = 200
SECOND_NS = 10**9


class Kind(enum.Enum):
    FILE = enum.auto()
    DIRECTORY = enum.auto()
    SYMLINK = enum.auto()
    HARD_LINK = enum.auto()
    SPECIAL = enum.auto()


@dataclass(slots=True)
class Member:
    """One entry of an archive.

    ``content`` must be read to its end before the next member. ``target`` is that of a link.

    A sparse file has ``extents``: offset, length, offset, length and so on, ascending and within
    ``size_bytes``. Its content is that of the extents, joined.
    """

    name: bytes
    kind: Kind
    mode: int
    mtime_ns: int
    size_bytes: int = 0
    content: Iterable[memoryview | bytes] = ()
    target: bytes = b""
    extents: Sequence[int] | None = None


def disk_bytes(size_bytes: int, block_bytes: int) -> int:
    """The disk space for an entry: its size in whole blocks, at least ``USUAL_BLOCK_BYTES``."""
    return max(USUAL_BLOCK_BYTES, in_blocks(size_bytes, block_bytes))


def shown(name: bytes) -> str:
    """A name for a message of one line."""
    return repr(os.fsdecode(name[:SHOWN_MAX_BYTES])) + "..." * (len(name) > SHOWN_MAX_BYTES)


def corrupt(detail: str) -> ArchiveRefused:
    return ArchiveRefused(f"it is corrupt: {detail}")


def truncated(detail: str) -> ArchiveRefused:
    return ArchiveRefused(f"it is truncated: {detail}")
