"""Downloads and serves packs, in groups (see ``logic/pack_groups.py``).

Chunks are reassembled in memory. Each complete pack is handed to the request, which unpacks it.

A single pack is a group of one, with one chunk. Its torrent has the pack's own id, so every holder
of the pack is a seed without being told to serve a group.

Invariants: every effect ends in an event, whatever fails; a pack is handed over at most once.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial as bind
from typing import NamedTuple

from blake3 import blake3
from msgspec import Struct, field

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.served_packs import LocalPacks, PackGroupSource, ServedPacks
from swarmcache.directories.logic.request import PACK_STALL_FACTOR, pack_error
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.transfers.chunk_io import ChunkIO, read_failure
from swarmcache.engine.logic.groups import Fragment, GroupLayout
from swarmcache.engine.logic.node import events
from swarmcache.errors import LeaseExpired
from swarmcache.store.directories.packs import Pack
from swarmcache.store.files.chunk_sources import ChunkSource
from swarmcache.store.records.record import UNHASHED
from swarmcache.system.clock import now_s
from swarmcache.system.service.buffers import ReadData
from swarmcache.values.ids import Digest, VersionId

# A group begins when all its packs are hashed. Beyond this they go singly, each when ready.
UNHASHED_MAX_BYTES = 64 << 20


class Received(Struct, frozen=True):
    """A verified pack, and where its bytes came from; see ``SegmentFilled``."""

    pack: Pack
    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    reused_bytes: int = 0


class FragmentsRead(NamedTuple):
    """Consecutive fragments with their bytes, of which ``read_bytes`` came from the file server."""

    fragments: list[Fragment]
    data: ReadData
    read_bytes: int


class Delivery(NamedTuple):
    """Packs that have arrived together, in one buffer. They are known by their index in the group.

    ``offsets``: where each begins in ``data``.
    """

    data: memoryview
    offsets: dict[int, int]
    received: dict[int, Received]


# Has a client read consecutive fragments under the lease with this id, some at a time.
FragmentReader = Callable[[list[Fragment], int], AsyncIterator[FragmentsRead]]
# Unpacks a delivery. Returns the ids under which the copy serves its packs.
Unpacker = Callable[[Delivery], Awaitable[list[VersionId]]]
_Arrived = tuple[int, int, Pack]  # with its index in the group, and its offset in a buffer


class _Download(Struct):
    """One group, for one request.

    ``arrivals``: the packs to unpack, and then None. ``ended``: the request takes no more.
    ``complete``: the packs that have all their chunks. The byte counts are by pack too.
    """

    served: ServedPacks
    read: FragmentReader | None
    arrivals: asyncio.Queue[Delivery | None] = field(default_factory=asyncio.Queue)
    ended: bool = False
    held: set[VersionId] = field(default_factory=set)  # in ``PackMemory``
    lock: threading.Lock = field(default_factory=threading.Lock)
    complete: set[int] = field(default_factory=set)
    read_bytes: Counter[int] = field(default_factory=Counter)
    reused_bytes: Counter[int] = field(default_factory=Counter)

    def received(self, member: int, pack: Pack) -> Received:
        read_bytes, reused_bytes = self.read_bytes[member], self.reused_bytes[member]
        return Received(pack, len(pack.data) - read_bytes - reused_bytes, read_bytes, reused_bytes)


class PackTransfers:
    """The packs of one daemon.

    Only one request at a time wants a given pack, since its id covers the user and the directory.
    """

    def __init__(self, context: Context, io: ChunkIO) -> None:
        self._context = context
        self._memory = context.packs
        self._submit = context.submit
        self._local = LocalPacks(context)
        self._io = io
        self._requested: dict[VersionId, _Download] = {}
        self._downloads: dict[VersionId, _Download] = {}  # may outlast their requests
        self._served: dict[VersionId, ServedPacks] = {}

    # --- for requests ---------------------------------------------------------------------------

    async def divide(self, pack_ids: list[VersionId]) -> events.AnswerPacks:
        """Ask the tracker in which groups to get these packs."""
        answer: events.AnswerPacks = await self._context.pending.ask(
            lambda number: self._submit(events.PacksWanted(number, pack_ids))
        )
        return answer

    async def get(
        self,
        version: FileVersion,
        file_server: str,
        user: str,
        read: FragmentReader | None,
        unpack: Unpacker,
        *,
        is_counted: bool,
    ) -> None:
        """Get a group or a single pack, and unpack its packs. It may end before all have arrived.

        Raises SourceChanged, NotCached, LocalError, or the error of ``unpack``.
        """
        download = _Download(ServedPacks.of(version), read)
        chunk_size_bytes = download.served.layout.chunk_size_bytes
        wanted = events.FileWanted(0, version, file_server, user, chunk_size_bytes)
        wanted.can_read = read is not None
        wanted.needs_client = True
        wanted.is_counted = is_counted
        if wanted.can_read and self._context.state.session.connected:
            wanted.stall_factor = PACK_STALL_FACTOR

        version_id = version.version_id
        self._requested[version_id] = download
        self._memory.hold(version_id)  # a single pack, until its torrent has ended too
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._transfer(download, wanted))
                while delivery := await download.arrivals.get():
                    tasks.create_task(self._unpack(version_id, download, unpack, delivery))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            download.ended = True
            del self._requested[version_id]
            while download.held:
                self._memory.release(download.held.pop())
            self._memory.release(version_id)

    async def _transfer(self, download: _Download, wanted: events.FileWanted) -> None:
        """Download what this node lacks, and then close the queue of arrivals."""
        if pack := await self._local.load(wanted.version.version_id):
            self._queue(download, Delivery(pack.data, {0: 0}, {0: Received(pack)}))
        else:
            answer = await self._context.pending.download(wanted)
            if isinstance(answer, events.AnswerOriginal) and not answer.regroup:
                raise pack_error(answer)
        download.ended = True
        download.arrivals.put_nowait(None)

    async def _unpack(
        self, version_id: VersionId, download: _Download, unpack: Unpacker, delivery: Delivery
    ) -> None:
        """Unpack some packs, announce their further ids, and release them from memory."""
        pack_ids = [download.served.pack_ids[member] for member in delivery.offsets]
        served_ids = await unpack(delivery)
        if second_ids := [served_id for served_id in served_ids if served_id not in pack_ids]:
            if download.served.is_single:  # whose torrent does not wait for the unpacking
                self._memory.announce(second_ids)
            else:
                self._submit(events.PacksArrived(second_ids))

        for pack_id in pack_ids:
            download.held.remove(pack_id)
            self._memory.release(pack_id)
        self._submit(events.PacksUnpacked(version_id, list(delivery.offsets)))

    # --- effects --------------------------------------------------------------------------------

    def reserve(self, effect: events.ReserveSpace) -> None:
        version_id = effect.version.version_id
        download = self._requested.get(version_id)
        if download is None:  # its request has just timed out
            download = _Download(ServedPacks.of(effect.version), None, ended=True)
        self._downloads[version_id] = download
        if effect.chunk_size_bytes < download.served.layout.chunk_size_bytes:
            self._submit(
                events.SpaceRefused(version_id, "the torrent has split a pack into chunks")
            )
            return

        if not download.served.is_single:
            self._served[version_id] = download.served
        self._submit(events.SpaceReserved(version_id, effect.chunk_size_bytes))
        self._submit(events.ChunksRecovered(version_id, {}))

    def fetch(self, effect: events.FetchChunk) -> None:
        download = self._downloads[effect.version_id]
        layout = download.served.layout
        fragments = layout.fragments(effect.chunk, effect.count)
        digests: dict[int, Digest] = {}

        def digest_of(data: memoryview) -> bytes:
            digests.update(_digests(layout, fragments, data))
            return b"".join(digests.values())

        write = bind(self._store, download, fragments, digests)
        self._io.fetch(
            effect, write, digest_of, keeps=any(fragment.whole for fragment in fragments)
        )

    def read(self, effect: events.ReadRange) -> None:
        self._context.spawn(self._read(self._downloads[effect.version_id], effect))

    async def _read(self, download: _Download, effect: events.ReadRange) -> None:
        began_s = now_s()
        read_bytes = 0
        fragments = download.served.layout.fragments(effect.first, effect.count)
        try:
            if download.read is None:  # its request has just timed out
                raise LeaseExpired("no client on this node can read the pack")
            async for read in download.read(fragments, effect.lease_id):
                read_bytes += read.read_bytes
                self._count(download, read)
                digests = await self._context.on_disk(self._hash_and_store, download, read)
                self._submit(events.ChunksRead(effect.version_id, effect.lease_id, digests))
        except Exception as error:
            self._submit(read_failure(effect, error))
            return

        elapsed_s = now_s() - began_s
        self._submit(
            events.RangeReadDone(effect.version_id, effect.lease_id, read_bytes, elapsed_s)
        )

    def _count(self, download: _Download, read: FragmentsRead) -> None:
        """Note where the bytes of a read came from. Only a read of one fragment can reuse any."""
        self._context.traffic.read_bytes += read.read_bytes
        left_bytes = read.read_bytes
        for fragment in read.fragments:
            read_bytes = min(fragment.size_bytes, left_bytes)
            left_bytes -= read_bytes
            if download.served.digests.keys().isdisjoint(fragment.chunks):
                download.read_bytes[fragment.member] += read_bytes
                download.reused_bytes[fragment.member] += fragment.size_bytes - read_bytes

    def _hash_and_store(self, download: _Download, read: FragmentsRead) -> dict[int, Digest]:
        """Store what a client has read, and return the digests of its chunks. Runs in a thread."""
        data = read.data()
        digests = _digests(download.served.layout, read.fragments, data)
        self._store(download, read.fragments, digests, data)
        return digests

    def _store(
        self,
        download: _Download,
        fragments: list[Fragment],
        digests: dict[int, Digest],
        data: memoryview,
    ) -> None:
        """Buffer verified fragments, and hand over the packs that are now complete.

        Runs in a thread. The event loop learns of a pack before the event of its last chunk.
        """
        served = download.served
        call_soon = self._context.loop.call_soon_threadsafe
        whole: list[_Arrived] = []

        with download.lock:  # a duplicate must not be reported before the original can be served
            for fragment, offset, part in _parts(fragments, data):
                if fragment.member in download.complete:
                    continue
                assembled = served.buffers.put(fragment, part)
                served.digests.update((chunk, digests[chunk]) for chunk in fragment.chunks)

                if fragment.whole:
                    is_one_chunk = len(fragment.chunks) == 1
                    pack = (
                        Pack(part, digests[fragment.chunks[0]]) if is_one_chunk else Pack.of(part)
                    )
                    whole.append((fragment.member, offset, pack))
                elif assembled is not None:
                    download.complete.add(fragment.member)
                    arrived = (fragment.member, 0, Pack.of(assembled))
                    call_soon(self._hand_over, download, assembled, [arrived])

            if whole:
                download.complete.update(member for member, _, _ in whole)
                call_soon(self._hand_over, download, data, whole)

    def _hand_over(self, download: _Download, data: memoryview, packs: list[_Arrived]) -> None:
        """Start serving complete packs from memory, and queue them if their request still waits."""
        pack_ids = download.served.pack_ids
        if not download.ended:
            offsets = {member: offset for member, offset, _ in packs}
            received = {member: download.received(member, pack) for member, _, pack in packs}
            self._queue(download, Delivery(data, offsets, received))

        if not download.served.is_single:  # which the end of its torrent announces
            self._submit(events.PacksArrived([pack_ids[member] for member, _, _ in packs]))
        for member, _, pack in packs:
            self._memory.add(pack_ids[member], pack)
            download.served.buffers.release(member)

    def _queue(self, download: _Download, delivery: Delivery) -> None:
        """Queue packs for their request, and keep them in memory until they are unpacked."""
        for member in delivery.offsets:
            download.held.add(pack_id := download.served.pack_ids[member])
            self._memory.hold(pack_id)
        download.arrivals.put_nowait(delivery)

    def publish(self, version_id: VersionId) -> None:
        del self._downloads[version_id]
        self._submit(events.FilePublished(version_id))

    def drop(self, effect: events.DropPartial) -> None:
        self._downloads.pop(effect.version_id).served.buffers.release_all()
        self._served.pop(effect.version_id, None)

    # --- serving --------------------------------------------------------------------------------

    def serves(self, version_id: VersionId) -> bool:
        return version_id in self._served or self._memory.is_on_this_node(version_id)

    def keep(self, effect: events.KeepGroup) -> None:
        """Serve packs of this node as a group, unless one is gone or too many need hashing."""
        manifests = list(filter(None, map(self._memory.manifest, effect.member_ids)))
        unhashed = [each.layout.size_bytes for each in manifests if UNHASHED in each.digests]
        if len(manifests) < len(effect.member_ids) or sum(unhashed) > UNHASHED_MAX_BYTES:
            self._submit(events.ReplicaDropped(effect.version_id))
            return

        sizes_bytes = [manifest.layout.size_bytes for manifest in manifests]
        digests = {
            chunk: manifest.digests[0]
            for chunk, manifest in enumerate(manifests)
            if UNHASHED not in manifest.digests
        }
        layout = GroupLayout.of(sizes_bytes, sizes_bytes)
        self._served[effect.version_id] = ServedPacks(effect.member_ids, layout, digests)

    def forget(self, effect: events.ForgetGroup) -> None:
        self._served.pop(effect.version_id, None)

    def load_manifest(self, version_id: VersionId) -> None:
        served = self._served.get(version_id)
        if served is None:
            self._context.spawn(self._load_own_manifest(version_id))
        elif version_id in self._downloads:
            self._submit(events.ManifestLoaded(version_id, (), served.layout.chunk_size_bytes))
        else:
            self._context.spawn(self._load_manifest(version_id, served))

    async def _load_own_manifest(self, version_id: VersionId) -> None:
        """Submit the digest of a single pack, or none if it cannot be served."""
        loaded = events.ManifestLoaded(version_id, (), 0)
        if (manifest := await self._local.manifest(version_id)) is not None:
            size_bytes = manifest.layout.chunk_size_bytes
            loaded = events.ManifestLoaded(version_id, manifest.digests, size_bytes)
        self._submit(loaded)

    async def _load_manifest(self, version_id: VersionId, served: ServedPacks) -> None:
        """Submit the digests of a complete group. A chunk without one is an unhashed pack."""
        chunks = range(served.layout.chunk_count)
        for chunk in [chunk for chunk in chunks if chunk not in served.digests]:
            manifest = await self._local.manifest(served.pack_ids[chunk])
            if manifest is None:
                self._submit(events.ReplicaDropped(version_id))
                return
            served.digests[chunk] = manifest.digests[0]

        digests = tuple(served.digests[chunk] for chunk in chunks)
        self._submit(events.ManifestLoaded(version_id, digests, served.layout.chunk_size_bytes))

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        served = self._served.get(version_id)
        if served is None:
            return self._local.open_source(version_id)
        # Withdraw a broken group after its pack, or the tracker would form the same group again.
        call_soon = self._context.loop.call_soon_threadsafe
        broken = bind(call_soon, self._submit, events.ReplicaDropped(version_id))
        return PackGroupSource(served, self._local, broken)


def _parts(
    fragments: list[Fragment], data: memoryview
) -> Iterator[tuple[Fragment, int, memoryview]]:
    """Each of consecutive fragments, with the offset and the bytes of its part of ``data``."""
    offset = 0
    for fragment in fragments:
        yield fragment, offset, data[offset : offset + fragment.size_bytes]
        offset += fragment.size_bytes


def _digests(layout: GroupLayout, fragments: list[Fragment], data: memoryview) -> dict[int, Digest]:
    """The digest of each chunk of consecutive fragments."""
    return {
        chunk: Digest(blake3(part[place]).digest())
        for fragment, _, part in _parts(fragments, data)
        for chunk, place in layout.cut(fragment).items()
    }
