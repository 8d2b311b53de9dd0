"""Gets the packs of one build, and unpacks them.

A pack whose files are all on this node is assembled locally. Any other is downloaded in a torrent,
so that the file server is read once even if the nodes lack different files of it. The node that
gets the lease reads only the files that it lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any

from swarmcache.base.ids import VersionId
from swarmcache.chunks import FileVersion
from swarmcache.core.directories.events import (
    FillGroup,
    GroupEnded,
    GroupsFound,
    SegmentFilled,
)
from swarmcache.core.directories.pack_groups import pack_group, reads_of, segment_of_read
from swarmcache.core.directories.snapshot import Segment
from swarmcache.core.group_layout import Fragment
from swarmcache.daemon.directories.channel import Channel
from swarmcache.daemon.transfers.pack_groups import Delivery, FragmentsRead, PackGroupTransfers
from swarmcache.daemon.transfers.packs import PackTransfers, Received
from swarmcache.runtime.buffers import ReadData
from swarmcache.runtime.file_workers.pool import file_workers
from swarmcache.storage.directories.building.build import PackAt
from swarmcache.storage.directories.building.local_files import Assembly, Coverage, LocalFiles
from swarmcache.storage.directories.store import Build

# Without file workers, a request unpacks one pack at a time if its files are smaller than this on
# average. Their system calls are so short that a second thread mostly contends for the GIL.
PARALLEL_FILE_MIN_BYTES = 32 << 10


@dataclass
class Filler:
    """Fills the segments of one build.

    ``versions``: the file version of each segment's pack. ``channel``: the client, which reads from
    the file server; None for a prefetch. ``downloading``: the caller's set, in which this keeps the
    ids of the running downloads. ``is_counted``: as in ``FileWanted``.
    """

    packs: PackTransfers
    groups: PackGroupTransfers
    build: Build
    local: LocalFiles
    versions: Mapping[int, FileVersion]
    file_server: str
    user: str
    channel: Channel | None
    in_thread: Callable[..., Awaitable[Any]]
    downloading: set[VersionId]
    is_counted: bool

    def __post_init__(self) -> None:
        self._unpacking = asyncio.Lock()
        self._all_new: set[int] = set()  # the segments of which this node has no file
        file_workers().expect(self.build.files_to_unpack)

    def remote_among(self, segments: Mapping[int, Segment]) -> list[int]:
        """The segments whose packs this node cannot make by itself. Blocks."""
        coverages = {
            index: self.local.coverage(segment, self.build.is_replica)
            for index, segment in segments.items()
            if segment.pack_bytes and not self.packs.serves(self.versions[index].version_id)
        }
        self._all_new = {index for index in coverages if coverages[index] is Coverage.NONE}
        return [index for index in coverages if coverages[index] is not Coverage.ALL]

    async def find_groups(self, indexes: Sequence[int]) -> GroupsFound:
        """Divide the packs of these segments into groups that are downloaded together."""
        answer = await self.groups.divide([self.versions[index].version_id for index in indexes])
        return GroupsFound(answer.groups, answer.later)

    async def fill_group(
        self, effect: FillGroup, on_filled: Callable[[SegmentFilled], None]
    ) -> GroupEnded:
        """Get and unpack a group of packs. Raises SourceChanged, NotCached, LocalError."""
        indexes = effect.segments
        segments = [effect.snapshot.segments[index] for index in indexes]
        versions = [self.versions[index] for index in indexes]
        group = await self.in_thread(partial(pack_group, versions, segments, split=effect.split))

        def is_all_new(fragment: Fragment) -> bool:
            return indexes[fragment.member] in self._all_new

        async def read(fragments: list[Fragment], lease_id: int) -> AsyncIterator[FragmentsRead]:
            for all_new, adjacent in groupby(fragments, is_all_new):
                run = list(adjacent)
                # The files that this node has already are found pack by pack.
                reads = reads_of(segments, run) if all_new else [[each] for each in run]
                read_pack = self._read_all if all_new else self._read_missing
                for each in reads:
                    data, read_bytes = await read_pack(segment_of_read(segments, each), lease_id)
                    yield FragmentsRead(each, data, read_bytes)

        async def unpack(delivery: Delivery) -> list[VersionId]:
            packs = [
                PackAt(indexes[member], offset, delivery.received[member].pack.digest)
                for member, offset in delivery.offsets.items()
            ]
            arrived = [segments[member] for member in delivery.offsets]
            served = await self._unpack(arrived, delivery.data, packs)
            for member, received in delivery.received.items():
                on_filled(_filled(indexes[member], received))
            return served

        reader = None if self.channel is None else read
        with self._showing(group):
            await self.groups.get(
                group, self.file_server, self.user, reader, unpack, is_counted=self.is_counted
            )
        return GroupEnded()

    async def fill(self, index: int, segment: Segment) -> SegmentFilled:
        """Get and unpack a single pack. Raises SourceChanged, NotCached, LocalError."""
        if not segment.pack_bytes:
            await self.in_thread(self._write_empty, index, segment)
            return SegmentFilled(index)

        if self.local.may_exist:
            async with self._unpacking_lock(segment):
                served = await self.in_thread(self._assemble, index, segment)
            if served is not None:
                self.packs.announce(served)
                return SegmentFilled(index, reused_bytes=segment.pack_bytes)

        version = self.versions[index]
        reader = None if self.channel is None else partial(self._read_missing, segment)
        with self._showing(version):
            async with self.packs.get(
                version, self.file_server, self.user, reader, is_counted=self.is_counted
            ) as received:
                pack = received.pack
                served = await self._unpack([segment], pack.data, [PackAt(index, 0, pack.digest)])
                self.packs.announce(served if len(served) > 1 else [])  # the torrent knows of one
        return _filled(index, received)

    @contextmanager
    def _showing(self, version: FileVersion) -> Iterator[None]:
        """List a download in ``downloading`` during the block, for progress reports."""
        self.downloading.add(version.version_id)
        try:
            yield
        finally:
            self.downloading.discard(version.version_id)

    def _unpacking_lock(self, segment: Segment) -> AbstractAsyncContextManager[None]:
        """The lock to hold while a segment is unpacked; none if others may be as well."""
        has_large_files = segment.pack_bytes >= segment.pack_files * PARALLEL_FILE_MIN_BYTES
        return nullcontext() if has_large_files or file_workers().is_up else self._unpacking

    async def _unpack(
        self, segments: list[Segment], data: memoryview, packs: list[PackAt]
    ) -> list[VersionId]:
        """Write received packs into the copy; return the ids under which they can be served."""

        def write() -> list[VersionId]:
            self._verify_before_writing(segments)
            return self.build.unpack_all(data, packs)

        async with self._unpacking_lock(segments[0]):
            served: list[VersionId] = await self.in_thread(write)
        return served

    def _write_empty(self, index: int, segment: Segment) -> None:
        """Write a segment whose small files are all empty. Blocks."""
        self._verify_before_writing([segment])
        self.build.unpack(index, b"")

    def _verify_before_writing(self, segments: list[Segment]) -> None:
        # The generator decodes the segments only if this is an update.
        self.local.verify_before_writing(entry for each in segments for entry in each.entries())

    def _assemble(self, index: int, segment: Segment) -> list[VersionId] | None:
        """Write a segment from files that this node has already. Blocks.

        Returns the ids under which its pack can be served, or None if files are missing.
        """
        assembly = self.local.whole(segment, self.build.is_replica)
        if assembly is None:
            return None
        return self.build.unpack(index, assembly.data, serve=assembly.verified)

    async def _read_all(self, segment: Segment, lease_id: int) -> tuple[ReadData, int]:
        """Have the client read a whole pack; return it and the bytes read."""
        assert self.channel is not None, "a prefetch reads nothing"
        return await self.channel.read_pack(segment, lease_id), segment.pack_bytes

    async def _read_missing(self, segment: Segment, lease_id: int) -> tuple[ReadData, int]:
        """Make a pack from local files and the client's reads; return it and the bytes read."""
        part: Assembly | None = None
        if self.local.may_exist:
            part = await self.in_thread(self.local.part, segment)
        if part is None or not part.verified:
            return await self._read_all(segment, lease_id)

        rest = Segment.of(list(part.missing.values()))
        if part.missing:
            read_rest, _ = await self._read_all(rest, lease_id)
            await self.in_thread(lambda: part.complete(read_rest()))
        return lambda: part.data, rest.pack_bytes


def _filled(index: int, received: Received) -> SegmentFilled:
    return SegmentFilled(
        index, received.from_peers_bytes, received.from_file_server_bytes, received.reused_bytes
    )
