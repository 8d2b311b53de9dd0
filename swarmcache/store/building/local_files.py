"""Fills a pack from the files that this node has elsewhere than in their place in the copy.

``_locate`` finds each file: among the permitted files of site copies, at its path in the user's
copies, among the user's replicas, and then under another name. ``assemble`` reads them from there.

Invariant: a file is taken only if it matches a digest that was stored when it arrived.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from blake3 import blake3
from msgspec import Struct, field

from swarmcache.chunks import Manifest
from swarmcache.directories.logic.plan import is_version, nameless_key
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import (
    PACKED_FILE_MAX_BYTES,
    SEGMENT_ENTRIES_MEAN,
    SYNTHETIC_PREFIX,
    DirectorySource,
    Entry,
    Segment,
    packed_among,
)
from swarmcache.errors import LocalError
from swarmcache.store.building.copy_states import (
    CopyState,
    Matches,
    overlapping_copies,
    states_of,
    usable_among,
)
from swarmcache.store.building.site_files import SiteFiles
from swarmcache.store.directories.file_digests import by_name, read_and_hash
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.system.service.buffers import own_buffer

_DOING = "read cached files"

# Bounds the search: an entry takes about 1 µs to examine, and a file 100 µs or more to fetch.
ENTRIES_PER_WANTED_MAX = 4
SEGMENTS_MIN = 32  # so that a small directory is found too


class Assembly(Struct):
    """A pack in the making. ``missing``: the files whose places in ``data`` are not filled."""

    data: memoryview
    missing: dict[bytes, tuple[int, Entry]]  # by name, in order, each after its offset

    def put(self, name: bytes, content: bytes | memoryview) -> None:
        """Fill in a missing file."""
        offset, entry = self.missing.pop(name)
        self.data[offset : offset + entry.size_bytes] = content

    def complete(self, rest: memoryview) -> None:
        """Fill in all missing files from ``rest``, in which they are concatenated."""
        for name, (_, entry) in list(self.missing.items()):
            self.put(name, rest[: entry.size_bytes])
            rest = rest[entry.size_bytes :]


class _InCopy(Struct, frozen=True):
    """A file of a copy that stands for the entry ``ours``."""

    ours: Entry
    theirs: Entry
    digest: bytes


class _Places(Struct):
    """Where some files are."""

    not_found: dict[bytes, Entry]  # by name, in order
    in_copies: list[tuple[CopyState, list[_InCopy]]] = field(default_factory=list)
    in_replicas: list[tuple[Entry, Registry, Manifest]] = field(default_factory=list)

    def add(self, state: CopyState, matches: Matches) -> None:
        """Note those matches that are still wanted, and whose files seem to be on the disk."""
        record = state.record
        pairs = [pair for pair in matches.pairs if pair[0].name in self.not_found]
        with state.disk.visiting(record.user, _DOING) as files:
            digests = state.digests(files, matches.segment)
            statuses = files.statuses(record.root, [theirs for _, theirs in pairs])
            found = [
                _InCopy(ours, theirs, digests[theirs.name])
                for (ours, theirs), status in zip(pairs, statuses, strict=True)
                if theirs.name in digests and (theirs.source or files.is_copy(status, theirs))
                if self.not_found.pop(ours.name, None)
            ]
        if found:
            self.in_copies.append((state, found))


class LocalFiles:
    """Assembles packs from local files for one build that has started. Thread-safe; calls block.

    A file that a disk cannot read counts as missing.
    """

    def __init__(
        self,
        disks: Sequence[Registry],
        source: DirectorySource,
        user: User,
        lacking: Iterable[Entry],
        site: SiteFiles | None = None,
    ) -> None:
        """``lacking``: all small files that the build needs."""
        self._source, self._user = source, user
        self._site = site
        self._overlapping: list[CopyState] = []
        self._disks_with_replicas: list[Registry] = []

        for disk in disks:
            self._overlapping += states_of(disk, overlapping_copies(disk, source))
            with suppress(LocalError), disk.gate.visit():
                index = disk.replicas.index
                if index.has_small_below(source.root, PACKED_FILE_MAX_BYTES, SYNTHETIC_PREFIX):
                    self._disks_with_replicas.append(disk)

        self._other_names = _OtherNames(disks, user, source, lacking)

    @property
    def may_exist(self) -> bool:
        """Whether this node may have any of the directory's files. Does not block."""
        return any((self._site, self._overlapping, self._disks_with_replicas, self._other_names))

    def names_among(self, whole: Segment, entries: Iterable[Entry]) -> set[bytes]:
        """Those files of a segment that ``assemble`` is expected to find."""
        wanted = {entry.name: entry for entry in entries if entry.size_bytes}
        return wanted.keys() - self._locate(whole, dict(wanted)).not_found.keys()

    def assemble(self, whole: Segment, pack: Segment) -> Assembly:
        """As much of a pack as this node has. It has files of the segment ``whole``."""
        missing = {entry.name: (at, entry) for at, entry in pack.files_by_offset().items()}
        places = self._locate(whole, {name: entry for name, (_, entry) in missing.items()})
        assembly = Assembly(own_buffer(pack.pack_bytes), missing)

        for state, found in places.in_copies:
            with suppress(LocalError), state.disk.visiting(state.record.user, _DOING) as files:
                _read_copies(files, state.record.root, found, assembly)
        for entry, disk, manifest in places.in_replicas:
            with suppress(LocalError):
                self._read_replica(disk, manifest, entry, assembly)
        return assembly

    def _locate(self, whole: Segment, wanted: dict[bytes, Entry]) -> _Places:
        """Find where some files of a segment are on this node, without reading them."""
        places = _Places(wanted)
        if self._site is not None:
            with suppress(LocalError):
                for state, matches in self._site.matches(whole):
                    places.add(state, matches)

        for state in self._overlapping:
            with suppress(LocalError), state.disk.gate.visit():
                for matches in state.matches(self._source, list(places.not_found.values())):
                    places.add(state, matches)

        for disk in self._disks_with_replicas:
            with suppress(LocalError), disk.gate.visit():
                self._locate_replicas(disk, places)

        with suppress(LocalError):
            for state, matches in self._other_names.matches(list(places.not_found.values())):
                places.add(state, matches)
        return places

    def _locate_replicas(self, disk: Registry, places: _Places) -> None:
        """Look for the files not yet found among the user's replicas on one disk.

        The user's link to a replica proves that the user may read it.
        """
        index, source = disk.replicas.index, self._source
        for entry in list(places.not_found.values()):
            ids = list(index.versions_of(entry.real_path(source.root)))
            linked = index.find_ready(ids, self._user) if ids else {}
            for version, manifest in filter(None, map(disk.replicas.objects.manifest, linked)):
                if version.home == source.home and is_version(entry, version):
                    places.in_replicas.append((entry, disk, manifest))
                    del places.not_found[entry.name]
                    break

    def _read_replica(
        self, disk: Registry, manifest: Manifest, entry: Entry, assembly: Assembly
    ) -> None:
        """Put the content of a replica into a pack, if it matches its manifest."""
        with disk.visiting(self._user, _DOING) as files:
            content = files.read(entry.real_path(self._source.root), entry.size_bytes) or b""
        step = manifest.layout.chunk_size_bytes
        digests = (blake3(content[at : at + step]).digest() for at in range(0, len(content), step))
        if tuple(digests) == manifest.digests:
            assembly.put(entry.name, content)


def _read_copies(files: UserFiles, root: bytes, found: list[_InCopy], assembly: Assembly) -> None:
    """Put those files of a copy into a pack that still have their digests."""
    entries = [file.theirs for file in found]
    read = read_and_hash(files, root, entries)
    if read is None:
        return

    data, digests, offset = read[0], by_name(entries, read[1]), 0
    for file in found:
        if digests[file.theirs.name] == file.digest:
            assembly.put(file.ours.name, data[offset : offset + file.ours.size_bytes])
        offset += file.ours.size_bytes


class _OtherNames:
    """Finds the small files that the user's copies have under other names, as after a rename.

    The record of a copy has the range of the ctimes in each segment. So the segments that cannot
    have any wanted file are not even decoded, and a new dataset costs next to nothing.

    Thread-safe after the constructor. That and ``matches`` raise LocalError.
    """

    def __init__(
        self,
        disks: Sequence[Registry],
        user: User,
        source: DirectorySource,
        wanted: Iterable[Entry],
    ) -> None:
        self._root = source.root
        # By the hash of a file's key, which takes less memory than the key.
        self._places: dict[int, tuple[CopyState, int]] = {}

        files = wanted if source.volume else ()
        ctimes_ns = sorted([file.ctime_ns for file in files if file.inode and file.size_bytes])
        states: list[CopyState] = []
        for disk in disks if ctimes_ns else ():
            with disk.lock:
                copies = disk.table.with_ctimes(user, ctimes_ns[0], ctimes_ns[-1])
            states += states_of(disk, usable_among(copies, source))

        states = [state for state in states if state.record.volume == source.volume]
        states.sort(key=lambda state: state.record.used_s, reverse=True)
        self._search(states, ctimes_ns)

    def __bool__(self) -> bool:
        return bool(self._places)

    def _search(self, states: Sequence[CopyState], ctimes_ns: Sequence[int]) -> None:
        is_wanted = set(ctimes_ns).__contains__

        # Only the segments without any wanted file count against the limit.
        misses_left = SEGMENTS_MIN + ENTRIES_PER_WANTED_MAX * len(ctimes_ns) // SEGMENT_ENTRIES_MEAN
        for state, index in _segments_among(states, ctimes_ns):
            place, root = (state, index), state.record.root
            files = packed_among(state.listing.segment(index).values())
            found = [file for file in files if is_wanted(file.ctime_ns)]
            for file in found:
                self._places.setdefault(hash(nameless_key(root, file)), place)

            misses_left -= not found
            if not misses_left:
                return

    def matches(self, entries: Iterable[Entry]) -> Iterator[tuple[CopyState, Matches]]:
        """Find these files in the other states."""
        by_place: dict[tuple[CopyState, int], list[Entry]] = defaultdict(list)
        for entry in entries if self._places else ():
            key = nameless_key(self._root, entry)
            if key is not None and hash(key) in self._places:
                by_place[self._places[hash(key)]].append(entry)

        for (state, index), wanted in by_place.items():
            files = packed_among(state.listing.segment(index).values())
            theirs = {nameless_key(state.record.root, file): file for file in files}
            keys = ((ours, nameless_key(self._root, ours)) for ours in wanted)
            yield (
                state,
                Matches(index, [(ours, theirs[key]) for ours, key in keys if key in theirs]),
            )


def _segments_among(
    states: Sequence[CopyState], ctimes_ns: Sequence[int]
) -> Iterator[tuple[CopyState, int]]:
    """The written segments whose range includes one of these sorted ctimes."""
    for state in states:
        for index, (first_ns, last_ns) in enumerate(state.record.ctime_ranges):
            place = bisect_left(ctimes_ns, first_ns)
            is_in_range = place < len(ctimes_ns) and ctimes_ns[place] <= last_ns
            if is_in_range and index in state.record.checksums:
                yield state, index
