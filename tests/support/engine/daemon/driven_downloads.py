"""Downloads with known content on a ``DriverBench``, and their fixtures."""

from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.daemon.transfers.files import FileTransfer, FileTransfers
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES
from tests.support.disk_helpers import ME
from tests.support.driver_bench import DriverBench

# As a group: two tiny files that share a chunk, a file of two chunks, and a file of one.
SIZES_BYTES = [100, 200, 4 * MEMBER_CHUNK_BYTES, 2 * MEMBER_CHUNK_BYTES]
CONTENTS = [Random(size_bytes).randbytes(size_bytes) for size_bytes in SIZES_BYTES]
DATA = b"".join(CONTENTS)


class Download:
    """A download of ``DATA`` in four chunks."""

    def __init__(self, bench):
        self.bench = bench

    def span(self, first, count=1):
        return DATA[self.layout.offset_bytes(first) :][: self.layout.span_bytes(first, count)]

    async def fetch(self, first, count, data=None):
        digests = self.digests[first : first + count]
        data = data or self.span(first, count)
        return await self.bench.fetch(self.driver, self.version, first, data, digests)

    async def read(self, first=0, count=4):
        return await self.bench.read(self.driver, self.version, first, count)

    def cached(self):
        """The concatenated bytes of the copies."""
        copies = [self.bench.cache.lookup(source, ME) for source in self.sources]
        return b"".join(Path(copy).read_bytes() for copy in copies)


class OfFile(Download):
    async def begin(self):
        self.version, file = self.bench.source(DATA)
        self.sources = [self.version]
        self.layout = ChunkLayout(len(DATA), 2 * MEMBER_CHUNK_BYTES)
        self.digests = [blake3(self.span(chunk)).digest() for chunk in range(4)]

        self.driver = FileTransfers(self.bench.context, self.bench.io)
        self.driver._transfers[self.version.version_id] = FileTransfer(files={ME.uid: file})
        await self.bench.reserve(self.driver, self.version, self.layout.chunk_size_bytes)
        return self

    def cached(self):
        if not self.bench.cache.lookup(self.version, ME):
            self.driver.partial(self.version.version_id).publish([ME])
        return super().cached()


@pytest.fixture
async def bench(root, tmp_path):
    bench = DriverBench(root, tmp_path)
    yield bench
    await bench.close()
