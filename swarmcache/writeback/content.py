"""Copies, hashes, compares and verifies the bytes of one file, each block under the slot.

Verification compares the size and reads the first and last block back from the server, which
detects truncation and lost final writes (quota, full disk). Reading all of it back would double the
transfer, and would only test the server's memory. ``dirty_pages.py`` keeps the transfer within the
slot.
"""

from __future__ import annotations

import os

from blake3 import blake3

from swarmcache.engine.client.files.source import Source
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.errors import CopyFailed
from swarmcache.writeback.dirty_pages import Writeback
from swarmcache.writeback.session import CopyOutcome, CopyProgress, Run, copy_errors
from swarmcache.writeback.source_changes import GROWN, has_grown, is_log

PIECE_BYTES = 512 * 1024
_PAGE_BYTES = 4096
_ZEROS = bytes(PIECE_BYTES)


class Content:
    """The bytes of one copy. ``digest``: the hash of those that have been copied or compared."""

    def __init__(self, run: Run, outcome: CopyOutcome, progress: CopyProgress) -> None:
        self.digest = blake3()
        self._run = run
        self._outcome = outcome
        self._progress = progress
        self._ends: dict[int, bytes] = {}  # the first and last block, by offset

    def copy(
        self, slot: HeldSlot, source: Source, found: os.stat_result, fd: int, writeback: Writeback
    ) -> bool:
        """Copy and hash the source block by block, preserving holes. Raises CopyFailed.

        Returns whether the copy is the version that had the status ``found``.
        """
        sparse = found.st_blocks * 512 < source.size_bytes
        buffer = memoryview(bytearray(min(PIECE_BYTES, source.size_bytes)))
        offset = last_bytes = 0
        writeback.begin_file()
        while True:
            with copy_errors("read the source"):
                room = buffer[: source.size_bytes - offset]
                piece = buffer[: os.preadv(source.fd, [room], offset)]
            self._run.wait_for(slot, self._progress)  # the read may have outlasted the slot
            writeback.before_write()
            if not piece:
                break
            self.digest.update(piece)
            with copy_errors("write the copy"):
                if sparse and bytes(piece) == _ZEROS[: len(piece)]:
                    os.ftruncate(fd, offset + len(piece))
                else:
                    writeback.write(fd, piece, offset)
                flushed = writeback.after_write(fd, len(piece))

            if offset == 0:
                self._ends[0] = bytes(piece)
            offset += len(piece)
            last_bytes = len(piece)
            if flushed:
                self._show(offset)
        with copy_errors("write the copy"):
            writeback.flush(fd)
        self._show(offset)
        self._ends[offset - last_bytes] = bytes(buffer[:last_bytes])
        return offset == source.size_bytes and not self._is_changed(slot, source, found)

    def _is_changed(self, slot: HeldSlot, source: Source, found: os.stat_result) -> bool:
        """Whether the source may have changed, other than by growing as a log. Raises CopyFailed.

        An unlink, rename or new link changes only the ctime, but so does a write followed by a
        reset of the mtime. In that case, and for a log, the source is hashed again: equal digests
        prove a consistent copy.
        """
        with copy_errors("read the source"):
            has_more = bool(os.pread(source.fd, 1, source.size_bytes))
        status = os.fstat(source.fd)
        is_written = (status.st_size, status.st_mtime_ns) != (found.st_size, found.st_mtime_ns)
        if is_written:
            if not is_log(self._outcome.source):
                return True
        elif has_more or status.st_ctime_ns == found.st_ctime_ns:
            return has_more  # the size is wrong, as in /proc

        digest = blake3()
        for offset in range(0, source.size_bytes, PIECE_BYTES):
            with copy_errors("read the source"):
                digest.update(os.pread(source.fd, PIECE_BYTES, offset)[: found.st_size - offset])
            self._run.wait_for(slot, self._progress)  # raises at the deadline
        if digest.digest() != self.digest.digest():
            return True
        # A new status, because an append sets the mtime before the size.
        if is_written and has_grown(found, os.fstat(source.fd)):
            self._outcome.note(GROWN)
            return False
        return is_written

    def verify(self, slot: HeldSlot, source: Source, fd: int, size_bytes: int) -> None:
        """Check the size of the synced copy, and read its ends back. Raises CopyFailed."""
        if size_bytes != source.size_bytes:
            raise CopyFailed(f"the copy has {size_bytes} bytes instead of {source.size_bytes}")
        for offset, written in self._ends.items():
            self._run.wait_for(slot, self._progress)
            with copy_errors("read the copy back"):
                os.posix_fadvise(fd, offset, len(written), os.POSIX_FADV_DONTNEED)
                if os.pread(fd, len(written), offset) != written:
                    raise CopyFailed(
                        "the data read back from the file server differs from the source"
                    )

    def equals(self, slot: HeldSlot, source: Source, fd: int) -> bool:
        """Whether a file has the source's content, which is then hashed. Raises CopyFailed."""
        piece_bytes = min(PIECE_BYTES, source.size_bytes + _PAGE_BYTES)  # a large buffer is slow
        offset = 0
        while True:
            with copy_errors("read the source"):
                piece = os.pread(source.fd, piece_bytes, offset)
            self._run.wait_for(slot, self._progress)
            with copy_errors("compare with the destination"):
                if os.pread(fd, piece_bytes, offset) != piece:
                    break
            self.digest.update(piece)
            offset += len(piece)
            self._show(offset)
            if not piece:
                return True
        self.digest.reset()
        return False

    def _show(self, done_bytes: int) -> None:
        self._progress.done_bytes = done_bytes
        self._run.show(self._progress)
