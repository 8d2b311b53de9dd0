"""A donor's side: offers the files of its copies that another node wants, as a subpack.

``logic/subpacks.py`` has the terms. A subpack's id includes the uid, so a user's files
only reach copies of the same user.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from swarmcache.chunks import mask_of
from swarmcache.directories.logic.subpacks import offered_pack, with_data
from swarmcache.directories.records.record import CachedDirectory
from swarmcache.directories.store.building.copy_states import (
    overlapping_copies,
    states_of,
    versions_first,
)
from swarmcache.directories.store.file_digests import Digests
from swarmcache.directories.store.packs import Subpack
from swarmcache.directories.store.registry import Registry
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Segment
from swarmcache.errors import LocalError


def offer(disks: Sequence[Registry], source: DirectorySource, wanted: Segment) -> int:
    """Begin to serve the wanted files of the disk that has most of them. Blocks.

    Returns their mask, for ``offered_pack``.
    """
    files = with_data(wanted)
    found: list[tuple[Digests, Registry, CachedDirectory]] = []
    for disk in disks:
        copies = overlapping_copies(disk, source)
        with suppress(LocalError):
            if digests := _digests_of(disk, copies, source, files):
                found.append((digests, disk, copies[0]))
    if not found:
        return 0

    digests, disk, cached = max(found, key=lambda each: len(each[0]))
    mask = mask_of(place for place, file in enumerate(files) if file.name in digests)
    pack = offered_pack(wanted, mask)
    in_order = b"".join([digests[file.name] for file in files if file.name in digests])
    subpack = Subpack(cached, source.root, pack, in_order)
    disk.packs.add_subpack(source.pack_version(pack).version_id, subpack)
    return mask


def _digests_of(
    disk: Registry, copies: list[CachedDirectory], source: DirectorySource, wanted: list[Entry]
) -> Digests:
    """The digests of the wanted files that are at their paths on this disk.

    Lists and subdirectories count only if nothing is left then; see ``Division.of``.
    """
    digests: Digests = {}
    records = [cached.record for cached in copies]
    of_versions: Digests = {}
    for state in versions_first(states_of(disk, copies), source):
        unknown = [entry for entry in wanted if entry.name not in digests]
        with disk.visiting(state.record.user, "examine a copy") as files:
            for index, pairs in state.matches(source, unknown):
                known = state.digests(files, index)
                statuses = files.statuses(source.root, [ours for ours, _ in pairs])
                for (ours, theirs), status in zip(pairs, statuses, strict=True):
                    if theirs.name in known and files.is_copy(status, ours):
                        digests[ours.name] = known[theirs.name]
        if state.is_version_of(source):
            of_versions = dict(digests)

    # An update has begun meanwhile, and removed the snapshot's file. It has that in memory.
    if any(cached.record is not record for cached, record in zip(copies, records, strict=True)):
        return _digests_of(disk, copies, source, wanted)
    return digests if len(digests) == len(wanted) else of_versions
