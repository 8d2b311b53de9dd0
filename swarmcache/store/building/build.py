"""Makes a copy equal to a snapshot.

The copy is updated in place, because jobs may be using it: unchanged files keep their inodes, and
a changed file is replaced atomically. The steps are

1. plan: compare the snapshot with the disk, changing nothing (``planning.py``);
2. admit: reserve the room, or raise NoSpace (``room.py``);
3. start: announce the scan to other requests (``records/owners.py``), and make the copy incomplete;
4. unpack the files that cannot be kept, while the client gets the large files as replicas
   (``writer.py``). A file that a site copy has becomes a link to that (``site_files.py``);
5. commit: make the links, remove what the source has lost (``surplus.py``), and check that no name
   is missing.

Invariant: whatever a build has written is listed by the record on the disk, as an entry or as a
leftover (a name of an earlier snapshot), until it is removed.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import chain

from blake3 import blake3
from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.overlaps import NOTHING
from swarmcache.directories.logic.site import SITE_UID, total_of
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, PackedFile, Segment, Snapshot
from swarmcache.errors import LocalError, SourceChanged
from swarmcache.store.building.admission import (
    ReservedRoom,
    note_build_only,
    release_after_abort,
)
from swarmcache.store.building.disk import Disk
from swarmcache.store.building.planning import Plan, is_replica_of, new_record
from swarmcache.store.building.room import Room
from swarmcache.store.building.site_files import SiteFiles
from swarmcache.store.building.writer import Writer
from swarmcache.store.building.written_files import PackAt, WrittenFiles
from swarmcache.store.directories.checks import CopyCheck, missing_large_files
from swarmcache.store.directories.dependents import note_links, redirect_links
from swarmcache.store.directories.editor import rescued_path
from swarmcache.store.directories.file_digests import digests_in
from swarmcache.store.directories.job_indexes import IndexSearch, JobIndexes
from swarmcache.store.directories.registry import Registry, held_replicas
from swarmcache.store.directories.single_files import is_in_use
from swarmcache.store.directories.surplus import SurplusFinder
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.charges import ChargedSnapshot
from swarmcache.store.records.record import CachedDirectory, LargeFile, Listing, Record, Scope
from swarmcache.store.room.space import Earmark
from swarmcache.system.files.disk_calls import clone
from swarmcache.values.ids import NO_DIGEST, NO_DIRECTORY, Digest, DirectoryId, VersionId

# The earlier snapshots that an unfinished copy remembers: one for each attempt of a request.
SUPERSEDED_MAX = 5
_REMOVED = "a part of the copy was removed while it was written"


class FinishedCopy(Struct, frozen=True):
    """A complete copy. ``originals``: the entries that link to the source, with the reasons.

    ``DiskSet.hold(unit_id)`` keeps it from being evicted.
    """

    path: bytes
    files: int
    size_bytes: int
    originals: list[tuple[bytes, str]]
    directory_id: DirectoryId = NO_DIRECTORY
    scanned_s: float = 0.0  # when its scan began, by the wall clock

    @classmethod
    def of(cls, disk: Registry, record: Record) -> FinishedCopy:
        path = disk.copy_path(record)
        figures = (record.files, record.size_bytes)
        return cls(path, *figures, record.originals, record.directory_id, record.scanned_s)


class Build:
    """One attempt to create or update a copy on one disk.

    ``segments``: the indexes of the segments that have changed.

    Methods raise LocalError; SourceChanged means that a new scan may succeed.
    """

    def __init__(
        self,
        directory: Disk,
        disks: Callable[[], Sequence[Registry]],
        job_indexes: JobIndexes,
        cached: CachedDirectory,
        source: DirectorySource,
        snapshot: Snapshot,
        scanned_s: float,
        writable: Sequence[bytes],
        site: SiteFiles | None = None,
    ) -> None:
        """Plan the build of a copy that the caller has made busy (``Registry.acquire``).

        ``scanned_s``: when the scan began. ``writable``: the globs of ``--writable``. ``site``: the
        site copies on the same disk.
        """
        self.directory = directory
        self._disk = disk = directory.registry
        self._disks = disks
        self._cached = cached
        self._snapshot = snapshot
        self._site = site
        self._old = cached.record
        self._record = record = new_record(cached.record, source, snapshot, scanned_s, writable)
        segments = snapshot.segments
        self._listing = Listing(record.firsts, lambda index: segments[index].data)
        self._precedence = disk.history.precedence_of(
            record, self._listing, scanned_s, source.root_entry
        )
        self._lock = threading.Lock()
        self.ended = False
        self._doing = f"copy {os.fsdecode(source.root)!r}"

        with disk.visiting(record.user, self._doing) as files:
            self._plan = Plan(
                disk,
                disks(),
                cached,
                record,
                source,
                snapshot,
                self._listing,
                self._precedence,
                files,
                site,
            )
            # None if the old snapshot cannot be read.
            self._old_listing = (
                disk.records.listing_in_memory(self._old) if self._old.digest else cached.listing
            )
            replicas = {*record.large_files, *self._plan.fetched}
            self._sharer = ChargedSnapshot(record, self._listing, replicas, reserved=True)
            disk.charges.settle()
            # The entries that overlapping copies have too, which are on the disk only once.
            self._common = disk.charges.compare(self._sharer)

        self.room = Room(directory, disks, cached, record, self._plan, self._common)
        self._unlinked: set[bytes] = set()  # the files that were to be linked, but are written
        self._before_copy = partial(job_indexes.before_copy, search=IndexSearch())
        self.segments = [i for i in range(len(segments)) if i not in record.checksums]
        self.written = WrittenFiles(
            disk, cached, record, source, snapshot, self._plan, self.room.spend
        )

    @contextmanager
    def _writing(self) -> Iterator[tuple[UserFiles, Writer]]:
        """Access to the copy for one thread that changes it."""
        disk, record = self._disk, self._record
        replaced: list[bytes] = []
        try:
            with disk.visiting(record.user, self._doing) as files:
                try:
                    writer = Writer(
                        disk, record, self._listing, self._precedence, files, self._before_copy
                    )
                    replaced = writer.replaced
                    yield files, writer
                except FileNotFoundError as error:
                    # A tmp cleaner, or the eviction of another copy, may remove an empty directory.
                    raise SourceChanged(_REMOVED) from error
        finally:
            for other in disk.overlapping(self._cached):
                other.overwritten_ns = time.time_ns()
                disk.note_replaced(other, replaced)

    @property
    def has_site_links(self) -> bool:
        """Whether the copy gets links to files of a site copy."""
        return bool(self._record.site_links)

    # --- start --------------------------------------------------------------------------------

    def start(self) -> None:
        """Give the copy its new record and snapshot, and clear what is in the entries' way.

        Until the commit the copy keeps its former replicas, unless the build reuses their room.
        """
        disk, cached, plan = self._disk, self._cached, self._plan
        record, old = self._record, self._old
        disk.records.save_snapshot(record, self._snapshot.data + self._unchanged_digests())
        self._sharer.listing = disk.records.listing(record)
        if not plan.fresh:
            note_links(record, self._sharer.listing, plan.possible_links)
        with disk.charges.joining(self._sharer, self._common) as join, disk.lock:
            join()
            record.stored_bytes -= plan.missing_bytes.total()
            record.inodes -= plan.missing_inodes.total()
            record.pinned_by, record.used_s = old.pinned_by, old.used_s
            if not self.room.is_reused:
                record.extra_replicas = self._former_replicas()
            if old.digest not in (NO_DIGEST, record.digest) and self._old_listing is not None:
                former = (old, self._old_listing)
                cached.superseded = [former, *cached.superseded][:SUPERSEDED_MAX]
            cached.record, cached.listing = record, self._sharer.listing
            disk.table.update(cached)
            self._precedence.publish(cached.listing)
            plan.forget_evicted_files()

        self.room.start()

        fetched = [index for index in self.segments if index not in record.site_links]
        packs = [(record.packs[index], record.pack_sizes.get(index, 0)) for index in fetched]
        disk.replicas.hooks.evictions.fetching(packs)
        record.large_bytes = self._large_bytes()  # eviction goes by it after a crash
        disk.invalidate(cached)
        if old.snapshot_name != record.snapshot_name:
            disk.records.remove(old.snapshot_name)
        disk.holds.keep_only(cached, [*held_replicas(record), *plan.present, *plan.resumed])
        note_build_only(disk, self._disks(), plan.present, plan.resumed)

        with self._writing() as (_, writer):
            writer.make_root()
            # This creates the parents of a path, hence the dummy name.
            disk.editor.make_directories(record.root + b"/x", record.user)
            for entry, clearing in plan.cleared:
                writer.clear(entry, clearing)

    def _unchanged_digests(self) -> bytes:
        """The digests of all small files, with zeros for the segments that have none yet."""
        unchanged, old = self._plan.unchanged, self._cached.listing
        return b"".join(
            (old.read_digests(unchanged[index]) if index in unchanged else b"").ljust(size, b"\0")
            for index, (_, size) in enumerate(self._record.digest_extents)
        )

    def _former_replicas(self) -> list[VersionId]:
        """The replicas that the copy holds, and that its new record does not list.

        A partial file is among them only if the old record lists it, as during a repair. Any other
        must give way to other requests when the build is aborted.
        """
        unfinished = set(self._plan.resumed).difference(held_replicas(self._old))
        listed = {self._old.snapshot_id, *held_replicas(self._record)}
        return list(self._cached.kept - listed - unfinished)

    # --- fill ---------------------------------------------------------------------------------

    def large_files(self) -> list[Entry]:
        """The files that the client must request one by one, as replicas."""
        return list(self._plan.fetched.values())

    def earmark(self, version: FileVersion) -> Earmark | None:
        """The room that is reserved for a download; None if that is not for this build.

        The copy holds the file from now on. The caller releases the room once the download has
        room of its own.
        """
        with self._lock:
            if self.ended or version.path not in self.room.earmarks:
                return None

            self._disk.holds.add(self._cached, [version.version_id])
            if version.path in self._plan.build_only:
                # No job has the path, so ``min_age`` need not protect it. That may change later.
                self._plan.build_only.remove(version.path)
                self._disk.holds.build_only.add(version.version_id)
            return self.room.earmarks[version.path]

    def unpack(
        self, index: int, data: bytes | memoryview, files: Segment | None = None
    ) -> list[VersionId]:
        """Write the small files of a segment, or only the subpack ``files``.

        Returns the ids under which packs can now be served from the copy. Several threads may call
        this.
        """
        files = files or self._snapshot.segments[index]
        assert len(data) == files.pack_bytes, "the pack of other files"
        pack = PackAt(index, files, 0, Digest(blake3(data).digest()))
        return self.unpack_all(memoryview(data), [pack])

    def unpack_all(self, data: memoryview, packs: Sequence[PackAt]) -> list[VersionId]:
        """``unpack`` for several packs in one buffer, in the order of their offsets."""
        files_of = {pack: pack.files.packed_files(pack.offset) for pack in packs}
        to_write = {pack: self.written.to_write(pack, files) for pack, files in files_of.items()}
        files = list(chain.from_iterable(to_write.values()))

        with self._writing() as (_, writer), ExitStack() as site_stack:
            linked: set[bytes] = set()
            for pack in packs:
                index = pack.segment
                if self._site is not None and index in self._record.site_links:
                    linking = self._linking_site_files(
                        self._site, index, writer, data, to_write[pack]
                    )
                    linked |= site_stack.enter_context(linking)
            adopted = writer.put_pack(
                data, files, linked, self._plan.further_names, fresh=self._plan.fresh
            )

            with self._lock:
                self._plan.fetched.update((entry.name, entry) for entry in adopted)
            served = [
                self.written.note(pack, its_files, digests_in(data, its_files))
                for pack, its_files in files_of.items()
            ]
        return list(chain.from_iterable(served))

    @contextmanager
    def _linking_site_files(
        self, site: SiteFiles, index: int, writer: Writer, data: memoryview, files: list[PackedFile]
    ) -> Iterator[set[bytes]]:
        """Link some files of a segment to those of site copies, and yield their names.

        The block writes the others. If they are more than was planned, it gets the room for that.
        """
        record = self._record
        offered = self._plan.site_files(self._snapshot.segments[index])
        linked = writer.link_site_files(offered, data, files, fresh=self._plan.fresh)
        linked_names = {file.ours.name for file in linked}

        with self._lock:
            self._unlinked.update(
                entry.name for _, entry in files if entry.name not in linked_names
            )
            site_links = site.site_links_for(
                [f for f in offered if f.ours.name not in self._unlinked]
            )
        shortfall = total_of(record.site_links[index]) - total_of(site_links)

        with ExitStack() as stack:
            if shortfall != NOTHING:
                room = (shortfall.size_bytes, shortfall.inodes)
                stack.enter_context(
                    closing(ReservedRoom(self.directory, record, *room, may_evict=True))
                )
            if site_links != record.site_links[index]:
                record.site_links[index] = site_links
                self._disk.charges.update_site_links(record)
            yield linked_names

    # --- end ----------------------------------------------------------------------------------

    def commit(self, hold: Callable[[DirectoryId], None] = lambda _: None) -> FinishedCopy:
        """Make the links, remove the surplus, and make the copy complete if nothing is missing.

        ``hold`` is called for the complete copy, before it can be evicted.
        """
        disk, record = self._disk, self._record
        with self._writing() as (files, writer):
            self.written.confirm_kept(files)
            for entry in self._plan.fetched.values():
                self._add_large_file(writer, entry)
            # New names come first, because a link that changes may lead to one.
            for replacing in (False, True):
                for index, names in self._plan.links.items():
                    for name in names:
                        if replacing or files.status(record.path_of(name)) is None:
                            writer.put_link(index, self._listing.segment(index)[name])
            whole = self._remove_surplus(files, writer)
            self._erase_rescued(files)
            self.directory.root.check_mounted()
            extra_replicas = [
                key for key in set(record.extra_replicas) if self._is_in_place(files, key)
            ]

        if not whole:
            raise SourceChanged(_REMOVED)
        if missing_large_files(self._disks(), record.user, list(record.large_files.values())):
            raise SourceChanged("the copy of a large file was removed or replaced")

        record.extra_replicas, record.leftovers = extra_replicas, []
        record.extra_links = writer.extra_links
        record.births = {name: record.births.get(name, 0) for name in record.directory_hashes}
        disk.holds.keep_only(self._cached, held_replicas(record))
        disk.holds.note_given(held_replicas(record))
        large_bytes = self._large_bytes()
        with disk.lock:
            if len(record.checksums) < len(record.firsts):
                raise SourceChanged("a part of the copy was changed while it was written")
            record.stored_bytes, record.inodes = self.room.total
            record.large_bytes, record.complete = large_bytes, True
            self._cached.superseded = []
            disk.set_used(self._cached)
        disk.packs.add_donor(self._cached)
        hold(record.directory_id)
        self._end()
        return FinishedCopy.of(disk, record)

    def _remove_surplus(self, files: UserFiles, writer: Writer) -> bool:
        """Remove what the source has lost, and return whether all names of the snapshot exist.

        The directories' hashes are taken before the names are counted, so the next check notices
        any change after the count.
        """
        disk, record, cached = self._disk, self._record, self._cached
        check = CopyCheck(disk, record, self._listing, files)
        finder = SurplusFinder(disk, cached, self._precedence, files)
        hashes = check.directory_hashes(self._precedence)
        survey = finder.survey(lost=self._old_listing is None)
        if survey.surplus:
            if record.scope is Scope.DIRECTORY:
                redirect_links(disk, files, record.user, survey.surplus, record.root)
            for path in reversed(survey.surplus):
                writer.remove(path)
            hashes = check.directory_hashes(self._precedence)
            survey = finder.survey()
        whole = (
            len(hashes) == len(record.directory_hashes)
            and survey.listed == self._snapshot.entry_count
        )
        record.directory_hashes.update(hashes)
        record.disposable |= survey.only_listed
        return whole

    def _erase_rescued(self, files: UserFiles) -> None:
        """Remove the jobs' files that updates have replaced, unless a job may still save them."""
        disk, root = self._disk, self._record.root
        if files.status(rescued_path(root)) is not None:
            copies = [self._cached, *disk.overlapping(self._cached)]
            used_roots = [copy.record.root for copy in copies if is_in_use(disk, copy)]
            disk.editor.erase_rescued(files, root, used_roots)

    def _is_in_place(self, files: UserFiles, version_id: VersionId) -> bool:
        """Whether a replica that is not a large file of the copy is linked in it."""
        replica = self._disk.replicas.index.find(version_id)
        if replica is None or not self._cached.shows(replica.path):
            return False
        if self._record.name_of(replica.path) in self._record.large_files:
            return False
        return self._disk.editor.replica_at(replica.path, files.status(replica.path)) == version_id

    def _add_large_file(self, writer: Writer, entry: Entry) -> None:
        """Record the replica that the client got for an entry, or copy it if it is writable.

        The user's link to the replica proves that the user may read it.
        """
        user, path = self._record.user, entry.real_path(self._record.root)
        found: list[tuple[float, Replica, Registry]] = []
        for disk in self._disks():
            index = disk.replicas.index
            with disk.gate.visit():
                linked = index.find_ready(list(index.versions_of(path)), user)
                for row in index.find_all(list(linked)).values():
                    used_s = max(row.last_used_s, disk.replicas.uses.used_s(row.version_id))
                    found.append((used_s, row, disk))

        latest = max(found, key=lambda match: match[0], default=None)
        if latest is None or not is_replica_of(latest[1], entry):
            raise SourceChanged(f"{os.fsdecode(path)!r} changed while it was copied")
        _, replica, disk = latest
        if self._record.is_writable(entry.name):
            with disk.visiting(user, self._doing) as theirs, theirs.opened(path) as source_fd:
                writer.put_file(entry, lambda fd: _copy(fd, source_fd), writable=True, current=True)
        else:
            self._disk.holds.add(self._cached, [replica.version_id])
            copy = disk.replicas.tree.path(user, path)
            large = LargeFile(replica.version_id, copy, entry.size_bytes)
            self._record.large_files[entry.name] = large

    def _large_bytes(self) -> int:
        """The size of the replicas on this disk that the copy holds."""
        found = map(self._disk.replicas.index.find, list(self._cached.kept))
        return sum(replica.stored_bytes for replica in found if replica is not None)

    def stage(self) -> None:
        """End a prefetch's build, without the large files.

        A staged copy is not handed out, but it ages as if it had just been used.
        """
        record, cached = self._record, self._cached
        with self._disk.visiting(record.user, self._doing) as files:
            self.written.confirm_kept(files)
        if record.user.uid == SITE_UID:  # no ``get`` by root may ever follow, and commit it
            cached.awaited = {entry.real_path(record.root): entry for entry in self.large_files()}
            if not is_in_use(self._disk, cached):
                self._drop_outdated()

        record.unlinked_files = len(self._plan.fetched)
        record.used_s = time.time()
        record.staged = True
        cached.saved = False
        self._disk.packs.add_donor(cached)
        self.abort()

    def _drop_outdated(self) -> None:
        """Remove the names that the source has lost, and release former large files."""
        record = self._record
        with self._writing() as (files, writer):
            self._remove_surplus(files, writer)

        record.leftovers = []
        record.extra_replicas = list(self._plan.present)
        self._disk.holds.keep_only(self._cached, held_replicas(record))

    def abort(self) -> None:
        """Leave the copy incomplete. A later build reuses it, unless it is evicted before."""
        if self.ended:
            return
        try:
            if self._cached.record is self._record:
                self._cached.aborted_s = time.time()
                if not self._record.staged:
                    release_after_abort(self._disk, self._disks(), self._cached)
                with suppress(LocalError), self.directory.gate.visit():
                    self._record.large_bytes = self._large_bytes()
            else:
                self._disk.holds.keep_only(self._cached, held_replicas(self._old))
        finally:
            self._end()

    def _end(self) -> None:
        """Release the reservation, the holds on other copies, and the busy copy itself."""
        with self._lock:
            self.ended = True
        self._sharer.reserved = False
        self.room.close()
        self._disk.release(self._cached)


def _copy(fd: int, source_fd: int) -> None:
    """Fill ``fd`` from ``source_fd``, with a reflink if possible."""
    if not clone(fd, source_fd):
        while os.sendfile(fd, source_fd, None, 1 << 30):
            pass
