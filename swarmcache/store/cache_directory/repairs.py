"""The download of a file version whose replica is here, but suspect: it checks and repairs that.

The replica stays where it is, with its row, its charge and its users' links. The download needs no
room and no journal: the manifest has the digests, and a crash leaves a DOUBTFUL replica.

A change of the ctime spoils a check, since it may hide a write. The next check of that replica
watches for writes, so that jobs which keep changing its names cannot spoil every check.

Invariant: no user has a link to a replica from its first corrupt chunk or write until it is
published again.
"""

from __future__ import annotations

import dataclasses
import errno
import os
import shutil
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

from msgspec.structs import replace

from swarmcache.chunks import FileVersion, Manifest
from swarmcache.engine.layout.manifest_files import SUFFIX, encode_manifest
from swarmcache.engine.layout.object_files import object_name
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import link_download
from swarmcache.store.downloads.partial import HOLE_MIN_BYTES, Partial
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.replicas.index_rebuild import IndexRebuild
from swarmcache.store.room.space import Demand, Reservation
from swarmcache.system.files.attributes import set_attributes
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import (
    OPEN_CREATE,
    SharedFile,
    Stamp,
    disk_errors,
    unlink_if_there,
    write_file,
)
from swarmcache.system.files.in_use import may_be_written
from swarmcache.system.files.sparse import SparseWriter
from swarmcache.system.files.write_watch import WriteWatch
from swarmcache.system.logic.copy_modes import CopyAttributes
from swarmcache.values.ids import VersionId


class EditedByJob(LocalError):
    """A former replica has a job's edit, and is now that job's file. Its repair has ended."""


class Repair(Partial):
    """A partial file that is a suspect replica. It is open only for reading until the first write.

    So a job can go on executing a replica that is merely checked.
    """

    def __init__(self, owner: Repairs, version: FileVersion, manifest: Manifest, fd: int) -> None:
        """Takes over ``fd``. Raises OSError."""
        listed = {chunk: {digest} for chunk, digest in enumerate(manifest.digests)}
        sparse = None if version.data_bytes is None else _sparse_writer(fd, version.size_bytes)
        super().__init__(owner, version, manifest.layout, SharedFile(fd), None, 0, listed, sparse)
        self._repairs = owner
        self.is_written = False
        self.watch: WriteWatch | None = None

    def _end(self) -> None:
        super()._end()
        if self.watch is not None:
            self.watch.close()

    def _on_corrupt_chunk(self, *, is_readable: bool) -> None:
        """Remove the users' links. Raises EditedByJob if a repair would overwrite a job's edit."""
        with self._lock:
            self._require_open()
            if is_readable and self._repairs.rescue(self):
                self.discard()
                raise EditedByJob("the job has edited the copy")
            self._repairs.hide(self)

    def _prepare_to_write(self) -> None:
        if self.is_written:
            return
        self._repairs.hide(self)
        with disk_errors("open a corrupt copy for its repair"):
            try:
                _make_writable(self.file.fd)
            except OSError as error:
                if error.errno != errno.ETXTBSY:
                    raise
                self._repairs.move_to_new_file(self)
        self.is_written = True


class Repairs:
    """Opens the repairs of one cache directory, and owns them until they end. Thread-safe.

    Methods raise LocalError.
    """

    def __init__(self, registry: Registry, reserve: Callable[[Demand], Reservation]) -> None:
        self._registry = registry
        self._reserve = reserve
        self._store = store = registry.replicas
        self._files, self._index, self._objects = store.partials, store.index, store.objects
        self.gate = store.partials.gate
        self._restless: set[VersionId] = set()  # their ctime has changed during their last check

    def begin(self, version: FileVersion) -> Repair | None:
        """Stop serving the replica of a version, and open it; None if nothing can be salvaged."""
        store, version_id = self._store, version.version_id
        if self._objects.stamp(version_id) is None:
            return None  # the usual case for a new download, which must not wait for the lock

        with store.lock, disk_errors(f"open the copy of {os.fsdecode(version.path)}"):
            self._files.require_disk()
            assert version_id not in self._files.open, "begun twice at once"
            if self._index.find(version_id) is None:
                IndexRebuild(store).enter(version_id)
            found = store.withdraw(version_id)
            if found is None:
                return None

            stored, manifest = found
            self._files.remove_if_closed(version_id)
            try:
                fd = self._objects.open(version_id)
            except FileNotFoundError:
                return None  # it is being evicted
            try:
                store.checking[version_id] = Stamp.of(os.fstat(fd))
                counted = dataclasses.replace(version, data_bytes=stored.data_bytes)
                repair = Repair(self, counted, manifest, fd)
            except BaseException:
                store.checking.pop(version_id, None)
                os.close(fd)
                raise
            if version_id in self._restless:
                self._restless.remove(version_id)
                with suppress(OSError):  # then any change spoils this check too
                    repair.watch = WriteWatch(fd)
            with self._files.account.lock:
                self._files.open[version_id] = repair
            return repair

    def install(self, partial: Partial, users: Sequence[User]) -> dict[int, str]:
        """Serve the replica again, and restore the links that were hidden. For ``publish``."""
        assert isinstance(partial, Repair)
        store, version = self._store, partial.version
        with store.lock, disk_errors(f"publish {version.version_id.hex()}"):
            self._files.require_disk()
            store.root.check_mounted()
            replica = self._replica_of(partial)
            if replica is None:
                raise LocalError("the copy was removed while it was checked")

            if not partial.is_written and self._is_spoilt(partial):
                self._suspect_again(replica)
                paths = {}
            else:
                waiting = [*partial.users, *store.hidden_users(version.version_id)]
                replica = self._trust(partial, replica)
                paths = link_download(
                    self._registry, replica, version, partial.seen_s, users, waiting
                )
                store.repaired(version.version_id)
            self.leave(partial)
        return paths

    def _is_spoilt(self, repair: Repair) -> bool:
        """Whether a file may have been written during its check. Raises OSError."""
        version_id = repair.version.version_id
        stamp, before = Stamp.of(os.fstat(repair.file.fd)), self._store.checking[version_id]
        if stamp == before:
            return False

        self._restless.add(version_id)
        if repair.watch is None or not stamp.same_but_for_ctime(before):
            return True
        # In this order, so that a writer who closes the file meanwhile is seen by the watch.
        has_writer = may_be_written(object_name(version_id), self._objects.fd)
        return has_writer or repair.watch.take_writes()

    def _suspect_again(self, replica: Replica) -> None:
        """Record the state that was checked, so that the change since then is noticed as usual."""
        version_id = replica.version_id
        checked = replace(replica.stamp, ctime_ns=self._store.checking[version_id].ctime_ns)
        self._index.settle(version_id, checked, Trust.WRITTEN)
        self._store.checked(version_id)

    def _trust(self, repair: Repair, replica: Replica) -> Replica:
        """Give a complete file its manifest, mtime and mode, and return its new row."""
        version, fd = repair.version, repair.file.fd
        stored = self._objects.manifest(version.version_id)
        if stored is None or stored[1] != repair.manifest():
            name = version.version_id.hex() + SUFFIX
            write_file(name, encode_manifest(version, repair.manifest()), self._files.fd)
            self._objects.enter(os.rename, name, self._files.fd, version.version_id, SUFFIX)

        self._objects.finish(fd, version.mtime_ns, version)
        stamp = Stamp.of(os.fstat(fd))
        self._index.settle(version.version_id, stamp, Trust.WRITTEN, verified_s=time.time())
        return replace(replica, stamp=stamp, trust=Trust.WRITTEN)

    def rescue(self, repair: Repair) -> bool:
        """Leave a corrupt replica to the job that has touched it; False if none has."""
        version = repair.version
        users = self._store.touched.get(version.version_id, [])
        for user in users:
            self._registry.editor.rescue_unlinked(user, version.path, repair.file.fd)
        return bool(users)

    def hide(self, repair: Repair) -> None:
        with self._store.lock:
            if (replica := self._replica_of(repair)) is not None:
                self._store.hide(replica)

    def move_to_new_file(self, repair: Repair) -> None:
        """Replace a hidden replica with a writable copy, under the same descriptor and row.

        Linux lets nobody write to a program that runs. Its jobs keep the old file. Raises OSError.
        """
        store, version, old_fd = self._store, repair.version, repair.file.fd
        name, old = version.version_id.hex() + ".new", os.fstat(old_fd)
        with ExitStack() as stack:
            demand = Demand(version, version.size_bytes, inodes=1, files=1)
            stack.callback(self._files.give_back, self._reserve(demand))
            stack.callback(unlink_if_there, name, self._files.fd)
            fd = os.open(name, OPEN_CREATE | os.O_TRUNC, 0o600, dir_fd=self._files.fd)
            stack.callback(os.close, fd)
            with (
                open(f"/proc/self/fd/{old_fd}", "rb") as source,
                open(fd, "wb", closefd=False) as target,
            ):
                shutil.copyfileobj(source, target)
            set_attributes(fd, CopyAttributes(stat.S_IMODE(old.st_mode), old.st_gid, old.st_uid))

            with store.lock:
                if (replica := self._replica_of(repair)) is None:
                    raise LocalError("the copy was removed while it was checked")
                store.leave_to_views(replica)
                self._objects.enter(os.rename, name, self._files.fd, version.version_id)
                os.dup2(fd, old_fd, inheritable=False)
                store.checking[version.version_id] = stamp = Stamp.of(os.fstat(fd))
                moved = replace(replica.stamp, inode=stamp.inode)
                self._index.settle(version.version_id, moved, Trust.DOUBTFUL)

    def unhide(self, version_id: VersionId) -> None:
        """Restore the hidden links of a replica that was found intact. Needs the lock."""
        if version_id not in self._store.hidden:
            return
        replica, stored = self._index.find(version_id), self._objects.manifest(version_id)
        if replica is not None and stored is not None:
            waiting = self._store.hidden_users(version_id)
            link_download(self._registry, replica, stored[0], time.monotonic(), (), waiting)
        self._store.repaired(version_id)

    def relieve(self, partial: Partial) -> bool:
        """A repair overwrites blocks that it has, so it evicts nothing."""
        return False

    def discard(self, partial: Partial) -> None:
        """Remove the replica with all links. For ``Partial.discard``."""
        try:
            with self._store.lock:
                if (replica := self._replica_of(partial)) is not None:
                    self._store.drop(replica)
        finally:
            self.leave(partial)

    def leave(self, partial: Partial) -> None:
        """End a repair, and leave the replica as it is. For ``Partial.close``."""
        self._store.checking.pop(partial.version.version_id, None)
        with self._files.account.lock:
            self._files.open.pop(partial.version.version_id, None)

    def _replica_of(self, partial: Partial) -> Replica | None:
        """The row of the file that is open; None if that has been removed. Needs the lock."""
        version_id = partial.version.version_id
        is_there = self._objects.inode(version_id) == self._store.checking[version_id].inode
        return self._index.find(version_id) if is_there else None


def _sparse_writer(fd: int, size_bytes: int) -> SparseWriter:
    """A writer that keeps the holes. The row is charged for all other data already."""
    block_bytes = max(os.fstatvfs(fd).f_frsize, HOLE_MIN_BYTES)
    return SparseWriter(
        size_bytes, block_bytes, charged_bytes=0, reserved_bytes=size_bytes, extend=lambda _: None
    )


def _make_writable(fd: int) -> None:
    """Reopen a read-only file for writing, under the same descriptor. Raises OSError."""
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    os.fchmod(fd, mode | stat.S_IWUSR)
    try:
        with closing_fd(os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)) as writable_fd:
            os.dup2(writable_fd, fd, inheritable=False)
    finally:
        os.fchmod(fd, mode)
