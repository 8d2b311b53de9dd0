"""The downloads that fill the copy of a directory: single packs, groups of packs, large files.

Stands in for ``directories/daemon/filler.py``, and for the client where it requests large files. A
pack's replica stands for the pack in memory and in the copy.

Invariant: every ``ReadRange`` ends in exactly one event, unless its daemon has exited.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count

from simulations.model.disks import content_digest
from simulations.model.groups import GroupWork
from simulations.model.nodes import Node
from simulations.model.pack_readers import ClientSession
from simulations.model.runtime import Runtime
from simulations.model.settings import FILE_SERVER, USER
from simulations.model.source_directory import SOURCE, SourceDirectory
from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion
from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.pack_groups import reads_of, segment_of_read
from swarmcache.directories.logic.request import PACK_STALL_FACTOR, pack_error
from swarmcache.engine.logic.groups import PackGroup
from swarmcache.engine.logic.node import events
from swarmcache.engine.wire.directories import EntryUnreadable
from swarmcache.engine.wire.snapshot import Entry, Segment, Snapshot
from swarmcache.errors import SourceChanged
from swarmcache.values.ids import Digest, VersionId

REQUESTS_FROM = 1 << 43  # above the request numbers of readers, writers and offers
# As in ``engine/client/files/exchanges.py``.
BATCH_FILES = 192
SINGLE_FILES_MAX = 16

NodeAnswer = (
    events.AnswerScan
    | events.AnswerCached
    | events.AnswerOriginal
    | events.AnswerPacks
    | events.AnswerFiles
)


@dataclass(slots=True)
class _Download:
    """A pack or a group of packs, with the index and the segment of each pack.

    ``unpacking``: how many have arrived and are not unpacked. ``ended``: no more will arrive.
    """

    version: FileVersion
    indexes: Sequence[int]
    segments: Sequence[Segment]
    unpacking: int = 0
    ended: bool = False

    def reads(self, effect: events.ReadRange) -> deque[tuple[range, Segment]]:
        """The client's tasks for a range: the chunks and the files of each."""
        if not isinstance(self.version, PackGroup):
            return deque([(range(1), self.segments[0])])
        fragments = self.version.layout.fragments(effect.first, effect.count)
        return deque(
            (
                range(read[0].chunks.start, read[-1].chunks.stop),
                segment_of_read(self.segments, read),
            )
            for read in reads_of(self.segments, fragments)
        )


class Builds:
    """Routes replies, leases and packs to the ``running`` build of each node.

    ``packs``: the version ids of all packs and of their groups. ``unpack_s``: the time from the
    arrival of a group's pack until it is unpacked.
    """

    def __init__(self, runtime: Runtime, groups: GroupWork) -> None:
        self.runtime = runtime
        self.groups = groups
        self.running: dict[Node, Build] = {}
        self.waiters: dict[int, Callable[[NodeAnswer], None]] = {}
        self.packs: set[VersionId] = set()
        self.unpack_s = 0.0
        self._numbers = count(REQUESTS_FROM)
        groups.on_pack = self._pack_arrived

    def expect(self, on_answer: Callable[[NodeAnswer], None]) -> int:
        """The number for a new request to a node's state machine."""
        number = next(self._numbers)
        self.waiters[number] = on_answer
        return number

    def answered(self, effect: NodeAnswer) -> None:
        """Carry out a reply with a number from ``REQUESTS_FROM`` on."""
        waiter = self.waiters.pop(effect.request, None)
        if waiter is not None:
            waiter(effect)

    def read(self, node: Node, effect: events.ReadRange) -> None:
        """Carry out ``ReadRange`` for one of ``packs``."""
        version_id = effect.version_id
        node.pending_io[version_id] += 1
        build = self.running.get(node)
        if build is not None and version_id in build.downloads:
            reads = build.downloads[version_id].reads(effect)
            _RangeRead(
                self, node, build.session, effect, reads, self.runtime.engine.now_s
            ).advance()
            return
        failed = events.RangeReadFailed(version_id, effect.lease_id, "no client can read the pack")
        self.runtime.soon(node, failed, version_id=version_id)

    def _pack_arrived(self, node: Node, group: PackGroup, member: int) -> None:
        fetching = node.machine.fetching(group.version_id)
        build = self.running.get(node)
        # A download that is not on the disk yet waits for the I/O of an earlier one.
        if build is not None and fetching is not None and fetching.on_disk:
            build.unpack(group, member)


@dataclass(slots=True)
class _RangeRead:
    """One lease, whose ``reads`` the client carries out in turn."""

    builds: Builds
    node: Node
    session: ClientSession
    effect: events.ReadRange
    reads: deque[tuple[range, Segment]]
    since_s: float
    read_bytes: int = 0

    def advance(self) -> None:
        runtime = self.builds.runtime
        version_id, lease_id = self.effect.version_id, self.effect.lease_id
        if self.reads:
            self.session.read(lease_id, self.reads[0][1], self._read_ended)
            return
        elapsed_s = runtime.engine.now_s - self.since_s
        runtime.file_server.read_bytes[self.node] += self.read_bytes
        done = events.RangeReadDone(version_id, lease_id, self.read_bytes, elapsed_s)
        runtime.soon(self.node, done, version_id=version_id)

    def _read_ended(self, error: Exception | None) -> None:
        runtime, disk = self.builds.runtime, self.node.disk
        version_id, lease_id = self.effect.version_id, self.effect.lease_id
        if error is not None:
            cause = (isinstance(error, SourceChanged), isinstance(error, EntryUnreadable))
            failed = events.RangeReadFailed(version_id, lease_id, str(error), *cause)
            runtime.soon(self.node, failed, version_id=version_id)
            return

        chunks, segment = self.reads.popleft()
        self.read_bytes += segment.pack_bytes
        layout = disk.layout(version_id)
        digests = {chunk: content_digest(version_id, layout, chunk) for chunk in chunks}
        if version_id in disk.groups:
            self.builds.groups.store(self.node, version_id, chunks)
        else:
            disk.replicas[version_id].digests.update(digests)
        runtime.soon(self.node, events.ChunksRead(version_id, lease_id, digests))
        self.advance()


class Build:
    """One attempt of a request. ``unpacked``: the digests of the packs in the node's copy."""

    def __init__(
        self,
        builds: Builds,
        node: Node,
        source: SourceDirectory,
        session: ClientSession,
        unpacked: set[Digest],
        post: Callable[[ev.RequestEvent], None],
    ) -> None:
        self.session = session
        self.downloads: dict[VersionId, _Download] = {}
        self._builds = builds
        self._runtime = builds.runtime
        self._node = node
        self._source = source
        self._unpacked = unpacked
        self._post = post
        self._asked: set[int] = set()  # unanswered requests to the node's state machine
        self._unbatched: list[FileVersion] = []  # large files
        self._singles: deque[FileVersion] = deque()
        self._large_requests = 0
        builds.running[node] = self

    def plan(self, snapshot: Snapshot) -> ev.Planned:
        segments = enumerate(snapshot.segments)
        missing = [
            index for index, segment in segments if segment.pack_digest not in self._unpacked
        ]
        remote = [index for index in missing if not self._is_here(snapshot.segments[index])]
        packs = {index: snapshot.segments[index] for index in missing}
        return ev.Planned(packs, [entry for entry in snapshot.entries() if entry.large], remote)

    def carry_out(
        self, effect: ev.FillSegment | ev.FindGroups | ev.FillGroup | ev.GetLargeFiles
    ) -> None:
        if not self._is_running:
            return
        match effect:
            case ev.FillSegment():
                self._fill(effect.index, effect.snapshot.segments[effect.index])
            case ev.FindGroups():
                self._find_groups([effect.snapshot.segments[index] for index in effect.segments])
            case ev.FillGroup():
                segments = [effect.snapshot.segments[index] for index in effect.segments]
                group = self._source.pack_group(segments, split=effect.split)
                download = _Download(group, effect.segments, segments)
                self._download(download, group.layout.chunk_size_bytes)
            case ev.GetLargeFiles():
                self._unbatched = [self._large_version(entry) for entry in effect.entries]
                self._request_large_files()

    def cancel(self) -> None:
        self._stop()
        for number in sorted(self._asked):
            self._runtime.post(self._node, events.RequestGone(number, cancel=True))

    @property
    def _is_running(self) -> bool:
        return self._builds.running.get(self._node) is self

    def _stop(self) -> None:
        if self._is_running:
            del self._builds.running[self._node]
        for number in self._asked:
            self._builds.waiters.pop(number, None)

    def _expect(self, on_answer: Callable[[NodeAnswer], None]) -> int:
        def answered(answer: NodeAnswer) -> None:
            self._asked.remove(answer.request)
            if isinstance(answer, events.AnswerOriginal) and not answer.regroup:
                # As in the daemon, the first failure cancels the other downloads. A second one
                # would reach the request while it is releasing, and withdraw it.
                self._stop()
                self._post(ev.OperationFailed(pack_error(answer)))
            else:
                on_answer(answer)

        number = self._builds.expect(answered)
        self._asked.add(number)
        return number

    def _has(self, version: FileVersion) -> bool:
        replica = self._node.disk.replicas.get(version.version_id)
        return replica is not None and replica.published and replica.settled

    # --- packs ------------------------------------------------------------------------------------

    def _is_here(self, segment: Segment) -> bool:
        return not segment.pack_bytes or self._has(self._source.pack_version(segment))

    def _find_groups(self, segments: Sequence[Segment]) -> None:
        def answered(answer: NodeAnswer) -> None:
            assert isinstance(answer, events.AnswerPacks)
            self._post(ev.GroupsFound(answer.groups, answer.later))

        packs = {pack.version_id: pack for pack in map(self._source.pack_version, segments)}
        self._runtime.versions.update(packs)
        self._runtime.post(self._node, events.PacksWanted(self._expect(answered), list(packs)))

    def _fill(self, index: int, segment: Segment) -> None:
        if self._is_here(segment):
            self._filled(index, segment)
            return
        download = _Download(self._source.pack_version(segment), [index], [segment])
        self._download(download, max(segment.pack_bytes, CHUNK_SIZE_MIN_BYTES))

    def _download(self, download: _Download, chunk_size_bytes: int) -> None:
        version = download.version
        self._runtime.versions[version.version_id] = version
        self._builds.packs.add(version.version_id)
        self.downloads[version.version_id] = download

        number = self._expect(partial(self._download_ended, download))
        wanted = events.FileWanted(number, version, FILE_SERVER, USER, chunk_size_bytes)
        wanted.needs_client = True
        wanted.stall_factor = PACK_STALL_FACTOR if self._node.machine.session.connected else 1
        self._runtime.post(self._node, wanted)

    def _download_ended(self, download: _Download, _: NodeAnswer) -> None:
        del self.downloads[download.version.version_id]
        download.ended = True
        if not isinstance(download.version, PackGroup):
            self._runtime.check_replica(self._node, download.version)
            (segment,) = download.segments
            filled = partial(self._filled, download.indexes[0], segment)
            self._runtime.cpus[self._node.name].unpack(segment.pack_files, filled)
        elif not download.unpacking:
            self._post(ev.GroupEnded())

    def unpack(self, group: PackGroup, member: int) -> None:
        """A pack of a group has arrived."""
        download = self.downloads.get(group.version_id)
        if download is not None:
            download.unpacking += 1
            at_s = self._runtime.engine.now_s + self._builds.unpack_s
            cpu = self._runtime.cpus[self._node.name]
            unpack = partial(cpu.unpack, download.segments[member].pack_files)
            self._runtime.engine.at(at_s, unpack, partial(self._pack_unpacked, download, member))

    def _pack_unpacked(self, download: _Download, member: int) -> None:
        if not self._is_running:
            return
        download.unpacking -= 1
        self._filled(download.indexes[member], download.segments[member])
        if not download.ended:
            self._runtime.post(
                self._node, events.PacksUnpacked(download.version.version_id, [member])
            )
        elif not download.unpacking:
            self._post(ev.GroupEnded())

    def _filled(self, index: int, segment: Segment) -> None:
        self._unpacked.add(segment.pack_digest)
        if self._is_running:
            self._post(ev.SegmentFilled(index))

    # --- large files ------------------------------------------------------------------------------

    def _large_version(self, entry: Entry) -> FileVersion:
        version = FileVersion(entry.real_path(SOURCE.root), entry.size_bytes, entry.mtime_ns)
        version = self._runtime.versions.setdefault(version.version_id, version)
        self._runtime.file_server.current.setdefault(version.path, version)
        return version

    def _request_large_files(self) -> None:
        """Request a batch at a time, and then singly what it has not delivered."""
        while self._singles and self._large_requests < SINGLE_FILES_MAX:
            version = self._singles.popleft()
            if not self._has(version):
                chunk_bytes = self._runtime.settings.chunk_size_for(version.size_bytes)
                wanted = events.FileWanted(
                    self._expect_large(), version, FILE_SERVER, USER, chunk_bytes
                )
                self._runtime.soon(self._node, wanted)
        if self._large_requests:
            return

        batch = self._unbatched[:BATCH_FILES]
        del self._unbatched[:BATCH_FILES]
        if not batch:
            self._post(ev.LargeFilesCached(0, 0))
            return
        self._singles.extend(batch)
        missing = [version for version in batch if not self._has(version)]
        self._runtime.soon(
            self._node, events.FilesWanted(self._expect_large(), missing, FILE_SERVER, USER)
        )

    def _expect_large(self) -> int:
        def answered(_: NodeAnswer) -> None:
            self._large_requests -= 1
            self._request_large_files()

        self._large_requests += 1
        return self._expect(answered)
