"""Makes a copy equal to a snapshot.

The copy is updated in place, because jobs may be using it: unchanged files keep their inodes, and a
changed file is replaced atomically. The steps are

1. plan: compare the snapshot with the disk, changing nothing;
2. admit: reserve the room, or raise NoSpace;
3. mark the copy incomplete and remove what the source no longer has;
4. unpack the packs, while the client gets the large files as replicas;
5. commit: make the links, and check the whole copy.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from blake3 import blake3
from msgspec import structs

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.snapshot import MAGIC, DirectorySource, Entry, Kind, Snapshot
from swarmcache.errors import LocalError, SourceChanged
from swarmcache.storage.cache_index import Replica
from swarmcache.storage.directories.admission import Allowance
from swarmcache.storage.directories.checks import CopyCheck, missing_large_files
from swarmcache.storage.directories.disk import Disk
from swarmcache.storage.directories.record import CachedDirectory, LargeFile, Listing, Record, Scope
from swarmcache.storage.directories.registry import Registry, held_replicas
from swarmcache.storage.directories.single_files import make_way
from swarmcache.storage.directories.user_files import UserFiles, is_directory, is_writable
from swarmcache.storage.disk_calls import clone
from swarmcache.storage.space import INODES_PER_COPY

# Packs that are on the disk but not yet unpacked; the others can be evicted.
PACKS_IN_FLIGHT_MAX = 16
# The manifest of a replica: 32 bytes for each chunk of at least 256 KiB.
MANIFEST_SHARE = 8192
INLINE_LINK_MAX_BYTES = 59  # ext4 stores a longer link text in a block


@dataclass(frozen=True)
class FinishedCopy:
    """A complete copy. ``originals``: the entries that link to the source, with the reasons.

    ``Cache.hold(unit_id)`` keeps it from being evicted.
    """

    path: bytes
    files: int
    size_bytes: int
    originals: list[tuple[bytes, str]]
    directory_id: bytes = b""

    @classmethod
    def of(cls, disk: Registry, record: Record) -> FinishedCopy:
        path = disk.copy_path(record)
        return cls(path, record.files, record.size_bytes, record.originals, record.directory_id)


@dataclass
class Plan:
    """What a build must do. The counters are by segment, and cover what is not on the disk yet."""

    fetched: dict[bytes, Entry] = field(default_factory=dict)  # by name; they become members
    blockers: list[bytes] = field(default_factory=list)  # paths to remove first
    missing_bytes: Counter[int] = field(default_factory=Counter)
    missing_inodes: Counter[int] = field(default_factory=Counter)
    downloads: dict[bytes, int] = field(default_factory=dict)  # bytes by real path
    present: list[bytes] = field(default_factory=list)  # replicas that the client will get


class Build:
    """One attempt. ``segments``: the indexes of the segments whose pack is needed.

    Methods raise LocalError; SourceChanged means that another attempt may succeed.
    """

    def __init__(
        self,
        directory: Disk,
        disks: Callable[[], Sequence[Registry]],
        cached: CachedDirectory,
        source: DirectorySource,
        snapshot: Snapshot,
        scanned_s: float,
        writable: Sequence[bytes],
    ) -> None:
        """Plan the build of a busy copy."""
        self.directory = directory
        self._disk = directory.registry
        self._disks = disks
        self._cached = cached
        self._snapshot = snapshot
        self._old, self._old_listing = cached.record, cached.listing
        self._record = _new_record(cached.record, source, snapshot, scanned_s, writable)
        segments = snapshot.segments
        self._listing = Listing(self._record.firsts, lambda index: segments[index].data)
        self._plan = Plan()
        self._allowance: Allowance | None = None
        self._lock = threading.Lock()
        self.ended = False
        self._doing = f"copy {os.fsdecode(source.root)}"
        with self._disk.visiting(self._record.user, self._doing) as files:
            self._block_bytes = os.fstatvfs(directory.root.fd).f_frsize
            self._make_plan(files)
        self.segments = [i for i in range(len(segments)) if i not in self._record.checksums]
        self._total = (self._record.stored_bytes, self._record.inodes)

    # --- plan ---------------------------------------------------------------------------------

    def _make_plan(self, files: UserFiles) -> None:
        old, record = self._old, self._record
        same_source = old.key == record.key
        written = {
            blake3(self._old_listing.read(index)).digest(): checksum
            for index, checksum in list(old.checksums.items())
            if same_source
        }
        lost = missing_large_files(self._disks(), old.user, list(old.large_files.values()))
        exists = files.status(record.root) is not None
        check = CopyCheck(self._disk, record, self._listing, files)
        record.stored_bytes = self._blocks(len(self._snapshot.data)) + 2 * self._block_bytes
        record.inodes = 2 + record.root.count(b"/")
        for index, segment in enumerate(self._snapshot.segments):
            checksum = written.get(blake3(segment.data).digest())
            plain = False
            record.pack_sizes[index] = segment.pack_bytes
            for entry in self._listing.segment(index).values():
                status = files.status(record.path_of(entry.name)) if exists else None
                unchanged = same_source and self._old_listing.get(entry.name) == entry
                member = old.large_files.get(entry.name) if unchanged else None
                if self._plan_entry(entry, status, unchanged, None if member in lost else member):
                    plain = True
                    if checksum is not None and not check.is_intact(entry):
                        checksum = None
                if entry.packed and self._is_replica(entry) != (entry.name in old.large_files):
                    checksum = None  # it covers other files
                self._count(index, entry, status)
                if entry.packed and (self._is_replica(entry) or record.is_writable(entry.name)):
                    record.pack_sizes[index] = 0
            if not record.pack_sizes[index]:
                del record.pack_sizes[index]
            if checksum is not None or not plain:
                record.checksums[index] = checksum or b""

    def _plan_entry(
        self, entry: Entry, status: os.stat_result | None, unchanged: bool, member: LargeFile | None
    ) -> bool:
        """Decide how an entry is stored; whether it is a file that comes from the pack."""
        record, plan = self._record, self._plan
        path = record.path_of(entry.name)
        linked = self._disk.remover.replica_at(path, status) is not None
        if entry.kind is Kind.DIRECTORY:
            record.stamps[entry.name] = 0
        # A small file that the user got singly stays a replica, with its pins and holds.
        replica = entry.large or (entry.packed and linked and not entry.source)
        writable = entry.kind is Kind.FILE and record.is_writable(entry.name)
        if writable and unchanged and self._old.is_writable(entry.name) and is_writable(status):
            return entry.packed
        if replica and member is not None and not writable:
            record.large_files[entry.name] = member
            return False
        if replica:
            plan.fetched[entry.name] = entry
            self._plan_download(entry)
        if status is not None:
            in_place = replica and not entry.source
            if linked:
                blocks = not in_place
            elif is_directory(status) or entry.kind is Kind.DIRECTORY:
                blocks = is_directory(status) != (entry.kind is Kind.DIRECTORY)
            else:  # anything else is replaced atomically
                blocks = in_place or (writable and is_writable(status))
            if blocks:
                plan.blockers.append(path)
        return entry.packed and not replica

    def _plan_download(self, entry: Entry) -> None:
        """An outdated version is credited: it gives way to its successor if both do not fit."""
        path = entry.real_path(self._record.root)
        credit_bytes = 0
        for disk in self._disks():
            index = disk.replicas.index
            with disk.gate.visit():
                for replica in index.find_all(list(index.versions_of(path))).values():
                    if _matches(replica, entry):
                        self._plan.present.append(replica.version_id)
                        return
                    if disk is self._disk and replica.version_id in self._cached.kept:
                        credit_bytes = replica.stored_bytes
        needed_bytes = self._blocks(entry.size_bytes) + self._blocks(
            entry.size_bytes // MANIFEST_SHARE
        )
        self._plan.downloads[path] = max(0, needed_bytes - credit_bytes)

    def _count(self, index: int, entry: Entry, status: os.stat_result | None) -> None:
        record = self._record
        size_bytes = self._block_bytes if len(entry.target) > INLINE_LINK_MAX_BYTES else 0
        replica = self._is_replica(entry)
        if entry.kind is Kind.DIRECTORY:
            size_bytes = self._block_bytes
        elif entry.kind is Kind.FILE and (not replica or record.is_writable(entry.name)):
            size_bytes = self._blocks(entry.size_bytes)
        record.stored_bytes += size_bytes
        record.inodes += 1
        if status is None:
            self._plan.missing_inodes[index] += 1
        elif status.st_nlink == 1 or not replica:
            size_bytes -= 512 * status.st_blocks
        self._plan.missing_bytes[index] += max(0, size_bytes)

    def _is_replica(self, entry: Entry) -> bool:
        return entry.name in self._record.large_files or entry.name in self._plan.fetched

    def _blocks(self, size_bytes: int) -> int:
        return -(-size_bytes // self._block_bytes) * self._block_bytes

    # --- admit and start ----------------------------------------------------------------------

    @property
    def download_bytes(self) -> int:
        """The room that the large files need."""
        return sum(self._plan.downloads.values())

    @property
    def own_bytes(self) -> int:
        """The room that the rest needs; files shared with another copy are charged again."""
        return max(self._plan.missing_bytes.total(), self._total[0] - self._old.stored_bytes)

    def admit(self, *, may_evict: bool, spread: bool = False) -> None:
        """Reserve the room. ``spread``: the large files find their own, on several disks."""
        plan = self._plan
        self._disk.holds.add(self._cached, plan.present)
        packs = sorted(self._snapshot.segments[index].pack_bytes for index in self.segments)
        passing_bytes = sum(map(self._blocks, packs[-PACKS_IN_FLIGHT_MAX:]))
        inodes = max(plan.missing_inodes.total(), self._total[1] - self._old.inodes)
        if spread:
            plan.downloads = dict.fromkeys(plan.downloads, 0)
        self._allowance = Allowance(
            self.directory,
            self._record,
            self.own_bytes + self.download_bytes,
            inodes + INODES_PER_COPY * len(plan.downloads),
            may_evict=may_evict,
            passing_bytes=passing_bytes,  # each pack reserves for itself
        )

    def start(self) -> None:
        """Remove what the source no longer has, and make the new snapshot the copy's."""
        disk, cached, record, old = self._disk, self._cached, self._record, self._old
        for path in disk.held_paths(cached):
            if not self._lists(path):
                raise LocalError(f"{os.fsdecode(path)!r} was removed, but a client holds it")
        if old.created_s:
            disk.invalidate(cached)
        stale_others = self._invalidate_others()
        with disk.visiting(record.user, self._doing) as files:
            self._remove_stale(files, stale_others)
            for path in self._plan.blockers:
                disk.remover.erase(files, record.user, path)
        disk.records.save_snapshot(record, self._snapshot.data)
        with disk.lock:
            record.pinned_by, record.used_s = old.pinned_by, old.used_s
            cached.record, cached.listing = record, disk.records.listing(record)
        disk.invalidate(cached)
        if old.snapshot_name != record.snapshot_name:
            disk.records.remove(old.snapshot_name)
        record.stored_bytes -= self._plan.missing_bytes.total()
        record.inodes -= self._plan.missing_inodes.total()
        assert self._allowance is not None, "started before it was admitted"
        self._allowance.spend(self.own_bytes - self._plan.missing_bytes.total())
        disk.holds.keep_only(cached, [*held_replicas(record), *self._plan.present])
        with disk.visiting(record.user, self._doing) as files:
            if files.status(record.root) is None:
                make_way(disk, record.user, record.root + b"/.")
            elif not is_directory(files.status(record.root)):
                self._clear_root(files)
            self.directory.links.make_directories(record.root + b"/x", record.user)

    def _clear_root(self, files: UserFiles) -> None:
        """The source was a file. A copy of it gives way; a file of the user's does not."""
        user, root = self._record.user, self._record.root
        if any(cached.entry_at(root) for cached in self._disk.covering(user, root)):
            self._disk.remover.erase(files, user, root)

    def _invalidate_others(self) -> list[CachedDirectory]:
        """Mark the segments of overlapping copies that disagree with this snapshot."""
        record = self._record
        others = self._disk.overlapping(self._cached)
        for other in others:
            listing, theirs = other.listing, other.record
            differing = [
                index
                for index in listing.indexes_below(theirs.name_of(record.root) or b"")
                if index in theirs.checksums
                and any(self._contradicts(theirs, each) for each in listing.segment(index).values())
            ]
            if differing and other.record is theirs:
                self._disk.invalidate(other, differing)
        return others

    def _contradicts(self, other: Record, entry: Entry) -> bool:
        """Only content matters here: a check of the other copy notices every other difference."""
        name = self._record.name_of(other.path_of(entry.name)) if entry.packed else None
        ours = self._listing.get(name) if name else None
        return ours is not None and ours.packed and _marks(ours) != _marks(entry)

    def _remove_stale(self, files: UserFiles, others: list[CachedDirectory]) -> None:
        record, disk = self._record, self._disk
        if record.scope is Scope.SELECTION:

            def stays(path: bytes) -> bool:
                listed = self._lists(path) or any(other.owns(path) for other in others)
                return listed or disk.remover.is_link(files, path)

            disk.remover.remove_entries(files, self._old, self._old_listing, stays)
            return
        if self._old.digest and disk.records.snapshot(self._old) is None:
            self._old_listing.lost = True
        for path, directory in files.walk(record.root, self._lists):
            if self._lists(path):
                continue
            if self._old_listing.lost or any(each.owns(path) for each in (self._cached, *others)):
                disk.remover.erase(files, record.user, path)
            else:
                self._remove_single_copies(files, path, directory)

    def _lists(self, path: bytes) -> bool:
        return self._listing.get(path[len(self._record.root) + 1 :]) is not None

    def _remove_single_copies(self, files: UserFiles, top: bytes, directory: bool) -> None:
        """Remove outdated links to replicas at an unlisted path. What a job added stays.

        Before the first build, symbolic links and empty directories are leftovers of a copy that
        was made file by file.
        """
        first, user = not self._old.created_s, self._record.user
        found = [(top, directory), *files.walk(top, lambda _: True)]
        for path, is_dir in reversed(found):
            status = files.status(path)
            if version_id := self._disk.remover.replica_at(path, status):
                replica = self._disk.replicas.index.find(version_id)
                if replica is not None and replica.created_s < self._record.scanned_s:
                    self._disk.remover.erase(files, user, path)
            elif first and is_dir:
                files.rmdir(path)
            elif first and status is not None and stat.S_ISLNK(status.st_mode):
                files.unlink(path)

    # --- fill ---------------------------------------------------------------------------------

    def large_files(self) -> list[Entry]:
        """The files that the client must get singly."""
        return list(self._plan.fetched.values())

    def expects(self, version: FileVersion) -> bool:
        """If a download is for this build, hold it and hand its share of the room over."""
        with self._lock:
            if self.ended or self._allowance is None or version.path not in self._plan.downloads:
                return False
            self._disk.holds.add(self._cached, [version.version_id])
            self._allowance.spend(self._plan.downloads[version.path], INODES_PER_COPY)
            self._plan.downloads[version.path] = 0
            return True

    def unpack(self, index: int, pack: bytes) -> list[bytes]:
        """Write the small files of a segment. Several threads may call this.

        Returns both ids of a pack that has an alias and can now be served from the copy.
        """
        record, hasher = self._record, blake3()
        with self._disk.visiting(record.user, self._doing) as files, _RetryIfRemoved():
            for entry, data in self._snapshot.segments[index].unpack(pack):
                if self._is_replica(entry):
                    continue
                private = record.is_writable(entry.name)
                files.write(record.path_of(entry.name), entry, data, private=private)
                if not private:
                    hasher.update(data)
        with self._lock, self._disk.lock:
            record.checksums[index] = hasher.digest()
            self._disk.packs.add(self._cached, [index])
            used = self._plan.missing_bytes.pop(index, 0), self._plan.missing_inodes.pop(index, 0)
            record.stored_bytes += used[0]
            record.inodes += used[1]
            if self._allowance is not None:
                self._allowance.spend(*used)
        served = index in record.aliases and index in record.pack_sizes
        return record.ids_of_pack(index) if served else []

    # --- end ----------------------------------------------------------------------------------

    def commit(self) -> FinishedCopy:
        disk, record = self._disk, self._record
        with disk.visiting(record.user, self._doing) as files, _RetryIfRemoved():
            for entry in self._plan.fetched.values():
                self._add_member(files, entry)
            check = CopyCheck(disk, record, self._listing, files)
            for entry in self._listing:
                if not entry.packed or entry.name in record.large_files:
                    self._make_link(files, check, entry)
            self._invalidate_others()
            damaged = check.first_damaged(thorough=True)
            self.directory.root.check_mounted()
        if damaged is not None:
            raise SourceChanged(f"the copy of {os.fsdecode(record.path_of(damaged))} was changed")
        if missing_large_files(self._disks(), record.user, list(record.large_files.values())):
            raise SourceChanged("the copy of a large file was removed or replaced")
        disk.holds.keep_only(self._cached, held_replicas(record))
        member_bytes = self._member_bytes()
        with disk.lock:
            if len(record.checksums) < len(record.firsts):
                raise SourceChanged("another version of it was copied at the same time")
            record.stored_bytes, record.inodes = self._total
            record.large_bytes, record.complete, record.used_s = member_bytes, True, time.time()
        self._end()
        return FinishedCopy.of(disk, record)

    def _add_member(self, files: UserFiles, entry: Entry) -> None:
        """Find the replica that the client got. Its link proves that the user may read it."""
        user, path = self._record.user, entry.real_path(self._record.root)
        found: list[tuple[float, Replica, Registry]] = []
        for disk in self._disks():
            index = disk.replicas.index
            with disk.gate.visit():
                linked = index.find_ready(list(index.versions_of(path)), user)
                for each in index.find_all(list(linked)).values():
                    used_s = max(each.last_used_s, disk.replicas.uses.used_s(each.version_id))
                    found.append((used_s, each, disk))
        if not found or not _matches((latest := max(found, key=lambda each: each[0]))[1], entry):
            raise SourceChanged(f"{os.fsdecode(path)} changed while it was copied")
        _, replica, disk = latest
        place = self._record.path_of(entry.name)
        copy = disk.replicas.tree.path(user, path)
        if not self._record.is_writable(entry.name):
            self._disk.holds.add(self._cached, [replica.version_id])
            self._record.large_files[entry.name] = LargeFile(
                replica.version_id, copy, entry.size_bytes
            )
            if disk is not self._disk and self._disk.remover.is_link(files, place):
                self._disk.remover.erase(files, user, place)
            return
        with (
            disk.visiting(user, self._doing) as theirs,
            theirs.opened(path) as source_fd,
            files.replacement(place, entry, private=True) as fd,
        ):
            if not clone(fd, source_fd):
                while os.sendfile(fd, source_fd, None, 1 << 30):
                    pass
            self._disk.remover.erase(theirs if disk is self._disk else files, user, place)

    def _make_link(self, files: UserFiles, check: CopyCheck, entry: Entry) -> None:
        path = self._record.path_of(entry.name)
        if entry.kind is Kind.DIRECTORY:
            files.directory(path, make=True)
        elif (text := check.link_text(entry)) is not None:
            if files.link_text(path) != text:
                self._unlink_replica(files, path)
                files.symlink(path, text)
        elif entry.kind is Kind.HARD_LINK and not check.is_intact(entry):
            target = self._listing.get(entry.target)
            if target is None or target.kind is not Kind.FILE:
                raise LocalError(f"the hard link {os.fsdecode(path)} has no target in the snapshot")
            self._unlink_replica(files, path)
            files.hard_link(path, self._record.path_of(entry.target))

    def _unlink_replica(self, files: UserFiles, path: bytes) -> None:
        if self._disk.remover.is_link(files, path):
            self._disk.remover.erase(files, self._record.user, path)

    def _member_bytes(self) -> int:
        found = map(self._disk.replicas.index.find, list(self._cached.kept))
        return sum(replica.stored_bytes for replica in found if replica is not None)

    def stage(self) -> None:
        """End without the large files. The copy is not answered, but it ages like one that was."""
        self._record.used_s, self._cached.saved = time.time(), False
        self.abort()

    def abort(self) -> None:
        """Leave the copy incomplete. A later build reuses it; until then it is evicted first."""
        if self.ended:
            return
        try:
            if self._cached.record is self._record:
                self._cached.aborted_s = time.time()
                with suppress(LocalError), self.directory.gate.visit():
                    self._record.large_bytes = self._member_bytes()
                    self._invalidate_others()
            else:
                self._disk.holds.keep_only(self._cached, held_replicas(self._old))
        finally:
            self._end()

    def _end(self) -> None:
        with self._lock:
            self.ended = True
        if self._allowance is not None:
            self._allowance.close()
        self._disk.release(self._cached)


class _RetryIfRemoved:
    """A cleaner, or the eviction of a neighbour, may remove a directory while it is empty."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, FileNotFoundError):
            raise SourceChanged("a part of the copy was removed while it was written") from error


def _new_record(
    old: Record,
    source: DirectorySource,
    snapshot: Snapshot,
    scanned_s: float,
    writable: Sequence[bytes],
) -> Record:
    extents, offset = [], len(MAGIC)
    for segment in snapshot.segments:
        offset = snapshot.data.index(segment.data, offset)
        extents.append((offset, len(segment.data)))
        offset += len(segment.data)
    aliases = enumerate(map(source.pack_alias, snapshot.segments))
    return structs.replace(
        old,
        created_s=old.created_s or time.time(),
        complete=False,
        key=source.key,
        home=source.home,
        digest=snapshot.digest,
        scanned_s=scanned_s,
        files=snapshot.files,
        size_bytes=snapshot.size_bytes,
        originals=[(e.name, e.target.decode(errors="replace")) for e in snapshot.originals],
        writable=sorted(set(writable)),
        snapshot_id=source.snapshot_version(snapshot.digest, len(snapshot.data)).version_id,
        firsts=[_first_name(segment.entries()) for segment in snapshot.segments],
        extents=extents,
        packs=[source.pack_version(segment).version_id for segment in snapshot.segments],
        aliases={index: alias.version_id for index, alias in aliases if alias is not None},
        pack_sizes={},
        checksums={},
        large_files={},
        stamps={b"": 0},
    )


def _first_name(entries: list[Entry]) -> bytes:
    if not entries:
        raise LocalError("the snapshot has an empty segment")
    return entries[0].name


def _marks(entry: Entry) -> tuple[int, ...]:
    return entry.size_bytes, entry.mtime_ns, entry.ctime_ns, entry.inode


def _matches(replica: Replica, entry: Entry) -> bool:
    stamp = replica.stamp
    mtimes = (entry.mtime_ns, entry.mtime_ns - entry.mtime_ns % 10**9)
    return stamp.size_bytes == entry.size_bytes and stamp.mtime_ns in mtimes
