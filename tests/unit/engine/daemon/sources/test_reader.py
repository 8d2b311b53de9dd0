"""Reading leased ranges of a source."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from blake3 import blake3

from swarmcache.chunks import ChunkLayout, FileVersion, origin_with_identity
from swarmcache.engine.daemon.sources import range_reader, reader
from swarmcache.engine.daemon.sources.range_reader import RangeSink, read_range
from swarmcache.engine.daemon.sources.reader import (
    IDLE_BUFFERS_MAX_BYTES,
    drop_idle_buffers,
    give_back_buffer,
    take_buffer,
)
from swarmcache.engine.logic import read_sizes
from swarmcache.engine.logic.read_sizes import (
    PIECE_MIN_BYTES,
    SHORT_PIECE_MAX_BYTES,
    ReadWindow,
    ServerReads,
    SpareMemory,
)
from swarmcache.errors import LeaseExpired, NoSpace, SourceChanged, SourceFailed
from tests.support.engine.daemon.streams import streams_in_turn
from tests.support.fuse_server import FuseServer

__all__ = ["streams_in_turn"]  # fixture

CHUNK_BYTES = 256 * 1024
SIZE_BYTES = 5 * CHUNK_BYTES + 1234
DATA = random.Random(1).randbytes(SIZE_BYTES)
LAYOUT = ChunkLayout(SIZE_BYTES, CHUNK_BYTES)


def digest_of(chunk: int) -> bytes:
    return blake3(DATA[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES]).digest()


def ignore(*_):
    pass


class Reading:
    """Reads ranges of a file, and can meddle with it at each step."""

    def __init__(self, path: Path, flags: int = os.O_RDONLY) -> None:
        self.fd = os.open(path, flags)
        stat = path.stat()
        origin = origin_with_identity("", 0, "file", stat.st_ctime_ns)
        self.version = FileVersion(os.fsencode(path), stat.st_size, stat.st_mtime_ns, origin)
        self.target = bytearray(SIZE_BYTES)
        self.digests: dict[int, bytes] = {}
        self.threads: set[threading.Thread] = set()

    def read(
        self,
        first: int,
        count: int,
        lease_valid: Callable[[], bool] = lambda: True,
        meddle: Callable[[], object] = lambda: None,
        **options: object,
    ) -> int:
        def write_piece(offset: int, piece: memoryview) -> None:
            self.threads.add(threading.current_thread())
            self.target[offset : offset + len(piece)] = piece
            meddle()

        sink = RangeSink(lease_valid, write_piece, self.digests.update)
        return read_range(self.fd, self.version, LAYOUT, first, count, sink, **options)


def open_window(streams_max: int) -> ReadWindow:
    window = ReadWindow(streams_max)
    window.size_bytes = streams_max * PIECE_MIN_BYTES
    return window


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "source"
    path.write_bytes(DATA)
    return path


@pytest.fixture
def reading(path: Path) -> Iterator[Reading]:
    reading = Reading(path)
    yield reading
    os.close(reading.fd)


def test_exactly_the_range_is_read_and_hashed(reading: Reading) -> None:
    read_bytes = reading.read(4, 2)

    begin = 4 * CHUNK_BYTES
    assert read_bytes == SIZE_BYTES - begin
    assert reading.target == bytes(begin) + DATA[begin:]
    assert reading.digests == {chunk: digest_of(chunk) for chunk in (4, 5)}


@pytest.mark.parametrize("seed", range(20))
def test_any_range_is_read_correctly_with_any_window(reading: Reading, seed: int) -> None:
    rng = random.Random(seed)
    layout = ChunkLayout(SIZE_BYTES, rng.choice([2, 3, 9]) * PIECE_MIN_BYTES)
    first = rng.randrange(layout.chunk_count)
    chunks = range(first, rng.randint(first + 1, layout.chunk_count))
    window = ReadWindow(rng.randint(1, 6))
    window.size_bytes = rng.randint(PIECE_MIN_BYTES, 2 * SHORT_PIECE_MAX_BYTES)
    size = layout.chunk_size_bytes

    def write_piece(offset: int, piece: memoryview) -> None:
        assert offset // size in chunks and (offset + len(piece) - 1) // size in chunks
        reading.target[offset : offset + len(piece)] = piece

    sink = RangeSink(lambda: True, write_piece, reading.digests.update)
    options = {"window": window, "direct": rng.random() < 0.5}
    options["spare"] = SpareMemory(rng.randrange(3))
    read_range(reading.fd, reading.version, layout, first, len(chunks), sink, **options)

    for chunk in chunks:
        expected = DATA[chunk * size : (chunk + 1) * size]
        assert reading.target[chunk * size : (chunk + 1) * size] == expected
        assert reading.digests.pop(chunk) == blake3(expected).digest()
    assert not reading.digests


@pytest.mark.parametrize(
    ("long_piece_s", "longest"), [(60.0, 4 << 20), (0.0, SHORT_PIECE_MAX_BYTES)]
)
def test_only_fast_streams_make_long_calls(
    path: Path, monkeypatch: pytest.MonkeyPatch, long_piece_s: float, longest: int
) -> None:
    path.write_bytes(data := random.Random(1).randbytes(11 * SHORT_PIECE_MAX_BYTES + 5))
    reading, pieces, calls = Reading(path), {}, []
    preadv = os.preadv
    monkeypatch.setattr(os, "preadv", lambda *it: calls.append(len(it[1][0])) or preadv(*it))
    monkeypatch.setattr(read_sizes, "LONG_PIECE_S", long_piece_s)
    window = ReadWindow(32, ServerReads())
    window.size_bytes = 32 * SHORT_PIECE_MAX_BYTES
    window.note_call(SHORT_PIECE_MAX_BYTES, 0.001, time.monotonic())
    layout = ChunkLayout(len(data), size := 10 * PIECE_MIN_BYTES)

    def write_piece(offset: int, piece: memoryview) -> None:
        pieces[offset] = bytes(piece)

    sink = RangeSink(lambda: True, write_piece, reading.digests.update)
    read_range(reading.fd, reading.version, layout, 0, layout.chunk_count, sink, window=window)
    os.close(reading.fd)

    assert b"".join(pieces[offset] for offset in sorted(pieces)) == data
    assert max(calls) == longest
    chunks = [data[offset : offset + size] for offset in range(0, len(data), size)]
    assert reading.digests == dict(enumerate(blake3(chunk).digest() for chunk in chunks))


def test_one_stream_reads_in_order_and_does_not_wait_for_the_disk(reading, monkeypatch):
    monkeypatch.setattr(ReadWindow, "piece_bytes", CHUNK_BYTES)
    offsets, has_read_three, preadv = [], threading.Event(), os.preadv

    def logged_preadv(fd, buffers, offset):
        offsets.append(offset)
        if len(offsets) == 3:
            has_read_three.set()
        return preadv(fd, buffers, offset)

    def write_slowly():
        assert has_read_three.wait(10)

    monkeypatch.setattr(os, "preadv", logged_preadv)
    reading.read(0, 6, meddle=write_slowly, spare=SpareMemory(2))

    assert offsets == list(range(0, SIZE_BYTES, CHUNK_BYTES))
    assert reading.target == DATA


def test_a_failed_range_returns_its_spare_memory(reading):
    spare, both_write = SpareMemory(1), threading.Barrier(2)

    def fail():
        both_write.wait(10)
        raise NoSpace("the disk is full")

    with pytest.raises(NoSpace):
        reading.read(0, 6, meddle=fail, spare=spare)

    assert spare.take(1)


def test_the_chunks_behind_a_hung_read_are_committed_and_it_counts_when_it_returns(
    reading, monkeypatch
):
    monkeypatch.setattr(ReadWindow, "piece_bytes", CHUNK_BYTES)
    has_the_rest, preadv = threading.Event(), os.preadv

    def hang_at_the_start(fd, buffers, offset):
        assert offset or has_the_rest.wait(10)
        return preadv(fd, buffers, offset)

    def commit(digests):
        reading.digests |= digests
        if len(reading.digests) == 5:
            has_the_rest.set()

    monkeypatch.setattr(os, "preadv", hang_at_the_start)
    sink = RangeSink(lambda: True, lambda *_: None, commit)
    read_range(reading.fd, reading.version, LAYOUT, 0, 6, sink, window=open_window(4))

    assert reading.digests == {chunk: digest_of(chunk) for chunk in range(6)}


def test_a_range_is_read_when_no_thread_can_be_started(
    reading: Reading, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)

    assert reading.read(0, 6, window=open_window(4)) == SIZE_BYTES
    assert reading.threads == {threading.current_thread()}
    assert reading.target == DATA


def test_a_failed_range_waits_for_its_other_streams(reading: Reading) -> None:
    all_writing, finished = threading.Barrier(4), []

    def write_piece(offset: int, piece: memoryview) -> None:
        assert threading.current_thread().daemon
        all_writing.wait(10)
        if offset == 0:
            raise NoSpace("the disk is full")
        time.sleep(0.05)
        finished.append(offset)

    sink = RangeSink(lambda: True, write_piece, reading.digests.update)
    with pytest.raises(NoSpace):
        read_range(reading.fd, reading.version, LAYOUT, 0, 6, sink, window=open_window(4))

    assert len(finished) == 3
    assert not reading.digests


@pytest.mark.box
@pytest.mark.parametrize("direct_io", [False, True])
@pytest.mark.parametrize("direct", [False, True])
def test_the_server_sends_each_byte_of_the_range_once_in_parallel_streams(
    tmp_path: Path, direct_io: bool, direct: bool
) -> None:
    with FuseServer(tmp_path / "mount", direct_io=direct_io) as server:
        all_reading = threading.Barrier(3)
        server.on_read = lambda read: server.reads or all_reading.wait(10)
        reading = Reading(server.put("source", DATA))
        try:
            reading.read(1, 4, window=open_window(3), direct=direct)
            assert not fcntl.fcntl(reading.fd, fcntl.F_GETFL) & os.O_DIRECT
        finally:
            os.close(reading.fd)

    assert reading.digests == {chunk: digest_of(chunk) for chunk in range(1, 5)}
    assert server.read_bytes == 4 * CHUNK_BYTES
    assert {read.direct for read in server.reads} == {direct}
    if direct or direct_io:  # the page cache may split one read into several
        assert server.concurrent_reads_max == 3


@pytest.mark.box
def test_a_file_system_that_rejects_direct_reads_is_read_through_the_page_cache(
    tmp_path: Path,
) -> None:
    def reject_direct(read) -> None:
        if read.direct:
            raise OSError(errno.EINVAL, "not aligned")

    with FuseServer(tmp_path / "mount") as server:
        server.on_read = reject_direct
        reading = Reading(server.put("source", DATA))
        try:
            reading.read(0, 6, window=open_window(4), direct=True)
        finally:
            os.close(reading.fd)

    assert reading.target == DATA


def test_reading_stops_when_the_lease_ends_and_finished_chunks_count(reading: Reading) -> None:
    with pytest.raises(LeaseExpired):
        reading.read(0, 6, lease_valid=lambda: not any(reading.target[:8]))

    assert reading.digests == {0: digest_of(0)}
    assert not any(reading.target[CHUNK_BYTES:])


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda path: os.truncate(path, 10), id="cut"),
        pytest.param(lambda path: os.truncate(path, SIZE_BYTES + 1), id="appended to"),
        pytest.param(lambda path: os.utime(path, ns=(0, 0)), id="touched"),
        pytest.param(lambda path: path.chmod(0o640), id="ctime only"),
    ],
)
def test_a_source_that_changes_while_it_is_read_is_noticed(
    reading: Reading, path: Path, change: Callable[[Path], object]
) -> None:
    with pytest.raises(SourceChanged):
        reading.read(1, 2, meddle=lambda: change(path))

    assert reading.digests == {}


def test_a_commit_beside_the_reads_checks_the_source(reading, path, monkeypatch):
    monkeypatch.setattr(read_sizes, "commit_interval_s", lambda _: 0.0)

    with pytest.raises(SourceChanged):
        reading.read(0, 6, meddle=lambda: os.utime(path, ns=(0, 0)))

    assert reading.digests == {}


@pytest.fixture
def in_turn(monkeypatch, streams_in_turn):
    """Read one chunk at a time, and end each read or commit before the next begins."""
    monkeypatch.setattr(ReadWindow, "piece_bytes", CHUNK_BYTES)


@pytest.mark.parametrize(
    ("interval_s", "expected"), [(0.0, [[0], [1], [2], [3], [4]]), (3600.0, [[0, 1], [2, 3], [4]])]
)
@pytest.mark.usefixtures("in_turn")
def test_a_commit_is_due_after_an_interval_or_a_span(reading, monkeypatch, interval_s, expected):
    monkeypatch.setattr(read_sizes, "commit_interval_s", lambda _: interval_s)
    monkeypatch.setattr(read_sizes, "SPAN_MAX_BYTES", 2 * CHUNK_BYTES)
    monkeypatch.setattr(read_sizes, "COMMIT_MIN_S", 0.0)
    monkeypatch.setattr(range_reader, "time", SimpleNamespace(monotonic=lambda: 10_000.0))
    commits = []

    sink = RangeSink(lambda: True, lambda *_: None, commits.append)
    read_range(reading.fd, reading.version, LAYOUT, 0, 5, sink)

    assert list(map(list, commits)) == expected


@pytest.mark.parametrize("failing", range(3))
@pytest.mark.usefixtures("in_turn")
def test_a_commit_that_fails_ends_the_range_with_its_error(reading, monkeypatch, failing):
    monkeypatch.setattr(read_sizes, "commit_interval_s", lambda _: 0.0)

    def commit(digests):
        if failing in digests:
            raise NoSpace("the disk is full")

    sink = RangeSink(lambda: True, lambda *_: None, commit)
    with pytest.raises(NoSpace):
        read_range(reading.fd, reading.version, LAYOUT, 0, 3, sink)


def test_a_commit_that_fails_after_the_last_one_fails_the_range(reading, monkeypatch):
    monkeypatch.setattr(read_sizes, "commit_interval_s", lambda _: 0.0)
    monkeypatch.setattr(ReadWindow, "piece_bytes", CHUNK_BYTES)
    has_last_chunk = threading.Event()

    def commit(digests):
        if 0 in digests:
            assert has_last_chunk.wait(10)
            raise NoSpace("the disk is full")
        has_last_chunk.set()

    with pytest.raises(NoSpace):
        read_range(
            reading.fd, reading.version, LAYOUT, 0, 2, RangeSink(lambda: True, ignore, commit)
        )


def test_short_reads_are_continued_where_they_ended(reading, monkeypatch):
    preadv = os.preadv
    monkeypatch.setattr(os, "preadv", lambda fd, into, at: preadv(fd, [into[0][:65_536]], at))

    reading.read(0, 6)

    assert reading.target == DATA


def test_a_commit_that_is_slow_delays_no_read_and_has_one_successor(reading, monkeypatch):
    monkeypatch.setattr(read_sizes, "commit_interval_s", lambda _: 0.0)
    monkeypatch.setattr(ReadWindow, "piece_bytes", CHUNK_BYTES)
    commits, has_last_chunk = [], threading.Event()

    def commit(digests):
        commits.append(list(digests))
        if 3 in digests:
            has_last_chunk.set()
        assert has_last_chunk.wait(10)

    sink = RangeSink(lambda: True, lambda *_: None, commit)
    read_range(reading.fd, reading.version, LAYOUT, 0, 4, sink)

    assert sorted(commits) == [[0], [1, 2, 3]]


def test_a_source_that_is_another_version_is_not_read(reading: Reading, path: Path) -> None:
    os.utime(path, ns=(0, 0))

    with pytest.raises(SourceChanged):
        reading.read(0, 1)

    assert reading.target == bytes(SIZE_BYTES)


def test_an_error_of_the_file_server_is_named(path: Path) -> None:
    reading = Reading(path, os.O_WRONLY)
    try:
        with pytest.raises(SourceFailed, match="Bad file descriptor"):
            reading.read(0, 1)
    finally:
        os.close(reading.fd)


def test_errors_of_the_sink_propagate(reading: Reading) -> None:
    def no_space() -> None:
        raise NoSpace("the disk is full")

    with pytest.raises(NoSpace):
        reading.read(0, 1, meddle=no_space)


@pytest.mark.parametrize(("more_bytes", "later_ns"), [(1, 0), (0, 1)])
def test_a_source_that_has_no_ctime_is_judged_by_size_and_mtime(reading, more_bytes, later_ns):
    path, mtime_ns = reading.version.path, reading.version.mtime_ns
    reading.version = FileVersion(path, SIZE_BYTES, mtime_ns)
    reading.read(0, 1)

    os.truncate(path, SIZE_BYTES + more_bytes)
    os.utime(path, ns=(0, mtime_ns + later_ns))

    with pytest.raises(SourceChanged):
        reading.read(0, 1)


def test_a_reply_after_the_lease_was_returned_is_discarded(reading: Reading) -> None:
    source = reader.Source(reading.fd, reading.version, None)
    access = reader.SourceAccess(None, lease_valid=lambda: True, progressed=lambda: False)

    with pytest.raises(LeaseExpired):
        access.require_unchanged(source)
    with pytest.raises(LeaseExpired):
        access.read(source, 0, 1, memoryview(bytearray(mmap.PAGESIZE)))


# The memory that idle buffers keep is bounded.


PIECE_BYTES = 1 << 20


@pytest.mark.parametrize("further_requests", [0, 3])
def test_idle_buffers_are_kept_only_up_to_the_limit(further_requests):
    first = [take_buffer(PIECE_BYTES) for _ in range(2 * IDLE_BUFFERS_MAX_BYTES // PIECE_BYTES)]
    for buffer in first:
        give_back_buffer(buffer, further_requests)

    second = [take_buffer(PIECE_BYTES) for _ in first]
    drop_idle_buffers()

    reused = set(map(id, first)) & set(map(id, second))
    assert len(reused) == IDLE_BUFFERS_MAX_BYTES // len(first[0]) + further_requests
