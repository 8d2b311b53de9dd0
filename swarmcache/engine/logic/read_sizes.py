"""How a node reads a leased range: the size of each piece, and how many are under way.

Pure logic. A *piece* is read in one call, and then written and hashed. Python's cost is per piece,
so a fast file server gets *long* pieces of several MiB. A slow one gets pieces of up to 1 MiB,
because a call cannot be shortened when its lease ends.

Invariants: a range has at most ``streams_max`` calls and its window's ``limit_bytes`` at the file
server. Its pieces take no more memory than that, apart from the node's ``SpareMemory``. At a
bucket, the node's further requests (``further_requests.py``) come on top of both.
"""

from __future__ import annotations

import math

from msgspec import Struct

from swarmcache.chunks import CHUNK_SIZE_STEP_BYTES
from swarmcache.engine.logic.further_requests import SLOW_S, FurtherRequests, SlowRequests
from swarmcache.engine.logic.node.torrenting.spans import (
    COMMIT_MIN_S,
    SPAN_MAX_BYTES,
    commit_interval_s,
)
from swarmcache.engine.logic.token_pool import TokenPool

# Pieces start at multiples of this, as chunks do, which satisfies the alignment of O_DIRECT.
PIECE_MIN_BYTES = CHUNK_SIZE_STEP_BYTES
SHORT_PIECE_MAX_BYTES = 1 << 20  # the largest rsize of NFS
LONG_PIECE_MAX_BYTES = 8 << 20
# A long piece is what one stream can read in this time. Some clients send the requests of a call
# in series. With this limit, their full window still delivers 2 GB/s, as much as short pieces can.
LONG_PIECE_S = 0.016
# A window has at least this many pieces, so that the server has work while one is replaced.
PIECES_PER_WINDOW_MIN = 4
# The windows of a node have at least this many long pieces, since one call cannot fill a fast link.
LONG_PIECES_PER_NODE_MIN = 8
STREAM_RATE_PERIOD_S = 1.0

# See ``ReadWindow``. Requests in flight still complete after a lease has expired, so the time that
# they queue must stay well below the lease margin.
TARGET_DELAY_MIN_S = 0.05
QUEUE_DELAY_MAX_S = 0.125

# At 10 GB/s, this is what arrives in the 7 ms that writing and hashing take.
SPARE_MIB = 64
# Under a smaller limit, such as a small job's, a node has neither long pieces nor spare memory.
MEMORY_MIN_BYTES = 1 << 30
# The pieces that a range may have beyond ``streams_max``: one being written, and one hashed.
OVERLAP_PIECES = 2
# A node's ranges at one endpoint share so many times the limit of a file's window. One connection
# to an object store is much slower than a node's link.
BUCKET_WINDOWS_PER_NODE = 4


class ServerReads:
    """A node's reads from one file server: the ``ranges`` under way, and the rate of a stream.

    Most calls also wait, in the server's queue or for the GIL. Longer pieces add nothing to that
    wait, so only the best call of the last one or two periods says how long they would take.
    """

    def __init__(self) -> None:
        self.ranges: set[RangePlan] = set()
        self.last_call_s = math.inf  # how long the latest call took
        self.slow_calls = SlowRequests()
        self._period = 0
        self._best = 0.0
        self._best_before = 0.0

    def long_piece_bytes(self, window_bytes: int) -> int:
        """The longest piece for a window of this size: a power of two, or 0 if it is not long."""
        in_time_bytes = max(self._best, self._best_before) * LONG_PIECE_S
        pieces = max(PIECES_PER_WINDOW_MIN, LONG_PIECES_PER_NODE_MIN // max(len(self.ranges), 1))
        size_bytes = int(min(in_time_bytes, window_bytes // pieces, LONG_PIECE_MAX_BYTES))
        if size_bytes < 2 * SHORT_PIECE_MAX_BYTES:
            return 0
        return 1 << (size_bytes.bit_length() - 1)

    def note(self, size_bytes: int, elapsed_s: float, now_s: float) -> None:
        """Account for a call that has ended."""
        self.last_call_s = elapsed_s
        self.slow_calls.note(elapsed_s, now_s)

        period = int(now_s / STREAM_RATE_PERIOD_S)
        if period > self._period:
            self._best_before = self._best if period == self._period + 1 else 0.0
            self._period, self._best = period, 0.0

        if elapsed_s > 0:
            self._best = max(self._best, size_bytes / elapsed_s)


class ReadWindow:
    """How many bytes one slot keeps in flight to a file server: delay-based congestion control.

    The window is what the server delivers in twice its base latency. A larger one only queues in
    front of other nodes: with a fixed 0.25 s, eight readers on a 200 Mbit/s link finished 0.1 s
    later. A file's ranges share one window, and each file starts with a small one. On a server that
    has slowed down, the window of an earlier file would queue reads for longer than a lease.
    """

    def __init__(self, streams_max: int, server: ServerReads | None = None) -> None:
        """Without ``server`` there are no long pieces."""
        self.streams_max = streams_max
        self.size_bytes = 2 * PIECE_MIN_BYTES
        self.server = server
        self.further = FurtherRequests(0)
        self._peak_bytes_per_s = 0.0

    @property
    def limit_bytes(self) -> int:
        """The largest size that the window can have."""
        return self.streams_max * SHORT_PIECE_MAX_BYTES

    @property
    def piece_bytes(self) -> int:
        """The size of the next piece."""
        long_bytes = 0 if self.server is None else self.server.long_piece_bytes(self.size_bytes)
        if long_bytes:
            return long_bytes

        share_bytes = self.size_bytes // min(self.streams_max, PIECES_PER_WINDOW_MIN)
        steps = max(share_bytes // PIECE_MIN_BYTES, 1)
        return min(steps * PIECE_MIN_BYTES, SHORT_PIECE_MAX_BYTES)

    @property
    def commit_interval_s(self) -> float:
        return commit_interval_s(self._peak_bytes_per_s)

    def take_further(self, size_bytes: int, count: float = 1) -> bool:
        """Take ``count`` of the ``further`` requests for a piece that has no room in the window.

        Short pieces get none, because a bucket limits the number of requests per second. Each
        recent slow call takes one away, so that they fit a store that limits its connections.
        """
        server = self.server
        if server is None or server.last_call_s > SLOW_S or size_bytes <= SHORT_PIECE_MAX_BYTES:
            return False
        return self.further.take(count, spared=server.slow_calls.count)

    def is_commit_due(self, finished_bytes: int, since_s: float) -> bool:
        """Whether to commit the chunks that were finished in the time since the last commit.

        A commit costs as much as several long pieces, so even a full span waits a little.
        """
        fills_span = finished_bytes >= SPAN_MAX_BYTES
        return since_s >= (COMMIT_MIN_S if fills_span else self.commit_interval_s)

    def note_call(self, size_bytes: int, elapsed_s: float, now_s: float) -> None:
        """Account for a piece that was read, in the size of later pieces."""
        if self.server is not None:
            self.server.note(size_bytes, elapsed_s, now_s)

    def update(self, in_flight_bytes: int, elapsed_s: float, base_latency_s: float) -> None:
        """Account for a read that took ``elapsed_s``, issued with this much in flight."""
        target_s = max(base_latency_s + min(base_latency_s, QUEUE_DELAY_MAX_S), TARGET_DELAY_MIN_S)
        bytes_per_s = in_flight_bytes / elapsed_s if elapsed_s > 0 else math.inf
        self._peak_bytes_per_s = max(self._peak_bytes_per_s, bytes_per_s)
        wanted_bytes = bytes_per_s * target_s
        if elapsed_s <= target_s:  # a window that was not full is no reason to shrink
            size_bytes = max(wanted_bytes, self.size_bytes)
        else:
            size_bytes = min(max(wanted_bytes, self.size_bytes / 2), self.size_bytes)
        self.size_bytes = int(min(max(size_bytes, PIECE_MIN_BYTES), self.limit_bytes))


class BucketWindow(ReadWindow):
    """The window for an object: the longest pieces, whatever the delay.

    Each request to a bucket costs tens of milliseconds, and often money. A long piece is no risk
    here: it arrives in parts, and the end of its lease stops it.
    """

    def __init__(
        self,
        streams_max: int,
        server: ServerReads | None = None,
        further: FurtherRequests | None = None,
    ) -> None:
        """Without ``server``, the window is no larger than that of a file can be."""
        super().__init__(streams_max, server)
        self.further = further or self.further
        self.size_bytes = streams_max * SHORT_PIECE_MAX_BYTES

    @property
    def limit_bytes(self) -> int:
        windows = 1 if self.server is None else BUCKET_WINDOWS_PER_NODE
        return windows * super().limit_bytes

    @property
    def piece_bytes(self) -> int:
        return min(LONG_PIECE_MAX_BYTES, 1 << (super().limit_bytes.bit_length() - 1))

    def update(self, in_flight_bytes: int, elapsed_s: float, base_latency_s: float) -> None:
        """Note the rate, and take this range's share of the node's memory."""
        super().update(in_flight_bytes, elapsed_s, base_latency_s)
        ranges = 0 if self.server is None else len(self.server.ranges)
        share_bytes = self.limit_bytes // ranges if ranges else 0
        self.size_bytes = max(share_bytes, super().limit_bytes)


class SpareMemory:
    """The memory that all ranges of a node may use beyond their windows.

    It lets a range keep its window at the server while earlier pieces are written and hashed.
    """

    def __init__(self, size_mib: int) -> None:
        self._mib = TokenPool(size_mib)

    def take(self, size_bytes: int) -> bool:
        """Take the memory for the buffer of a piece; False if too little is free."""
        return self._mib.take(buffer_bytes(size_bytes) >> 20)

    def give_back(self, size_bytes: int) -> None:
        self._mib.give_back(buffer_bytes(size_bytes) >> 20)


class Piece(Struct, eq=False):
    """One read. ``in_flight_bytes``: what the range had at the server with it, when it began.

    ``own_bytes``: the range's memory that it takes; 0 if it takes spare memory or is a further
    request.
    """

    offset: int
    size_bytes: int
    in_flight_bytes: int
    own_bytes: int


def further_requests_for(file_bytes: int, pieces: int) -> float:
    """How many further requests a file in one buffer counts as. Two short ones fit into one."""
    return pieces / 2 if file_bytes <= LONG_PIECE_MAX_BYTES // 2 else pieces


def buffer_bytes(size_bytes: int) -> int:
    """The size of a piece's buffer. There are few sizes, so that buffers can be reused."""
    return max(1 << (size_bytes - 1).bit_length(), SHORT_PIECE_MAX_BYTES)


class RangePlan:
    """Divides one range into pieces, and says when each may begin.

    The caller reports each piece to ``read`` when its call has ended, and to ``finish`` when its
    buffer is free. It ends with ``close``.
    """

    def __init__(self, offset: int, end: int, window: ReadWindow, spare: SpareMemory) -> None:
        self._offset = offset
        self._end = end
        self._window = window
        self._spare = spare
        self._pieces: set[Piece] = set()  # those that have a buffer
        self._further: set[Piece] = set()  # likewise, but outside the window
        self._own_bytes = 0
        self._calls = 0
        self._in_flight_bytes = 0
        self._base_latency_s = math.inf
        if window.server is not None:
            window.server.ranges.add(self)

    @property
    def is_finished(self) -> bool:
        return self._offset == self._end and not self._pieces and not self._further

    def begin(self) -> Piece | None:
        """The next piece, if it may begin now."""
        size_bytes = self._next_size_bytes()
        if not size_bytes:
            return None

        piece = self._begin_in_window(size_bytes) or self._begin_further(size_bytes)
        if piece is not None:
            self._offset += size_bytes
        return piece

    def _begin_further(self, size_bytes: int) -> Piece | None:
        if not self._window.take_further(size_bytes):
            return None

        piece = Piece(self._offset, size_bytes, self._in_flight_bytes + size_bytes, 0)
        self._further.add(piece)
        return piece

    def _begin_in_window(self, size_bytes: int) -> Piece | None:
        """The next piece, if the server's window and the memory have room for it."""
        if not self._server_has_room(size_bytes):
            return None

        own_bytes = size_bytes if size_bytes <= SHORT_PIECE_MAX_BYTES else buffer_bytes(size_bytes)
        if not self._has_own_memory(own_bytes):
            if len(self._pieces) >= self._window.streams_max + OVERLAP_PIECES:
                return None
            if not self._spare.take(size_bytes):
                return None
            own_bytes = 0

        self._calls += 1
        self._in_flight_bytes += size_bytes
        self._own_bytes += own_bytes
        piece = Piece(self._offset, size_bytes, self._in_flight_bytes, own_bytes)
        self._pieces.add(piece)
        return piece

    def read(self, piece: Piece, elapsed_s: float, now_s: float) -> None:
        """A piece has arrived from the file server, after ``elapsed_s``."""
        if piece not in self._further:
            self._calls -= 1
            self._in_flight_bytes -= piece.size_bytes

        self._base_latency_s = min(self._base_latency_s, elapsed_s)
        self._window.update(piece.in_flight_bytes, elapsed_s, self._base_latency_s)
        self._window.note_call(piece.size_bytes, elapsed_s, now_s)

    def finish(self, piece: Piece) -> None:
        """A piece has been written and hashed. Does nothing after ``close``."""
        if piece in self._further:
            self._further.remove(piece)
            self._window.further.give_back()
        elif piece in self._pieces:
            self._pieces.remove(piece)
            self._own_bytes -= piece.own_bytes
            if not piece.own_bytes:
                self._spare.give_back(piece.size_bytes)

    def close(self) -> None:
        """End the range, finished or not, and return its spare memory and further requests."""
        self._end = self._offset
        if self._window.server is not None:
            self._window.server.ranges.discard(self)
        for piece in self._pieces | self._further:
            self.finish(piece)

    def check(self) -> None:
        """Assert the invariants."""
        limit_bytes = self._window.limit_bytes
        assert self._calls <= self._window.streams_max, "too many calls at the file server"
        assert self._in_flight_bytes <= limit_bytes, "too many bytes at the file server"
        own_bytes = sum(piece.own_bytes for piece in self._pieces)
        assert self._own_bytes == own_bytes, "memory miscounted"
        assert own_bytes <= limit_bytes, "the pieces take too much memory"

    def _next_size_bytes(self) -> int:
        size_bytes = self._window.piece_bytes
        if size_bytes > SHORT_PIECE_MAX_BYTES:  # end where a stripe or an object does
            size_bytes -= self._offset % size_bytes
        return min(size_bytes, self._end - self._offset)

    def _server_has_room(self, size_bytes: int) -> bool:
        if not self._calls:
            return True
        fits = self._in_flight_bytes + size_bytes <= self._window.size_bytes
        return fits and self._calls < self._window.streams_max

    def _has_own_memory(self, size_bytes: int) -> bool:
        if not self._pieces:
            return True
        fits = self._own_bytes + size_bytes <= self._window.size_bytes
        return fits and len(self._pieces) < self._window.streams_max
