"""Gets the packs of one build, and unpacks them.

A pack whose files are all on this node is assembled. Any other goes through its swarm, so that the
file server is read once for a crowd whose nodes each have another part. The node that gets the
lease reads only the files that it lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.events import Origin, SegmentFilled
from swarmcache.core.directories.snapshot import Segment
from swarmcache.daemon.directories.channel import Channel
from swarmcache.daemon.transfers.packs import PackTransfers
from swarmcache.storage.directories.building.local_files import Assembly, LocalFiles
from swarmcache.storage.directories.store import Build

# A request unpacks one pack at a time of those whose files are smaller than this on average. Their
# system calls are so short that a second thread mostly contends for the GIL.
PARALLEL_FILE_MIN_BYTES = 32 << 10


@dataclass
class Filler:
    """``versions``: of the packs, by segment. ``downloading``: gets the ids of those under way."""

    packs: PackTransfers
    build: Build
    local: LocalFiles
    versions: Mapping[int, FileVersion]
    file_server: str
    user: str
    channel: Channel | None
    in_thread: Callable[..., Awaitable[Any]]
    downloading: set[bytes]

    def __post_init__(self) -> None:
        self._unpacking = asyncio.Lock()

    async def fill(self, index: int, segment: Segment) -> SegmentFilled:
        """Raises SourceChanged, NotCached, LocalError."""
        if not segment.pack_bytes:
            await self.in_thread(self.build.unpack, index, b"")
            return SegmentFilled(index, Origin.THIS_NODE)
        parallel = segment.pack_bytes >= segment.pack_files * PARALLEL_FILE_MIN_BYTES
        turn = nullcontext() if parallel else self._unpacking
        if self.local.may_exist:
            async with turn:
                served = await self.in_thread(self._assemble, index, segment)
            if served is not None:
                self.packs.announce(served)
                return SegmentFilled(index, Origin.THIS_NODE, segment.pack_bytes)
        reused_bytes = 0

        async def read(lease_id: int) -> tuple[memoryview, int]:
            nonlocal reused_bytes
            data, read_bytes = await self._read(segment, lease_id)
            reused_bytes = len(data) - read_bytes
            return data, read_bytes

        version, reader = self.versions[index], None if self.channel is None else read
        getting = self.packs.get(version, self.file_server, self.user, reader)
        self.downloading.add(version.version_id)
        try:
            async with getting as (pack, origin), turn:
                served = await self.in_thread(self.build.unpack, index, pack.data, pack.digest)
                self.packs.announce(served if len(served) > 1 else [])  # the swarm knows of one
        finally:
            self.downloading.discard(version.version_id)
        return SegmentFilled(index, origin, reused_bytes)

    def _assemble(self, index: int, segment: Segment) -> list[bytes] | None:
        """The result of ``Build.unpack``; None if files are missing. Blocks."""
        assembly = self.local.whole(segment, self.build.is_replica)
        if assembly is None:
            return None
        return self.build.unpack(index, assembly.data, serve=assembly.verified)

    async def _read(self, segment: Segment, lease_id: int) -> tuple[memoryview, int]:
        """The pack, and how much of it came from the file server."""
        assert self.channel is not None, "a prefetch reads nothing"
        part: Assembly | None = None
        if self.local.may_exist:
            part = await self.in_thread(self.local.part, segment)
        if part is None or not part.verified:
            return await self.channel.read_pack(segment, lease_id), segment.pack_bytes
        rest = Segment.of(list(part.missing.values()))
        await self.in_thread(part.complete, await self.channel.read_pack(rest, lease_id))
        return part.data, rest.pack_bytes
