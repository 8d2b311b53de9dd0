"""What the reader of a group stores when it fails or hangs."""

import os
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.sources.group_reader import GroupReading, ReadFile, StoreFence
from swarmcache.engine.daemon.sources.reader import Source, SourceAccess, stream_threads
from swarmcache.engine.logic.further_requests import FurtherRequests
from swarmcache.engine.logic.read_sizes import (
    PIECE_MIN_BYTES,
    BucketWindow,
    ReadWindow,
    ServerReads,
)
from swarmcache.engine.net.buffer_pool import BufferPool
from swarmcache.errors import LeaseExpired, SourceChanged


def test_only_the_chunk_with_a_changed_file_is_not_stored(tmp_path):
    files, stored = [], []
    with ExitStack() as stack:
        for number in range(6):
            path = tmp_path / str(number)
            path.write_bytes(b"%d" % number)
            version = FileVersion(os.fsencode(path), 1, path.stat().st_mtime_ns + (number == 3))
            source = Source(stack.enter_context(path.open()).fileno(), version, None)
            files.append(ReadFile(source, number // 2 if number % 2 else None))
        threads = stack.enter_context(closing(stream_threads()))
        reading = GroupReading(
            SourceAccess(threads, lambda: True, lambda: True),
            ReadWindow(8),
            BufferPool(1 << 30),
            lambda sound: stored.extend(bytes(each.data) for each in sound),
        )

        with pytest.raises(SourceChanged):
            reading.run(files, direct=False)

    assert sorted(stored) == [b"0", b"1", b"4", b"5"]


def test_a_fence_closes_when_its_last_store_has_ended_and_admits_no_other():
    fence, closed = StoreFence(), []

    with fence.storing():
        with fence.storing():
            fence.close(lambda: closed.append(True))
        with pytest.raises(LeaseExpired), fence.storing():
            pass
        assert not closed

    assert closed == [True]


def test_an_idle_fence_closes_at_once():
    fence, closed = StoreFence(), []

    fence.close(lambda: closed.append(True))

    assert closed == [True]


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_file_of_several_pieces_is_checked_after_its_last(tmp_path, monkeypatch, is_changed):
    path, data, stored = tmp_path / "file", os.urandom(3 * PIECE_MIN_BYTES), []
    path.write_bytes(data)
    version = FileVersion(os.fsencode(path), len(data), path.stat().st_mtime_ns)
    read = SourceAccess.read

    def change_before_last_piece(access, source, offset, *arguments):
        if is_changed and offset == 2 * PIECE_MIN_BYTES:
            os.utime(path, ns=(0, 0))
        return read(access, source, offset, *arguments)

    monkeypatch.setattr(SourceAccess, "read", change_before_last_piece)
    monkeypatch.setattr(ReadWindow, "piece_bytes", PIECE_MIN_BYTES)
    with path.open() as file, closing(stream_threads()) as threads, suppress(SourceChanged):
        reading = GroupReading(
            SourceAccess(threads, lambda: True, lambda: True),
            ReadWindow(1),
            BufferPool(1 << 30),
            lambda sound: stored.extend(bytes(each.data) for each in sound),
        )
        reading.run([ReadFile(Source(file.fileno(), version, None), 0)], direct=False)

    assert stored == ([] if is_changed else [data])


@pytest.mark.parametrize("fails", [False, True])
def test_a_group_at_a_bucket_takes_further_requests_and_returns_them(tmp_path, monkeypatch, fails):
    path, size_bytes, stored = tmp_path / "file", 2 << 20, []
    path.write_bytes(bytes(size_bytes))
    version = FileVersion(os.fsencode(path), size_bytes, path.stat().st_mtime_ns + fails)
    further = FurtherRequests(3)  # each takes two such short files
    window = BucketWindow(2, ServerReads(), further)  # it has room for one file
    window.note_call(size_bytes, 0.1, 0.0)
    all_in_flight, read = threading.Barrier(7, timeout=30), SourceAccess.read

    def read_together(*arguments):
        all_in_flight.wait()
        return read(*arguments)

    monkeypatch.setattr(SourceAccess, "read", read_together)
    with path.open() as file, closing(stream_threads()) as threads, suppress(SourceChanged):
        access = SourceAccess(threads, lambda: True, lambda: True)
        files = [ReadFile(Source(file.fileno(), version, None), chunk) for chunk in range(7)]
        GroupReading(access, window, BufferPool(1 << 30), stored.extend).run(files, direct=False)

    assert len(stored) == (0 if fails else 7)
    assert sum(further.take() for _ in range(4)) == 3


def test_a_file_takes_a_further_request_for_each_piece_of_its_buffer(tmp_path):
    path, size_bytes = tmp_path / "file", 8 << 20
    path.write_bytes(bytes(size_bytes))
    version = FileVersion(os.fsencode(path), size_bytes, path.stat().st_mtime_ns)
    window = BucketWindow(4, ServerReads(), FurtherRequests(3))  # it has room for one piece
    window.note_call(size_bytes, 0.1, 0.0)
    free_at_store = []

    def store(_files):
        free_at_store.append(sum(window.further.take() for _ in range(3)))

    with path.open() as file, closing(stream_threads()) as threads:
        access = SourceAccess(threads, lambda: True, lambda: True)
        files = [ReadFile(Source(file.fileno(), version, None), 0)]
        GroupReading(access, window, BufferPool(1 << 30), store).run(files, direct=False)

    assert free_at_store == [1]
    assert sum(window.further.take() for _ in range(3)) == 2
