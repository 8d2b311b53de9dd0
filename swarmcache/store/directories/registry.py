"""The copies of one cache directory: their records, their share of the disk, and their removal.

A copy is *busy* while one thread builds or removes it. Only a complete copy that is not busy is
handed out.

Invariants:

- A record on the disk says ``complete`` or ``staged`` only after the files of the copy were synced,
  and no longer says so before one of them is changed. A kill or a power cut therefore leaves no
  partial copy that is handed out.
- A copy has a record before it has files, and until they are removed.
- Copies may overlap. A file stays while any copy lists it, and is charged once (``charges.py``).
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial

from msgspec import Struct, field

from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Anchor, Job
from swarmcache.engine.logic.pin_owners import OWNER_MIN
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.directories.editor import TreeEditor
from swarmcache.store.directories.packs import Packs
from swarmcache.store.directories.protection import Protection
from swarmcache.store.directories.removal import remove_copy, remove_plain_files
from swarmcache.store.directories.trash import Trash
from swarmcache.store.directories.unrenewed import Unrenewed
from swarmcache.store.files.chunk_sources import ChunkSource
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.charges import Charges, Usage
from swarmcache.store.records.owners import ScanHistories
from swarmcache.store.records.record import (
    CachedDirectory,
    Listing,
    Record,
    Scope,
    copies_for,
)
from swarmcache.store.records.table import RecordFiles
from swarmcache.store.replicas.claims import Claims
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within, with_ancestors
from swarmcache.values.usage import UsageByUser

# A time of last use is written to the disk when it differs by this much.
USE_SAVED_S = 60.0


class LargeFileHolds(Struct):
    """Protects the replicas that copies need from eviction.

    A hold applies on every disk, since a large file may be on another disk than its copy.
    ``holders``: the copies that hold each version id. ``build_only``: the ids that no job but only
    builds have used within ``min_age``, which so does not protect them; see
    ``building/admission.py``.
    """

    holders: dict[VersionId, list[CachedDirectory]] = field(default_factory=dict)
    build_only: set[VersionId] = field(default_factory=set)
    disks: list[Registry] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def set_disks(self, disks: Sequence[Registry]) -> None:
        """Set the node's open cache directories, and hold or release their copies' replicas."""
        added = [disk for disk in disks if disk not in self.disks]
        removed = [disk for disk in self.disks if disk not in disks]
        with self.lock:
            self.disks = list(disks)
            for disk in disks:
                disk.protection.disks = [other.protection for other in disks]
                disk.protection.holders = self.holders
            for disk in added:
                disk.holds = self
                for version_id in self.holders:
                    disk.replicas.uses.hold(version_id)
        for cached in (cached for disk in added for cached in disk.all()):
            self.add(cached, held_replicas(cached.record))
        for cached in (cached for disk in removed for cached in disk.all()):
            self.keep_only(cached, ())

    def add(self, cached: CachedDirectory, version_ids: Iterable[VersionId]) -> None:
        """Make a copy hold these replicas too."""
        with self.lock:
            for version_id in set(version_ids) - cached.kept:
                cached.kept.add(version_id)
                self.holders.setdefault(version_id, []).append(cached)
                if len(self.holders[version_id]) == 1:
                    for disk in self.disks:
                        disk.replicas.uses.hold(version_id)

    def holders_of(self, version_ids: Iterable[VersionId]) -> dict[CachedDirectory, Registry]:
        """The copies that hold any of these replicas, each with its disk."""
        with self.lock:
            copies = [cached for key in version_ids for cached in self.holders.get(key, ())]
        return {
            cached: disk
            for cached in copies
            for disk in self.disks
            if disk.get(cached.directory_id) is cached
        }

    def note_given(self, version_ids: Iterable[VersionId]) -> None:
        """Let ``min_age`` protect these replicas, because a job gets their paths."""
        if self.build_only:
            self.build_only.difference_update(list(version_ids))

    def keep_only(self, cached: CachedDirectory, version_ids: Collection[VersionId]) -> None:
        """Make a copy hold exactly these replicas."""
        self.add(cached, version_ids)
        with self.lock:
            for version_id in cached.kept - set(version_ids):
                cached.kept.remove(version_id)
                self.holders[version_id].remove(cached)
                if not self.holders[version_id]:
                    del self.holders[version_id]
                    self.build_only.discard(version_id)
                    for disk in self.disks:
                        disk.replicas.uses.release(version_id)


class Registry:
    """The table of the cached directories on one disk.

    Thread-safe. Methods that touch the disk raise LocalError.
    """

    def __init__(self, replicas: ReplicaStore) -> None:
        self.replicas = replicas
        self.gate = replicas.partials.gate
        self.editor = TreeEditor(replicas)
        self.files = self.editor.files
        self.history = ScanHistories()
        self.records = RecordFiles(replicas.root.fd, replicas.root.durability)
        with disk_errors("query the block size"):
            block_bytes = os.fstatvfs(replicas.root.fd).f_frsize
        self.charges = Charges(block_bytes, replicas.copies.by_id)
        self.claims = Claims(replicas)
        self.editor.on_replica_replaced = self._pass_claims_on
        self.unrenewed = Unrenewed()
        self.has_old_links = False  # the sweep has spared some for a job; see ``aliases.py``
        self.loose = UsageByUser()  # as last counted; see ``loose_files.py``
        self.holds = LargeFileHolds()  # replaced by those of the node, see ``set_disks``
        # Guards the copies, and is never held during I/O. Notified when one is no longer busy.
        self.lock = threading.Condition()
        self._saving = threading.Lock()  # taken before ``lock``
        self.table = replicas.copies
        self._by_id, self.covering = self.table.by_id, self.table.covering
        self.protection = Protection(replicas, self.lock)
        self.in_use, self.is_held = self.protection.in_use, self.protection.is_held
        self.packs = Packs(replicas)
        self.trash = Trash(replicas, self.records)

        for record in sorted(self.records.load(), key=lambda record: record.used_s):
            if record.evicted:
                self.trash.restore(record)
                continue
            cached = CachedDirectory(record, self.records.listing(record))
            cached.overwritten_ns = self.history.started_ns  # what happened before is not known
            self.table.add(cached)
            self.packs.update(cached)
            if record.checksums:
                self.packs.add_donor(cached)
            self.charges.expect(record, cached.listing)
            self.history.note_current(record.user, record.root)
            self.editor.swap_paths.expect(record)
            if (
                record.digest and not record.is_finished
            ):  # it may have been handed out before a crash
                record.used_s = time.time()
        self._note_interrupted_builds()

    def _note_interrupted_builds(self) -> None:
        """Tell the earlier copies that an unfinished build may have replaced files of theirs."""
        for cached in self.all():
            if cached.record.digest and not cached.record.is_finished:
                for other in self.overlapping(cached):
                    if other.record.scanned_s < cached.record.scanned_s:
                        other.record.replaced_more, other.saved = True, False

    # --- finding copies ------------------------------------------------------------------------

    def all(self) -> list[CachedDirectory]:
        return list(self._by_id.values())

    def extractions(self) -> list[CachedDirectory]:
        table = self.table
        return [cached for user in table.users() for cached in table.within(user, EXTRACTIONS_ROOT)]

    def get(self, directory_id: DirectoryId) -> CachedDirectory | None:
        return self._by_id.get(directory_id)

    def directories_around(self, user: User, path: bytes) -> list[CachedDirectory]:
        """Those among ``covering`` that are whole directories, innermost first."""
        return [copy for copy in self.covering(user, path) if copy.record.scope is Scope.DIRECTORY]

    def overlapping(self, cached: CachedDirectory) -> list[CachedDirectory]:
        """The same user's other copies whose root is at, above or below this copy's root."""
        found = self.table.overlapping(cached.record.user, cached.record.root)
        return [other for other in found if other is not cached]

    def copy_path(self, record: Record) -> bytes:
        return self.replicas.tree.path(record.user, record.root)

    # --- changing copies -----------------------------------------------------------------------

    def _forget(self, cached: CachedDirectory) -> None:
        record = cached.record
        if self.replicas.views is not None:
            self.replicas.views.charge_for_copy(record.directory_id, self.charges.exclusive(record))
        with self.lock:
            self.charges.leave(record.directory_id)
            self.table.remove(cached)
            self.charges.note_changed(record.directory_id)
        self.end_claims(record)
        self.history.remove(record)
        self.packs.forget(cached)
        self.holds.keep_only(cached, ())

    def acquire(self, blank: Record) -> CachedDirectory:
        """Make a copy busy, waiting while it is. ``blank`` is its record if it does not exist."""
        with self.lock:
            while (cached := self._by_id.get(blank.directory_id)) is not None and cached.busy:
                self.lock.wait()
            if cached is None:
                self.table.add(cached := CachedDirectory(blank, Listing([], lambda _: b"")))
            cached.busy = True
            self.charges.note_changed(blank.directory_id)
            return cached

    def release(self, cached: CachedDirectory) -> None:
        """End ``acquire``. A copy that was never begun is forgotten."""
        with self.lock:
            if not cached.record.created_s and self._by_id.get(cached.directory_id) is cached:
                self._forget(cached)
            cached.busy = False
            self.lock.notify_all()

    def note_used(self, cached: CachedDirectory) -> bool:
        """Count a use of a copy and cancel its postponed removal; False if it is not ready."""
        with self.lock:
            if cached.ready:
                self.set_used(cached)
                cached.cancel_removal()
            return cached.ready

    def set_used(self, cached: CachedDirectory) -> None:
        """Count this moment as a use of a copy, and of the site copies that it has links to."""
        now_s = time.time()
        site_ids = map(self.get, self.charges.site_copies_of(cached.directory_id))
        with self.lock:
            for used in (cached, *filter(None, site_ids)):
                # The record needs saving only when the time enters a new period.
                used.saved &= now_s // USE_SAVED_S == used.record.used_s // USE_SAVED_S
                used.record.used_s = now_s

    def note_replaced(self, cached: CachedDirectory, paths: list[bytes]) -> None:
        """Tell a copy that another request has replaced or removed what was at these paths.

        A path at or above its root stands for all of it.
        """
        record = cached.record
        with suppress(LocalError), self.gate.visit():
            names = {record.name_of(path) or b"" for path in paths if cached.entry_at(path)}
            if not set(with_ancestors(record.root)).isdisjoint(paths):
                names.add(b"")
            if names:
                with self.lock:  # a new dict, since another thread may be saving the old one
                    record.replaced = record.replaced | dict.fromkeys(names, time.time_ns())
                    cached.saved = False

    def save_replaced(self, cached: CachedDirectory) -> None:
        """Let the record on the disk tell that names were replaced, in case of a crash.

        This one write also stands for all names that follow until the next ``flush``.
        """
        if not (cached.saved or cached.saved_as_replaced):
            with suppress(LocalError), self.gate.visit():
                self.save(cached, as_replaced=True)

    def invalidate(self, cached: CachedDirectory, segments: Iterable[int] = ()) -> None:
        """Stop handing out a copy before its files change; ``segments`` must be rewritten."""
        with self.lock:
            cached.record.complete = cached.record.staged = cached.synced = False
            cached.generation += 1
            cached.last_check = None
            for index in segments:
                cached.record.checksums.pop(index, None)
            self.packs.update(cached)
        self.save(cached)

    def save(self, cached: CachedDirectory, *, as_replaced: bool = False) -> None:
        """Write a copy's record. It lists written files only once they are finished and synced."""
        with self._saving:
            with self.lock:
                record = cached.record
                if self._by_id.get(record.directory_id) is not cached or not record.created_s:
                    return
                # A shallow copy, so that the flag cannot change while the record is written.
                trusted = cached.synced and record.is_finished
                record = copy(record) if trusted else record.without_written_files()
                record.replaced_more |= as_replaced
                cached.saved, cached.saved_as_replaced = not as_replaced, record.replaced_more
            try:
                self.records.save(record)
            except LocalError:
                cached.saved = cached.saved_as_replaced = False
                raise

    def flush(self) -> None:
        """Make finished copies durable, and save the records."""
        written = {
            cached: cached.generation
            for cached in self.all()
            if cached.record.is_finished and not (cached.busy or cached.synced)
        }
        if written:
            try:
                with disk_errors("sync the file system of the cache"):
                    self.replicas.root.durability.sync_file_system(self.replicas.root.fd)
            except LocalError:
                for cached in written:  # the error is reported once, and the data may be lost
                    self.invalidate(cached, list(cached.record.checksums))
                raise
        for cached in self.all():
            with self.lock:
                # The sync counts only for copies that have not changed meanwhile.
                if written.get(cached) == cached.generation:
                    cached.synced, cached.saved = True, False
            if not cached.saved:
                with suppress(NoSpace):  # tried again next time
                    self.save(cached)

    # --- claims -------------------------------------------------------------------------------

    def claim(self, job: Job, anchors: Set[Anchor], cached: CachedDirectory) -> None:
        """Record that a job gets a copy."""
        self.claims.claim(job, cached.record.whole_claim_keys, anchors)
        # Without its record, a new copy would not hold its large files after a crash.
        if cached.ready and not (cached.synced or cached.saved):
            with suppress(NoSpace):
                self.save(cached)

    def claim_keys(self, user: User, path: bytes) -> list[bytes]:
        """What a job must claim to keep a file: its path, and a directory that stores it.

        An unfinished directory may lack the file, so then it is all such directories.
        """
        storing = [cached for cached in self.covering(user, path) if cached.stores(path)]
        ready = [cached for cached in storing if cached.ready]
        return [path, *(cached.record.claim_key for cached in ready[:1] or storing)]

    def release_part(self, cached: CachedDirectory, top: bytes, jobs: Iterable[Job]) -> None:
        """End the claims of these jobs on the files of a copy at or below a path.

        A job that has got nothing else of the copy no longer keeps it.
        """
        key, whole_key = cached.record.whole_claim_keys
        for job in jobs:
            keys = self.claims.keys_of(job).copy()
            files = {path for path in keys if cached.stores(path)}
            removed = {path for path in files if is_within(path, top)}
            is_last = removed and removed == files and whole_key not in keys
            self.claims.release_of(job, removed | {key} if is_last else removed)

    def end_claims(self, record: Record) -> None:
        """End all claims on a copy that is being removed."""
        for key in record.whole_claim_keys:
            self.claims.release([record.user.uid], key)

    def _pass_claims_on(self, user: User, path: bytes) -> None:
        """Let the claims on a replica keep the directory whose own file has replaced it."""
        for job in self.claims.jobs_on([user.uid], path):
            self.claims.claim(job, self.claim_keys(user, path))

    # --- removal ------------------------------------------------------------------------------

    def remove(self, cached: CachedDirectory) -> None:
        """Remove a busy copy with what jobs added to it. Its large files stay as replicas."""
        self.withdraw(cached)
        self.remove_withdrawn(cached)

    def withdraw(self, cached: CachedDirectory) -> None:
        """Stop handing out a busy copy and serving its packs, and release its replicas."""
        try:
            self.invalidate(cached, list(cached.record.checksums))
        except NoSpace:
            self.records.remove(cached.directory_id.hex())
        self.holds.keep_only(cached, ())

    def remove_withdrawn(
        self,
        cached: CachedDirectory,
        take: Callable[[UserFiles, bytes], bool] | None = None,
        *,
        keeps_files: bool = False,
        spared: Collection[bytes] = (),
    ) -> None:
        """Delete the record of a withdrawn copy, with its files unless it ``keeps_files``.

        ``take``: see ``TreeEditor.erase``. ``spared``: the paths of files that stay.
        """
        record, others = cached.record, self.overlapping(cached)
        with self.visiting(record.user, f"remove the copy of {os.fsdecode(record.root)}") as files:
            remove_copy(
                self.editor,
                files,
                cached,
                others,
                take and partial(take, files),
                keeps_files,
                spared,
            )
        with self.lock:
            # Overlapping copies take over what jobs added, which is recognised by its ctime.
            for payer in others:
                self.charges.count_shared(payer.record)
                whole = payer.record.scope is record.scope is Scope.DIRECTORY
                if whole and payer.record.created_s > record.created_s > 0:
                    payer.record.created_s, payer.saved = record.created_s, False
            if (around := self._around(cached)) is not None:
                self.charges.set_added(around.record, around.record.added + record.added)
                around.saved = False
        with self._saving:
            self.records.remove(record.directory_id.hex(), record.snapshot_name)
            self._forget(cached)

    def freed_by(self, cached: CachedDirectory) -> Size:
        """What the removal of a copy frees, without its large files."""
        freed = self.charges.exclusive(cached.record)
        return freed if self._around(cached) is None else freed - cached.record.added

    def _around(self, cached: CachedDirectory) -> CachedDirectory | None:
        """The innermost directory that contains a copy."""
        found = self.directories_around(cached.record.user, cached.record.root)
        return next((other for other in found if other is not cached), None)

    def remove_replaced(self) -> None:
        """Remove the directories that updates have replaced a while ago, or before a restart."""
        for user, top in self.editor.swap_paths.tops():
            with self.visiting(user, "remove a replaced directory") as files:
                for path in self.editor.swap_paths.due(files, top):
                    self.editor.erase(files, path)
                self.editor.swap_paths.remove_if_unused(files, top)

    def remove_orphans(self) -> None:
        """Remove the copies whose record a cleaner has deleted; later they would not be counted."""
        orphans = [cached for cached in self.all() if not self.records.exists(cached.record)]
        for cached in orphans:
            self._forget(cached)
        for cached in orphans:
            with self.visiting(cached.record.user, "remove a copy") as files:
                remove_plain_files(self.editor, files, cached.record)
        self.trash.empty()

    @contextmanager
    def visiting(self, user: User, doing: str) -> Iterator[UserFiles]:
        """Access to a user's files; ``doing`` completes "could not ..."."""
        with self.gate.visit(), disk_errors(doing), self.files(user) as files:
            yield files

    # --- for the space account and the evictor ------------------------------------------------

    def totals(self) -> tuple[int, int]:
        """The small files of the finished copies, and the bytes of all, without large files.

        Evicted copies count while they are in the trash.
        """
        size_bytes = sum(size_bytes for _, _, size_bytes in self.usage())
        unfinished = [cached.record for cached in self.all() if not cached.record.is_finished]
        file_count = self.charges.file_count()
        file_count -= sum(size.files for size in self.charges.of(unfinished))
        file_count += sum(it.left.files for it in self.trash.copies() if it.record.is_finished)
        return max(file_count, 0), size_bytes

    def usage(self) -> list[Usage]:
        """The charges for the space account: those of the copies by user, and the trash's."""
        usage = self.charges.usage()
        for each in self.trash.copies():
            usage.append(
                (each.record.user.name, copies_for(each.left.inodes), each.left.size_bytes)
            )
        return usage

    def listed_replicas(self) -> set[VersionId]:
        """The replicas that the site list pins, singly or through a copy on any disk."""
        listed = {version_id for version_id, _ in self.replicas.index.pins_from(OWNER_MIN)}
        for disk in self.holds.disks:
            for cached in disk.all():
                if any(owner >= OWNER_MIN for owner in cached.record.pinned_by):
                    listed |= cached.kept
        return listed

    def is_held_singly(self, version_id: VersionId, ignored_holds: int = 0) -> bool:
        """Whether a replica is held by anything but copies."""
        with self.holds.lock:
            # All copies together account for one hold.
            holds = self.replicas.uses.holds(version_id) - ignored_holds
            return holds > (version_id in self.holds.holders)

    def is_held_for(self, user: User, version_id: VersionId) -> bool:
        """Whether a replica is held by anything but the copies and jobs of other users."""
        jobs = filter(None, list(self.replicas.hooks.holders.get(version_id, ())))
        if self.is_held_singly(version_id, sum(job.uid != user.uid for job in jobs)):
            return True
        return any(it.record.user.name == user.name for it in self.holds.holders_of([version_id]))

    def open_pack(self, version_id: VersionId) -> ChunkSource | None:
        """Assemble a pack from a copy. If that fails, its files are rewritten by the next build."""
        found = self.packs.find(version_id)
        if found is None:
            return self._open_subpack(version_id)
        cached, index = found
        record = cached.record
        with self.visiting(record.user, "read the files of a pack") as files:
            source = self.packs.open(version_id, files)
            if source is None and cached.record is record and self.packs.find(version_id):
                self.invalidate(cached, [index])
        return source

    def _open_subpack(self, version_id: VersionId) -> ChunkSource | None:
        subpack = self.packs.subpack(version_id)
        if subpack is None:
            return None
        with self.visiting(subpack.cached.record.user, "read the files of a pack") as files:
            return self.packs.open_subpack(version_id, files)


def held_replicas(record: Record) -> list[VersionId]:
    ids = [large.version_id for large in record.large_files.values()]
    return [*ids, *record.extra_replicas, *filter(None, [record.snapshot_id, record.permit_id])]
