"""The replicas of one cache directory: their lock, validation, removal and quarantine.

Removal deletes the links, the files and the row in that order, so it can be repeated after a crash.
After a disk error ``retry_drops`` repeats it.

A copy that may be corrupt is quarantined: it is no longer served, but its good chunks need not be
fetched again. It stays in its place with a DOUBTFUL row, so its links are still known as the
cache's, and ``take_damaged`` reports it for a repair (``repairs``). The links of one
that is known to be corrupt are *hidden*: removed until the repair ends.

Invariant: a replica that has lost a link or a file during removal is DOUBTFUL or has no row.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Protocol, TypeVar

from msgspec import Struct, field

from swarmcache.chunks import FileVersion, Manifest, sparse_data_bytes
from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.layout.object_files import ObjectFiles, object_name
from swarmcache.engine.layout.user_tree import User, UserTree
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.downloads.partial_files import PartialFiles
from swarmcache.store.files.cache_root import CacheRoot
from swarmcache.store.files.chunk_sources import OpenReplicas
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.table import CopyTable
from swarmcache.store.replicas.eviction_hooks import EvictionHooks
from swarmcache.store.replicas.uses import Uses
from swarmcache.system.files.disk_calls import LastUsesLock, Stamp, disk_errors
from swarmcache.system.files.in_use import UseCheck, may_be_written
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.paths import parent_of

log = logging.getLogger(__name__)
Result = TypeVar("Result")

GIVE_WAY_MAX_S = 5.0  # for one piece and the scrubber's pause after it, unless the disk hangs


class Damaged(Struct, frozen=True):
    """A quarantined copy, whose chunks must be checked, and fetched again if they are corrupt."""

    version: FileVersion
    chunk_size_bytes: int


class Hidden(Struct, frozen=True):
    """The links that a repair may restore: their source's directory, and their users.

    ``given_up``: former ``users`` who have got a file beside it, and whose clients are yet to hear
    of this one.
    """

    directory: bytes
    users: set[User]
    given_up: set[User] = field(default_factory=set)


class ViewLinks(Protocol):
    """What the store asks of the jobs' ``Views``, whose links the index does not list."""

    def usage(self) -> list[tuple[str, int, int]]: ...

    def have(self, replica: Replica) -> bool: ...

    def charge_for(self, replica: Replica) -> None: ...

    def charge_for_copy(self, directory_id: DirectoryId, size: Size) -> None: ...


class ReplicaStore:
    """Objects, links and index rows, kept consistent under ``lock``. Thread-safe."""

    def __init__(
        self,
        root: CacheRoot,
        index: CacheIndex,
        tree: UserTree,
        partials: PartialFiles,
        copies: CopyTable,
    ) -> None:
        self.root = root
        self.index = index
        self.tree = tree
        self.partials = partials
        self.copies = copies
        self.hooks = EvictionHooks()  # replaced by those of the node
        self.views: ViewLinks | None = None  # set when they are opened
        self.objects = ObjectFiles(root.objects_fd)
        self.sources = OpenReplicas(self.objects)
        self.uses = Uses()
        self.use_check = UseCheck(root.partial_fd)
        self.own_reads = OwnReads()
        # Guards objects, links and their rows. Usually held for well under 1 ms.
        self.lock = LastUsesLock()
        # The quarantined copies whose ctime the cache's job has changed, with their users. Wrong
        # content in such a copy is that job's edit.
        self.touched: dict[VersionId, list[User]] = {}
        self.hidden: dict[VersionId, Hidden] = {}
        # The replicas that a repair has open, each with the stamp that it has unless it is touched.
        self.checking: dict[VersionId, Stamp] = {}
        self._half_dropped: dict[VersionId, Replica] = {}
        self._damaged: dict[VersionId, Damaged | None] = {}
        self._damaged_lock = threading.Lock()

    def checked(self, version_id: VersionId, *, even_leaving: bool = False) -> Replica | None:
        """The replica if it may be served; quarantines a modified one. Needs the lock.

        ``even_leaving``: also one that eviction has chosen, as long as it is unmodified.
        """
        replica = self.index.find(version_id)
        if replica is None or not replica.trusted:
            return None
        stamp = self.objects.stamp(version_id)
        if self.uses.leaving(version_id):  # eviction may have deleted its files, which is no damage
            return replica if even_leaving and stamp == replica.stamp else None
        if stamp == replica.stamp:
            return replica

        changed = stamp is not None and not stamp.same_but_for_ctime(replica.stamp)
        is_by_job = self._is_touched_by_job(stamp)
        if changed and is_by_job:
            self._leave_to_job(version_id)
            return None
        # In a job's cache it is normal that the job renames a copy or changes its mode.
        log.log(
            logging.WARNING if changed or self.objects.editable_since_ns is None else logging.INFO,
            "the copy of %s was modified (%s, expected %s); quarantined",
            os.fsdecode(replica.path),
            stamp,
            replica.stamp,
        )
        if is_by_job:
            self.touched[version_id] = self.index.links(version_id)
        self.quarantine(replica, is_touched=stamp is not None and not changed)
        return None

    def _is_touched_by_job(self, stamp: Stamp | None) -> bool:
        """Whether this is a job's cache with writable copies, in which an edit is no corruption."""
        since_ns = self.objects.editable_since_ns
        return stamp is not None and since_ns is not None and stamp.ctime_ns >= since_ns

    def _leave_to_job(self, version_id: VersionId) -> None:
        """Forget a replica that the cache's job has changed. Its link stays, as the job's file."""
        self.sources.withhold(version_id)
        self.lock.close_later(self.objects.keep(version_id))
        self.objects.remove(version_id)
        self.sources.uncache(version_id)
        self.index.delete(version_id)
        self._end_quarantine(version_id)
        with self._damaged_lock:
            self._damaged[version_id] = None

    def knows(self, version_id: VersionId) -> bool:
        """Whether there is a replica, trusted or not, or a partial file. Raises LocalError."""
        # Checks the disk, because the index may not list all objects yet.
        return self.partials.knows(version_id) or self.objects.stamp(version_id) is not None

    def other_versions(self, version: FileVersion) -> list[VersionId]:
        """The other cached versions of this source. A file at the same path on another file system,
        such as a user's own mount, is not one of them."""
        others = self.index.versions_of(version.path).keys() - {version.version_id}
        found = filter(None, map(self.objects.manifest, others))
        return [other.version_id for other, _ in found if other.home == version.home]

    # --- removal ----------------------------------------------------------------------------------

    def drop(self, replica: Replica) -> None:
        """Remove a replica's links, files and row. Needs the lock. Raises LocalError."""
        self._half_dropped[replica.version_id] = replica
        with suppress(NoSpace):  # deleting the files needs no space, and frees some
            self.index.doubt(replica.version_id)
        self._remove_files(replica)
        self.sources.uncache(replica.version_id)
        self.index.delete(replica.version_id)
        del self._half_dropped[replica.version_id]
        self.own_reads.interrupt(replica.version_id)

    def drop_if_there(self, version_id: VersionId) -> None:
        """Remove a replica and all links to it. Raises LocalError."""
        with self.lock:
            replica = self.index.find(version_id)
            if replica is not None:
                self.drop(replica)

    def retry_drops(self) -> None:
        """Finish the removals that a disk error interrupted.

        Tries all of them, then raises the first LocalError.
        """
        failed: LocalError | None = None
        with self.lock:
            for replica in list(self._half_dropped.values()):
                try:
                    self.drop(replica)
                except LocalError as error:
                    failed = failed or error
        if failed is not None:
            raise failed

    def unlink_all(self, replica: Replica) -> None:
        """Remove all users' links to a replica, under any name."""
        for user in self.index.links(replica.version_id):
            self.tree.unlink(user, replica.path, replica.stamp.inode)
        status = self.objects.status(replica.version_id)
        if status is not None and status.st_nlink > 1:
            # A rebuilt index may not know all links.
            self.tree.unlink_all(replica.path, Stamp.of(status).inode)
            for user, path in self.copies.extra_links_of(replica.version_id):
                self.tree.unlink(user, path, replica.stamp.inode)

    def _remove_files(self, replica: Replica) -> None:
        self.unlink_all(replica)
        self.leave_to_views(replica)
        # Freeing a large file is slow, so it happens after the lock is released.
        self.lock.close_later(self.objects.keep(replica.version_id))
        self.objects.remove(replica.version_id)
        self._end_quarantine(replica.version_id)
        self.root.removed_files += 1

    def leave_to_views(self, replica: Replica) -> None:
        """Charge the jobs' trees that have a file whose object is about to go. Needs the lock."""
        if self.views is not None and self._is_in_view(replica):
            self.views.charge_for(replica)

    def _is_in_view(self, replica: Replica, other_names: int = 0) -> bool:
        """Whether a tree was given a replica that has a name besides its object and so many."""
        if self.views is None or not self.views.have(replica):
            return False
        status = self.objects.status(replica.version_id)
        return status is not None and status.st_nlink > 1 + other_names

    def kept_by_trees(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """Those replicas that have a name in a job's tree, so that evicting them frees nothing."""
        return {
            version_id
            for version_id, replica in self.index.find_all(version_ids).items()
            if self._is_in_view(replica, other_names=len(self.index.links(version_id)))
        }

    # --- quarantine -------------------------------------------------------------------------------

    def quarantine(self, replica: Replica, *, is_touched: bool = False) -> None:
        """Stop serving a copy that may be corrupt. Needs the lock. Raises LocalError.

        ``is_touched``: only its ctime has changed, as when a job removes one of its names. Its
        links then stay unless the check finds a corrupt chunk.
        """
        version_id = replica.version_id
        self.sources.withhold(version_id)
        if not is_touched:
            self.hide(replica)
        # Nothing can be salvaged from a replaced file.
        is_same_file = self.objects.inode(version_id) == replica.stamp.inode
        found = self._salvage(version_id) if is_same_file else None
        if found is None:
            self.drop(replica)
        damaged = None if found is None else Damaged(found[0], found[1].layout.chunk_size_bytes)
        with self._damaged_lock:
            self._damaged[version_id] = damaged

    def hide(self, replica: Replica) -> None:
        """Remove all links to a corrupt replica, and note whom its repair may link again.

        Those are the users who lose a link, or who keep the replica through a pin or a directory:
        a restart forgets the former. Needs the lock. Raises LocalError.
        """
        version_id, path = replica.version_id, replica.path
        if version_id not in self.hidden:
            self.hidden[version_id] = Hidden(parent_of(path), self._keepers(replica))

        linked = self.tree.linked_users(self.tree.users(), path, replica.stamp.inode)
        self.hidden[version_id].users.update(linked)
        self.unlink_all(replica)
        with suppress(NoSpace):  # a rebuilt index may lack some of the links
            self.index.doubt(version_id, linked)

    def recall_hidden(self, version_id: VersionId) -> None:
        """Note the links of pins and directories that an earlier run has left hidden.

        Needs the lock. Raises LocalError.
        """
        replica = self.index.find(version_id)
        if replica is None or replica.trusted or self.is_quarantined(version_id):
            return
        path = replica.path
        if users := {u for u in self._keepers(replica) if self.tree.linked_inode(u, path) is None}:
            self.hidden.setdefault(version_id, Hidden(parent_of(path), users))

    def _keepers(self, replica: Replica) -> set[User]:
        """The users who keep a replica through a pin or a cached directory."""
        pins, users = self.index.pinned_by(replica.version_id), self.index.links(replica.version_id)
        return {user for user in users if user.uid in pins or (user, replica.path) in self.copies}

    def hidden_users(self, version_id: VersionId) -> list[User]:
        """The users whose links are hidden, and whom no request has unlinked since."""
        hidden = self.hidden.get(version_id)
        return [user for user in self.index.links(version_id) if hidden and user in hidden.users]

    def hidden_in(self, directory: bytes) -> dict[VersionId, Hidden]:
        """The hidden replicas whose sources are in a directory. Needs no lock."""
        return {key: it for key, it in self.hidden.copy().items() if it.directory == directory}

    def withdraw(self, version_id: VersionId) -> tuple[FileVersion, Manifest] | None:
        """Stop serving a replica for a check, and return its manifest; None if it is of no use.

        Needs the lock. Raises LocalError.
        """
        replica = self.index.find(version_id)
        if replica is None:
            return None
        if version_id in self._half_dropped:  # else ``retry_drops`` would drop its successor
            self.drop(replica)
            return None

        stamp = self.objects.stamp(version_id)
        changed = stamp is not None and not stamp.same_but_for_ctime(replica.stamp)
        if changed and version_id not in self.hidden and self._is_touched_by_job(stamp):
            self._leave_to_job(version_id)
            return None
        return self._salvage(version_id)

    def _salvage(self, version_id: VersionId) -> tuple[FileVersion, Manifest] | None:
        """Mark a replica DOUBTFUL and return its manifest, if its chunks can be verified."""
        status = self.objects.status(version_id)
        decoded = self.objects.manifest(version_id)
        if status is None or decoded is None or status.st_size != decoded[0].size_bytes:
            return None
        with disk_errors("find out whether a copy is open for writing"):
            if may_be_written(object_name(version_id), self.objects.fd):
                return None  # a writer could change chunks after they are verified

        self.index.doubt(version_id)
        self.sources.uncache(version_id)
        version, manifest = decoded
        return dataclasses.replace(version, data_bytes=sparse_data_bytes(status)), manifest

    def _end_quarantine(self, version_id: VersionId) -> None:
        """Cancel the repair of a replica that is gone."""
        self.touched.pop(version_id, None)
        self.hidden.pop(version_id, None)
        with self._damaged_lock:
            if version_id in self._damaged:
                self._damaged[version_id] = None

    def lose(self, version_id: VersionId) -> None:
        """Drop an already announced copy, and report it in ``take_damaged``. Raises LocalError."""
        with self._damaged_lock:
            self._damaged[version_id] = None
        self.drop_if_there(version_id)

    def take_damaged(self) -> dict[VersionId, Damaged | None]:
        """The copies quarantined or lost since the last call and not yet repaired, by version id.
        The value is None if nothing could be salvaged."""
        with self._damaged_lock:
            damaged, self._damaged = self._damaged, {}
        return damaged

    def is_damaged(self, version_id: VersionId) -> bool:
        """Whether ``take_damaged`` will report it."""
        return version_id in self._damaged

    def is_quarantined(self, version_id: VersionId) -> bool:
        """Whether a repair has a replica open, or is about to be started for it."""
        return version_id in self.partials.open or self._damaged.get(version_id) is not None

    def repaired(self, version_id: VersionId) -> None:
        """Forget the damage to a copy that has been published again."""
        self._end_quarantine(version_id)
        with self._damaged_lock:
            self._damaged.pop(version_id, None)

    # --- for the evictor --------------------------------------------------------------------------

    def newest_evictable_s(self) -> float:
        """The cutoff for eviction: copies used after this time are *young*, and normally stay."""
        if self.hooks.job_start_s is not None:
            return self.hooks.job_start_s
        return time.time() - self.partials.account.limits.min_age_s

    def last_used_s(self, version_id: VersionId) -> float:
        """The last use according to the daemon's memory and the atime; 0 if neither has one."""
        # A wrong clock may have left an atime in the future.
        read_s = min(self.objects.read_s(version_id), time.time())
        return max(self.uses.used_s(version_id), read_s)

    @contextmanager
    def unused(self, version_ids: Sequence[VersionId]) -> Iterator[set[VersionId]]:
        """Yield those of at most ``FILES_MAX`` replicas that are not open; see ``UseCheck``.

        One that only a job's tree still has is in use too, and its removal would free nothing.
        """
        in_views = {
            version_id
            for version_id, replica in self.index.find_all(version_ids).items()
            if self._is_in_view(replica) and not self.index.links(version_id)
        }
        names = {object_name(key): key for key in version_ids if key not in in_views}
        for version_id in version_ids:
            self.sources.uncache(version_id)  # stays open if a peer is being served
        with (
            self.own_reads.suspended(version_ids),
            disk_errors("find out which files are in use"),
            self.use_check.unused(list(names), self.objects.fd) as unused,
        ):
            yield {names[name] for name in unused}

    def remove_files(self, version_id: VersionId) -> Replica | None:
        """Remove a replica's links and files, and return its row; None if it has none."""
        with self.lock:
            replica = self.index.find(version_id)
            if replica is not None:
                self._half_dropped[version_id] = replica
                try:
                    self._remove_files(replica)
                except LocalError as error:
                    if isinstance(error.__cause__, PermissionError):  # it is immutable, and stays
                        del self._half_dropped[version_id]
                    raise
            return replica

    def remove_rows(self, replicas: Sequence[Replica]) -> None:
        """Remove the rows that ``remove_files`` returned."""
        with self.lock:
            self.index.delete_all(replicas)
            for replica in replicas:
                self._half_dropped.pop(replica.version_id, None)
        try:
            self.index.database.shorten_log()
        except NoSpace as error:  # the next call will have more space
            log.info("%s", error)


class _Interrupted(BaseException):
    pass


class OwnReads:
    """Interrupts the daemon's reads of a replica that is removed or tested for use. Thread-safe.

    The kernel counts the descriptor of a scrub, recovery or fsync like that of a job. Eviction
    would then spare the replica, and treat it as just used. A removed replica would keep its space.
    An fsync cannot be interrupted, and is only awaited.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._reading: Counter[VersionId] = Counter()
        self._suspended: Counter[VersionId] = Counter()
        self._interrupted: set[VersionId] = set()  # until all their reads have stopped

    def run(self, version_id: VersionId, read: Callable[[Callable[[], None]], Result]) -> Result:
        """Call ``read(give_way)``, and call it again if it was interrupted.

        ``read`` must call ``give_way`` after each piece, and close the replica when that raises.
        """

        def give_way() -> None:
            if self._must_stop(version_id):
                raise _Interrupted

        while True:
            with self._changed:
                self._changed.wait_for(lambda: not self._must_stop(version_id))
                self._reading[version_id] += 1
            try:
                return read(give_way)
            except _Interrupted:
                continue
            finally:
                with self._changed:
                    self._reading -= Counter([version_id])
                    self._interrupted.intersection_update(self._reading)
                    self._changed.notify_all()

    def interrupt(self, version_id: VersionId) -> None:
        """Make the reads of a removed replica close it. Does not wait for them."""
        with self._changed:
            if version_id in self._reading:
                self._interrupted.add(version_id)

    def _must_stop(self, version_id: VersionId) -> bool:
        return version_id in self._suspended or version_id in self._interrupted

    @contextmanager
    def suspended(self, version_ids: Sequence[VersionId]) -> Iterator[None]:
        """Interrupt the reads of these replicas, and keep them closed during the block.

        A read that is stuck is awaited only for ``GIVE_WAY_MAX_S``.
        """
        counts = Counter(version_ids)
        with self._changed:
            self._suspended += counts
        try:
            with self._changed:
                self._changed.wait_for(lambda: not counts & self._reading, GIVE_WAY_MAX_S)
            yield
        finally:
            with self._changed:
                self._suspended -= counts
                self._changed.notify_all()
