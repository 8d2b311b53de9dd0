"""Sizes in whole disk blocks."""

from __future__ import annotations

# The block size of most disks. XFS, and tmpfs on some ARM machines, can have 64 KiB.
USUAL_BLOCK_BYTES = 4096


def in_blocks(size_bytes: int, block_bytes: int) -> int:
    """A size rounded up to whole blocks, in bytes."""
    return -(-size_bytes // block_bytes) * block_bytes
