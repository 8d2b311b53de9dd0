"""Compares a copy with its snapshot, to notice what cleaners, jobs and other requests changed.

A full check (``CopyCheck.examine``) follows a new scan, and examines every entry. A quick check
(``CopyCheck.is_whole``) serves a request that has made no scan. Both skip work by a hash of each
directory's inode and times: while none changes, a full check after the first skips the segments
whose files only root can change.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from operator import attrgetter

from msgspec.structs import replace

from swarmcache.directories.logic.provenance import has_mtime, is_stored_time
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.directories.file_digests import changed_files
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.surplus import NameCount, is_of_single_request
from swarmcache.store.files.user_files import UserFiles, is_directory, is_writable
from swarmcache.store.records.owners import ScanPrecedence
from swarmcache.store.records.record import FullCheck, LargeFile, Listing, Record, Scope
from swarmcache.system.files.attributes import set_attributes
from swarmcache.system.files.disk_calls import write_all
from swarmcache.system.logic.copy_modes import NO_ID, UNKNOWN, CopyAttributes
from swarmcache.values.batches import batches
from swarmcache.values.paths import is_within, parent_of

# The coarsest timestamp resolution of a cache disk. Two changes within it may leave equal times.
TIME_STEP_NS = 2 * 10**9
# The entries whose symbolic link has their mtime. A file's link leads to its replica.
TIMED_LINKS = (Kind.SYMLINK, Kind.FILE)
QUERIED_MAX = 500  # version ids per query of the index
_UNKNOWN = 0  # the hash of a directory that has to be examined in any case
_rights_of = attrgetter("mode", "group", "own_program", "executable")
_attributes_of = attrgetter("st_mode", "st_uid", "st_gid")

Examined = tuple[Entry, os.stat_result | None]  # with the status of its path
Part = tuple[int, Collection[Entry]]  # the index of a segment, and entries of it


class CopyCheck:
    """Checks one copy. For one thread. Methods raise OSError and LocalError."""

    def __init__(self, disk: Registry, record: Record, listing: Listing, files: UserFiles) -> None:
        self._disk = disk
        self._record = record
        self._listing = listing
        self._files = files
        self._copy = disk.copy_path(record)
        self.attributes = _AttributeSetter(disk, record, files)
        self._changeable: set[int] = set()  # among the segments that were sifted
        self._are_directories_settled = True  # any further change of a directory changes its hash

    def link_text(self, entry: Entry) -> bytes | None:
        """The text of the symbolic link that stands for an entry; None if it is not one.

        A large file is one if its replica is on another disk or at another path, and so are its
        further names.
        """
        if entry.kind is Kind.SYMLINK:
            return entry.target
        if entry.kind is Kind.ORIGINAL:
            return entry.real_path(self._record.root)

        name = entry.target if entry.kind is Kind.HARD_LINK else entry.name
        large = self._record.large_files.get(name)
        if large is None:
            return None
        if large.copy == self._copy + b"/" + name:
            return None
        return os.path.relpath(large.copy, os.path.dirname(self._copy + b"/" + entry.name))

    def link_mtime_ns(self, entry: Entry) -> int:
        """The mtime of the symbolic link that stands for an entry; 0 if any will do.

        A link to another disk is known as the cache's only by its file's mtime
        (``directories/logic/provenance.py``), so the further name of such a file has that too.
        """
        if entry.kind is not Kind.HARD_LINK:
            return entry.mtime_ns if entry.kind in TIMED_LINKS else 0

        large, file = self._record.large_files.get(entry.target), self._listing.get(entry.target)
        if large is None or file is None or large.copy == self._copy + b"/" + entry.target:
            return 0
        return file.mtime_ns

    def is_intact(self, index: int, entry: Entry, status: os.stat_result | None) -> bool:
        """Whether an entry of a segment is in place; ``status`` is that of its path.

        The replicas of large files are checked by ``missing_large_files``. A small file gets the
        attributes that it lacks.
        """
        record = self._record
        files = self._files
        if status is None or entry.kind is Kind.DIRECTORY:
            return is_directory(status)

        path = record.path_of(entry.name)
        text = self.link_text(entry)
        if text is not None:
            if files.link_text(path) != text:
                return False
            mtime_ns = self.link_mtime_ns(entry)
            return not mtime_ns or has_mtime(status.st_mtime_ns, mtime_ns)

        if entry.kind is Kind.HARD_LINK:
            target = files.status(record.path_of(entry.target))
            return target is not None and target.st_ino == status.st_ino
        if entry.name in record.large_files:
            return True
        if record.is_writable(entry.name):
            return is_writable(status)
        if not self.is_small_copy(path, entry, status):
            return False

        if not self.attributes.correct_file(index, entry, status):
            return False
        return self.is_untouched(index, status) or self._is_unchanged(index)

    def is_small_copy(self, path: bytes, entry: Entry, status: os.stat_result) -> bool:
        """Whether the file at a path looks as a pack would have left it, and is no replica."""
        return self._files.is_copy(status, entry) and not self._disk.editor.replica_at(path, status)

    def written_ns(self, index: int) -> int:
        """The latest ctime that the files of a segment can have if nothing has touched them."""
        return self._record.written_ns.get(index, self._disk.history.started_ns)

    def is_untouched(self, index: int, status: os.stat_result) -> bool:
        """Whether the status of a segment's small file shows that its content is unchanged."""
        written_ns = self.written_ns(index)
        return status.st_ctime_ns <= written_ns or self._is_only_relinked(index, status, written_ns)

    def is_as_written(self, index: int, path: bytes, status: os.stat_result) -> bool:
        """``is_untouched`` for any entry at the path of a small file, which may be a replica."""
        return self.is_untouched(index, status) and not is_of_single_request(
            self._disk, path, status
        )

    def is_site_file(self, index: int, entry: Entry, status: os.stat_result) -> bool:
        """Whether a small file may be that of a site copy, with attributes that will do."""
        return index in self._record.site_links and self.attributes.can_be_linked(status, entry)

    def _is_only_relinked(self, index: int, status: os.stat_result, written_ns: int) -> bool:
        """Whether the new ctime of a file of a site copy stems from the links of other users.

        The user cannot write the file. So only the build of an overlapping copy could have put
        another version with the same size and mtime here.
        """
        is_roots = status.st_uid != self._record.user.uid
        if status.st_nlink == 1 or not is_roots or index not in self._record.site_links:
            return False
        cached = self._disk.get(self._record.directory_id)
        return cached is not None and cached.overwritten_ns < written_ns

    def sift(
        self, index: int, entries: Collection[Entry], written_ns: int | None = None
    ) -> tuple[list[Entry], list[Examined]]:
        """Split entries into the small files that are as their pack left them, and the rest.

        The rest may be intact too. This is the part of ``is_intact`` that nearly all entries take.
        ``written_ns``: that of another record, which has written these files.
        """
        record = self._record
        owners = (os.geteuid(), record.user.uid)
        written_ns = self.written_ns(index) if written_ns is None else written_ns

        statuses = self._files.statuses(record.root, entries)
        if not only_root_can_change(statuses, record.user, is_editable=self._files.modes.editable):
            self._changeable.add(index)

        plain = {entry.name for entry in record.plain_among(entries)}
        if linked := [
            e.name for e, it in zip(entries, statuses, strict=True) if it and it.st_nlink > 1
        ]:
            plain -= replica_names(self._disk, record, linked).intersection(linked)

        right_ones = None  # the last rights and attributes that agreed, as most files have the same
        untouched: list[Entry] = []
        rest: list[Examined] = []
        for entry, status in zip(entries, statuses, strict=True):
            if (
                status is not None
                and status.st_ctime_ns <= written_ns
                and status.st_mtime_ns == entry.mtime_ns
                and status.st_size == entry.size_bytes
                and entry.name in plain
                and (
                    (found := (_rights_of(entry), _attributes_of(status))) == right_ones
                    or (
                        stat.S_ISREG(status.st_mode)
                        and status.st_uid in owners
                        and self.attributes.by_rights(entry).are_those_of(status)
                    )
                )
            ):
                right_ones = found
                untouched.append(entry)
            else:
                rest.append((entry, status))
        return untouched, rest

    def _is_unchanged(self, index: int) -> bool:
        """Whether a segment still has its checksum, although a file in it has a new ctime."""
        now_ns = time.time_ns()
        if index not in self._record.checksums or self.changed_files(index):
            return False
        with self._disk.lock:
            self._record.written_ns[index] = now_ns
            if (cached := self._disk.get(self._record.directory_id)) is not None:
                cached.synced = False  # the file may be a new one, which a power cut would lose
                cached.generation += 1
        return True

    def is_whole(self) -> bool:
        """Whether no entry is missing or changed, for a request that has made no scan.

        Every entry is examined for a user who can write into the files. Otherwise only the entries
        of the directories that changed since the last check are, which finds all but a write by
        root.
        """
        record = self._record
        hashes = self.directory_hashes(None)
        if record.has_users_files or record.user.uid in (0, os.geteuid()):
            return self._passes(hashes, self._segments(range(len(record.firsts))))

        changed = {
            name
            for name, directory_hash in hashes.items()
            if directory_hash == _UNKNOWN or directory_hash != record.directory_hashes[name]
        }
        indexes = sorted({i for name in changed for i in self._listing.indexes_below(name)})
        in_changed = (
            (index, [entry for entry in entries if parent_of(entry.name) in changed])
            for index, entries in self._segments(indexes)
        )
        return self._passes(hashes, in_changed)

    def examine(self, precedence: ScanPrecedence, last: FullCheck | None) -> FullCheck | None:
        """Make a full check; None if an entry is missing or changed.

        The directories get the source's times and rights. ``last``: the previous result.
        """
        record = self._record
        hashes = self.directory_hashes(precedence)
        settled = hashes if self._are_directories_settled else None
        if (
            last is not None
            and last.record is record
            and settled
            and last.directory_hashes == settled
        ):
            return last if self._passes(hashes, self._segments(last.changeable)) else None

        name_count = NameCount(record, self._files) if record.scope is Scope.DIRECTORY else None
        if not self._passes(hashes, self._segments(range(len(record.firsts)), name_count)):
            return None
        unlisted = name_count.unlisted() if name_count else []
        return FullCheck(record, settled, sorted(self._changeable), unlisted)

    def _segments(
        self, indexes: Iterable[int], name_count: NameCount | None = None
    ) -> Iterator[Part]:
        """Decode segments, and let the ``name_count`` count their entries in the same pass."""
        for index in indexes:
            entries = self._listing.segment(index).values()
            if name_count is not None:
                name_count.count(entries)
            yield index, entries

    def _passes(self, hashes: dict[bytes, int], parts: Iterable[Part]) -> bool:
        """Whether all directories exist and these entries are intact; if so, stores the hashes."""
        if self._record.directory_hashes.keys() - hashes.keys():
            return False

        for index, entries in parts:
            _, doubtful = self.sift(index, entries)
            if not all(self.is_intact(index, entry, status) for entry, status in doubtful):
                return False

        if self._listing.lost:
            return False
        self._record.directory_hashes.update(hashes)
        return True

    def directory_hashes(self, full: ScanPrecedence | None) -> dict[bytes, int]:
        """For each directory that exists, a number that changes with the list of its names.

        The ctime is included because tmpwatch restores the mtime. With ``full``, the directory
        first gets the source's mtime and rights, and is recorded as the copy's own.
        """
        hashes = {}
        for name, known_hash in self._record.directory_hashes.items():
            path = self._record.path_of(name)
            status = self._files.status(path)
            if status is None or not stat.S_ISDIR(status.st_mode):
                continue

            if full is not None:
                status = self._make_like(full.directory(path), path, status)

            now_ns = time.time_ns()
            recent = abs(status.st_mtime_ns - now_ns) < TIME_STEP_NS
            if recent or status.st_ctime_ns > now_ns - TIME_STEP_NS:
                self._are_directories_settled = False
            directory_hash = hash((status.st_ino, status.st_mtime_ns, status.st_ctime_ns))
            hashes[name] = _UNKNOWN if recent else directory_hash
            if full is not None and (
                directory_hash != known_hash or not self._record.births.get(name)
            ):
                self._record.births[name] = self._files.birth(path)
        return hashes

    def _make_like(self, original: Entry, path: bytes, status: os.stat_result) -> os.stat_result:
        """Give a directory the mtime and rights of its original, and return its new status."""
        has_changed = self.attributes.correct_directory(path, original, status)
        if original.mtime_ns and not is_stored_time(status.st_mtime_ns, original.mtime_ns):
            with suppress(PermissionError):
                os.utime(self._files.directory(path), ns=(status.st_atime_ns, original.mtime_ns))
                has_changed = True
        return (self._files.status(path) or status) if has_changed else status

    def changed_files(self, index: int) -> list[Entry]:
        """Read the small files of a written segment, and return those that have changed."""
        return changed_files(self._record, self._listing, index, self._files)


def only_root_can_change(
    statuses: Iterable[os.stat_result | None], user: User, *, is_editable: bool
) -> bool:
    """Whether only root can change these entries, unless that changes a directory's hash.

    A read-only file or a link can be changed by its owner alone, through any of its names.
    """
    if user.uid == 0 or is_editable:
        return False
    return all(each and (each.st_uid == 0 or is_directory(each)) for each in statuses)


def replica_names(disk: Registry, record: Record, names: Collection[bytes]) -> set[bytes]:
    """The names from the first to the last of these whose paths have a replica of any version."""
    paths = disk.replicas.index.paths_between(*map(record.path_of, (min(names), max(names))))
    return {path[len(record.root) + 1 :] for path in paths}


def missing_large_files(
    disks: Sequence[Registry], user: User, large_files: Collection[LargeFile]
) -> set[LargeFile]:
    """The large files whose replica is gone, in doubt or no longer linked for the user."""
    missing = set(large_files)
    for disk in disks:
        replicas = disk.replicas
        on_disk = [large for large in large_files if is_within(large.copy, replicas.root.path)]
        for batch in batches(on_disk, QUERIED_MAX):
            with disk.gate.visit():
                ready = replicas.index.find_ready([large.version_id for large in batch], user)
                missing -= {
                    large
                    for large in batch
                    if large.version_id in ready
                    and replicas.root.leads_to(large.copy, ready[large.version_id])
                }
    return missing


class _AttributeSetter:
    """Gives the files and directories of one copy their mode, group and owner.

    ``system/logic/copy_modes.py`` chooses those. The user's client has made the snapshot, and the
    user can move any file of their tree to any name in it, including one that other users have
    links to.

    Invariant: root's daemon never gives away a small file that exists, never changes one that has a
    further name, and makes no content readable that was not.

    For one thread. Methods raise OSError and LocalError.
    """

    def __init__(self, disk: Registry, record: Record, files: UserFiles) -> None:
        self._disk = disk
        self._record = record
        self._files = files
        self._modes = files.modes
        self.by_rights = files.attributes_for(record.reader)

    def of(self, entry: Entry, *, writable: bool = False) -> CopyAttributes:
        """What a new file gets."""
        if writable:
            return self._modes.of_writable_file(entry.rights, entry.executable, self._record.reader)
        return self.by_rights(entry)

    def can_be_linked(self, status: os.stat_result, entry: Entry) -> bool:
        """Whether root's file with this status can stand for an entry."""
        wanted = self._nearest(status, entry)
        return wanted.owner == NO_ID and wanted.open_alike(status)

    def has_right_ones(self, entry: Entry, status: os.stat_result) -> bool:
        """Whether a small file needs no correction."""
        return entry.mode == UNKNOWN or self._nearest(status, entry).are_those_of(status)

    def _nearest(self, status: os.stat_result, entry: Entry) -> CopyAttributes:
        """What an existing file should have. A scan in a user namespace sees no groups, so it
        leaves a file as it is if that would be right for the file's present group."""
        if entry.group == NO_ID:
            in_its_group = self.by_rights(replace(entry, group=status.st_gid))
            if in_its_group.are_those_of(status):
                return in_its_group
        return self.of(entry)

    def correct_file(self, index: int, entry: Entry, status: os.stat_result) -> bool:
        """Correct a small file of a segment, for which ``is_copy`` holds.

        Returns False if it has to be written from its pack instead.
        """
        if self.has_right_ones(entry, status):
            return True
        if index in self._record.site_links and self.can_be_linked(status, entry):
            return True  # root's next request corrects its group

        wanted = self._nearest(status, entry)
        path = self._record.path_of(entry.name)
        with self._files.opened(path) as fd:
            status = os.fstat(fd)
            if not self._files.is_copy(status, entry):
                return False
            if status.st_uid == self._record.user.uid or self._modes.daemon.uid != 0:
                set_attributes(fd, wanted)
            elif not status.st_mode & stat.S_IROTH:
                return False
            elif status.st_nlink == 1 and wanted.owner == NO_ID:
                set_attributes(fd, wanted)
            else:
                return self._rewrite(index, entry, fd, wanted)
        return True

    def _rewrite(self, index: int, entry: Entry, fd: int, wanted: CopyAttributes) -> bool:
        """Replace an open file by a new one with the same content; False if it is gone."""
        disk, record, files = self._disk, self._record, self._files
        path = record.path_of(entry.name)
        content = os.pread(fd, entry.size_bytes, 0)
        record.has_users_files |= wanted.owner != NO_ID

        new_file = files.new_file(entry, lambda new_fd: write_all(new_fd, content, 0), wanted)
        with new_file as scratch, disk.replicas.lock:
            present = files.status(path)
            if present is None or not os.path.samestat(present, os.fstat(fd)):
                return False
            files.rename(scratch, path)

        with disk.lock:
            if record.site_links.pop(
                index, None
            ):  # the copy is charged for the segment from now on
                disk.charges.update_site_links(record)
            if (cached := disk.get(record.directory_id)) is not None:
                cached.saved = cached.synced = False
                cached.generation += 1
        return True

    def correct_directory(self, path: bytes, entry: Entry, status: os.stat_result) -> bool:
        """Give a directory the rights of an entry, if it has any. Returns whether it changed."""
        if entry.mode == UNKNOWN or self._modes.daemon.uid not in (0, self._record.user.uid):
            return False

        groups = [entry.group] if entry.group != NO_ID else [NO_ID, status.st_gid]
        rights = [entry.rights._replace(group=group) for group in groups]
        acceptable = [self._modes.of_directory(each, self._record.reader) for each in rights]
        if any(attributes.are_those_of(status) for attributes in acceptable):
            return False

        with suppress(PermissionError):  # a job has closed it, which the next build undoes
            set_attributes(self._files.directory(path, make=True), acceptable[0])
        return True
