"""What is stored about a copy, and random access to the entries of its snapshot."""

from __future__ import annotations

import os
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterable, Iterator
from enum import IntEnum
from functools import cached_property, lru_cache
from itertools import chain, groupby

from blake3 import blake3
from msgspec import Struct, field, structs
from msgspec import field as stored_as

from swarmcache.directories.logic.indexes import span_of
from swarmcache.directories.logic.layout import LMDB_LOCK, is_library_lock
from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.logic.recency import PassedCheck
from swarmcache.directories.logic.site import SiteLinks, SiteSegment
from swarmcache.engine.layout.object_files import INODES_PER_COPY
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind, decode_segment, packed_among
from swarmcache.errors import BadMessage
from swarmcache.system.logic.copy_modes import Account
from swarmcache.values.globs import Globs
from swarmcache.values.ids import NO_DIGEST, NO_VERSION, Digest, DirectoryId, VersionId
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within, with_ancestors

DECODED_SEGMENTS_MAX = 16
UNHASHED = Digest(b"?")  # stands for the digest of a pack that was never assembled whole
_COMPILED_GLOBS_MAX = 256  # one set for each copy that is being built or checked


@lru_cache(_COMPILED_GLOBS_MAX)
def _compiled(globs: tuple[bytes, ...]) -> Globs:
    return Globs(globs)


def is_lock_file(entry: Entry) -> bool:
    """Whether an entry is a library's lock, which must be writable in the copy."""
    return entry.kind is Kind.FILE and is_library_lock(entry.name, is_empty=not entry.size_bytes)


def extraction_path(archive: bytes) -> bytes:
    """Stands for all extractions with this ``Record.archive``, whose roots are random."""
    return EXTRACTIONS_ROOT + b"/" + archive


class Scope(IntEnum):
    """What a copy owns below its root."""

    DIRECTORY = 0  # everything
    SELECTION = 1  # only its entries
    EXTRACTION = 2  # everything; the user wrote it, and there is no snapshot


class LargeFile(Struct, array_like=True, frozen=True, gc=False):
    """A file that is stored as a replica. ``copy``: the path of the user's link, on any disk."""

    version_id: VersionId
    copy: bytes
    size_bytes: int


class PostponedRemoval(Struct):
    """What goes once no job uses a copy any more; see ``store/eviction/remover.py``."""

    requested_s: float = 0.0
    parts: set[bytes] = set()  # names; ``b""`` is the whole copy
    replicas: set[VersionId] = set()  # the version ids of large files


class Record(Struct, omit_defaults=True):
    """The persistent state of a copy. Times are seconds since the epoch."""

    user: User
    root: bytes
    scope: Scope
    selection: bytes = b""  # identifies the list of files, if the scope is SELECTION
    source: bytes = b""  # of an extraction: the real path of the file that it was made from
    archive: bytes = b""  # of an extraction: the client's name for that version of the file
    source_changed_ns: int = 0  # of an extraction: ``FileVersion.changed_ns`` of that version
    outdated: bool = False  # of an extraction: a later version of its source has been seen
    superseded: bool = False  # of an extraction: a job has changed it
    passes_pins_on: bool = False  # of an extraction: to the next one of its source
    evicted: bool = False  # it is a directory of the trash; see ``directories/trash.py``
    # Its root holds nothing from before its creation that it does not list, so all of it may go.
    disposable: bool = False
    created_s: float = 0.0
    used_s: float = 0.0  # 0 until the first commit
    verified_s: float = 0.0  # by the scrubber
    pinned_by: list[int] = []
    postponed: PostponedRemoval | None = None
    complete: bool = False
    staged: bool = False  # a prefetch has written all of it but the large files and the links

    key: bytes = b""  # ``DirectorySource.key``
    home: str = ""  # the only machine or user that sees the source; empty if it is shared
    identity: str | None = None  # these two as in ``DirectorySource``
    volume: str = ""
    digest: Digest = NO_DIGEST  # of the snapshot
    scanned_s: float = 0.0  # when the scan began
    files: int = 0
    size_bytes: int = 0
    originals: list[tuple[bytes, str]] = []  # the names that link to the source, with the reasons
    writable: list[bytes] = []  # the globs of ``--writable``
    lock_files: set[bytes] = set()  # the names of the entries for which ``is_lock_file`` holds
    groups: tuple[int, ...] = ()  # of the user, at the last build
    needed_groups: tuple[int, ...] = ()  # those of them that a file may have
    is_self_contained: bool = False  # it has no links into other copies, and gets no layer
    has_users_files: bool = False  # root's daemon has had to give files to the user
    snapshot_id: VersionId = NO_VERSION  # the replica from which peers get the snapshot
    permit_id: VersionId = NO_VERSION  # the same for the permit of its last build

    # By segment: its first name, its place in the snapshot, and the version id of its pack.
    firsts: list[bytes] = []
    extents: list[tuple[int, int]] = []
    packs: list[VersionId] = []
    # Also by segment: the place of its digests behind the snapshot, and ``Segment.ctime_range_ns``.
    digest_extents: list[tuple[int, int]] = []
    ctime_ranges: list[tuple[int, int]] = []
    # The second version ids of packs; see ``DirectorySource.pack_alias``.
    second_ids: dict[int, VersionId] = stored_as(default_factory=dict, name="aliases")
    # The sizes of the packs that can be assembled from the copy, see ``packs``.
    pack_sizes: dict[int, int] = {}
    # The checksum of each segment that is completely written; see ``file_digests.py``.
    checksums: dict[int, Digest] = {}
    # When the files of each segment were last known to have that checksum, as a ctime.
    written_ns: dict[int, int] = {}
    # The names that other requests have replaced or removed since its last build, each
    # with the latest ctime that this can have given it. ``b""`` is the whole copy.
    replaced: dict[bytes, int] = {}
    replaced_more: bool = False  # a crash may have lost some of those names
    # The digest of each written pack, or ``UNHASHED``. Without one, the checksum is the digest. It
    # is empty for a pack that an earlier release has assembled unverified, which is not served.
    pack_digests: dict[int, Digest] = {}
    # By segment: of a site copy, the files that others link to; of a user's copy, those links.
    site_segments: dict[int, SiteSegment] = stored_as(default_factory=dict, name="lots")
    site_links: dict[int, list[SiteLinks]] = stored_as(default_factory=dict, name="loans")
    unlinked_files: int = 0  # the large files of a staged copy that are not in ``large_files``
    large_files: dict[bytes, LargeFile] = stored_as(default_factory=dict, name="members")  # by name
    # By name: the further hard links of large files.
    extra_links: dict[bytes, VersionId] = stored_as(default_factory=dict, name="twins")
    # The version ids of replicas that requests for single files have put into the copy, or that a
    # prefetch has brought for it.
    extra_replicas: list[VersionId] = stored_as(default_factory=list, name="guests")
    leftovers: list[bytes] = []  # sorted names of earlier snapshots that are not yet removed
    # By directory name; see ``CopyCheck.directory_hashes``.
    directory_hashes: dict[bytes, int] = stored_as(default_factory=dict, name="stamps")
    # Likewise, and for leftovers too: ``birth_of`` each, or 0 until a build has recorded that.
    births: dict[bytes, int] = {}
    # Of an extraction, by directory: a 32-bit checksum of the name and status of each entry.
    status_checksums: dict[bytes, bytes] = stored_as(default_factory=dict, name="marks")

    stored_bytes: int = 0  # without the large files
    inodes: int = 0
    large_bytes: int = stored_as(default=0, name="member_bytes")
    planned: tuple[int, int] | None = None  # ``stored_bytes`` and ``inodes`` once all is written
    added_bytes: int = 0  # by jobs, as last counted
    added_inodes: int = 0

    @property
    def directory_id(self) -> DirectoryId:
        return directory_id(self.user, self.root, self.selection)

    @property
    def claim_key(self) -> bytes:
        """What a job claims when it gets the copy. Lists with one root are told apart."""
        return self.root + b"\0" + self.selection if self.selection else self.root

    @property
    def whole_claim_keys(self) -> tuple[bytes, bytes]:
        """``claim_key``, and a key that tells that a job has got the copy, not just its files."""
        return self.claim_key, self.claim_key + b"\0/"

    def requested_path(self, name: bytes = b"") -> bytes:
        """The path under which requests for an entry of the copy are known to ``Handouts``."""
        return extraction_path(self.archive) if self.archive else self.path_of(name)

    @property
    def added(self) -> Size:
        return Size(self.added_bytes, self.added_inodes)

    @property
    def reader(self) -> Account:
        return Account(self.user.uid, self.groups)

    @property
    def snapshot_name(self) -> str:
        return f"{self.directory_id.hex()}.{self.digest.hex()}"

    @property
    def pack_ids(self) -> list[VersionId]:
        """The version ids of all packs, with their second ids."""
        return [*self.packs, *self.second_ids.values()]

    @property
    def is_finished(self) -> bool:
        """Whether its last build has written all that it was meant to."""
        return self.complete or self.staged

    @property
    def ctime_span(self) -> tuple[int, int] | None:
        """A range with the ctimes of all its small files' originals; None if it has none."""
        if self.firsts and not (self.ctime_ranges and self.digest_extents):  # of an earlier release
            return -(2**63), 2**63
        segments = zip(self.ctime_ranges, self.digest_extents, strict=True)
        return span_of(ctimes_ns for ctimes_ns, (_, digests_bytes) in segments if digests_bytes)

    @property
    def all_site_links(self) -> list[SiteLinks]:
        """What it shares with site copies, or as one with others."""
        of_site = [linked for site_links in list(self.site_links.values()) for linked in site_links]
        return [*map(SiteLinks.whole, list(self.site_segments.values())), *of_site]

    def has_lost_group(self, groups: tuple[int, ...]) -> bool:
        """Whether the user, who now has these groups if they are known, may be unable to read."""
        return bool(groups) and not set(self.needed_groups) <= set(groups)

    def ids_of_pack(self, index: int) -> list[VersionId]:
        second_id = self.second_ids.get(index)
        return [self.packs[index], second_id] if second_id else [self.packs[index]]

    def pack_digest(self, index: int) -> Digest | None:
        """The digest of a pack that has been unpacked; empty if it is not served."""
        checksum = self.checksums.get(index)
        return self.pack_digests.get(index, checksum) if checksum else None

    def without_written_files(self) -> Record:
        """A copy of the record that does not say that any file is written.

        It stays true after a crash, whichever files have reached the disk.
        """
        record = structs.replace(self, checksums={}, directory_hashes={})
        record.complete = record.staged = False
        record.stored_bytes, record.inodes = self.planned or (self.stored_bytes, self.inodes)
        return record

    def path_of(self, name: bytes) -> bytes:
        """The path of an entry below the user's directory; ``b""`` names the root."""
        return self.root + b"/" + name if name else self.root

    def name_of(self, path: bytes) -> bytes | None:
        """The inverse of ``path_of``; None for a path outside the root."""
        return path[len(self.root) + 1 :] if is_within(path, self.root) else None

    def replaced_ns(self, name: bytes) -> int:
        """When another request last replaced or removed an entry, or a directory above; or 0."""
        return max(self.replaced.get(each, 0) for each in [*with_ancestors(name), b""])

    def is_writable(self, name: bytes) -> bool:
        """Whether a file is a private copy: a lock file, or a match of ``--writable``."""
        if name.rpartition(b"/")[2] == LMDB_LOCK or name in self.lock_files:
            return True
        if not self.writable:
            return False
        return _compiled(tuple(self.writable)).match_name(name)

    def is_plain(self, entry: Entry) -> bool:
        """Whether it is a read-only small file that is no replica."""
        return entry.packed and not (self.is_writable(entry.name) or entry.name in self.large_files)

    def plain_among(self, entries: Iterable[Entry]) -> list[Entry]:
        """The entries for which ``is_plain`` holds, quickly."""
        packed = packed_among(entries)
        names = [entry.name for entry in packed]
        apart = self.writable_among(names).union(filter(self.large_files.__contains__, names))
        return [entry for entry in packed if entry.name not in apart] if apart else packed

    def writable_among(self, names: list[bytes]) -> set[bytes]:
        """``is_writable`` for many names, which is quick if none is."""
        if not self.writable and LMDB_LOCK not in b"/".join(names):
            return self.lock_files.intersection(names)
        return set(filter(self.is_writable, names))


class Listing:
    """The entries of a snapshot, decoded one segment at a time. Thread-safe.

    ``lost`` becomes true when a segment cannot be read; such a segment has no entries.
    """

    def __init__(
        self,
        firsts: list[bytes],
        read: Callable[[int], bytes],
        read_digests: Callable[[int], bytes] = lambda _: b"",
    ) -> None:
        """``read`` returns the compressed segment with an index, or nothing.

        ``read_digests`` likewise returns the digests of its small files, unverified.
        """
        self.firsts = firsts
        self.read = read
        self.read_digests = read_digests
        self.lost = False

    @classmethod
    def stored(cls, record: Record, read: Callable[[int, int], bytes]) -> Listing:
        """The listing of a record. ``read`` returns a range of its file, by offset and size."""
        extents, digest_extents = record.extents, record.digest_extents

        def read_digests(index: int) -> bytes:
            return read(*digest_extents[index]) if digest_extents else b""

        return cls(record.firsts, lambda index: read(*extents[index]), read_digests)

    def segment(self, index: int) -> dict[bytes, Entry]:
        """The entries by name, in order. The result is shared and must not be changed."""
        return _decoded(self, index)

    def index_of(self, name: bytes) -> int:
        """The segment that would contain a name; -1 if it sorts before all."""
        return bisect_right(self.firsts, name) - 1

    def get(self, name: bytes) -> Entry | None:
        index = self.index_of(name)
        return self.segment(index).get(name) if index >= 0 else None

    def get_all(self, names: list[bytes], indexes: Container[int] | None = None) -> Iterator[Entry]:
        """The entries that exist of these sorted names, in any segment or in these."""
        for index, segment_names in groupby(names, self.index_of):
            if index >= 0 and (indexes is None or index in indexes):
                yield from filter(None, map(self.segment(index).get, segment_names))

    def absent_among(self, names: list[bytes]) -> list[bytes]:
        """Those of these sorted names that have no entry."""
        absent = []
        while names:
            index = self.index_of(names[0])
            is_last = index + 1 == len(self.firsts)
            end = len(names) if is_last else bisect_left(names, self.firsts[index + 1])
            entries = self.segment(index) if index >= 0 else {}
            absent += [name for name in names[:end] if name not in entries]
            names = names[end:]
        return absent

    def indexes_below(self, directory: bytes) -> range:
        """The segments that may contain a directory or anything below it."""
        end = bisect_left(self.firsts, directory + b"0") if directory else len(self.firsts)
        return range(max(0, self.index_of(directory)), end)  # "0" follows "/"

    def __iter__(self) -> Iterator[Entry]:
        segments = map(self.segment, range(len(self.firsts)))
        return chain.from_iterable(segment.values() for segment in segments)


@lru_cache(maxsize=DECODED_SEGMENTS_MAX)
def _decoded(listing: Listing, index: int) -> dict[bytes, Entry]:
    try:
        return {entry.name: entry for entry in decode_segment(listing.read(index))}
    except BadMessage:
        listing.lost = True
        return {}


class FullCheck(Struct, frozen=True):
    """What a passed full check has found; see ``directories/checks.py``.

    It holds while the copy has this record and these directory hashes. It is never stored, so the
    first check after a crash examines every file.
    """

    record: Record
    directory_hashes: dict[bytes, int] | None  # None if a directory had only just changed
    changeable: list[int]  # the indexes of the segments that the user can change
    unlisted: list[bytes]  # see ``NameCount.unlisted``


class CachedDirectory(Struct, eq=False, dict=True, weakref=True):
    """A record and its state in memory. Changed under the lock of its ``Registry``."""

    record: Record
    listing: Listing
    busy: bool = False  # it is being built or removed
    synced: bool = True  # the files of the copy have reached the disk
    saved: bool = True  # the record on the disk is current
    saved_as_replaced: bool = False  # the record on the disk has ``replaced_more``
    generation: int = 0  # counts the changes to its files
    aborted_s: float = 0.0
    overwritten_ns: int = 0  # when the build of an overlapping copy may last have replaced a file
    # Earlier snapshots, whose files the copy may still have because no build has finished since.
    superseded: list[tuple[Record, Listing]] = field(default_factory=list)
    damaged: set[bytes] = field(default_factory=set)  # the paths found corrupt during its build
    kept: set[VersionId] = field(default_factory=set)  # the replicas that it holds
    # The large files that a prefetch has yet to bring to a site copy, by real path.
    awaited: dict[bytes, Entry] = field(default_factory=dict)
    held_files: dict[VersionId, bytes] = field(default_factory=dict)  # the paths of small files
    checking: threading.Lock = field(default_factory=threading.Lock)  # held during I/O
    last_check: PassedCheck | None = None  # unless its files have changed since
    last_full_check: FullCheck | None = None  # unless it is in doubt

    @cached_property
    def directory_id(self) -> DirectoryId:
        return self.record.directory_id

    @property
    def ready(self) -> bool:
        """Whether the copy can be handed out."""
        return self.record.complete and not self.busy

    def cancel_removal(self) -> None:
        if self.record.postponed is not None:
            self.record.postponed = None
            self.saved = False

    def entry_at(self, path: bytes) -> Entry | None:
        name = self.record.name_of(path)
        return self.listing.get(name) if name else None

    def shows(self, path: bytes) -> bool:
        """Whether a job that was given the copy was given this path with it."""
        whole = self.record.scope is Scope.DIRECTORY
        return is_within(path, self.record.root) if whole else self.owns(path)

    def stores(self, path: bytes) -> bool:
        """Whether a file may be the copy's own instead of a replica, and so goes with the copy."""
        entry = self.entry_at(path)
        return entry is not None and (not entry.large or self.record.is_writable(entry.name))

    def owns(self, path: bytes) -> bool:
        """Whether swarmcache has put, or is about to put, something at a path for this copy."""
        record = self.record
        name = record.name_of(path)
        if not name or record.scope is Scope.EXTRACTION:
            return name is not None
        leftovers = record.leftovers
        index = bisect_left(leftovers, name)
        return leftovers[index : index + 1] == [name] or self.listing.get(name) is not None


def copies_for(inodes: int) -> int:
    """The number of single copies that count as much as these inodes."""
    return -(-inodes // INODES_PER_COPY)


@lru_cache(maxsize=1 << 14)  # each search for victims asks for all, several times
def directory_id(user: User, root: bytes, selection: bytes = b"") -> DirectoryId:
    """The id of a user's copy of a directory, or of a selection from it."""
    parts = (b"unit", b"%d" % user.uid, os.fsencode(user.name), root, selection)
    return DirectoryId(blake3(b"\0".join(parts)).digest())
