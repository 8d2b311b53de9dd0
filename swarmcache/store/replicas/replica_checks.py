"""Durability and integrity of replicas: fsync, scrubbing, and recovery after a crash.

A replica is trusted if it was hashed on arrival and has been on the disk since, or was hashed again
after a power cut or crash. A corrupt one is quarantined; see ``replica_store``. All of this is slow
and runs in the background, after clients have their replies.

Invariant: a replica is marked durable only after a successful sync of that same inode, and verified
only after all of it was hashed.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import TypeVar

from swarmcache.engine.layout.object_files import object_name
from swarmcache.errors import LocalError
from swarmcache.store.index.rows import Trust
from swarmcache.store.replicas.index_rebuild import SLICE_FILES
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.files.disk_calls import Stamp, disk_errors
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)
Result = TypeVar("Result")

# Recovered copies are synced and announced in groups of this many, or after this long; ``get`` does
# not wait for that. Groups are large because syncfs also writes other programs' data.
RECOVERED_MAX = 1000
RECOVERED_S = 10.0


def no_pause(size_bytes: int) -> None:
    """The default ``after_piece`` callback: does nothing."""


class ReplicaChecks:
    """Syncs and verifies the replicas of one cache directory. Thread-safe."""

    def __init__(self, store: ReplicaStore, unhide: Callable[[VersionId], None]) -> None:
        """``unhide`` restores the hidden links of an intact replica, under the store's lock."""
        self._store = store
        self._unhide = unhide
        self._index = store.index
        self._objects = store.objects
        self._durability = store.root.durability

    # --- durability -------------------------------------------------------------------------------

    def make_durable(self, version_id: VersionId) -> None:
        """Sync a replica to disk, so that it survives a power cut. Slow.

        If fsync fails, the copy is dropped and LocalError is raised: its state on disk is unknown,
        and fsync reports an error only once.
        """
        inode = self._store.own_reads.run(version_id, lambda _give_way: self._sync(version_id))
        if inode is None:
            return  # dropped meanwhile

        # The lock excludes linking, which would write back the previous trust level.
        with self._store.lock:
            self._index.mark_durable({version_id: inode})
        self._index.database.sync()

    def _sync(self, version_id: VersionId) -> int | None:
        """Sync the files of a replica, and return its inode; None if it is gone."""
        with ExitStack() as stack, disk_errors(f"sync {object_name(version_id)}"):
            self._store.root.check_mounted()
            try:
                fds = self._objects.open_to_sync(stack, version_id)
            except FileNotFoundError:
                return None
            inode = Stamp.of(os.fstat(fds[0])).inode
            try:
                for fd in fds:
                    self._durability.sync(fd)
            except OSError:
                with self._store.lock:
                    replica = self._index.find(version_id)
                    if replica is not None and replica.stamp.inode == inode:
                        self._store.lose(version_id)
                raise
        return inode

    def make_all_durable(self, version_ids: Sequence[VersionId]) -> None:
        """Like ``make_durable``, with one syncfs for all of them.

        Each fsync flushes the drive's cache, which takes longer than fetching or hashing a small
        file. A failure cannot be attributed to a file, so all are dropped. None of them may be
        published again meanwhile. Raises LocalError.
        """
        self._make_all_durable(version_ids, self._store.lose)

    def _make_all_durable(
        self, version_ids: Sequence[VersionId], failed: Callable[[VersionId], None]
    ) -> None:
        """Sync the file system and mark the replicas durable; on error call ``failed`` for each."""
        inodes = {version_id: self._objects.inode(version_id) for version_id in version_ids}
        version_ids = [version_id for version_id in version_ids if inodes[version_id]]
        if not version_ids:
            return
        try:
            with disk_errors("sync the file system of the cache"):
                self._store.root.check_mounted()
                self._durability.sync_file_system(self._objects.fd)
        except LocalError:
            with self._store.lock:
                for version_id in version_ids:
                    failed(version_id)
            raise
        for batch in batches(version_ids, SLICE_FILES):
            with self._store.lock:
                self._index.mark_durable({key: inodes[key] for key in batch})
        self._index.database.sync()

    # --- verification -----------------------------------------------------------------------------

    def verify(
        self, version_id: VersionId, after_piece: Callable[[int], None] = no_pause
    ) -> list[int] | None:
        """Re-hash a replica and return its corrupt chunks; None if there is no such replica.

        A corrupt or modified replica is quarantined and reported by ``take_damaged``.
        ``after_piece`` gets the byte count of each piece read, and may sleep, or raise to abort.
        ``quiet_read`` says what this can detect. Very slow. Raises LocalError if the disk fails.
        """
        return self._giving_way(self._verify, version_id, after_piece)

    def _giving_way(
        self,
        check: Callable[[VersionId, Callable[[int], None]], Result],
        version_id: VersionId,
        after_piece: Callable[[int], None],
    ) -> Result:
        """Run a check so that it does not count as a use of the replica."""

        def read(give_way: Callable[[], None]) -> Result:
            def pause(size_bytes: int) -> None:
                after_piece(size_bytes)
                give_way()

            return check(version_id, pause)

        return self._store.own_reads.run(version_id, read)

    def _verify(
        self, version_id: VersionId, after_piece: Callable[[int], None]
    ) -> list[int] | None:
        replica = self._index.find(version_id)
        if replica is None or not replica.trusted:
            return None
        shown = os.fsdecode(replica.path)
        with ExitStack() as stack, disk_errors(f"check the copy of {shown}"):
            fd, stamp = self._objects.open_in(stack, version_id)
            bad = self._objects.bad_chunks(version_id, fd, after_piece)
            with self._store.lock:
                replica = self._store.checked(version_id)
                if replica is None:
                    # Quarantined or dropped by another thread, perhaps before the open.
                    return None if stamp is None else bad
                if stamp is None or replica.stamp.inode != stamp.inode:
                    return []  # it was replaced meanwhile
                if bad:
                    log.warning(
                        "%d chunks of the copy of %s are corrupt; quarantined", len(bad), shown
                    )
                    self._store.quarantine(replica)
                else:
                    self._index.mark_verified(version_id, time.time())
                return bad

    def recover_undurable(
        self, after_piece: Callable[[int], None] = no_pause
    ) -> Iterator[list[VersionId]]:
        """Re-hash the replicas that a power cut or crash left unverified. Very slow.

        Yields the version ids of the good ones in groups, and quarantines the others. Until its
        check a replica is invisible to ``lookup``, but ``begin`` resumes it. ``after_piece``: as
        for ``verify``. Raises LocalError if the disk fails.
        """
        for version_id in self._index.untrusted_ids():
            after_piece(0)
            with self._store.lock:
                self._store.recall_hidden(version_id)

        good: list[VersionId] = []
        began_s = time.monotonic()
        for version_id in self._index.untrusted_ids():
            if self._giving_way(self._recover, version_id, after_piece):
                good.append(version_id)
                self._index.database.shorten_log()
            if len(good) >= RECOVERED_MAX or time.monotonic() > began_s + RECOVERED_S:
                self._make_all_durable(good, self._index.doubt)
                yield good
                good, began_s = [], time.monotonic()
        self._make_all_durable(good, self._index.doubt)
        yield good

    def _recover(self, version_id: VersionId, after_piece: Callable[[int], None]) -> bool:
        """Re-hash an unverified replica; returns whether it is now trusted."""
        if self._store.is_quarantined(version_id):
            return False  # its repair checks it
        with ExitStack() as stack, disk_errors(f"check {object_name(version_id)}"):
            fd, stamp = self._objects.open_in(stack, version_id)
            bad = self._objects.bad_chunks(version_id, fd, after_piece)
            with self._store.lock:
                replica = self._index.find(version_id)
                if replica is None or replica.trusted:
                    return False  # dropped or published again meanwhile
                if self._store.is_quarantined(version_id):
                    return False
                if stamp is None and self._objects.stamp(version_id) is not None:
                    return False  # it is being evicted
                present = self._objects.stamp(version_id)
                if bad or stamp is None or present is None or not present.same_but_for_ctime(stamp):
                    shown = os.fsdecode(replica.path)
                    log.warning("the copy of %s was corrupted by a crash; quarantined", shown)
                    self._store.quarantine(replica)
                    return False
                if present != stamp:  # as by a change of links
                    self._store.quarantine(replica, is_touched=True)
                    return False
                # A power cut may have lost the mtime or the mode.
                self._objects.finish(fd, replica.stamp.mtime_ns)
                stamp = Stamp.of(os.fstat(fd))
                self._index.settle(version_id, stamp, Trust.WRITTEN, verified_s=time.time())
                self._unhide(version_id)
                return True
