"""Writes a span of one file to its partial file, in sections that each fit a buffer.

Invariant: the chunks of a span become present together, when its last section is written. The state
machine takes all chunks of a failed span for missing, and may then accept other digests for them.
A cut shortens the span, and the same then holds for the sections that remain.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass

from swarmcache.chunks import DIGEST_BYTES, chunk_digests, split_digests
from swarmcache.engine.logic.node.events import FetchChunk
from swarmcache.engine.store.downloads.partial import Partial


@dataclass(frozen=True, slots=True)
class FileSection:
    """Where a section of a span lies in its file, and the concatenated digests of its chunks."""

    offset_bytes: int
    length_bytes: int
    digests: bytes


class SpanWriter:
    """The ``sections`` of one requested span. Thread-safe."""

    def __init__(self, partial: Partial, request: FetchChunk) -> None:
        self._partial = partial
        self._first = request.chunk
        self._digests = request.digest  # of the chunks that become present

        section_chunks = max(request.section_max_bytes // partial.layout.chunk_size_bytes, 1)
        starts = range(0, request.count, section_chunks)
        self.sections = [self._section(start, start + section_chunks) for start in starts]

        self._lock = threading.Lock()
        self._unwritten = len(self.sections)

    def _section(self, start: int, stop: int) -> FileSection:
        """The section with these chunks, which are counted from the start of the span."""
        layout, first = self._partial.layout, self._first + start
        digests = self._digests[start * DIGEST_BYTES : stop * DIGEST_BYTES]
        length_bytes = layout.run_bytes(first, len(digests) // DIGEST_BYTES)
        return FileSection(layout.offset_bytes(first), length_bytes, digests)

    def digests_of(self, data: memoryview) -> bytes:
        """Hash the data of a section, for the comparison with its ``digests``."""
        return chunk_digests(self._partial.layout.chunk_size_bytes, data)

    def drop_last(self, dropped: int) -> None:
        """Give up the last sections. One of the others must not be written yet."""
        with self._lock:
            assert dropped < self._unwritten, "no write is left to commit the chunks"
            self._unwritten -= dropped
            self._digests = b"".join([section.digests for section in self.sections[:-dropped]])

    def write(self, section: FileSection, data: memoryview) -> None:
        """Write each section once, in any order, after it was verified. Raises LocalError."""
        partial = self._partial
        if partial.complete:  # a duplicate may arrive after publication
            return
        partial.write_piece(section.offset_bytes, data)

        with self._lock:
            self._unwritten -= 1
            is_last = not self._unwritten
        if is_last and not partial.complete:
            partial.commit_chunks(dict(enumerate(split_digests(self._digests), self._first)))
