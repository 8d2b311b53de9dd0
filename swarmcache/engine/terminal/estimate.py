"""Estimates the time that a transfer still needs. Pure logic.

Bytes alone mislead while small files come first, and files alone while large ones do. So progress
is measured as *work*: the bytes, plus a fixed amount for each file.
"""

from __future__ import annotations

# A node copies about this much of a large file in the time that it needs for an empty one.
FILE_WORK_BYTES = 128 << 10


def work_bytes(size_bytes: int, files: int) -> int:
    """The work of copying this many files, with this many bytes in all."""
    return size_bytes + files * FILE_WORK_BYTES


def time_left_s(recent_bytes: int, elapsed_s: float, left_bytes: int) -> float | None:
    """How long the work that is left takes at the recent pace. None if it is stalled or done."""
    if recent_bytes < max(1.0, elapsed_s) or left_bytes <= 0:
        return None
    return left_bytes * elapsed_s / recent_bytes
