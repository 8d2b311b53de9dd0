"""Writing sparse files: blocks of zeros become holes, and only data is charged to the cache.

The source's block count is only an estimate of its data (see ``chunks.sparse_data_bytes``), and
chunks from peers carry no holes. So the writer finds the holes itself and extends the reservation
before it writes more than was reserved.

Invariant: no block is written before it is reserved.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

from swarmcache.errors import NoSpace
from swarmcache.system.files.disk_calls import punch_hole

# Charged for each run of data: its entry in the extent tree (ext4 12 bytes, XFS 16), half full.
EXTENT_BYTES = 32
GROWTH_MIN_BYTES = 64 << 10
# Data that exceeds the estimate by this factor is not explained by compression at the source: the
# block count means nothing. The whole size is then reserved at once, so that a file that cannot
# fit fails before it has evicted the cache step by step.
COMPRESSION_MAX = 16
ESTIMATE_MIN_BYTES = 64 << 10  # small amounts of data may be stored in the inode


def runs(data: memoryview, offset_bytes: int, zeros: bytes) -> Iterator[tuple[int, int, bool]]:
    """Split ``data``, which belongs at ``offset_bytes``, into (start, end, is_zero) at block
    boundaries of the file. ``zeros`` is one block of zeros."""
    start = position = 0
    was_zero = False
    for boundary in range(-(offset_bytes % len(zeros)), len(data), len(zeros)):
        end = boundary + len(zeros)
        is_zero = zeros.startswith(data[position:end])  # memcmp; == on a memoryview is slower
        if is_zero != was_zero and position > start:
            yield start, position, was_zero
            start = position
        position, was_zero = end, is_zero
    if data:
        yield start, len(data), was_zero


class SparseWriter:
    """Decides which parts of one sparse file are written, and charges them. Thread-safe."""

    def __init__(
        self,
        size_bytes: int,
        block_bytes: int,
        *,
        charged_bytes: int,
        reserved_bytes: int,
        extend: Callable[[int], None],
    ) -> None:
        """Begin with a reservation of ``reserved_bytes``, the estimate of the file's data.

        ``charged_bytes``: the data that a resumed file has already. ``extend`` raises the
        reservation to the given total, or raises NoSpace.
        """
        self.charged_bytes = charged_bytes  # an upper bound: a block written twice counts twice
        self._size_bytes = size_bytes
        self._zeros = bytes(block_bytes)
        self._estimate_bytes = self._reserved_bytes = reserved_bytes
        self._extend = extend
        self._lock = threading.Lock()

    def prepare(self, fd: int, data: memoryview, offset_bytes: int) -> list[tuple[memoryview, int]]:
        """Make holes for the zeros in ``data``; return the other parts with their file offsets.

        Zeros cannot just be skipped, because a failed read or a corrupt chunk may have left other
        bytes there. Raises NoSpace, OSError.
        """
        block = len(self._zeros)
        parts, cost_bytes = [], 0
        for start, end, is_zero in runs(data, offset_bytes, self._zeros):
            at = offset_bytes + start
            if not (is_zero and punch_hole(fd, at, end - start)):
                parts.append((data[start:end], at))
                # Every block that the run touches counts in full.
                cost_bytes += -(-(at % block + end - start) // block) * block + EXTENT_BYTES
        if parts:
            self._charge(cost_bytes)
        return parts

    def _charge(self, cost_bytes: int) -> None:
        """Count data that is about to be written, extending the reservation if necessary."""
        with self._lock:
            needed_bytes = min(self.charged_bytes + cost_bytes, self._size_bytes)
            if needed_bytes > self._reserved_bytes:
                self._reserved_bytes = self._reserve_at_least(needed_bytes)
            self.charged_bytes = needed_bytes

    def _reserve_at_least(self, needed_bytes: int) -> int:
        """Extend the reservation; returns its new total. Raises NoSpace."""
        if self.charged_bytes > COMPRESSION_MAX * max(self._estimate_bytes, ESTIMATE_MIN_BYTES):
            self._extend(self._size_bytes)
            return self._size_bytes
        # In proportion to the error so far: few steps, and little for a good estimate.
        spare_bytes = max(GROWTH_MIN_BYTES, (needed_bytes - self._estimate_bytes) // 4)
        total_bytes = min(needed_bytes + spare_bytes, self._size_bytes)
        try:
            self._extend(total_bytes)
        except NoSpace:
            self._extend(needed_bytes)
            return needed_bytes
        return total_bytes
