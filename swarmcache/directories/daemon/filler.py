"""Chooses the packs of one build, gets them and unpacks them.

A pack whose files are all on this node is assembled locally. Any other is downloaded in a torrent,
and the node that gets its lease reads only the files that it lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from itertools import count, groupby
from typing import Any, NamedTuple

from msgspec import Struct, field

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.channel import ClientChannel
from swarmcache.directories.daemon.donors import Donors
from swarmcache.directories.daemon.pack_memory import PackMemory
from swarmcache.directories.daemon.packs import Delivery, FragmentsRead, PackTransfers
from swarmcache.directories.logic.events import FillGroup, GroupEnded, GroupsFound, SegmentFilled
from swarmcache.directories.logic.pack_groups import pack_group, reads_of, segment_of_read
from swarmcache.directories.logic.subpacks import Division
from swarmcache.engine.logic.groups import Fragment
from swarmcache.engine.wire.snapshot import DirectorySource, Segment, Snapshot
from swarmcache.errors import NotCached
from swarmcache.store.building.build import Build
from swarmcache.store.building.local_files import Assembly, LocalFiles
from swarmcache.store.building.written_files import PackAt
from swarmcache.system.service.buffers import ReadData
from swarmcache.system.workers.pool import file_workers
from swarmcache.values.ids import VersionId

# Without file workers, a request unpacks one pack at a time if its files are smaller than this on
# average. Their system calls are so short that a second thread mostly contends for the GIL.
PARALLEL_FILE_MIN_BYTES = 32 << 10

# A download that an earlier request has left delivers nothing, so one attempt may not be enough.
FILL_ATTEMPTS_MAX = 8


class _WantedPack(NamedTuple):
    """A pack or subpack of the segment ``whole``, which has this index.

    ``is_local``: it needs no transfer. ``is_all_new``: this node has none of its files.
    """

    segment: int
    whole: Segment
    files: Segment
    version: FileVersion
    of_whole: FileVersion
    is_local: bool
    is_all_new: bool

    def widened(self) -> _WantedPack:
        """The whole pack instead, which other nodes are far more likely to have."""
        return self._replace(files=self.whole, version=self.of_whole)


class Divider(Struct, frozen=True):
    """Divides the segments that one build lacks, by what this node, the tracker and donors know.

    ``logic/subpacks.py`` has the rules.
    """

    source: DirectorySource
    memory: PackMemory
    donors: Donors
    in_thread: Callable[..., Awaitable[Any]]

    async def packs(
        self, snapshot: Snapshot, build: Build, local: LocalFiles
    ) -> dict[int, _WantedPack]:
        """The packs by number. The first one of a segment has its index, on which nodes agree."""
        wholes = {index: snapshot.segments[index] for index in build.segments}
        versions = await self._choose_versions(wholes)
        divisions: dict[int, Division]
        divisions, partly_here = await self.in_thread(_divide, wholes, build, local)

        held: set[VersionId] = set()
        lacks_bytes = any(division.rest.pack_bytes for division in divisions.values())
        if lacks_bytes and (partly_here or await self.donors.find(self.source, [])):
            held = await self._ask_donors(divisions, versions)

        wanted: dict[int, _WantedPack] = {}
        further_numbers = count(len(snapshot.segments))
        for index, division in divisions.items():
            first, *further = self._wanted(
                index, division, versions[index], held, index in partly_here
            )
            wanted[index] = first
            wanted |= {next(further_numbers): pack for pack in further}
        return wanted

    async def _choose_versions(self, segments: Mapping[int, Segment]) -> dict[int, FileVersion]:
        """Choose the file version under which to request each segment's pack.

        A pack may have a second version id, for nodes that mount the export in another way. That is
        chosen only if this node or a peer has the pack under that id, and none has it under its
        own.
        """
        chosen: dict[int, FileVersion] = {}
        second_ids: dict[int, FileVersion] = {}
        is_here = self.memory.is_on_this_node
        for index, segment in segments.items():
            version = chosen[index] = self.source.pack_version(segment)
            second = self.source.pack_alias(segment)
            if second is not None and not is_here(version.version_id):
                if is_here(second.version_id):
                    chosen[index] = second
                else:
                    second_ids[index] = second

        undecided = [
            table[index].version_id for index in second_ids for table in (chosen, second_ids)
        ]
        held = await self.donors.held_among(undecided)
        for index, second in second_ids.items():
            if second.version_id in held and chosen[index].version_id not in held:
                chosen[index] = second
        return chosen

    def _wanted(
        self,
        index: int,
        division: Division,
        of_whole: FileVersion,
        held: set[VersionId],
        is_partly_here: bool,
    ) -> Iterator[_WantedPack]:
        """The packs of one segment. ``is_partly_here``: the node has some of its files."""
        is_rest_held = self._id_of(division.rest) in held
        is_whole_held = of_whole.version_id in held
        for pack in division.packs(is_rest_held=is_rest_held, is_whole_held=is_whole_held):
            is_whole = pack.pack_digest == division.whole.pack_digest
            version = of_whole if is_whole else self.source.pack_version(pack)
            is_local = pack is division.local or not pack.pack_bytes
            yield _WantedPack(
                index, division.whole, pack, version, of_whole, is_local, not is_partly_here
            )

    async def _ask_donors(
        self, divisions: dict[int, Division], versions: Mapping[int, FileVersion]
    ) -> set[VersionId]:
        """Enter the donors' offers into the divisions. Returns the packs that some node serves."""
        whole_ids = {
            i: versions[i].version_id for i, each in divisions.items() if each.rest.pack_bytes
        }
        rest_ids = {index: self._id_of(divisions[index].rest) for index in whole_ids}
        held = await self.donors.held_among([*whole_ids.values(), *rest_ids.values()])

        def needs_donor(index: int) -> bool:
            will_be_whole = whole_ids[index] in held and not divisions[index].is_worth_dividing
            return rest_ids[index] not in held and not will_be_whole

        lacking = list(filter(needs_donor, whole_ids))
        held_wholes = [whole_ids[index] for index in lacking if whole_ids[index] in held]
        nodes = await self.donors.find(self.source, held_wholes) if lacking else []
        for node in await self.donors.responding(nodes, [divisions[i].rest for i in lacking]):
            rests = {i: divisions[i].rest for i in lacking if divisions[i].rest.pack_bytes}
            masks = await self.donors.ask(node, self.source, rests) if rests else {}
            offered = ((index, divisions[index].with_offer(mask)) for index, mask in masks.items())
            divisions |= await self.in_thread(dict, offered)
        return held

    def _id_of(self, pack: Segment) -> VersionId:
        return self.source.pack_version(pack).version_id


def _divide(
    wholes: Mapping[int, Segment], build: Build, local: LocalFiles
) -> tuple[dict[int, Division], set[int]]:
    """Divide segments by what this node has. Blocks.

    Also returns the segments of which it has any file.
    """
    if not local.may_exist:
        return {index: Division(whole, whole) for index, whole in wholes.items()}, set()

    divisions, partly_here = {}, set()
    for index, whole in wholes.items():
        lacking = build.written.lacking(index)
        changed = build.written.lacking(index, or_from_parts=True)
        on_node = local.names_among(whole, lacking)
        divisions[index] = Division.of(whole, changed, lacking, on_node)
        if on_node or len(lacking) < whole.pack_files:
            partly_here.add(index)
    return divisions, partly_here


class Filler(Struct):
    """Fills the segments of one build.

    ``wanted``: its packs, by number. ``channel``: the client, which reads from
    the file server; None for a prefetch. ``downloading``: the caller's set, in which this keeps the
    ids of the running downloads. ``is_counted``: as in ``FileWanted``.
    """

    packs: PackTransfers
    memory: PackMemory
    build: Build
    local: LocalFiles
    wanted: Mapping[int, _WantedPack]
    file_server: str
    user: str
    channel: ClientChannel | None
    in_thread: Callable[..., Awaitable[Any]]
    downloading: set[VersionId]
    is_counted: bool
    _unpacking: asyncio.Lock = field(default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        file_workers().expect(sum(pack.files.pack_files for pack in self.wanted.values()))

    def remote(self) -> list[int]:
        """The numbers of the packs that this node cannot make by itself."""
        return [
            number
            for number, pack in self.wanted.items()
            if not (pack.is_local or self.memory.is_on_this_node(pack.version.version_id))
        ]

    async def find_groups(self, numbers: Sequence[int]) -> GroupsFound:
        """Divide these packs into groups that are downloaded together."""
        answer = await self.packs.divide([self.wanted[each].version.version_id for each in numbers])
        return GroupsFound(answer.groups, answer.later)

    async def fill_group(
        self, effect: FillGroup, on_filled: Callable[[SegmentFilled], None]
    ) -> GroupEnded:
        """Get and unpack a group of packs. Raises SourceChanged, NotCached, LocalError."""
        members = [self.wanted[number] for number in effect.segments]
        segments = [member.files for member in members]
        versions = [member.version for member in members]
        group = await self.in_thread(partial(pack_group, versions, segments, split=effect.split))
        await self._get(group, effect.segments, members, on_filled)
        return GroupEnded()

    async def fill(self, number: int) -> SegmentFilled:
        """Get and unpack a single pack. Raises SourceChanged, NotCached, LocalError."""
        wanted = self.wanted[number]
        if wanted.is_local:
            async with self._unpacking_lock(wanted.files):
                served = await self.in_thread(self._assemble, wanted)
            if served is not None:
                self.memory.announce(served)
                return SegmentFilled(number, reused_bytes=wanted.files.pack_bytes)
            wanted = wanted.widened()  # a file was damaged, or evicted since the plan

        filled: list[SegmentFilled] = []
        for _ in range(FILL_ATTEMPTS_MAX):
            await self._get(wanted.version, [number], [wanted], filled.append)
            if filled:
                return filled[0]
        raise NotCached("a pack was downloaded, but did not arrive")

    async def _get(
        self,
        version: FileVersion,
        numbers: Sequence[int],
        members: Sequence[_WantedPack],
        on_filled: Callable[[SegmentFilled], None],
    ) -> None:
        """Get and unpack these packs, which travel as ``version``."""
        segments = [member.files for member in members]

        def is_all_new(fragment: Fragment) -> bool:
            return members[fragment.member].is_all_new

        async def read(fragments: list[Fragment], lease_id: int) -> AsyncIterator[FragmentsRead]:
            for all_new, adjacent in groupby(fragments, is_all_new):
                run = list(adjacent)
                # The files that this node has already are found pack by pack.
                for each in reads_of(segments, run) if all_new else [[each] for each in run]:
                    files = segment_of_read(segments, each)
                    data, read_bytes = await self._read(members[each[0].member], files, lease_id)
                    yield FragmentsRead(each, data, read_bytes)

        async def unpack(delivery: Delivery) -> list[VersionId]:
            packs = [
                PackAt(
                    members[i].segment, members[i].files, offset, delivery.received[i].pack.digest
                )
                for i, offset in delivery.offsets.items()
            ]
            async with self._unpacking_lock(packs[0].files):
                served: list[VersionId] = await self.in_thread(
                    self.build.unpack_all, delivery.data, packs
                )
            for member, received in delivery.received.items():
                sources = (received.from_peers_bytes, received.from_file_server_bytes)
                on_filled(SegmentFilled(numbers[member], *sources, received.reused_bytes))
            return served

        reader = None if self.channel is None else read
        self.downloading.add(version.version_id)
        try:
            await self.packs.get(
                version, self.file_server, self.user, reader, unpack, is_counted=self.is_counted
            )
        finally:
            self.downloading.discard(version.version_id)

    def _unpacking_lock(self, segment: Segment) -> AbstractAsyncContextManager[None]:
        """The lock to hold while a segment is unpacked; none if others may be as well."""
        has_large_files = segment.pack_bytes >= segment.pack_files * PARALLEL_FILE_MIN_BYTES
        return nullcontext() if has_large_files or file_workers().is_up else self._unpacking

    def _assemble(self, wanted: _WantedPack) -> list[VersionId] | None:
        """Write a pack from files that this node has already. Blocks.

        Returns the ids under which packs can now be served, or None if files are missing.
        """
        assembly = self.local.assemble(wanted.whole, wanted.files)
        if assembly.missing:
            return None
        return self.build.unpack(wanted.segment, assembly.data, wanted.files)

    async def _read(
        self, wanted: _WantedPack, files: Segment, lease_id: int
    ) -> tuple[ReadData, int]:
        """Make a pack from local files and the client's reads; return it and the bytes read."""
        assert self.channel is not None, "a prefetch reads nothing"
        if wanted.is_all_new:
            return await self.channel.read_pack(files, lease_id), files.pack_bytes

        assembly: Assembly = await self.in_thread(self.local.assemble, wanted.whole, files)
        rest = Segment.of([entry for _, entry in assembly.missing.values()])
        if assembly.missing:
            read_rest = await self.channel.read_pack(rest, lease_id)
            await self.in_thread(lambda: assembly.complete(read_rest()))
        return lambda: assembly.data, rest.pack_bytes
