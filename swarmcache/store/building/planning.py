"""Compares a new snapshot with the disk, changing nothing, and writes down what a build must do.

Example: a request has cached ``a``, ``b``, ``c`` and the large file ``model``. Then ``b`` and
``model`` change, ``c`` is deleted, and a second request scans. Its plan keeps ``a``, takes ``b``
from a pack, has the client get ``model``, and lists ``c`` for removal. It also adds up the room for
that.

The plan goes through the snapshot by segments, each of which ends in one of three ways:

- Unchanged: the old record has written the same pack, and its files are intact. The new record gets
  its checksum, so the build skips it.
- Partly there: some files are on the disk, from the old snapshot or from an overlapping copy
  (``copy_states.py``). It is in ``Plan.unfinished``, and the build writes only the others.
- New: the build writes all its small files.
"""

from __future__ import annotations

import os
import stat
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate

from msgspec import structs

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.directories.logic.plan import (
    Clearing,
    Found,
    Route,
    clearing_for,
    is_version,
    route_of,
)
from swarmcache.directories.logic.provenance import is_stored_time
from swarmcache.directories.logic.recency import Winner
from swarmcache.directories.logic.revision import DATA_PER_DIGEST_BYTE
from swarmcache.engine.wire.layers import ENVIRONMENT_MARKERS, LAYER_NAME
from swarmcache.engine.wire.snapshot import (
    MAGIC,
    DirectorySource,
    Entry,
    Kind,
    Segment,
    Snapshot,
    packed_among,
    state_of,
)
from swarmcache.errors import CacheDirUnusable, LocalError
from swarmcache.store.building.admission import may_be_given
from swarmcache.store.building.copy_states import (
    KeptFiles,
    Unfinished,
    overlapping_copies,
    states_of,
)
from swarmcache.store.building.site_files import SiteFile, SiteFiles
from swarmcache.store.directories.checks import CopyCheck, Examined, missing_large_files
from swarmcache.store.directories.file_digests import FILE_DIGEST_BYTES
from swarmcache.store.directories.mounted import CacheMounts
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.surplus import winner_at
from swarmcache.store.files.user_files import UserFiles, is_writable
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.charges import entry_bytes
from swarmcache.store.records.owners import ScanPrecedence, outdated
from swarmcache.store.records.record import (
    CachedDirectory,
    LargeFile,
    Listing,
    Record,
    Scope,
    is_lock_file,
)
from swarmcache.system.logic.copy_modes import NO_ID
from swarmcache.values.blocks import in_blocks
from swarmcache.values.ids import NO_DIGEST, Digest, VersionId
from swarmcache.values.paths import parent_of


class Plan:
    """The work of one build. The constructor computes it, and fills in the new ``record``.

    ``listing`` has the entries of the new ``snapshot``, and ``cached`` still has the old record.
    ``site``: the site copies whose files may be linked. ``fresh`` becomes true if no job can have
    been given any name in the copy.

    Raises OSError, LocalError, and SourceChanged if another request has cached a later state.
    """

    def __init__(
        self,
        disk: Registry,
        disks: Sequence[Registry],
        cached: CachedDirectory,
        record: Record,
        source: DirectorySource,
        snapshot: Snapshot,
        listing: Listing,
        precedence: ScanPrecedence,
        files: UserFiles,
        site: SiteFiles | None = None,
    ) -> None:
        # The entries that the client gets singly, by name.
        self.fetched: dict[bytes, Entry] = {}
        # The entries that have something else in their way, and how that is cleared.
        self.cleared: list[tuple[Entry, Clearing]] = []
        # The names of the links and directories that the commit creates, by segment.
        self.links: dict[int, list[bytes]] = {}
        # By real path: the bytes that a download needs, and the bytes of its former version.
        self.downloads: dict[bytes, tuple[int, int]] = {}
        # The version ids of existing replicas that the client will get.
        self.present: list[VersionId] = []
        # The real paths of the downloads of which no job was given any version; see
        # ``admission.py``.
        self.build_only: set[bytes] = set()
        # The downloads that have begun already, with the bytes that they have reserved.
        self.resumed: dict[VersionId, int] = {}
        # By segment: what is not on the disk yet, not even in a site copy.
        self.missing_bytes: Counter[int] = Counter()
        self.missing_inodes: Counter[int] = Counter()
        # The size of the small files that the build replaces or removes, but that stay on the disk
        # under another name, as in a job's view.
        self.staying_size = NOTHING
        # By small file: the hard links that are replaced together with it, which frees its room.
        self.further_names: dict[bytes, list[Entry]] = {}
        # The segments that stay as they are, each with its index in the old record.
        self.unchanged: dict[int, int] = {}
        # The segments that have changed, but of which some files are on the disk already.
        self.unfinished: dict[int, Unfinished] = {}
        self.possible_links: list[Entry] = []  # for ``note_links``; empty if it is ``fresh``

        self._disk, self._disks, self._cached = disk, disks, cached
        self._old, self._record, self._listing = cached.record, record, listing
        self._precedence, self._files, self._sparse = precedence, files, snapshot.sparse
        self._site = site
        self._block_bytes = disk.charges.block_bytes
        self._check = CopyCheck(disk, record, listing, files)
        self._mounts = CacheMounts(disk)
        old = self._old
        self._old_check = CopyCheck(disk, old, cached.listing, files)
        states = states_of(disk, overlapping_copies(disk, source))
        self._kept = KeptFiles(states, source, record, self._check, files)

        if old.digest != record.digest and record.scanned_s < old.scanned_s <= time.time():
            raise outdated(record.root)

        self._exists = files.status(record.root) is not None
        above = (copy.record for copy in disk.covering(record.user, record.root))
        self.fresh = not self._exists and not any(
            outer.created_s and outer.scope is Scope.DIRECTORY for outer in above
        )
        if self.fresh:
            precedence.ignore_earlier_requests()

        self._missing_large = missing_large_files(disks, old.user, list(old.large_files.values()))
        self._count_overhead(snapshot)
        self._lost_names: list[bytes] = []  # of the old snapshot
        self._plan_segments(snapshot.segments)
        self._complete_record(snapshot)

    def _complete_record(self, snapshot: Snapshot) -> None:
        record, site = self._record, self._site
        record.disposable |= record.scope is Scope.DIRECTORY and not self._exists
        if not self._exists or b"" not in record.births:
            record.births[b""] = 0

        owners = (self._files.modes.owner_for(rights, record.reader) for rights in snapshot.rights)
        record.has_users_files |= any(owner != NO_ID for owner in owners)
        record.permit_id = self._old.permit_id if site is None else site.permit_id
        record.is_self_contained = not (
            snapshot.has_absolute_links
            or any(map(self._listing.get, ENVIRONMENT_MARKERS))
            or self._files.status(record.path_of(LAYER_NAME))
        )
        record.leftovers = self._leftovers()
        record.planned = (record.stored_bytes, record.inodes)

    def _count_overhead(self, snapshot: Snapshot) -> None:
        """Count the snapshot with the digests, the record and the directories down to the root."""
        record = self._record
        digests_bytes = sum(size_bytes for _, size_bytes in record.digest_extents)
        file_bytes = self._blocks(len(snapshot.data) + digests_bytes)
        record.stored_bytes = file_bytes + 2 * self._block_bytes
        record.inodes = 2 + record.root.count(b"/")

    def _plan_segments(self, segments: Sequence[Segment]) -> None:
        """Plan each segment, and find the names of the old snapshot that the new one lacks."""
        record, old = self._record, self._old
        written = {old.packs[index]: index for index in list(old.checksums)}
        same, compared = {segment.data for segment in segments}, 0
        for index, segment in enumerate(segments):
            if segment.pack_bytes:
                record.pack_sizes[index] = segment.pack_bytes
            former = written.get(record.packs[index])
            self._plan_segment(index, segment, former)

            # Now, while the old and the new segments with these names are decoded.
            end = bisect_left(old.firsts, segment.first_name)
            self._note_lost_names(range(compared, end), same)
            compared = end
        self._note_lost_names(range(compared, len(old.firsts)), same)

    def _note_lost_names(self, indexes: range, same: set[bytes]) -> None:
        """Add the names in these old segments that the new snapshot lacks to ``_lost_names``.

        ``same``: the encoded segments of the new snapshot. An old one among them has lost nothing.
        """
        old = self._cached.listing
        for index in indexes:
            if old.read(index) not in same:
                self._lost_names += self._listing.absent_among(list(old.segment(index)))

    def _plan_segment(self, index: int, segment: Segment, former: int | None) -> None:
        """Plan a segment's entries. It gets a checksum in the record if its pack is not needed.

        ``former``: the segment of the old record with the same pack, if that was written.
        """
        record, old = self._record, self._old
        checksum = None if former is None else old.checksums.get(former)
        examined = self._examine(index, former)
        if not self.fresh:
            self.possible_links += [it for it, _ in examined if it.target or it.source]
        unpacked: list[Examined] = []
        for entry, status in examined:
            plain = entry.packed and (status is None or _is_plain(status))  # a shortcut
            if plain or self._plan_entry(index, entry, status) is Route.PACK:
                unpacked.append((entry, status))
            if checksum is not None and entry.packed and not self._is_stored_as_before(entry):
                checksum = None  # a file has become writable or a replica, or the reverse

        # The segment stays as it is if all files from its pack are intact.
        if former is not None and checksum is not None:
            self._take_over(index, former, checksum, unpacked)
        elif not segment.pack_files:
            record.checksums[index] = NO_DIGEST
        if index in record.checksums:
            self._count(index, examined, written=set())
            return

        # Files will be unpacked, so no other request may have cached a later state of them.
        for entry, status in unpacked:
            shared = entry.source or self._precedence.contested
            if shared and not (
                self._files.is_copy(status, entry) or self._stays_writable(entry, status)
            ):
                self._require(entry, status)

        of_site = self.site_files(segment)
        written: set[bytes] = set()
        if self._exists:
            self._plan_kept_files(index, former, examined, of_site)
            written = {entry.name for entry, _ in unpacked} - self._kept.digests.keys()
        self._count(index, examined, written)
        self._plan_site_links(index, of_site)

    def _take_over(self, index: int, former: int, checksum: Digest, files: list[Examined]) -> None:
        """Give a segment the checksum of the old segment ``former``, if these files are intact.

        What that segment shares with site copies, or as one with users, carries over too.
        """
        record, old = self._record, self._old
        record.checksums[index] = checksum
        record.written_ns[index] = self._old_check.written_ns(former)
        if former in old.pack_digests:
            record.pack_digests[index] = old.pack_digests[former]
        if not all(self._check.is_intact(index, *file) for file in files):
            del record.checksums[index]
            return

        self.unchanged[index] = former
        if former in old.site_segments:
            record.site_segments[index] = old.site_segments[former]
        if former in old.site_links:
            record.site_links[index] = old.site_links[former]

    def _plan_kept_files(
        self, index: int, former: int | None, examined: list[Examined], of_site: list[SiteFile]
    ) -> None:
        """Note the small files of a segment that need not be written."""
        kept, entries = self._kept, self._listing.segment(index).values()
        if former is not None:  # ``_examine`` expected no change, so it has not asked ``kept``
            _, examined = kept.examine(index, entries)

        for entry, status in examined:
            if self.is_replica(entry) or self._stays_writable(entry, status):
                kept.keep_unwritten(entry)
            else:
                kept.keep_if_intact(entry, status)

        if self._site is not None:
            also_kept = [file for file in of_site if file.ours.name in kept.digests]
            for file in self._site.unlinked_among(also_kept, self._files):
                del kept.digests[file.ours.name]
        if kept.digests:
            files = packed_among(entries)
            self.unfinished[index] = Unfinished.of(
                files, kept.digests, kept.examined_ns, kept.from_parts
            )

    def forget_evicted_files(self) -> None:
        """Plan to write all files again if an overlapping copy that supplied some is gone.

        The eviction for this very build may have removed that copy, with its files. Call this once
        the new record lists the files, since no later removal of another copy takes them.
        """
        others = map(self._disk.get, self._kept.used - {self._record.directory_id})
        if not all(other is not None and other.record.checksums for other in others):
            self.unfinished.clear()

    def _plan_site_links(self, index: int, of_site: list[SiteFile]) -> None:
        """Plan hard links to these files of site copies, which then need no room."""
        record = self._record
        if self._site is None or not of_site:
            return
        record.site_links[index] = self._site.site_links_for(of_site)

        entries = [file.ours for file in of_site]
        if self._exists:
            statuses = zip(entries, self._files.statuses(record.root, entries), strict=True)
            entries = [entry for entry, status in statuses if status is None]
        absent_bytes = sum(self._blocks(entry.size_bytes) for entry in entries)
        self.missing_bytes[index] = max(0, self.missing_bytes[index] - absent_bytes)
        self.missing_inodes[index] = max(0, self.missing_inodes[index] - len(entries))

    def site_files(self, segment: Segment) -> list[SiteFile]:
        """The files of site copies that the copy gets links to, for a segment."""
        found = [] if self._site is None else self._site.files_of(segment)
        writable = self._record.writable_among([file.ours.name for file in found])
        return [
            file
            for file in found
            if file.ours.name not in writable and not self.is_replica(file.ours)
            if self._check.attributes.of(file.ours).owner == NO_ID
        ]

    def _examine(self, index: int, former: int | None) -> list[Examined]:
        """The entries of a segment that need a decision, each with its status on the disk.

        Most small files need none: either the whole copy is new, or they are on the disk as a pack
        has left them. Those are left out, and their size is added to the record here.
        """
        record, old, entries = self._record, self._old, self._listing.segment(index).values()
        all_new = not (self._exists or old.checksums or self._precedence.contested)
        locks = {entry.name for entry in entries if not entry.size_bytes and is_lock_file(entry)}
        record.lock_files |= locks
        has_same_rules = old.writable == record.writable and locks <= old.lock_files
        has_same_rules &= not old.has_lost_group(record.groups)
        rest: list[Examined]
        if all_new:
            usual = [entry for entry in packed_among(entries) if not entry.source]
            mixed = entries if len(usual) < len(entries) else ()
            rest = [(entry, None) for entry in mixed if entry.source or not entry.packed]
        elif former is not None and has_same_rules:
            usual, rest = self._old_check.sift(former, entries)
        elif self._exists and former is None:
            usual, rest = self._kept.examine(index, entries)
        elif self._exists:
            return list(zip(entries, self._files.statuses(record.root, entries), strict=True))
        else:
            return [(entry, None) for entry in entries]
        block_bytes = self._block_bytes  # ``_blocks``, without a call for each file
        size_bytes = block_bytes * sum([-(-entry.size_bytes // block_bytes) for entry in usual])
        record.stored_bytes += size_bytes
        record.inodes += len(usual)
        if all_new:
            self.missing_bytes[index] += size_bytes
            self.missing_inodes[index] += len(usual)
        return rest

    def _plan_entry(self, index: int, entry: Entry, status: os.stat_result | None) -> Route:
        """Note the download, link or clearing that an entry needs; return how it arrives."""
        record = self._record
        found = self._found(entry, status)
        route = route_of(entry, found)
        if entry.kind is Kind.DIRECTORY:
            record.directory_hashes[entry.name] = 0
            if found is not Found.DIRECTORY or entry.name not in record.births:
                record.births[entry.name] = 0
        if entry.kind is Kind.ORIGINAL:
            self._spare_mounts(entry, status)
        if self._stays_writable(entry, status):
            return route
        if route is Route.REPLICA:
            self.links.setdefault(index, []).append(entry.name)
            large = self._reusable_large_file(entry)
            if large is not None:
                record.large_files[entry.name] = large
                if found is not Found.DIRECTORY:
                    return route
            else:
                self.fetched[entry.name] = entry
                self._plan_download(entry)
        elif entry.kind is Kind.HARD_LINK:  # its target may be replaced
            self.links.setdefault(index, []).append(entry.name)
        elif route is Route.SNAPSHOT and not self._check.is_intact(index, entry, status):
            self._require(entry, status)
            self.links.setdefault(index, []).append(entry.name)
        if (clearing := clearing_for(entry, found)) is not Clearing.NONE:
            self._require(entry, status)
            self.cleared.append((entry, clearing))
        return route

    def _spare_mounts(self, entry: Entry, status: os.stat_result | None) -> None:
        """Refuse to replace mounted files by a link to the original, which the mount hides."""
        if status is None or stat.S_ISLNK(status.st_mode):
            return
        source = entry.real_path(self._record.root)
        copy = self._disk.copy_path(self._record) + b"/" + entry.name
        if self._mounts.hide_source(copy, source):
            raise CacheDirUnusable(
                f"a job has mounted the copy of {os.fsdecode(source)!r}, which this request would"
                f" replace by a link ({os.fsdecode(entry.target)})"
            )

    def _found(self, entry: Entry, status: os.stat_result | None) -> Found:
        """Classify what is at an entry's path on the disk now."""
        if status is None:
            return Found.NOTHING
        if stat.S_ISDIR(status.st_mode):
            return Found.DIRECTORY

        editor, path = self._disk.editor, self._record.path_of(entry.name)
        if editor.is_work_file(self._files, path, status):
            return Found.WRITABLE
        if version_id := editor.replica_at(path, status):
            return Found.REPLICA if self._stays_a_replica(entry, version_id) else Found.OTHER
        declared = is_writable(status) and self._record.is_writable(entry.name)
        return Found.WRITABLE if declared else Found.OTHER

    def _stays_a_replica(self, entry: Entry, version_id: VersionId) -> bool:
        """Whether a file that was got singly is requested singly again.

        An outdated small one is not, or the server would send it twice: once more for its pack.
        But a pin or a hold passes only to a replica.
        """
        disk = self._disk
        if not entry.packed or is_replica_for(disk, version_id, entry):
            return True
        return disk.is_held_singly(version_id) or bool(disk.replicas.index.pinned_by(version_id))

    def _require(self, entry: Entry, status: os.stat_result | None) -> None:
        """Raise SourceChanged if another request may have cached a later state of an entry.

        The build would find that out too, but only when it comes to the entry.
        """
        path = self._record.path_of(entry.name)
        if winner_at(self._disk, self._precedence, path, status) is not Winner.THIS:
            raise outdated(path)

    def _is_unchanged(self, entry: Entry) -> bool:
        """Whether the copy's previous snapshot has the entry in the same state."""
        former = self._cached.listing.get(entry.name) if self._old.key == self._record.key else None
        return former is not None and state_of(former) == state_of(entry)

    def _reusable_large_file(self, entry: Entry) -> LargeFile | None:
        """The replica that the copy has for an entry, unless it has to be requested again."""
        large = self._old.large_files.get(entry.name)
        if large is None or large in self._missing_large or self._record.is_writable(entry.name):
            return None
        if self._cached.listing.get(entry.name) != entry:
            return None  # the request corrects its attributes
        if self._old.has_lost_group(self._record.groups):
            return None
        return large if self._is_unchanged(entry) else None

    def _stays_writable(self, entry: Entry, status: os.stat_result | None) -> bool:
        """Whether it is a writable file with an unchanged source, so that a job's edits stay."""
        return (
            is_writable(status)
            and entry.kind is Kind.FILE
            and all(record.is_writable(entry.name) for record in (self._record, self._old))
            and self._is_unchanged(entry)
        )

    def _is_stored_as_before(self, entry: Entry) -> bool:
        """Whether the old and the new record agree on a file being writable or a replica."""
        old, record, name = self._old, self._record, entry.name
        same_rules = old.writable == record.writable and name not in record.lock_files
        same_mode = same_rules or old.is_writable(name) == record.is_writable(name)
        return same_mode and self.is_replica(entry) == (name in old.large_files)

    def is_replica(self, entry: Entry) -> bool:
        return entry.name in self._record.large_files or entry.name in self.fetched

    def _plan_download(self, entry: Entry) -> None:
        """Add a large file to ``present`` if a disk has it, and otherwise to ``downloads``."""
        path = entry.real_path(self._record.root)
        former_bytes = 0
        is_given = False
        for disk in self._disks:
            index = disk.replicas.index
            with disk.gate.visit():
                replicas = index.find_all(list(index.versions_of(path)))
                for replica in replicas.values():
                    if _is_current(disk, replica, entry):
                        self.present.append(replica.version_id)
                        return
                    if disk is self._disk and replica.version_id in self._cached.kept:
                        former_bytes = self._freed_by(replica)
            if any(may_be_given(disk, version_id, self._record.user) for version_id in replicas):
                is_given = True

        if not is_given:
            self.build_only.add(path)

        data_bytes = min(entry.size_bytes, self._sparse.get(entry.name, entry.size_bytes))
        manifest_bytes = entry.size_bytes // DATA_PER_DIGEST_BYTE
        size_bytes = self._blocks(data_bytes) + self._blocks(manifest_bytes)

        for version, reserved_bytes in self._begun.get(path, ()):
            if is_version(entry, version):
                self.resumed[version.version_id] = min(reserved_bytes, size_bytes)
                size_bytes -= self.resumed[version.version_id]
        self.downloads[path] = (size_bytes, min(size_bytes, former_bytes))

    def _freed_by(self, replica: Replica) -> int:
        """The room that a former version of a large file frees; none if it has other names."""
        status = self._disk.replicas.objects.status(replica.version_id)
        own_names = (
            2 + self._extra_link_counts[replica.version_id]
        )  # the object, and the user's link
        return replica.stored_bytes if status and status.st_nlink <= own_names else 0

    @cached_property
    def _extra_link_counts(self) -> Counter[VersionId]:
        return Counter(self._old.extra_links.values())

    @cached_property
    def _begun(self) -> dict[bytes, list[tuple[FileVersion, int]]]:
        """The version and the reserved bytes of the downloads on all disks, by real path."""
        found: dict[bytes, list[tuple[FileVersion, int]]] = {}
        for disk in self._disks:
            with disk.gate.visit():
                reserved = disk.replicas.partials.reserved()

            for version, reserved_bytes in reserved:
                found.setdefault(version.path, []).append((version, reserved_bytes))
        return found

    def _count(self, index: int, examined: list[Examined], written: set[bytes]) -> None:
        """Add entries to the record's size, and what the disk lacks to the ``missing`` counters.

        ``written``: the names of the small files that come from a pack.
        """
        record = self._record
        for entry, status in examined:
            replica = self.is_replica(entry)
            size_bytes = entry_bytes(entry, record, self._block_bytes, replica=replica)
            record.stored_bytes += size_bytes
            record.inodes += 1

            is_small = entry.packed and not replica
            is_replaced = entry.name in written if is_small else entry.kind is not Kind.HARD_LINK
            if is_small and is_replaced and status is not None and status.st_nlink > 1:
                self._plan_further_names(entry.name, status)

            if status is None:
                self.missing_inodes[index] += 1
            elif not (is_replaced and self._stays_on_disk(entry.name, status)):
                size_bytes -= 512 * status.st_blocks
            elif is_small:
                self.missing_inodes[index] += 1
            if size_bytes > 0:
                self.missing_bytes[index] += size_bytes

    def _plan_further_names(self, name: bytes, status: os.stat_result) -> None:
        """Note the hard links to a small file that lead to its former version now."""
        links = self._hard_links.get(name, [])
        for link, found in zip(links, self._files.statuses(self._record.root, links), strict=True):
            if found is not None and os.path.samestat(found, status):
                self.further_names.setdefault(name, []).append(link)

    @cached_property
    def _hard_links(self) -> dict[bytes, list[Entry]]:
        """The hard links of the new snapshot, by the name of their target."""
        found: dict[bytes, list[Entry]] = {}
        for entry in self._listing:
            if entry.kind is Kind.HARD_LINK:
                found.setdefault(entry.target, []).append(entry)
        return found

    def _stays_on_disk(self, name: bytes, status: os.stat_result) -> bool:
        """Whether a file that the build replaces or removes stays, and so frees no room.

        It does if it has a hard link besides ``further_names``. Its size is then added to
        ``staying_size``, unless it is a replica, which has a charge of its own.
        """
        own_names = 1 + len(self.further_names.get(name, ()))
        if status.st_nlink <= own_names or not stat.S_ISREG(status.st_mode):
            return False
        old = self._old
        if old.site_links or old.site_segments:
            index = self._cached.listing.index_of(name)
            if index in old.site_links or index in old.site_segments:
                return False  # the charges of site copies cover it

        if not self._disk.editor.linked_replica(self._files, old.path_of(name)):
            self.staying_size += Size(512 * status.st_blocks, 1)
        return True

    def _blocks(self, size_bytes: int) -> int:
        return in_blocks(size_bytes, self._block_bytes)

    def _leftovers(self) -> list[bytes]:
        """The names that the copy has had and the new snapshot lacks.

        In the copy of a whole directory, a lost subdirectory stands for all names below it.
        """
        gone = {*self._lost_names, *self._listing.absent_among(self._old.leftovers)}
        self._count_removed(sorted(gone))
        whole = self._record.scope is Scope.DIRECTORY
        return sorted(name for name in gone if not (whole and parent_of(name) in gone))

    def _count_removed(self, names: list[bytes]) -> None:
        """Add the files among these sorted, lost names that stay to ``staying_size``."""
        files = packed_among(list(self._cached.listing.get_all(names)))
        for entry, status in zip(files, self._files.statuses(self._old.root, files), strict=True):
            if status is not None:
                self._stays_on_disk(entry.name, status)


def _is_plain(status: os.stat_result) -> bool:
    """Whether this is a read-only regular file with a single name."""
    return stat.S_ISREG(mode := status.st_mode) and not mode & stat.S_IWUSR and status.st_nlink == 1


def new_record(
    old: Record,
    source: DirectorySource,
    snapshot: Snapshot,
    scanned_s: float,
    writable: Sequence[bytes],
) -> Record:
    """The record of a snapshot of which nothing is written yet."""
    extents, offset = [], len(MAGIC) + len(snapshot.orders)
    for segment in snapshot.segments:
        if not segment.first_name:
            raise LocalError("the snapshot has an empty segment")
        offset = snapshot.data.index(segment.data, offset)
        extents.append((offset, len(segment.data)))
        offset += len(segment.data)
    sizes_bytes = [FILE_DIGEST_BYTES * segment.pack_files for segment in snapshot.segments]
    starts = accumulate(sizes_bytes, initial=len(snapshot.data))
    second_ids = enumerate(map(source.pack_alias, snapshot.segments))
    groups = source.groups or old.groups
    return structs.replace(
        old,
        created_s=old.created_s or time.time(),
        postponed=None,
        complete=False,
        staged=False,
        key=source.key,
        home=source.home,
        identity=source.identity,
        volume=source.volume,
        digest=snapshot.digest,
        scanned_s=scanned_s,
        files=snapshot.files,
        size_bytes=snapshot.size_bytes,
        originals=[(e.name, e.target.decode(errors="replace")) for e in snapshot.originals],
        writable=sorted(set(writable)),
        lock_files=set(),
        groups=groups,
        needed_groups=tuple(filter(snapshot.may_have_group, groups)),
        extra_links=dict(old.extra_links),
        births=dict(old.births),
        snapshot_id=source.snapshot_version(snapshot.digest, len(snapshot.data)).version_id,
        firsts=[segment.first_name for segment in snapshot.segments],
        extents=extents,
        digest_extents=list(zip(starts, sizes_bytes, strict=False)),
        ctime_ranges=[segment.ctime_range_ns for segment in snapshot.segments],
        packs=[source.pack_version(segment).version_id for segment in snapshot.segments],
        second_ids={index: second.version_id for index, second in second_ids if second is not None},
        pack_sizes={},
        checksums={},
        written_ns={},
        pack_digests={},
        replaced={},
        replaced_more=False,
        site_segments={},
        site_links={},
        unlinked_files=0,
        large_files={},
        extra_replicas=[],
        directory_hashes={b"": 0},
    )


def is_replica_for(disk: Registry, version_id: VersionId, entry: Entry) -> bool:
    replica = disk.replicas.index.find(version_id)
    return replica is not None and _is_current(disk, replica, entry)


def _is_current(disk: Registry, replica: Replica, entry: Entry) -> bool:
    """Whether the request for an entry will get this replica.

    A new mode or hard link makes a new version with the same size and mtime.
    """
    found = is_replica_of(replica, entry) and disk.replicas.objects.manifest(replica.version_id)
    if not found:
        return False

    version, _ = found
    may_be_adopted = version.ctime_ns is None
    return may_be_adopted or is_version(entry, version)


def is_replica_of(replica: Replica, entry: Entry) -> bool:
    """Whether a replica has the size and mtime of an entry."""
    stamp = replica.stamp
    return stamp.size_bytes == entry.size_bytes and is_stored_time(stamp.mtime_ns, entry.mtime_ns)
