"""Chooses the packs of a build, by what this node, the tracker and the donors know.

``logic/subpacks.py`` has the rules.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Any, NamedTuple

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.donors import Donors
from swarmcache.directories.daemon.pack_memory import PackMemory
from swarmcache.directories.logic.subpacks import Division
from swarmcache.directories.store.building.local_files import LocalFiles
from swarmcache.directories.store.store import Build
from swarmcache.engine.wire.snapshot import DirectorySource, Segment, Snapshot
from swarmcache.values.ids import VersionId


class WantedPack(NamedTuple):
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

    def widened(self) -> WantedPack:
        """The whole pack instead, which other nodes are far more likely to have."""
        return self._replace(files=self.whole, version=self.of_whole)


@dataclass(frozen=True)
class Divider:
    """Divides the segments that one build lacks."""

    source: DirectorySource
    memory: PackMemory
    donors: Donors
    in_thread: Callable[..., Awaitable[Any]]

    async def packs(
        self, snapshot: Snapshot, build: Build, local: LocalFiles
    ) -> dict[int, WantedPack]:
        """The packs by number. The first one of a segment has its index, on which nodes agree."""
        wholes = {index: snapshot.segments[index] for index in build.segments}
        versions = await self._choose_versions(wholes)
        divisions: dict[int, Division]
        divisions, partly_here = await self.in_thread(_divide, wholes, build, local)

        held: set[VersionId] = set()
        lacks_bytes = any(division.rest.pack_bytes for division in divisions.values())
        if lacks_bytes and (partly_here or await self.donors.find(self.source, [])):
            held = await self._ask_donors(divisions, versions)

        wanted: dict[int, WantedPack] = {}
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

        A pack may have an *alias*, a second version id. The alias is chosen only if this node or a
        peer has the pack under that id, and none has it under its own.
        """
        chosen: dict[int, FileVersion] = {}
        aliases: dict[int, FileVersion] = {}
        is_here = self.memory.is_on_this_node
        for index, segment in segments.items():
            version = chosen[index] = self.source.pack_version(segment)
            alias = self.source.pack_alias(segment)
            if alias is not None and not is_here(version.version_id):
                if is_here(alias.version_id):
                    chosen[index] = alias
                else:
                    aliases[index] = alias

        undecided = [table[index].version_id for index in aliases for table in (chosen, aliases)]
        held = await self.donors.held_among(undecided)
        for index, alias in aliases.items():
            if alias.version_id in held and chosen[index].version_id not in held:
                chosen[index] = alias
        return chosen

    def _wanted(
        self,
        index: int,
        division: Division,
        of_whole: FileVersion,
        held: set[VersionId],
        is_partly_here: bool,
    ) -> Iterator[WantedPack]:
        """The packs of one segment. ``is_partly_here``: the node has some of its files."""
        is_rest_held = self._id_of(division.rest) in held
        is_whole_held = of_whole.version_id in held
        for pack in division.packs(is_rest_held=is_rest_held, is_whole_held=is_whole_held):
            is_whole = pack.pack_digest == division.whole.pack_digest
            version = of_whole if is_whole else self.source.pack_version(pack)
            is_local = pack is division.local or not pack.pack_bytes
            yield WantedPack(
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
            divisions |= await self.in_thread(_with_offers, divisions, masks)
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


def _with_offers(
    divisions: Mapping[int, Division], masks: Mapping[int, int]
) -> dict[int, Division]:
    return {index: divisions[index].with_offer(mask) for index, mask in masks.items()}
