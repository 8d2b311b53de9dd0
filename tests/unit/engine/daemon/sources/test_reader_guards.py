"""What a range's reader owes to the lease, the client's descriptor and the client's identity."""

import mmap
import os
import threading
from contextlib import closing

import pytest

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.daemon.credentials import Credentials, is_acting_as
from swarmcache.engine.daemon.sources import reader
from swarmcache.engine.daemon.sources.range_reader import RangeSink, read_range
from swarmcache.engine.daemon.sources.reader import stream_threads
from swarmcache.engine.logic.read_sizes import ReadWindow
from swarmcache.errors import LeaseExpired, NoSpace
from tests.support.users import ANN

LAYOUT = ChunkLayout(64 << 20, 256 << 10)  # several pieces, whatever their size
DEADLINE_S = 20.0


def ignore(*_):
    pass


@pytest.fixture
def source(tmp_path):
    """The first arguments of ``read_range``, for a file of zeros."""
    with open(tmp_path / "source", "w+b") as file:
        file.truncate(LAYOUT.size_bytes)
        mtime_ns = os.fstat(file.fileno()).st_mtime_ns
        yield file.fileno(), FileVersion(b"/nfs/source", LAYOUT.size_bytes, mtime_ns), LAYOUT


def test_a_short_read_is_not_continued_after_the_lease_has_ended(source, monkeypatch):
    offsets, preadv = [], os.preadv

    def read_one_page(fd, buffers, offset):
        offsets.append(offset)
        return preadv(fd, [buffers[0][: mmap.PAGESIZE]], offset)

    monkeypatch.setattr(os, "preadv", read_one_page)
    with pytest.raises(LeaseExpired):
        read_range(*source, 0, 1, RangeSink(lambda: not offsets, ignore, ignore))

    assert offsets == [0]


def test_no_shared_thread_works_for_a_range_that_has_failed(source):
    second_writes, has_returned = threading.Event(), threading.Event()
    writing = set()

    def write_piece(offset, _):
        if offset == 0:
            assert second_writes.wait(DEADLINE_S)
            raise NoSpace("the disk is full")

        writing.add(offset)
        second_writes.set()
        has_returned.wait(0.1)
        writing.remove(offset)

    window = ReadWindow(2)
    window.size_bytes = LAYOUT.size_bytes
    sink = RangeSink(lambda: True, write_piece, ignore)
    with closing(stream_threads()) as threads:
        with pytest.raises(NoSpace):
            read_range(*source, 0, LAYOUT.chunk_count, sink, window=window, threads=threads)

        assert not writing
        has_returned.set()


@pytest.mark.as_root
def test_the_file_server_is_asked_as_the_client_whether_the_source_has_changed(source, monkeypatch):
    """Under root squash, the daemon's own question can make the file stale for its owner."""
    client, as_client, server_stat = Credentials(ANN, ANN), [], reader.server_stat

    def watched_stat(fd):
        as_client.append(is_acting_as(client))
        return server_stat(fd)

    monkeypatch.setattr(reader, "server_stat", watched_stat)
    read_range(*source, 0, 1, RangeSink(lambda: True, ignore, ignore), client=client)

    assert as_client and all(as_client)
