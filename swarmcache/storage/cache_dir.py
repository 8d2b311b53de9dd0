"""One cache directory: builds its parts, and implements lookups and serving.

    <cache.dir>/.swarmcache/index.sqlite              the index of replicas
    <cache.dir>/.swarmcache/objects/ab/<id>           a replica, read-only, with the source's mtime
    <cache.dir>/.swarmcache/objects/ab/<id>.manifest  its digests, see ``manifest_files``
    <cache.dir>/.swarmcache/partial/<id>              a download, with its space reserved
    <cache.dir>/.swarmcache/partial/<id>.chunks       the journal of its chunks
    <cache.dir>/.swarmcache/claims                    the paths that running jobs have been given
    <cache.dir>/<user>/<real path of the source>      a hard link to the replica

The parts, each of which calls only those listed after it:

    PartialStore, FileBatch      reserve space and ``commit`` new replicas
    CacheListing, Retention      listings; expiry after ``cache.max_age``
    Evictor, victims.Search      free space
    Registry, single_files       cached directories, and single files in them
    TreeEditor                   replaces and removes the entries of the users' directories
    ReplicaChecks, IndexRebuild  fsync, scrub and crash recovery
    UserLinks                    keeps the index in step with the users' hard links
    ReplicaStore                 the lock, validation, removal and quarantine
    PartialFiles, SpaceAccount   ``partial/``; reservations and limits
    ObjectFiles, UserTree, CopyTable, CacheIndex, CacheRoot

All are thread-safe. Callers enter ``gate`` first; see ``disk_gate``.

Invariant: a path that ``lookup`` or ``publish`` returns is a link to a file whose every chunk was
verified and which has not been modified since. This holds through a crash at any moment.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from enum import Enum
from itertools import chain
from pathlib import Path

from swarmcache.base.clock import boot_id
from swarmcache.base.ids import VersionId
from swarmcache.base.path_expansion import user_name
from swarmcache.chunks import ChunkLayout, FileVersion, Manifest, SmallFile
from swarmcache.core.directories.snapshot import is_of_a_directory
from swarmcache.core.site_list.owners import OWNER_MIN
from swarmcache.errors import DiskFailed, LocalError, NoSpace
from swarmcache.fs.disk_calls import SharedFile, Stamp, disk_errors
from swarmcache.fs.disk_gate import DiskGate
from swarmcache.fs.durability import Durability
from swarmcache.fs.user_tree import User, UserTree
from swarmcache.protocol.control import DiskStatus, ReplicaPlace
from swarmcache.records.manifest_files import SUFFIX
from swarmcache.records.table import CopyTable
from swarmcache.storage.cache_listing import CacheListing
from swarmcache.storage.directories.registry import Registry, held_replicas
from swarmcache.storage.directories.single_files import link_replica
from swarmcache.storage.directories.spare_replicas import SPARE_IDLE_S
from swarmcache.storage.downloads.file_batch import FileBatch
from swarmcache.storage.downloads.partial import Partial
from swarmcache.storage.downloads.partial_files import PartialFiles
from swarmcache.storage.eviction.evictor import Evictor
from swarmcache.storage.eviction.postponed import finish_removals
from swarmcache.storage.eviction.retention import Retention
from swarmcache.storage.index.cache_index import CacheIndex
from swarmcache.storage.index.rows import Replica
from swarmcache.storage.layout.cache_root import INDEX_NAME, CacheRoot
from swarmcache.storage.layout.chunk_sources import ChunkSource
from swarmcache.storage.migrations.sequence import migrate
from swarmcache.storage.partial_store import PartialStore
from swarmcache.storage.pinned_room import listed_bytes
from swarmcache.storage.replicas.index_rebuild import IndexRebuild
from swarmcache.storage.replicas.replica_checks import ReplicaChecks
from swarmcache.storage.replicas.replica_store import Damaged, ReplicaStore
from swarmcache.storage.replicas.uses import PathUses
from swarmcache.storage.space import Demand, Earmark, SpaceAccount, SpaceLimits, UserLimits
from swarmcache.storage.views.store import Views

log = logging.getLogger(__name__)


class Removal(Enum):
    """The outcome of an attempt to remove a replica."""

    GONE = "the file is gone"
    UNLINKED = "the user's link is gone; others have theirs"
    PINNED = "it is pinned, and stays"
    ABSENT = "there is none, or none for this user"


class CacheDir:
    """The files below one cache directory. Only one process at a time can open it."""

    def __init__(
        self,
        root: Path,
        *,
        min_free: Callable[[int], int],
        max_usage: Callable[[int], int],
        min_age_s: float = 0.0,
        max_age_s: float | None = None,
        users: UserLimits | None = None,
        make: bool = True,
        durability: Durability = Durability.LASTING,
    ) -> None:
        """Open the cache directory without scanning its content.

        ``min_free`` and ``max_usage`` map the disk's capacity to the bytes that must stay free and
        the bytes that the cache may use. A replica used within ``min_age_s`` is not evicted. One
        unused for ``max_age_s`` (at least ``min_age_s``) is removed. ``users``: how users divide
        the space. ``make``: create a missing directory instead of treating it as an unmounted disk.

        Raises DirectoryUnusable with a remedy; DiskFailed or LocalError if the disk fails.
        """
        self.gate = DiskGate()  # entered by ``Cache`` and by the writers of partial files
        self._path_uses = PathUses()
        self._abandoned = False
        with ExitStack() as stack:
            self.root = CacheRoot(stack, os.fspath(root), make=make, durability=durability)
            self.path = os.fsdecode(self.root.path)
            copies = CopyTable()
            with disk_errors(f"open {self.path}"):
                self._tree = UserTree(self.root.path, self.root.fd, copies)
            self.index = CacheIndex(f"{self.root.own}/{INDEX_NAME}", durability)
            stack.callback(self.index.close)
            if not self.index.complete:
                self._check_new_index()

            limits = SpaceLimits(min_free, max_usage, min_age_s, users or UserLimits())
            self.account = SpaceAccount(self.root.partial_fd, limits, self.index)
            self.partials = PartialFiles(self.root.partial_fd, self.account, self._tree, self.gate)
            self.store = ReplicaStore(self.root, self.index, self._tree, self.partials, copies)
            self._objects, self._uses = self.store.objects, self.store.uses
            self.checks = ReplicaChecks(self.store)

            self.registry = Registry(self.store)
            migrate(self.registry)
            self.editor = self.registry.editor
            self.account.directory_usage = lambda: self.registry.usage() + self.views.usage()
            self.account.listed_replicas = self.registry.listed_replicas

            self.evictor = Evictor(self.store, self.registry)
            self.listing = CacheListing(self.store, self.evictor, min_age_s)
            self.downloads = PartialStore(self.store, self.registry, self.evictor)
            kept_s = math.inf if max_age_s is None else max(max_age_s, min_age_s)
            self.retention = Retention(self.index, self._uses, self.evictor, boot_id(), kept_s)
            self.views = Views(self)
            self._resume_checks()
            self._resources = stack.pop_all()

    def dedicate_to_job(
        self,
        *,
        keeps_used: bool,
        editable: bool,
        start_s: float | None = None,
        is_kept: bool = False,
    ) -> None:
        """Apply the options of a job's own daemon (``JobOptions``), before the first request.

        ``keeps_used``: do not evict what was used since ``start_s``, which is now by default.
        ``editable``: copies keep the write permission of their originals. ``is_kept``: the cache
        outlasts the job.
        """
        self._objects.modes = replace(self._objects.modes, editable=editable, is_kept=is_kept)
        self.evictor.hooks.is_kept = is_kept
        self.editor.is_for_run = True
        start_s = time.time() if start_s is None else start_s
        self.evictor.hooks.job_start_s = start_s if keeps_used else None
        self._objects.editable_since_ns = int(start_s * 1e9) if editable else None

    def _check_new_index(self) -> None:
        """Mark the index complete if there are no objects; otherwise ``list_objects`` will."""
        with disk_errors("list the objects"):
            empty = not os.listdir(self.root.objects_fd)
        if empty:
            self.index.mark_complete()
        elif self.index.database.lost:
            log.warning(
                "the cache index in %s is %s: rebuilding it from the files; pins are lost",
                self.root.own,
                self.index.database.lost,
            )

    def _resume_checks(self) -> None:
        """Resume the interrupted checks of the copies that a pin or a directory keeps.

        A check removes the users' links until it ends. The users who keep the copy get them back.
        """
        partials = self.partials.listed()
        if not partials:
            return

        held = [(copy.record, set(held_replicas(copy.record))) for copy in self.registry.all()]
        for partial in partials:
            version = partial.version
            pins = self.index.pinned_by(version.version_id)
            records = [record for record, ids in held if version.version_id in ids]
            if not (pins or records):
                continue

            users = [User(uid, user_name(uid)) for uid in pins if uid < OWNER_MIN]
            if not is_of_a_directory(version):  # a snapshot has no links, nor has a staged copy
                users += [record.user for record in records if not record.staged]
            self.store.report_damaged(Damaged(version, partial.chunk_size_bytes, tuple(users)))

    def close(self) -> None:
        """Close the directory, keeping its content. Open chunk sources stay valid."""
        self.partials.close()
        self.store.sources.uncache_all()
        with self._resources:
            if not self._abandoned:
                self.flush()

    # --- disk failure -----------------------------------------------------------------------------

    def abandon(self) -> list[Partial]:
        """Stop writing to a lost disk; return the open partial files, for ``partials.close``.

        The file descriptors stay open until ``close``, so that their numbers are not reused while a
        thread may still use them.
        """
        self._abandoned = True
        self.store.sources.uncache_all()
        return self.partials.abandon()

    def close_emptied(self) -> None:
        """Close an abandoned directory that a tmp cleaner has emptied. Slow. Raises LocalError.

        Removes users' links whose object is gone. Only the old index, which is still open, knows
        that they are copies; later they would block new copies and use space outside the account.
        """
        try:
            for page in self.index.entries() if self._tree.users() else ():
                for entry in page:
                    if self._objects.status(entry.replica.version_id) is None:
                        self.store.unlink_all(entry.replica)
            self.registry.remove_orphans()
        finally:
            self.close()

    # --- replicas -----------------------------------------------------------------------------

    def lookup(self, version: FileVersion, user: User, seen_s: float | None = None) -> str | None:
        """The path of the user's link to a verified replica; None if there is no such replica.

        Creates a missing link, and quarantines a replica that was modified. ``seen_s``: when the
        source was seen to be this version (``time.monotonic``); by default now.

        Raises SourceChanged if the user was given a version that was seen later, CacheDirUnusable
        if the link cannot be created, LocalError if the disk fails.
        """
        seen_s = time.monotonic() if seen_s is None else seen_s
        version_id = version.version_id
        found = self.index.find_for(version_id, user)
        if found is None:
            return None
        if not self._uses.note_used(version_id, time.time()):
            return None  # it is being evicted

        replica, linked = found
        path = self._tree.path(user, version.path)
        # A plain hit needs no lock: the replica is verified, and the user's link is in place.
        ready = linked and replica.trusted and self._path_uses.note(path, version_id, seen_s)
        if not (ready and self._is_in_place(path, replica.stamp, version)):
            # Otherwise an unmounted disk would look as if its files had been deleted.
            self.root.check_mounted()
            with self.store.lock:
                checked = self.store.checked(version_id)
                if checked is None:
                    return None
                with self._path_uses.changing(path, version_id, seen_s):
                    _, failed = link_replica(self.registry, checked, [user], (version, seen_s))
            if failed:
                raise failed[user.uid]
        return os.fsdecode(path)

    def _is_in_place(self, path: bytes, stamp: Stamp, version: FileVersion) -> bool:
        """Whether the user's link leads to the unmodified replica, which has the right mode."""
        status = self.root.status_with(path, stamp)
        return status is not None and self._objects.has_attributes(status, version)

    def lookup_many(
        self, versions: Sequence[FileVersion], user: User, seen_s: float | None = None
    ) -> list[str | None]:
        """Batched ``lookup``; a file whose lookup fails gives None. Raises DiskFailed."""
        seen_s = time.monotonic() if seen_s is None else seen_s
        version_ids = [version.version_id for version in versions]
        ready = self.index.find_ready(version_ids, user)
        # Often most files are absent; avoid a query for each of them.
        listed = self.index.listed_among([key for key in version_ids if key not in ready])
        return [
            self._ready_path(version, user, ready, seen_s)
            if version.version_id in ready or version.version_id in listed
            else None
            for version in versions
        ]

    def _ready_path(
        self, version: FileVersion, user: User, ready: dict[VersionId, Stamp], seen_s: float
    ) -> str | None:
        """Look up one file of ``lookup_many``, with a full ``lookup`` only if that is needed.

        ``ready``: the stamps of the verified replicas that the user has links to, by version id.
        """
        version_id = version.version_id
        stamp = ready.get(version_id)
        try:
            if stamp is None:
                return self.lookup(version, user, seen_s)
            if not self._uses.note_used(version_id, time.time()):
                return None  # it is being evicted
            path = self._tree.path(user, version.path)
            noted = self._path_uses.note(path, version_id, seen_s)
            if noted and self._is_in_place(path, stamp, version):
                return os.fsdecode(path)
            return self.lookup(version, user, seen_s)
        except DiskFailed:
            raise
        except LocalError as error:
            log.info("cannot look up a copy: %s", error)
            return None

    def source_of(self, copy: FileVersion) -> FileVersion | None:
        """The source version of a user's link to a replica; None for any other file."""
        if self.listing.owner_of(copy.path) is None:
            return None
        path = b"/" + copy.path[len(self.root.path) + 1 :].partition(b"/")[2]
        for version_id in self.index.versions_of(path):
            replica = self.index.find(version_id)
            if replica is not None and self.root.leads_to(copy.path, replica.stamp):
                found = self._objects.manifest(version_id)
                return None if found is None else found[0]
        return None

    def user_path(self, version: FileVersion, user: User) -> str:
        """Where the user's copy is or would be. Raises CacheDirUnusable."""
        return os.fsdecode(self._tree.path(user, version.path))

    def place(self, version_id: VersionId, user: str) -> ReplicaPlace | None:
        """Where the replica is for the named user; None if there is no valid one.

        Creates no link and does not count as use. Quarantines a modified replica. Raises
        CacheDirUnusable for a name that cannot be a directory name.
        """
        directory = self._tree.directory(User(-1, user))
        self.root.check_mounted()
        if (found := self.registry.packs.find(version_id)) is not None:
            return ReplicaPlace(directory, found[0].ready and found[0].record.user.name == user)
        with self.store.lock:
            if self._uses.leaving(version_id) or self.store.checked(version_id) is None:
                return None
            linked = any(user == owner.name for owner in self.index.links(version_id))
        return ReplicaPlace(directory, linked)

    def renew(self, version_id: VersionId) -> bool:
        """Mark a replica as used now; False if there is no valid one. Raises LocalError."""
        self.root.check_mounted()
        with self.store.lock:
            if self.store.checked(version_id) is None:
                return self.registry.packs.find(version_id) is not None
            self.index.outdated.clear(version_id)
            return self._uses.note_used(version_id, time.time())

    def replicas(self) -> Iterator[VersionId]:
        """Version ids of all verified replicas, and of the packs that copies can supply."""
        assembled = (pack for pack in self.registry.packs.ids() if not self._is_trusted(pack))
        return chain(self.index.trusted_ids(), assembled)

    def _is_trusted(self, version_id: VersionId) -> bool:
        replica = self.index.find(version_id)
        return replica is not None and replica.trusted

    def manifest(self, version_id: VersionId) -> Manifest | None:
        """The chunk digests of a replica; None if it is absent or its manifest is corrupt."""
        decoded = self._objects.manifest(version_id)
        return decoded[1] if decoded else self.registry.packs.manifest(version_id)

    # --- removing and pinning ---------------------------------------------------------------------

    def removal(self, version_id: VersionId, user: User | None, even_pinned: bool) -> Removal:
        """What ``remove`` would do."""
        links = self.index.links(version_id)
        if user is not None and user not in links:
            if links or user.name not in self.index.charged([version_id]).get(version_id, ()):
                return Removal.ABSENT
            # There is no link, but the user is charged for the file and so counts as having one.
            links = [user]
        if self.index.find(version_id) is None:
            return Removal.ABSENT
        pinned_by = self.index.pinned_by(version_id)
        if not even_pinned and (pinned_by if user is None else user.uid in pinned_by):
            return Removal.PINNED
        is_last_user = user is None or (links == [user] and set(pinned_by) <= {user.uid})
        return Removal.GONE if is_last_user else Removal.UNLINKED

    def remove(
        self, version_id: VersionId, user: User | None = None, even_pinned: bool = False
    ) -> Removal:
        """Remove a replica and its pins for one user, or (None) for all.

        The file itself is deleted once no user has a link to it or a pin on it.
        """
        with self.store.lock:
            removal = self.removal(version_id, user, even_pinned)
            replica = self.index.find(version_id)
            if replica is None or removal in (Removal.ABSENT, Removal.PINNED):
                return removal
            self.index.unpin(version_id, None if user is None else user.uid)
            if user is None or removal is Removal.GONE:
                for linked in self.index.links(version_id):
                    self.editor.rescue_edit(replica, linked)
                self.store.drop(replica)
            else:
                self.editor.unlink(replica, user)
            return removal

    def unlink_outdated(self, version_id: VersionId, user: User) -> None:
        """Remove a user's link unless they pinned it.

        The replica stays, first in line for eviction.
        """
        with self.store.lock:
            replica = self.index.find(version_id)
            if replica is not None and self.removal(version_id, user, False) is not Removal.PINNED:
                self.editor.unlink(replica, user, outdated=True)

    def pin(self, version_id: VersionId, uid: int) -> bool:
        """Pin a file version until the same user unpins it; returns whether it is cached."""
        self._uses.note_used(version_id, time.time())  # stops an eviction that has chosen it
        with self.store.lock:  # excludes a concurrent removal
            self.index.pin(version_id, uid)
            return self.index.find(version_id) is not None

    # --- maintenance and serving ------------------------------------------------------------------

    def flush(self) -> None:
        """Retry failed removals, write last-use times to the index and checkpoint its log.

        Call it periodically; a crash loses the times recorded since. Raises LocalError.
        """
        try:  # removals first: the index may need the space
            try:
                self.store.retry_drops()
            finally:
                self.editor.clear_scratch()
                self.partials.tidy()
        finally:
            self._uses.flush(self.index.touch)
            self.index.database.shorten_log()

        self.registry.flush()
        self.registry.claims.flush()
        self.registry.remove_replaced()
        self.evictor.directories.remove_abandoned(self.evictor.newest_s())
        self.views.remove_unused(self.evictor.newest_s())
        finish_removals(self.registry, self.evictor)

    def list_objects(self) -> Iterator[None]:
        """Reconcile the index with the disk, right after start-up. Slow. Raises LocalError.

        Each ``next`` does a few milliseconds of work.
        """
        for _ in IndexRebuild(self.store).slices():
            self.index.database.shorten_log()
            yield

    def take_damaged(self) -> dict[VersionId, Damaged | None]:
        """``ReplicaStore.take_damaged``, plus None for each pack that is no longer served."""
        return dict.fromkeys(self.registry.packs.take_withdrawn()) | self.store.take_damaged()

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        """Open a replica or partial file to serve its chunks; the caller closes it.

        None if there is neither. Raises LocalError if the disk fails.
        """
        partial = self.partials.open.get(version_id)
        if partial is not None and partial.file.retain():
            file = _read_only(partial.file) if partial.version.executable else partial.file
            return ChunkSource(file, partial.layout, partial.has)
        if pack := self.registry.open_pack(version_id):  # which saves a query for each
            return pack
        replica = self.index.find(version_id)
        if replica is None:
            return None
        source = self._open_replica(replica)
        if source is not None and replica.trusted:
            with disk_errors("stat a replica"):
                if Stamp.of(os.fstat(source.fd)) == replica.stamp:
                    return source
        if source is not None:
            source.close()
        # The file differs from its row: it was modified, or another thread is linking it.
        with self.store.lock:
            checked = self.store.checked(version_id)
            source = self._open_replica(checked) if checked else None
        return source

    # --- downloads and space ----------------------------------------------------------------------

    def begin(
        self,
        version: FileVersion,
        chunk_size_bytes: int,
        user: str = "",
        *,
        may_evict: bool = True,
        earmarks: Sequence[Earmark] = (),
    ) -> Partial:
        """Reserve space for a file and open it, or resume its partial file.

        An unverified replica is resumed too: ``Partial.recover`` checks its chunks. A version can
        be open only once. ``user`` is charged for it. ``earmarks``: the room that builds have
        reserved for it. Raises NoSpace if the limits do not allow the file, and LocalError.
        """
        self.root.check_alive()
        if is_of_a_directory(version):
            self.registry.packs.spare.note(version.version_id)
        taken_back = self.store.take_back(version.version_id)
        if taken_back is not None:
            chunk_size_bytes = taken_back.chunk_size_bytes
        return self.downloads.begin(
            version, chunk_size_bytes, user, may_evict=may_evict, earmarks=earmarks
        )

    def new_among(self, versions: Sequence[FileVersion]) -> list[FileVersion]:
        """The files of which this directory has no trace. Raises LocalError.

        Such a file has no replica of any version at its path and no partial file, and is not in
        ``take_damaged``.
        """
        known_paths = self.index.known_paths([version.path for version in versions])
        return [
            version
            for version in versions
            if version.path not in known_paths
            and not self.store.is_damaged(version.version_id)
            and not self.partials.knows(version.version_id)
        ]

    def begin_batch(
        self,
        versions: Sequence[FileVersion],
        chunk_size_bytes: int,
        user: str = "",
        *,
        may_evict: bool = True,
        earmarks: Mapping[VersionId, Sequence[Earmark]] | None = None,
    ) -> FileBatch | None:
        """Reserve space for those files that are ``new_among`` these; None if none is.

        The caller must not ``begin`` one of them meanwhile. ``earmarks``: the room that builds have
        reserved for each. Raises NoSpace, LocalError.
        """
        self.root.check_alive()
        new = self.new_among(versions)
        # As for ``knows``: the index may not list all objects yet.
        here = self._objects.ids([version.version_id for version in new])
        wanted = [
            (version, ChunkLayout(version.size_bytes, chunk_size_bytes))
            for version in new
            if version.version_id not in here
        ]
        if not wanted:
            return None

        own = [
            (version.version_id, earmark)
            for version, _ in wanted
            for earmark in self.account.unreleased((earmarks or {}).get(version.version_id, ()))
        ]
        taken = [earmark for _, earmark in own]
        return FileBatch(
            wanted,
            self.downloads.reserve_all(wanted, user, may_evict=may_evict, earmarks=taken),
            self.partials,
            self.index,
            self._tree,
            self.store.lock,
            objects=self._objects,
            partial_fd=self.root.partial_fd,
            check_mounted=self.root.check_mounted,
            drop=self.store.drop,
            earmarks=dict(own),
        )

    def read_files(self, version_ids: Sequence[VersionId]) -> list[SmallFile]:
        """Read the single-chunk replicas among these, to serve them to a peer.

        Raises LocalError if the disk fails.
        """
        found = self.index.find_all(version_ids)
        # In the order of the request, which is usually the order in which they were written.
        replicas = [found[key] for key in dict.fromkeys(version_ids) if key in found]
        replicas = [replica for replica in replicas if _is_served_whole(replica)]

        self._objects.read_ahead((replica.version_id for replica in replicas), SUFFIX)
        self._objects.read_ahead(each.version_id for each in replicas if each.stamp.size_bytes)
        return list(filter(None, map(self._read_file, replicas)))

    def _read_file(self, replica: Replica) -> SmallFile | None:
        """Read a replica whole; None if it differs from its index row; see ``open_source``."""
        size_bytes = replica.stamp.size_bytes
        manifest = self.manifest(replica.version_id)
        with disk_errors("read a replica"):
            try:
                fd = self._objects.open(replica.version_id)
            except FileNotFoundError:
                return None
            try:
                data = os.read(fd, size_bytes)
                as_expected = Stamp.of(os.fstat(fd)) == replica.stamp
            finally:
                os.close(fd)
        if manifest is None or not as_expected or len(data) != size_bytes:
            return None
        return SmallFile(replica.version_id, manifest.digests[0], data)

    def knows(self, version_id: VersionId) -> bool:
        """Whether there is a replica, trusted or not, or a partial file. Raises LocalError."""
        # Checks the disk, because the index may not list all objects yet.
        return self.partials.knows(version_id) or self._objects.stamp(version_id) is not None

    def attainable_bytes(self, user: str = "") -> int:
        """The space available after evicting all that may be evicted. Slow. Raises LocalError.

        For a ``user``, with what others must give up, and at most that user's limit.
        """
        room_bytes = self.account.balance_bytes() + self.evictor.spare_bytes()
        if user:
            room_bytes += self.evictor.yielded_bytes(Demand(FileVersion(b"/", 0, 0), 0, user=user))
            if (max_bytes := self.account.user_max_bytes(user)) is not None:
                room_bytes = min(room_bytes, max_bytes)
        return max(0, room_bytes)

    def pinnable_bytes(self) -> int:
        """How many more bytes users may pin; negative if they have pinned too much.

        Their limit is half of the space that the site list does not take. Slow. Raises LocalError.
        """
        list_bytes = listed_bytes(self.registry)
        others_bytes = max(0, self.evictor.pinned_bytes() - list_bytes)
        return (self.account.usage_max_bytes() - list_bytes) // 2 - others_bytes

    def needed_bytes(self, version: FileVersion) -> int | None:
        """The part of ``attainable_bytes`` that keeping this replica or download uses up.

        None if there is neither. Raises LocalError.
        """
        version_id = version.version_id
        if not self.knows(version_id):
            return None
        return self.evictor.spare_bytes(version_id)

    def wanted_bytes(self, version: FileVersion, chunk_size_bytes: int) -> int:
        """The part of ``attainable_bytes`` that a new file needs, less what evicting its outdated
        versions frees. Raises LocalError."""
        layout = ChunkLayout(version.size_bytes, chunk_size_bytes)
        freed_bytes = self.evictor.outdated_bytes(self.store.other_versions(version))
        return max(0, self.partials.wanted_bytes(version, layout) - freed_bytes)

    def status(self) -> DiskStatus:
        """The disk's space; reservations count as used. Raises LocalError."""
        file_count, stored_bytes = self.index.totals()
        for record, size in self.registry.sizes():
            file_count += size.files if record.is_finished else 0
            stored_bytes += size.size_bytes
        with disk_errors("query free space"):
            disk = os.fstatvfs(self.root.fd)
        return DiskStatus(
            capacity_bytes=disk.f_blocks * disk.f_frsize,
            free_bytes=disk.f_bavail * disk.f_frsize,
            used_bytes=stored_bytes + self.account.reserved_bytes(),
            file_count=file_count,
        )

    def unfinished_bytes(self) -> int:
        """The part of the used space that is reserved, or taken by incomplete directories."""
        records = [copy.record for copy in self.registry.all() if not copy.record.is_finished]
        sizes = self.registry.charges.of(records)
        return self.account.reserved_bytes() + sum(size.size_bytes for size in sizes)

    # --- eviction -----------------------------------------------------------------------------

    def keep_limits(self) -> None:
        """Evict until the limits hold again, as far as possible. Slow. Raises LocalError.

        Needed when other programs fill the disk, jobs write into copies or the limits were lowered.
        Also removes the idle ``SpareReplicas``, and superseded copies.
        """
        if not self.index.complete:
            return  # until then all used space counts as cached
        self._remove_idle_spares()
        self.evictor.remove_superseded()
        self.evictor.recount(even_quiet=False)
        excess_bytes = self.account.excess_bytes()
        if excess_bytes:
            with suppress(NoSpace):  # some are in use; the next call tries again
                self.evictor.make_room(min(excess_bytes, self.evictor.spare_bytes()))
        if excess_files := self.account.excess_files():
            with suppress(NoSpace):
                self.evictor.evict_files(excess_files)

    def _remove_idle_spares(self) -> None:
        """Remove the idle snapshots and stored packs that no copy or request holds.

        A stored pack stays while a copy lists it but could not assemble the same bytes.
        """
        packs = self.registry.packs
        if spare := {version_id for version_id, _ in packs.spare.sizes()}:
            for cached in self.registry.all():
                listed = spare.intersection(cached.record.pack_ids)
                spare -= {pack for pack in listed if packs.manifest(pack) != self.manifest(pack)}
            self.evictor.take_away(spare, time.time() - SPARE_IDLE_S, time.time())

    def _open_replica(self, replica: Replica) -> ChunkSource | None:
        layout = ChunkLayout(replica.stamp.size_bytes, replica.chunk_size_bytes)
        with disk_errors("open a replica"), suppress(FileNotFoundError):
            return self.store.sources.open(replica.version_id, layout)
        return None


def _read_only(file: SharedFile) -> SharedFile:
    """Exchange one use of a writable file for a read-only descriptor. Raises LocalError.

    An upload may outlast the download, and Linux does not execute a file that is open for writing.
    """
    try:
        with disk_errors("open a partial file"):
            return SharedFile(os.open(f"/proc/self/fd/{file.fd}", os.O_RDONLY | os.O_CLOEXEC))
    finally:
        file.release()


def _is_served_whole(replica: Replica) -> bool:
    """Whether ``read_files`` serves a replica: it is trusted, and a single chunk."""
    layout = ChunkLayout(replica.stamp.size_bytes, replica.chunk_size_bytes)
    return replica.trusted and layout.chunk_count == 1
