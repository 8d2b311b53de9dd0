"""Downloads and serves a pack that is in no group (``pack_groups.py``), in a torrent of its own.

To the node's state machine a pack is a file version of one chunk. Its effects are carried out here:
the "partial file" is a buffer, and under a lease a client reads the pack's files.

Invariant: every effect ends in an event, whatever fails.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from swarmcache.base.batches import batches
from swarmcache.base.clock import now_s
from swarmcache.base.ids import Digest, VersionId
from swarmcache.chunks import FileVersion, Manifest
from swarmcache.core.directories.request import PACK_STALL_FACTOR, pack_error
from swarmcache.core.directories.snapshot import DirectorySource, Segment
from swarmcache.core.node import events
from swarmcache.daemon.context import Context
from swarmcache.daemon.transfers.chunk_io import ChunkIO, read_failure
from swarmcache.daemon.transfers.files import FileTransfers
from swarmcache.errors import LeaseExpired, LocalError
from swarmcache.protocol.control import LOCATE_MAX, Holders
from swarmcache.records.record import UNHASHED
from swarmcache.runtime.buffers import ReadData
from swarmcache.storage.directories.packs import Pack, PackSource, pack_layout, read_from_copy
from swarmcache.storage.layout.chunk_sources import ChunkSource

log = logging.getLogger(__name__)

# Has a client read the pack under the lease with this id. Returns the pack, and how much of it came
# from the file server.
PackReader = Callable[[int], Awaitable[tuple[ReadData, int]]]


@dataclass(frozen=True, slots=True)
class Received:
    """A verified pack, and where its bytes came from; see ``SegmentFilled``."""

    pack: Pack
    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    reused_bytes: int = 0


@dataclass(slots=True)
class _Download:
    """A running download. ``pack`` is set once it has arrived and is verified."""

    pack: Pack | None = None


class PackTransfers:
    """The packs of one daemon."""

    def __init__(self, context: Context, files: FileTransfers, io: ChunkIO) -> None:
        self._memory = context.packs
        self._context = context
        self._files = files
        self._submit = context.submit
        self._io = io
        self._downloads: dict[VersionId, _Download] = {}
        self._readers: dict[VersionId, list[PackReader]] = {}

    # --- for requests ---------------------------------------------------------------------------

    async def choose_versions(
        self, source: DirectorySource, segments: Mapping[int, Segment]
    ) -> dict[int, FileVersion]:
        """Choose the file version under which to request each segment's pack.

        A pack may have an *alias*, a second version id. The alias is chosen only if this node or a
        peer has the pack under that id, and none has it under its own.
        """
        chosen: dict[int, FileVersion] = {}
        aliases: dict[int, FileVersion] = {}
        is_here = self._memory.is_on_this_node
        for index, segment in segments.items():
            version = chosen[index] = source.pack_version(segment)
            alias = source.pack_alias(segment)
            if alias is not None and not is_here(version.version_id):
                if is_here(alias.version_id):
                    chosen[index] = alias
                else:
                    aliases[index] = alias

        undecided = [table[index].version_id for index in aliases for table in (chosen, aliases)]
        held = await self.held_among(undecided)
        for index, alias in aliases.items():
            if alias.version_id in held and chosen[index].version_id not in held:
                chosen[index] = alias
        return chosen

    async def held_among(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """The packs that this node or another serves, as far as the tracker tells in time."""
        held = set(filter(self.serves, version_ids))
        for page in batches(list(dict.fromkeys(version_ids)), LOCATE_MAX):
            holders = await self.holders(page)
            if not holders:
                break
            held.update(each for each, found in zip(page, holders, strict=True) if found.count)
        return held

    async def holders(self, version_ids: Sequence[VersionId], nodes_max: int = 0) -> list[Holders]:
        """``PendingRequests.holders``; empty if the tracker does not answer in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._context.config.get.stall_s):
                found, _ = await self._context.pending.holders(list(version_ids), nodes_max)
                return found or []
        return []

    @asynccontextmanager
    async def get(
        self,
        version: FileVersion,
        file_server: str,
        user: str,
        reader: PackReader | None,
        *,
        is_counted: bool,
    ) -> AsyncIterator[Received]:
        """A verified pack, which peers are served from memory until the block has unpacked it.

        Raises SourceChanged, NotCached, LocalError.
        """
        version_id = version.version_id
        with self._memory.holding(version_id):
            pack = self._memory.find(version_id)
            if pack is None and self._memory.is_in_a_copy(version_id):
                pack = await self._context.on_disk(self.assemble, version_id)
            if pack is None:
                yield await self._download(version, file_server, user, reader, is_counted)
            else:
                yield Received(pack)

    def announce(self, version_ids: list[VersionId]) -> None:
        """Tell the tracker of packs that this node serves without having downloaded them."""
        for page in batches(version_ids, LOCATE_MAX):
            self._submit(events.ReplicasRecovered(list(page)))

    async def _download(
        self,
        version: FileVersion,
        file_server: str,
        user: str,
        reader: PackReader | None,
        is_counted: bool,
    ) -> Received:
        """Get a pack from a peer, or through ``reader`` if this node is given the lease."""
        read_bytes: int | None = None
        chunk_size_bytes = pack_layout(version.size_bytes).chunk_size_bytes
        event = events.FileWanted(0, version, file_server, user, chunk_size_bytes, bool(reader))
        event.needs_client = True
        event.is_counted = is_counted

        async def read(lease_id: int) -> tuple[ReadData, int]:
            nonlocal read_bytes
            assert reader is not None
            data, read_bytes = await reader(lease_id)
            return data, read_bytes

        if reader is not None:
            event.stall_factor = PACK_STALL_FACTOR if self._context.state.session.connected else 1
            self._readers.setdefault(version.version_id, []).append(read)
        try:
            answer = await self._context.pending.download(event)
        finally:
            if reader is not None:
                self._readers[version.version_id].remove(read)
                if not self._readers[version.version_id]:
                    del self._readers[version.version_id]
        if isinstance(answer, events.AnswerOriginal):
            raise pack_error(answer)

        pack = self._memory.find(version.version_id)
        assert pack is not None, "a pack that is held has left the memory"
        if read_bytes is None:
            return Received(pack, from_peers_bytes=version.size_bytes)
        return Received(pack, 0, read_bytes, reused_bytes=version.size_bytes - read_bytes)

    # --- serving --------------------------------------------------------------------------------

    def serves(self, version_id: VersionId) -> bool:
        return self._memory.is_on_this_node(version_id)

    def load_manifest(self, version_id: VersionId) -> None:
        self._context.spawn(self._load_manifest(version_id))

    async def _load_manifest(self, version_id: VersionId) -> None:
        loaded = events.ManifestLoaded(version_id, (), 0)
        if (manifest := await self.manifest(version_id)) is not None:
            size_bytes = manifest.layout.chunk_size_bytes
            loaded = events.ManifestLoaded(version_id, manifest.digests, size_bytes)
        self._submit(loaded)

    async def manifest(self, version_id: VersionId) -> Manifest | None:
        """The manifest of a pack; None if it cannot be served. An unhashed one is read for it."""
        manifest = self._memory.manifest(version_id)
        if manifest is None or UNHASHED not in manifest.digests:
            return manifest
        try:
            pack = await self._context.on_disk(self.assemble, version_id)
        except LocalError as error:
            log.error("cannot assemble a pack: %s", error)
            return None
        return None if pack is None else Manifest(pack.layout, (pack.digest,))

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        """Open a pack for serving, from memory or else assembled from a copy. Blocks.

        An assembled pack is then kept in memory.
        """
        if (pack := self._memory.find(version_id)) is not None:
            return PackSource(pack)
        promised, loop = self._memory.is_in_a_copy(version_id), self._context.loop
        source = self._files.open_source(version_id)
        if isinstance(source, PackSource):
            loop.call_soon_threadsafe(self._memory.add, version_id, source.pack)
        elif source is None and promised:  # now, so that a waiting node gets a lease
            loop.call_soon_threadsafe(self._memory.dropped, version_id)
        return source

    def is_in_memory(self, version_id: VersionId) -> bool:
        return self._memory.find(version_id) is not None

    def assemble(self, version_id: VersionId) -> Pack | None:
        """The verified pack, from memory or from a copy. Blocks."""
        source = self.open_source(version_id)
        if source is not None:
            source.close()
        return source.pack if isinstance(source, PackSource) else None

    def read_unverified(self, version_id: VersionId, place: slice) -> memoryview | None:
        """Some whole files of a pack, from a copy. Blocks. Raises LocalError."""
        for disk in self._context.cache.trees.disks():
            found = disk.packs.find(version_id)
            if found is not None:
                cached, index = found
                with disk.visiting(cached.record.user, "read the files of a pack") as files:
                    return read_from_copy(cached, index, place, files)
        return None

    # --- effects --------------------------------------------------------------------------------

    def reserve(self, effect: events.ReserveSpace) -> None:
        version_id = effect.version.version_id
        self._downloads[version_id] = _Download()
        if effect.chunk_size_bytes < effect.version.size_bytes:
            self._submit(
                events.SpaceRefused(version_id, "the torrent has split a pack into chunks")
            )
            return
        self._submit(events.SpaceReserved(version_id, effect.chunk_size_bytes))
        self._submit(events.ChunksRecovered(version_id, {}))

    def fetch(self, effect: events.FetchChunk) -> None:
        download = self._downloads[effect.version_id]

        def keep(data: memoryview) -> None:
            download.pack = download.pack or Pack(data, Digest(effect.digest))

        self._io.fetch(effect, keep, keeps=True)

    def read(self, effect: events.ReadRange) -> None:
        self._context.spawn(self._read(self._downloads[effect.version_id], effect))

    async def _read(self, download: _Download, effect: events.ReadRange) -> None:
        """Have the client of the latest request read the pack, and report the outcome."""
        lease, began_s = (effect.version_id, effect.lease_id), now_s()
        try:
            if not (readers := self._readers.get(effect.version_id)):
                raise LeaseExpired("no client on this node can read the pack")
            data, read_bytes = await readers[-1](effect.lease_id)
            pack = await self._context.on_disk(lambda: Pack.of(data()))
        except Exception as error:
            self._submit(read_failure(effect, error))
            return
        download.pack = download.pack or pack
        self._context.traffic.read_bytes += read_bytes
        self._submit(events.ChunksRead(*lease, {0: pack.digest}))
        self._submit(events.RangeReadDone(*lease, read_bytes, now_s() - began_s))

    def publish(self, version_id: VersionId) -> None:
        pack = self._downloads.pop(version_id).pack
        assert pack is not None, "a pack is published before it has arrived"
        self._memory.add(version_id, pack)
        self._submit(events.FilePublished(version_id))

    def drop(self, effect: events.DropPartial) -> None:
        del self._downloads[effect.version_id]
