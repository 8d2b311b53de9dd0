"""Downloads and serves groups: many small files that are exchanged as one file version.

A group has no partial file. Each file becomes a replica as soon as it is complete.
``logic/groups.py`` has the layout.

Invariants: every effect ends in an event, whatever fails; a client's descriptors stay open until
its batch has been answered and its groups have ended.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial as bind

from msgspec import Struct, field

from swarmcache.chunks import FileVersion, chunk_digests
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import ClientFile
from swarmcache.engine.daemon.sources.group_reader import GroupReading, ReadFile, StoreFence
from swarmcache.engine.daemon.sources.reader import SourceAccess
from swarmcache.engine.daemon.sources.relayed import client_has_room, source_for
from swarmcache.engine.daemon.transfers.chunk_io import ChunkIO
from swarmcache.engine.daemon.transfers.disk_progress import eviction_progress
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.manifest_files import SUFFIX
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES, Fragment, Group, GroupLayout
from swarmcache.engine.logic.node import events
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.net.buffer_pool import BufferPool
from swarmcache.errors import DiskFailed, LocalError, SourceChanged, SourceFailed
from swarmcache.store.downloads.group_files import (
    GroupFiles,
    GroupSource,
    GroupWriter,
    HashedFragment,
)
from swarmcache.store.files.chunk_sources import ChunkSource
from swarmcache.system.clock import now_s
from swarmcache.values.ids import Digest, VersionId

log = logging.getLogger(__name__)

# Never reached, so that a hung read keeps no other from starting. A reader bounds its own buffers.
READ_BUFFERS_MAX_BYTES = 1 << 40
# The parts of a range are read in about this many steps. Each costs a check of the source.
STEPS_PER_RANGE = 8


class LentFiles(Struct):
    """The source descriptors that one lookup lends to its groups, by version id.

    ``owner`` is one reference count for all of them. ``arrived``: the files that groups have stored
    so far, each with the bytes that this node read from the file server.
    """

    user: User
    owner: ClientFile
    fds: Mapping[VersionId, int]
    arrived: dict[VersionId, int] = field(default_factory=dict)


class _Download(Struct):
    group: Group
    lent: LentFiles
    files: GroupFiles
    writer: GroupWriter | None = None  # once space is reserved
    stored: list[VersionId] = field(default_factory=list)


class GroupTransfers:
    """The groups of one daemon."""

    def __init__(self, context: Context, transfers: FileTransfers, io: ChunkIO) -> None:
        self._context = context
        self._cache = context.cache
        self._submit = context.submit
        self._transfers = transfers
        self._io = io
        self._reader = io.reader
        self._buffers = BufferPool(READ_BUFFERS_MAX_BYTES)
        self._lent: dict[int, LentFiles] = {}  # by request
        self._downloads: dict[VersionId, _Download] = {}
        self._fences: dict[int, StoreFence] = {}  # of the running reads, by lease
        self._served: dict[VersionId, GroupFiles] = {}  # complete or not
        self._offered: dict[VersionId, list[VersionId]] = {}  # whose manifests are not read yet

    def want(
        self,
        versions: list[FileVersion],
        file_server: str,
        lent: LentFiles,
        on_answer: Callable[[events.AnswerFiles], None],
    ) -> int:
        """Start a batch, and return the number of its request."""
        pending = self._context.pending

        def answered(answer: events.AnswerFiles) -> None:
            pending.remove(number)
            self._lent.pop(number).owner.release()
            on_answer(answer)

        number = pending.add(answered)
        lent.owner.retain()
        self._lent[number] = lent
        self._submit(events.FilesWanted(number, versions, file_server, lent.user.name))
        return number

    # --- start and end ----------------------------------------------------------------------------

    def reserve(self, effect: events.ReserveSpace) -> None:
        group = effect.version
        assert isinstance(group, Group)
        lent = self._lent[group.request]
        lent.owner.retain()
        for member_id in group.member_ids:  # not evicted while peers need them
            self._cache.disks.hold(member_id)
        download = _Download(group, lent, GroupFiles(group.member_ids, group.layout))
        self._downloads[group.version_id], self._served[group.version_id] = download, download.files
        self._offered.pop(group.version_id, None)
        self._context.spawn(self._reserve(download))

    async def _reserve(self, download: _Download) -> None:
        group, user = download.group, download.lent.user
        try:
            with eviction_progress(self._context, group.version_id):
                batches = await self._context.on_all_disks(
                    self._cache.begin_batch, group.members, MEMBER_CHUNK_BYTES, user.name
                )
            download.writer = GroupWriter(download.files, batches, user)
            if sum(len(batch.versions) for batch in batches) < len(group.members):
                raise LocalError("a file of the group is on the disk already")
        except Exception as error:  # the ``get`` of each file reports its own reason
            if not isinstance(error, LocalError):
                log.exception("cannot reserve space for a group")
            self._submit(events.SpaceRefused(group.version_id, str(error)))
            return
        self._submit(events.SpaceReserved(group.version_id, group.layout.chunk_size_bytes))
        self._submit(events.ChunksRecovered(group.version_id, {}))

    def publish(self, version_id: VersionId) -> None:
        self._end(version_id)
        self._submit(events.FilePublished(version_id))

    def drop(self, effect: events.DropPartial) -> None:
        self._end(effect.version_id)
        self._served.pop(effect.version_id, None)

    def _end(self, version_id: VersionId) -> None:
        """Release a group's space, descriptors and holds, and sync the files that it has stored."""
        download = self._downloads.pop(version_id)
        if download.writer is not None:
            download.writer.close()
        download.lent.owner.release()
        for member_id in download.group.member_ids:
            self._cache.disks.release(member_id)
            self._transfers.release_if_unwanted(member_id)
        if download.stored:
            self._transfers.sync_files(download.stored)

    def _store(
        self,
        download: _Download,
        digests: Mapping[int, Digest],
        fragments: Sequence[HashedFragment],
        *,
        read: bool,
    ) -> None:
        """Store verified chunks, in a thread. ``read``: they came from the file server.

        The event loop learns of the completed files before the event for these chunks.
        """
        assert download.writer is not None, "storing without reserved space"
        if stored := download.writer.store(digests, fragments, read=read):
            self._context.loop.call_soon_threadsafe(self._stored, download, stored)

    def _stored(self, download: _Download, read_bytes: dict[VersionId, int]) -> None:
        download.stored += read_bytes.keys()
        download.lent.arrived |= read_bytes
        self._transfers.files_arrived(read_bytes)

    # --- from peers -------------------------------------------------------------------------------

    def fetch(self, effect: events.FetchChunk) -> None:
        """Fetch chunks from a peer. The digests that verify them also go into the manifests."""
        download = self._downloads[effect.version_id]
        fragments: list[HashedFragment] = []
        digests: dict[int, Digest] = {}

        def digest_of(rest: memoryview) -> bytes:
            for fragment in download.group.layout.fragments(effect.chunk, effect.count):
                data = rest[: fragment.size_bytes]
                fragments.append(
                    HashedFragment(fragment, data, chunk_digests(MEMBER_CHUNK_BYTES, data))
                )
                rest = rest[fragment.size_bytes :]
            digests.update(download.files.digests_of(fragments))
            return b"".join(digests.values())

        def write(_: memoryview) -> None:
            self._store(download, digests, fragments, read=False)
            fragments.clear()

        self._io.fetch(effect, write, digest_of)

    # --- from the file server ---------------------------------------------------------------------

    def read(self, effect: events.ReadRange) -> None:
        download = self._downloads[effect.version_id]
        download.lent.owner.retain()
        self._fences[effect.lease_id] = StoreFence()

        def release() -> None:
            download.lent.owner.release()
            del self._fences[effect.lease_id]

        read = bind(self._read, download, effect)
        self._io.read_range(effect, read, release, self._submit_after_stores)

    def further_requests(self, file_server: str) -> int:
        """How many further requests the groups of a bucket share."""
        return self._reader.further_requests(file_server)

    def detach(self, effect: events.DetachReader) -> None:
        """Keep a hung read from storing anything more, so that its group can end without it."""
        if (fence := self._fences.get(effect.lease_id)) is not None:
            fence.close(bind(self._submit_after_stores, events.ReaderDetached(effect.lease_id)))

    def _read(
        self, download: _Download, effect: events.ReadRange, fetching: Fetching
    ) -> tuple[int, float]:
        """Read and store a leased range; return its bytes and the time taken. Runs in a thread."""
        group, layout, lent = download.group, download.group.layout, download.lent
        state, lease_id = self._context.state, effect.lease_id
        fragments: dict[ReadFile, Fragment] = {}

        def store(files: Sequence[ReadFile]) -> None:
            hashed = [HashedFragment(fragments[file], file.data, file.digests) for file in files]
            digests = download.files.digests_of(hashed)
            with self._fences[lease_id].storing():
                self._store(download, digests, hashed, read=True)
                self._submit_after_stores(events.ChunksRead(effect.version_id, lease_id, digests))

        try:
            direct = self._reader.is_remote(group.members[0].path)
            client = lent.owner.client if direct else None
            for fragment in _fragments_to_read(layout, effect.first, effect.count):
                version = group.members[fragment.member]
                source = source_for(lent.fds[version.version_id], version, client)
                last = fragment.chunks[-1]
                ends_chunk = last if fragment.member == layout.members(last)[-1] else None
                fragments[ReadFile(source, ends_chunk, fragment.in_member)] = fragment

            time.sleep(max(file.version.settled_in_s(time.time_ns()) for file in fragments))
            began_s = time.monotonic()
            access = SourceAccess(
                self._reader.threads,
                lambda: state.leases.may_read(lease_id, now_s()),
                lambda: state.leases.progressed(lease_id, now_s()),
            )
            path = group.members[0].path
            has_room = client_has_room(next(iter(fragments)).source.fd, path)
            window = self._reader.window(fetching.file_server, group.version_id, path, has_room)
            GroupReading(access, window, self._buffers, store).run(list(fragments), direct=direct)
            return layout.span_bytes(effect.first, effect.count), time.monotonic() - began_s
        except SourceFailed as error:
            # One unreadable file must not fail the others. This ends the group on every node.
            raise SourceChanged(str(error)) from error

    def _submit_after_stores(self, event: events.NodeEvent) -> None:
        """Submit an event from a thread, behind the ``_stored`` calls that are queued.

        ``submit_from_thread`` could overtake them.
        """
        self._context.loop.call_soon_threadsafe(self._submit, event)

    # --- serving ----------------------------------------------------------------------------------

    def serves(self, version_id: VersionId) -> bool:
        return version_id in self._served or version_id in self._offered

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        if (files := self._served.get(version_id)) is None:
            return None
        broken = bind(self._context.submit_from_thread, events.ReplicaDropped(version_id))
        return GroupSource(files, self._cache.open_source, broken)

    def member_ids(self, version_id: VersionId) -> Sequence[VersionId]:
        """The replicas that a file version is served from."""
        files = self._served.get(version_id)
        return [version_id] if files is None else files.member_ids

    def keep(self, effect: events.KeepGroup) -> None:
        """Offer cached files to peers as a group. Their manifests are read only on demand."""
        if effect.version_id not in self._served:
            self._offered[effect.version_id] = effect.member_ids

    def forget(self, effect: events.ForgetGroup) -> None:
        self._served.pop(effect.version_id, None)
        self._offered.pop(effect.version_id, None)

    def load_manifest(self, version_id: VersionId) -> None:
        self._context.spawn(self._load_manifest(version_id))

    async def _load_manifest(self, version_id: VersionId) -> None:
        """Submit the digests of a complete group, or none.

        An offered group gets them from its files' manifests, and is served from then on.
        """
        if (member_ids := self._offered.get(version_id)) is not None:
            try:
                found = await self._context.on_all_disks(self._describe, member_ids)
            except LocalError as error:
                log.error("cannot read a manifest: %s", error)
            else:
                if found is not None and version_id in self._offered:
                    del self._offered[version_id]
                    self._served[version_id] = found
        loaded = events.ManifestLoaded(version_id, (), 0)
        if (files := self._served.get(version_id)) and version_id not in self._downloads:
            digests = tuple(digest for _, digest in sorted(files.digests.items()))
            loaded = events.ManifestLoaded(version_id, digests, files.layout.chunk_size_bytes)
        self._submit(loaded)

    def _describe(self, member_ids: Sequence[VersionId]) -> GroupFiles | None:
        """Load the manifests of a group's members. Runs in a thread.

        All reads are queued first, so that a busy disk delays this only once.
        """
        for disk in self._cache.trees.disks():
            with suppress(DiskFailed), disk.gate.visit():
                listed = disk.replicas.index.listed_among(member_ids)
                disk.replicas.objects.read_ahead(filter(listed.__contains__, member_ids), SUFFIX)
        return GroupFiles.of_replicas(member_ids, self._cache.manifest)


def _fragments_to_read(layout: GroupLayout, first: int, count: int) -> list[Fragment]:
    """Divide a range into fragments, each of which is read, checked and stored as a unit.

    A file is split if it exceeds a step (``STEPS_PER_RANGE``). A range takes a fixed time, so a
    slow reader reads single parts, and a fast one whole files.
    """
    step = max(count // STEPS_PER_RANGE, 1)
    fragments = []
    for fragment in layout.fragments(first, count):
        if len(fragment.chunks) <= step:
            fragments.append(fragment)
            continue
        for chunk in fragment.chunks[::step]:
            fragments += layout.fragments(chunk, min(step, fragment.chunks.stop - chunk))
    return fragments
