"""One cache directory: builds its parts, closes them, and runs their maintenance.

    <cache.dir>/.swarmcache/index.sqlite              the index of replicas
    <cache.dir>/.swarmcache/objects/ab/<id>           a replica, read-only, with the source's mtime
    <cache.dir>/.swarmcache/objects/ab/<id>.manifest  its digests, see ``manifest_files``
    <cache.dir>/.swarmcache/partial/<id>              a download, with its space reserved
    <cache.dir>/.swarmcache/partial/<id>.chunks       the journal of its chunks
    <cache.dir>/.swarmcache/claims                    the copies that jobs have got
    <cache.dir>/<user>/<real path of the source>      a hard link to the replica

The parts, each of which calls only those listed after it:

    Lookups, Serving             find replicas for users; open them for peers
    PartialStore, FileBatch      reserve space and ``commit`` new replicas
    Repairs                      check quarantined replicas in place
    CacheListing, Retention      listings, removals and pins; expiry after ``cache.max_age``
    Evictor, Estimates           free space; predict how much can be freed
    Remover, victims.Search      remove idle copies; find victims
    Registry, single_files       cached directories, and single files in them
    TreeEditor                   replaces and removes the entries of the users' directories
    ReplicaChecks, IndexRebuild  fsync, scrub and crash recovery
    UserLinks                    keeps the index in step with the users' hard links
    ReplicaStore                 the lock, validation, removal and quarantine
    PartialFiles, SpaceAccount   ``partial/``; reservations and limits
    ObjectFiles, UserTree, CopyTable, CacheIndex, CacheRoot

All are thread-safe. Callers enter ``gate`` first; see ``disk_gate``.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.engine.layout.user_tree import UserTree
from swarmcache.engine.wire.control import DiskStatus
from swarmcache.errors import NoSpace
from swarmcache.store.cache_directory.cache_listing import CacheListing
from swarmcache.store.cache_directory.lookups import Lookups
from swarmcache.store.cache_directory.migrations import migrate
from swarmcache.store.cache_directory.partial_store import PartialStore
from swarmcache.store.cache_directory.serving import Serving
from swarmcache.store.directories.additions import Recount
from swarmcache.store.directories.registry import Registry
from swarmcache.store.downloads.partial import Partial
from swarmcache.store.downloads.partial_files import PartialFiles
from swarmcache.store.eviction.evictor import Estimates, Evictor
from swarmcache.store.eviction.remover import Remover, finish_removals
from swarmcache.store.eviction.retention import Retention
from swarmcache.store.files.cache_root import INDEX_NAME, CacheRoot
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.records.table import CopyTable
from swarmcache.store.replicas.index_rebuild import IndexRebuild
from swarmcache.store.replicas.replica_checks import ReplicaChecks
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.store.replicas.spare_replicas import SPARE_IDLE_S
from swarmcache.store.room.space import Measure, SpaceAccount, SpaceLimits, UserLimits
from swarmcache.store.views.store import Views
from swarmcache.system.clock import boot_id
from swarmcache.system.files.disk_calls import Durability, disk_errors
from swarmcache.system.files.disk_gate import DiskGate

log = logging.getLogger(__name__)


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
        self._abandoned = False
        with ExitStack() as stack:
            self.root = CacheRoot(stack, os.fspath(root), make=make, durability=durability)
            self.path = os.fsdecode(self.root.path)
            copies = CopyTable()
            with disk_errors(f"open {self.path}"):
                self._tree = UserTree(self.root.path, self.root.fd, self.root.file_device, copies)
            self.index = CacheIndex(f"{self.root.own}/{INDEX_NAME}", durability)
            stack.callback(self.index.close)
            if not self.index.complete:
                self._check_new_index()

            limits = SpaceLimits(min_free, max_usage, min_age_s, users or UserLimits())
            self.account = SpaceAccount(self.root.partial_fd, limits, self.index)
            self.partials = PartialFiles(self.root.partial_fd, self.account, self.gate)
            self.store = ReplicaStore(self.root, self.index, self._tree, self.partials, copies)

            self.registry = Registry(self.store)
            migrate(self.registry)
            self.editor = self.registry.editor
            self.account.directory_usage = lambda: self.registry.usage() + self.views.usage()
            self.account.listed_replicas = self.registry.listed_replicas

            self.remover = Remover(self.registry)
            self.evictor = Evictor(self.registry, self.remover)
            self.estimates = Estimates(self.registry, self.remover)
            self.listing = CacheListing(self.registry, self.remover)
            self.downloads = PartialStore(self.registry, self.evictor, self.estimates)
            self.checks = ReplicaChecks(self.store, self.downloads.repairs.unhide)
            kept_s = math.inf if max_age_s is None else max(max_age_s, min_age_s)
            self.retention = Retention(self.registry, self.remover, boot_id(), kept_s)
            self.lookups, self.serving = Lookups(self.registry), Serving(self.registry)
            self.views: Views = Views(self)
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
        objects = self.store.objects
        objects.modes = objects.modes._replace(editable=editable, is_kept=is_kept)
        self.store.hooks.is_kept = is_kept
        self.editor.is_for_run = True
        self.account.is_for_job = True
        start_s = time.time() if start_s is None else start_s
        self.store.hooks.job_start_s = start_s if keeps_used else None
        self.store.objects.editable_since_ns = int(start_s * 1e9) if editable else None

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
                    if self.store.objects.status(entry.replica.version_id) is None:
                        self.store.unlink_all(entry.replica)
            self.registry.remove_orphans()
        finally:
            self.close()

    # --- maintenance ------------------------------------------------------------------------------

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
            self.store.uses.flush(self.index.touch)
            self.index.database.shorten_log()

        self.registry.flush()
        self.registry.claims.flush()
        self.registry.remove_replaced()
        self.remover.directories.remove_abandoned(self.store.newest_evictable_s())
        self.views.remove_unused(self.store.newest_evictable_s())
        finish_removals(self.registry, self.remover)

    def drop_unused(self, wall_s: float, up_s: float) -> bool:
        """``Retention.drop_unused``, after the expired files of killed jobs."""
        if (until_s := self.retention.expired_until_s(wall_s, up_s)) is not None:
            self.views.remove_told(until_s)
        return self.retention.drop_unused(wall_s, up_s)

    def list_objects(self) -> Iterator[None]:
        """Reconcile the index with the disk, right after start-up. Slow. Raises LocalError.

        Each ``next`` does a few milliseconds of work.
        """
        for _ in IndexRebuild(self.store).slices():
            self.index.database.shorten_log()
            yield

    def status(self) -> DiskStatus:
        """The disk's space; reservations count as used. Raises LocalError."""
        file_count, stored_bytes = self.index.totals()
        small_count, small_bytes = self.registry.totals()
        with disk_errors("query free space"):
            disk = os.fstatvfs(self.root.fd)
        return DiskStatus(
            capacity_bytes=disk.f_blocks * disk.f_frsize,
            free_bytes=disk.f_bavail * disk.f_frsize,
            used_bytes=stored_bytes + small_bytes + self.account.reserved_bytes(),
            file_count=file_count + small_count,
            occupied_bytes=max(disk.f_blocks - disk.f_bfree, 0) * disk.f_frsize,
        )

    def unfinished_bytes(self) -> int:
        """The part of the used space that is reserved, or taken by incomplete directories."""
        records = [copy.record for copy in self.registry.all() if not copy.record.is_finished]
        sizes = self.registry.charges.of(records)
        return self.account.reserved_bytes() + sum(size.size_bytes for size in sizes)

    def keep_limits(self) -> None:
        """Evict until the limits hold again, as far as possible. Slow. Raises LocalError.

        Needed when other programs fill the disk, jobs write into copies or the limits were lowered.
        Also removes the idle ``SpareReplicas``, and superseded copies.
        """
        if not self.index.complete:
            return  # until then all used space counts as cached
        self._remove_idle_spares()
        self.evictor.remove_superseded()
        self.evictor.recount(Recount.DUE)
        excess_bytes = self.account.excess_bytes()
        if excess_bytes:
            with suppress(NoSpace):  # some are in use; the next call tries again
                spare_bytes = self.estimates.spare_bytes()
                # The index needs room to tell what is spare.
                if not self.registry.claims.are_marked:
                    spare_bytes = max(spare_bytes, 1)
                self.evictor.make_room(min(excess_bytes, spare_bytes))
        if excess_files := self.account.excess_files():
            with suppress(NoSpace):
                _, evictable_files = self.estimates.unprotected()
                self.evictor.make_room(min(excess_files, evictable_files), Measure.COPIES)

    def _remove_idle_spares(self) -> None:
        """Remove the idle snapshots and stored packs that no copy or request holds.

        A stored pack stays while a copy lists it but could not assemble the same bytes.
        """
        packs, stored = self.registry.packs, self.serving.manifest
        if spare := {version_id for version_id, _ in packs.spare.sizes()}:
            for cached in self.registry.all():
                listed = spare.intersection(cached.record.pack_ids)
                spare -= {pack for pack in listed if packs.manifest(pack) != stored(pack)}
            self.remover.take_away(spare, time.time() - SPARE_IDLE_S, time.time())
