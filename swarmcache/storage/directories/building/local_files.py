"""Fills a pack from the files that are on this node already, in copies or singly.

``_locate`` finds each file by its path: among the permitted files of site copies, in the former
snapshots of the copy that is being updated, in those of the user's overlapping copies, and then
among the user's replicas. ``_read`` fills the pack from there. A copy has a checksum only for each
whole segment, so its files stay unverified if that would take too much reading
(``is_worth_verifying``).

Invariants: a file is taken only if a request for it alone would be a hit. A pack is ``verified``,
and may go to peers, only if every file taken has also matched a stored checksum.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum

from blake3 import blake3

from swarmcache.base.paths import is_within
from swarmcache.chunks import Manifest
from swarmcache.core.directories.reuse import (
    is_same_file,
    is_version,
    is_worth_verifying,
    shows_rewrites,
)
from swarmcache.core.directories.snapshot import (
    PACKED_FILE_MAX_BYTES,
    SYNTHETIC_PREFIX,
    DirectorySource,
    Entry,
    Segment,
    state_of,
)
from swarmcache.errors import LocalError
from swarmcache.fs.user_tree import User
from swarmcache.records.record import Listing, Record, Scope, directory_id
from swarmcache.runtime.buffers import own_buffer
from swarmcache.storage.directories.building.other_copies import OtherCopy
from swarmcache.storage.directories.building.site_files import SiteFiles
from swarmcache.storage.directories.registry import Registry

_DOING = "read cached files"


class Coverage(Enum):
    """How much of a pack this node is expected to have."""

    NONE = "no file"
    SOME = "some files"
    ALL = "all files that the build needs"


@dataclass
class Assembly:
    """A pack in the making. ``missing``: the files whose places in ``data`` are not filled."""

    data: memoryview
    missing: dict[int, Entry]  # by offset, in order
    verified: bool = True

    def put(self, offset: int, content: bytes | memoryview | None) -> None:
        """Fill in the missing file at ``offset``, if ``content`` has its size."""
        if content is not None and len(content) == self.missing[offset].size_bytes:
            self.data[offset : offset + len(content)] = content
            del self.missing[offset]

    def complete(self, rest: memoryview) -> None:
        """Fill in all missing files from ``rest``, in which they are concatenated."""
        for offset, entry in list(self.missing.items()):
            self.put(offset, rest[: entry.size_bytes])
            rest = rest[entry.size_bytes :]


@dataclass
class _Places:
    """Where the files of one pack are. Each is known by its offset in that pack."""

    wanted: dict[int, Entry]
    not_found: dict[int, Entry]
    # By copy and index of a segment there: the entries to read, and the offsets that each fills.
    in_copies: dict[tuple[OtherCopy, int], dict[Entry, list[int]]] = field(default_factory=dict)
    in_replicas: dict[int, tuple[Registry, Manifest]] = field(default_factory=dict)
    segment_sizes: list[tuple[int, int]] = field(default_factory=list)  # entries and bytes of each
    uses_former: bool = False

    @property
    def has_spoiled_segment(self) -> bool:
        """Whether a read has failed to verify one, whose files another copy may have too."""
        return any(copy.is_spoiled(index) for copy, index in self.in_copies)

    def can_do_without(self, entries: Iterable[Entry], may_lack: Callable[[Entry], bool]) -> bool:
        """Whether the pack may have gaps for these files. In an update it must stay servable."""
        return all(may_lack(entry) and not self.uses_former for entry in entries)

    def found_in_copy(
        self, offset: int, copy: OtherCopy, theirs: Entry, *, is_former: bool = False
    ) -> None:
        """Note that a copy's entry ``theirs`` supplies the file at ``offset``, if it is written.

        ``is_former``: it is the copy that is being updated. Its files are taken only if they can be
        verified, whatever that costs, or the node would stop serving the directory.
        """
        index = copy.listing.index_of(theirs.name)
        if index not in copy.record.checksums:  # an interrupted build did not come to it
            return
        if copy.is_spoiled(index) or (is_former and not copy.record.pack_digest(index)):
            return

        self.uses_former |= is_former
        if (copy, index) not in self.in_copies and not is_former:
            entries = len(copy.listing.segment(index))
            self.segment_sizes.append((entries, copy.record.pack_sizes.get(index, 0)))
        self.in_copies.setdefault((copy, index), {}).setdefault(theirs, []).append(offset)
        del self.not_found[offset]


class LocalFiles:
    """Assembles packs from local files for one build that has started. Thread-safe; calls block.

    A file that a disk cannot read counts as missing.
    """

    def __init__(
        self,
        disks: Sequence[Registry],
        source: DirectorySource,
        user: User,
        site: SiteFiles | None = None,
    ) -> None:
        self._source, self._user = source, user
        self._site = site
        self._copies: list[OtherCopy] = []
        self._former: list[OtherCopy] = []  # the earlier states of the copy that is being built
        self._listing = Listing([], lambda _: b"")  # its new state
        self._disks_with_replicas: list[Registry] = []
        for disk in disks:
            with disk.lock:
                self._note_former_states(disk)
                ready = [
                    OtherCopy(disk, copy.record, copy.listing) for copy in disk.all() if copy.ready
                ]
            self._copies += [copy for copy in ready if self._overlaps(copy.record)]
            with suppress(LocalError), disk.gate.visit():
                index = disk.replicas.index
                if index.has_small_below(source.root, PACKED_FILE_MAX_BYTES, SYNTHETIC_PREFIX):
                    self._disks_with_replicas.append(disk)
        self._copies.sort(key=lambda copy: copy.record.files, reverse=True)
        self._copies[:0] = self._former

    def _note_former_states(self, disk: Registry) -> None:
        """If the copy is being updated on this disk, note what it was before. Needs the lock."""
        own = disk.get(directory_id(self._user, self._source.root, self._source.selection))
        if own is not None and own.superseded:
            states = [OtherCopy(disk, record, listing) for record, listing in own.superseded]
            self._former = [state for state in states if self._has_this_source(state.record)]
            self._listing = own.listing

    def _has_this_source(self, record: Record) -> bool:
        """Whether a former state is of the same directory, not of another that had its path.

        The id of a snapshot covers the directory's identity.
        """
        snapshot_bytes = sum(record.extents[-1]) if record.extents else 0
        version = self._source.snapshot_version(record.digest, snapshot_bytes)
        return version.version_id == record.snapshot_id

    def _overlaps(self, record: Record) -> bool:
        """Whether a copy has the source's user and home, and lies at, above or below its root."""
        root = self._source.root
        return (
            (record.user, record.home) == (self._user, self._source.home)
            and record.scope is not Scope.EXTRACTION
            and (is_within(record.root, root) or is_within(root, record.root))
        )

    @property
    def may_exist(self) -> bool:
        """Whether this node may have any of the directory's files. Does not block."""
        return bool(self._site or self._copies or self._disks_with_replicas)

    def coverage(self, segment: Segment, may_lack: Callable[[Entry], bool]) -> Coverage:
        """What to expect of ``whole`` and ``part``. Reads no file."""
        if not self.may_exist:
            return Coverage.NONE

        places = self._locate(segment)
        if places.can_do_without(places.not_found.values(), may_lack):
            return Coverage.ALL
        return Coverage.SOME if places.in_copies or places.in_replicas else Coverage.NONE

    def whole(self, segment: Segment, may_lack: Callable[[Entry], bool]) -> Assembly | None:
        """Assemble a pack without any transfer; None if a file that the build needs is missing.

        ``may_lack`` tells which files the build does not need. If missing, they become zeros.
        """
        places = self._locate(segment)
        if not places.can_do_without(places.not_found.values(), may_lack):
            return None

        assembly = self._read(segment, places)
        if places.has_spoiled_segment:
            return self.whole(segment, may_lack)
        if not places.can_do_without(assembly.missing.values(), may_lack):
            return None

        for offset, entry in assembly.missing.items():
            assembly.data[offset : offset + entry.size_bytes] = bytes(entry.size_bytes)
            assembly.verified = False
        return assembly

    def part(self, segment: Segment) -> Assembly | None:
        """As much of a pack as can be verified; None if that is nothing."""
        places = self._locate(segment)
        if not is_worth_verifying(places.segment_sizes):
            places.in_copies.clear()
        if not places.in_copies and not places.in_replicas:
            return None

        assembly = self._read(segment, places)
        return self.part(segment) if places.has_spoiled_segment else assembly

    def verify_before_writing(self, entries: Iterable[Entry]) -> None:
        """Verify the former segments that these entries would spoil for other packs.

        An update is in place, and a segment cannot be verified once one of its files is replaced.
        That matters where a new name has split a segment, or where a small file has become large.
        """
        if not self._former:
            return

        written = {entry.name: entry for entry in entries}
        for former in self._former:
            with suppress(LocalError), former.disk.visiting(self._user, _DOING) as files:
                for index in _segments_changed_by(written, former):
                    others = [e for e in former.plain_files_in(index) if e.name not in written]
                    if any(map(self._is_unchanged, others)):
                        former.verify(files, index)

    def _is_unchanged(self, former: Entry) -> bool:
        """Whether the new snapshot has a file of a former one in the same state."""
        entry = self._listing.get(former.name)
        return entry is not None and state_of(entry) == state_of(former)

    # --- finding --------------------------------------------------------------------------------

    def _locate(self, segment: Segment) -> _Places:
        """Find where each file of a segment's pack is on this node, without reading it."""
        wanted, prefix = segment.files_by_offset(), os.path.join(self._source.root, b"")
        places = _Places(wanted, dict(wanted))
        if self._site is not None:
            with suppress(LocalError):
                _locate_site_files(self._site, segment, places)

        # A file that was reached through a link may be at the link's target too.
        offsets = {entry.source: offset for offset, entry in wanted.items() if entry.source}
        offsets |= {prefix + entry.name: offset for offset, entry in wanted.items()}
        paths = sorted(offsets)
        for copy in self._copies:
            is_former = copy in self._former
            if not places.not_found:
                break
            with suppress(LocalError), copy.disk.gate.visit():
                for path, theirs in copy.plain_files(paths):
                    ours = places.not_found.get(offsets[path])
                    if ours is None or not is_same_file(ours, theirs):
                        continue
                    # It may have been rewritten unseen, together with the files that have changed.
                    if is_former and not shows_rewrites(ours):
                        continue
                    # A link may now lead to another file, whose marks can be the same.
                    if ours.real_path(self._source.root) == (theirs.source or path):
                        places.found_in_copy(offsets[path], copy, theirs, is_former=is_former)
        for disk in self._disks_with_replicas:
            with suppress(LocalError), disk.gate.visit():
                self._locate_replicas(disk, places)
        return places

    def _locate_replicas(self, disk: Registry, places: _Places) -> None:
        """Look for the files not yet found among the user's replicas on one disk.

        The user's link to a replica proves that the user may read it.
        """
        index, source = disk.replicas.index, self._source
        for offset, entry in list(places.not_found.items()):
            ids = list(index.versions_of(entry.real_path(source.root)))
            linked = index.find_ready(ids, self._user) if ids else {}
            for version, manifest in filter(None, map(disk.replicas.objects.manifest, linked)):
                if version.home == source.home and is_version(entry, version):
                    places.in_replicas[offset] = (disk, manifest)
                    del places.not_found[offset]
                    break

    # --- reading --------------------------------------------------------------------------------

    def _read(self, segment: Segment, places: _Places) -> Assembly:
        """Read the located files into a new pack."""
        assembly = Assembly(own_buffer(segment.pack_bytes), dict(places.wanted))
        verify = is_worth_verifying(places.segment_sizes)
        for (copy, index), offsets in places.in_copies.items():
            with suppress(LocalError), copy.disk.visiting(copy.record.user, _DOING) as files:
                read = copy.read_verified if verify else copy.read_intact
                for entry, content in read(files, index, offsets):
                    # The checksum of a pack that is not served may stem from unverified files.
                    assembly.verified &= verify and bool(copy.record.pack_digest(index))
                    for offset in offsets[entry]:
                        assembly.put(offset, content)
        for offset, (disk, manifest) in places.in_replicas.items():
            with suppress(LocalError):
                assembly.put(offset, self._read_replica(disk, manifest, places.wanted[offset]))
        return assembly

    def _read_replica(self, disk: Registry, manifest: Manifest, entry: Entry) -> bytes | None:
        """The content of a replica; None if it does not match its manifest."""
        with disk.visiting(self._user, _DOING) as files:
            content = files.read(entry.real_path(self._source.root), entry.size_bytes) or b""
        step = manifest.layout.chunk_size_bytes
        digests = (blake3(content[at : at + step]).digest() for at in range(0, len(content), step))
        return content if tuple(digests) == manifest.digests else None


def _segments_changed_by(entries: Mapping[bytes, Entry], former: OtherCopy) -> set[int]:
    """The written segments of a former state in which these entries, by name, replace a file."""
    replaced = [
        theirs.name
        for theirs in former.listing.get_all(sorted(entries))
        if theirs.packed and state_of(entries[theirs.name]) != state_of(theirs)
    ]
    return set(map(former.listing.index_of, replaced)) & former.record.checksums.keys()


def _locate_site_files(site: SiteFiles, segment: Segment, places: _Places) -> None:
    offsets = {entry.name: offset for offset, entry in places.wanted.items()}
    for file in site.files_of(segment):
        if file.ours.name in offsets:  # an empty file has no place in the pack
            places.found_in_copy(offsets[file.ours.name], file.copy, file.theirs)
