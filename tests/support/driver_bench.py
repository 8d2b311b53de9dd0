"""A daemon's transfer drivers on a real cache. The test plays the state machine and the peer."""

import asyncio
import os
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.daemon.credentials import ClientFile, Credentials
from swarmcache.engine.daemon.sources.reader import SourceReader
from swarmcache.engine.daemon.transfers.chunk_io import ChunkIO
from swarmcache.engine.logic.node import events
from swarmcache.engine.logic.node.leases import Leases
from swarmcache.engine.net.chunk_client import Timing
from swarmcache.engine.wire.control import Lease, NodeAddress
from swarmcache.errors import ChunkCorrupt, SwarmcacheError
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import BackgroundTasks
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import ME, open_cache

DEADLINE_S = 10.0
LEASE_ID = 7
PEER = NodeAddress("127.0.0.1:3", 4)
CLIENT = Credentials(ME.uid, os.getegid())


class Fetcher:
    """A ``ChunkFetcher`` that receives ``response``, and at once reuses a buffer that is free."""

    response = b""

    def fetch(self, _peer, _pipeline, _request, sections, *_, **options):
        outcome = Future()
        buffer = memoryview(bytearray(self.response))
        rest = buffer
        try:
            for length_bytes, digests, write in sections:
                data, rest = rest[:length_bytes], rest[length_bytes:]
                if options["digest_of"](data) != digests:
                    raise ChunkCorrupt("another digest")
                write(data)
            outcome.set_result(Timing(0.0, 0.0))
        except SwarmcacheError as error:
            outcome.set_exception(error)

        if not options["keeps"]:
            buffer[:] = bytes(len(buffer))
        return outcome

    def close(self):
        pass


class DriverBench:
    """What the drivers share. ``events``: those that they have submitted. Needs an event loop."""

    def __init__(self, root, sources):
        self.events = []
        self.tasks = BackgroundTasks("test")
        self.cache = Cache([open_cache(root)])
        self.leases = Leases()
        self._sources = sources
        self._files = []
        self._fetching = {}
        self._submitted = asyncio.Event()

        self.context = a_context(
            self._submit,
            submit_from_thread=partial(
                asyncio.get_running_loop().call_soon_threadsafe, self._submit
            ),
            spawn=self.tasks.spawn,
            cache=self.cache,
            state=SimpleNamespace(
                leases=self.leases,
                fetching=self._fetching.get,
                session=SimpleNamespace(connected=True),
            ),
        )
        self.io = ChunkIO(self.context, SourceReader(self.context.config))
        self.io._fetcher.close()
        self.io._fetcher = self._fetcher = Fetcher()

    def _submit(self, event):
        self.events.append(event)
        self._submitted.set()

    def submitted(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    async def take(self, kind):
        """Wait for an event of this kind, and remove it from ``events``."""
        async with asyncio.timeout(DEADLINE_S):
            while not self.submitted(kind):
                self._submitted.clear()
                await self._submitted.wait()

        event = self.submitted(kind)[0]
        self.events.remove(event)
        return event

    def source(self, data):
        """The version of a new source with an old mtime, and a client's descriptor of it."""
        path = self._sources / f"source{len(self._files)}"
        path.write_bytes(data)
        os.utime(path, ns=(0, 0))

        self._files.append(ClientFile(os.open(path, os.O_RDONLY), os.close, CLIENT))
        return FileVersion(bytes(path), len(data), 0), self._files[-1]

    async def reserve(self, driver, version, chunk_size_bytes):
        """Begin the download of a file or group."""
        interest = SimpleNamespace(user=ME.name)
        fetching = SimpleNamespace(version=version, file_server="nfs", interest=interest)
        self._fetching[version.version_id] = fetching

        driver.reserve(events.ReserveSpace(version, chunk_size_bytes))
        await self.take(events.ChunksRecovered)

    async def fetch(self, driver, version, first, data, digests, **options):
        """Have the peer send ``data`` for the chunks with these digests; return the final event."""
        self._fetcher.response = data
        span = (version.version_id, first, len(data), b"".join(digests))

        driver.fetch(events.FetchChunk(*span, PEER, 0, DEADLINE_S, DEADLINE_S, 0, **options))
        return await self.take(
            events.ChunkArrived | events.ChunkMismatched | events.PeerUnreachable
        )

    async def read(self, driver, version, first, count):
        """Have some chunks read under a new lease; return the final event."""
        lease = Lease(LEASE_ID, version.version_id, first, count, now_s() + DEADLINE_S)
        self.leases.extend(lease.until_s, now_s())
        self.leases.begin(lease, "nfs", ME.name, now_s())

        driver.read(events.ReadRange(version.version_id, LEASE_ID, first, count))
        return await self.take(events.RangeReadDone | events.RangeReadFailed)

    def digests_read(self):
        """The digests that readers have reported, by chunk."""
        reports = self.submitted(events.ChunksRead)
        return {chunk: digest for report in reports for chunk, digest in report.digests.items()}

    async def close(self):
        await self.tasks.end()
        self.context.threads.close()
        self.io.close()
        self.io.reader.close()
        self.cache.close()
        for file in self._files:
            os.close(file.fd)
