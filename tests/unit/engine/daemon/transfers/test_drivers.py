"""The drivers of single files and of groups store and report only verified chunks."""

import errno
import os
import time

import pytest
from blake3 import blake3

from swarmcache.chunks import FileVersion, chunk_digests
from swarmcache.engine.daemon.sources.reader import SourceAccess
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.transfers.groups import GroupTransfers, LentFiles
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES, Group
from swarmcache.engine.logic.node import events
from swarmcache.engine.logic.read_sizes import ReadWindow
from swarmcache.system.clock import now_s
from testbed.box import wait_until
from tests.support.disk_helpers import ME
from tests.support.driver_bench import CLIENT
from tests.support.engine.daemon.driven_downloads import (
    CONTENTS,
    DATA,
    SIZES_BYTES,
    Download,
    OfFile,
    bench,
)
from tests.support.engine.daemon.streams import streams_in_turn

__all__ = ["bench", "streams_in_turn"]  # fixtures


class OfGroup(Download):
    async def begin(self):
        files = dict(map(self.bench.source, CONTENTS))
        self.sources = list(files)
        fds = {source.version_id: file.fd for source, file in files.items()}
        self.lent = LentFiles(ME, files[self.sources[0]], fds)

        context, io = self.bench.context, self.bench.io
        self.driver = GroupTransfers(context, FileTransfers(context, io), io)
        self.driver.want(self.sources, "nfs", self.lent, lambda _: None)
        wanted = await self.bench.take(events.FilesWanted)

        self.version = Group.of(self.sources, wanted.request, split=True)
        self.layout = self.version.layout
        self.digests = [self._digest(*CONTENTS[:2])]
        self.digests += [self._digest(self.span(chunk)) for chunk in (1, 2, 3)]
        await self.bench.reserve(self.driver, self.version, self.layout.chunk_size_bytes)
        return self

    def _digest(self, *fragments):
        own_digests = [chunk_digests(MEMBER_CHUNK_BYTES, memoryview(each)) for each in fragments]
        return blake3(b"".join(own_digests)).digest()


@pytest.fixture(params=[OfFile, OfGroup])
async def download(request, bench):
    return await request.param(bench).begin()


async def test_fetched_spans_may_overlap_and_arrive_in_any_order(download):
    for first, count in (2, 1), (0, 3), (2, 2):
        assert isinstance(await download.fetch(first, count), events.ChunkArrived)

    assert download.cached() == DATA


async def test_all_sections_of_a_long_span_are_stored(bench):
    download = await OfFile(bench).begin()
    span = (download.version, 0, DATA, download.digests)

    await bench.fetch(download.driver, *span, section_max_bytes=download.layout.chunk_size_bytes)

    assert download.cached() == DATA


async def test_a_duplicate_after_the_last_chunk_is_no_error(download):
    await download.fetch(0, 4)
    assert download.cached() == DATA

    assert isinstance(await download.fetch(1, 1), events.ChunkArrived)
    assert download.cached() == DATA


@pytest.mark.parametrize("offset", [0, SIZES_BYTES[0], len(DATA) // 2, -1])
async def test_nothing_of_a_corrupt_span_is_stored(download, offset):
    corrupt = bytearray(DATA)
    corrupt[offset] ^= 1

    assert isinstance(await download.fetch(0, 4, corrupt), events.ChunkMismatched)

    await download.fetch(0, 4)
    assert download.cached() == DATA


async def test_a_range_is_stored_and_reported_with_its_digests(bench, download):
    began_s = time.monotonic()

    done = await download.read()

    assert done.read_bytes == len(DATA)
    assert done.elapsed_s <= time.monotonic() - began_s
    assert bench.digests_read() == dict(enumerate(download.digests))
    assert download.cached() == DATA


async def test_a_group_counts_only_the_bytes_that_it_has_read(bench):
    download = await OfGroup(bench).begin()

    await download.read(0, 2)
    await download.fetch(2, 2)

    read_bytes = [download.lent.arrived[source.version_id] for source in download.sources]
    assert read_bytes == [*SIZES_BYTES[:2], SIZES_BYTES[2] // 2, 0]
    assert download.cached() == DATA


async def test_no_chunk_of_a_changed_source_is_reported(bench, download):
    os.utime(download.sources[-1].path)

    assert isinstance(await download.read(3, 1), events.RangeReadFailed)
    assert bench.digests_read() == {}


async def test_a_chunk_of_two_files_is_not_reported_without_the_second(bench):
    download = await OfGroup(bench).begin()
    os.utime(download.sources[1].path)

    assert isinstance(await download.read(0, 1), events.RangeReadFailed)
    assert bench.digests_read() == {}


@pytest.mark.usefixtures("streams_in_turn")
async def test_a_reader_stops_when_its_lease_expires(bench, download, monkeypatch):
    preadv = os.preadv

    def read_until_expiry(*arguments):
        bench.leases.until_s = now_s()
        return preadv(*arguments)

    monkeypatch.setattr(os, "preadv", read_until_expiry)

    failed = await download.read()

    assert isinstance(failed, events.RangeReadFailed)
    assert "lease" in failed.reason


async def test_a_reader_waits_until_its_newest_source_has_settled(download, monkeypatch):
    waits_s = []
    settled_in_s = {download.sources[-1]: 2.0}
    monkeypatch.setattr(FileVersion, "settled_in_s", lambda it, _: settled_in_s.get(it, 0.0))
    monkeypatch.setattr(time, "sleep", waits_s.append)

    await download.read()

    assert 2.0 in waits_s


@pytest.mark.parametrize(("is_remote", "expected"), [(True, CLIENT), (False, None)])
async def test_only_a_file_server_is_asked_as_the_client(
    bench, download, monkeypatch, is_remote, expected
):
    clients = set()
    monkeypatch.setattr(bench.io.reader, "is_remote", lambda _: is_remote)
    monkeypatch.setattr(SourceAccess, "require_unchanged", lambda _, it: clients.add(it.client))

    await download.read()

    assert clients == {expected}


@pytest.mark.usefixtures("streams_in_turn")
async def test_a_failed_read_counts_its_chunks_and_blames_its_descriptor(bench, monkeypatch):
    download = await OfFile(bench).begin()
    preadv, partial = os.preadv, download.driver.partial(download.version.version_id)

    def fail_at_the_end(fd, buffers, offset):
        earlier = range(offset // download.layout.chunk_size_bytes)
        wait_until(lambda: all(map(partial.has, earlier)), 30, "a commit of each earlier chunk")
        if offset + len(buffers[0]) >= len(DATA):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", fail_at_the_end)
    monkeypatch.setattr(ReadWindow, "piece_bytes", download.layout.chunk_size_bytes)
    monkeypatch.setattr("swarmcache.engine.logic.read_sizes.commit_interval_s", lambda _: 0.0)

    await download.read(0, 1)
    assert isinstance(await download.read(1, 3), events.RangeReadFailed)

    assert list(bench.digests_read()) == [0, 1, 2]
    kept_bytes = download.layout.span_bytes(0, 3)
    assert bench.context.traffic.read_bytes == kept_bytes
    assert download.driver[download.version.version_id].failures == {ME.uid: 1}


async def test_an_abandoned_file_is_not_read(bench):
    download = await OfFile(bench).begin()
    download.driver[download.version.version_id].partial = None

    failed = await download.read()

    assert "abandoned" in failed.reason
