"""Stores the files of a batch or a group.

Each file arrives whole and verified, so it needs no partial file or journal. The reservation, the
walk to a user's directory and the index transactions are shared by many files.

Invariant: as in ``cache_dir``. A DOUBTFUL row exists from before the object has its name until its
links are made; a thread that holds the lock sees both the row and the object, or neither.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

from swarmcache.chunks import ChunkLayout, FileVersion, Manifest, TinyFile, split_digests
from swarmcache.engine.layout.manifest_files import SUFFIX, encode_manifest, encode_pack, is_packed
from swarmcache.engine.layout.object_files import ObjectFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.store.downloads.partial_files import PartialFiles, commit
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.room.space import Earmark, Reservation
from swarmcache.system.files.attributes import set_attributes
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import Stamp, disk_errors, write_all, write_file
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

# Files committed per lock acquisition: as many as one client message has. Hits do not need the
# lock; other calls wait some 10 ms. A transaction writes each changed page once, and version ids
# are random, so slices of 32 files cost one page per file and index, and larger slices far fewer.
SLICE_FILES = 192
_NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC

LinkNew = Callable[[User, Sequence[FileVersion]], dict[bytes, LocalError]]  # of ``UserLinks``


class FileBatch:
    """Reserved space for some tiny files, until ``close``. Made by ``PartialStore.begin_batch``."""

    def __init__(
        self,
        wanted: Sequence[tuple[FileVersion, ChunkLayout]],
        reservation: Reservation,
        partials: PartialFiles,
        index: CacheIndex,
        link_new: LinkNew,
        lock: AbstractContextManager[object],
        *,
        objects: ObjectFiles,
        check_mounted: Callable[[], None],
        drop: Callable[[Replica], None],
        earmarks: Mapping[VersionId, Earmark],
    ) -> None:
        """``wanted``: files that are new here. ``drop`` rolls back a half-committed replica.

        ``earmarks``: the room that the reservation has taken over from directories.
        """
        self._wanted = {version.version_id: (version, layout) for version, layout in wanted}
        self._reservation = reservation
        self._partials = partials
        self._index = index
        self._link_new = link_new
        self._lock = lock
        self._objects = objects
        self._check_mounted = check_mounted
        self._drop = drop
        self._earmarks = dict(earmarks)  # of the files that have not arrived

    @property
    def versions(self) -> list[FileVersion]:
        """The files that space is reserved for."""
        return [version for version, _ in self._wanted.values()]

    def close(self) -> None:
        """Release the unused space.

        What came from a directory returns there, since the files will be downloaded singly.
        """
        while self._earmarks:
            version_id, earmark = self._earmarks.popitem()
            self._partials.return_to(earmark, self._reservation, version_id)
        self._partials.give_back(self._reservation)

    def install(self, files: Sequence[TinyFile], users: Sequence[User]) -> list[VersionId]:
        """Store files, already verified against their digests, as replicas.

        Ignores files that are not in ``versions``. Returns the version ids, even if a user's link
        failed; ``Cache.lookup`` for that user raises the reason. Raises NoSpace, LocalError; slices
        committed earlier stay.
        """
        files = [file for file in files if file.version_id in self._wanted]
        for some in batches(files, SLICE_FILES):
            with self._partials.gate.visit():
                self._install_some(some, users)
        return [file.version_id for file in files]

    def _install_some(self, files: Sequence[TinyFile], users: Sequence[User]) -> None:
        """Stage, commit and link one slice of files; remove the staged files on failure."""
        with disk_errors("store small files"):
            try:
                replicas = [self._write(file) for file in files]
                packed = self._write_manifests(files)
                for file in files:  # the commit uses up their room, even if it is rolled back
                    self._earmarks.pop(file.version_id, None)
                with self._lock:
                    self._check_mounted()
                    with commit(
                        replicas,
                        self._partials,
                        self._index,
                        self._objects,
                        self._drop,
                        reservation=self._reservation,
                        users=users,
                        packed=packed,
                    ):
                        for user in users:
                            self._link(files, user)
                        self._index.settle_all(list(map(self._restamped, replicas)))
            except BaseException:
                self._partials.remove_written([file.version_id for file in files])
                raise

    def _write_manifests(self, files: Sequence[TinyFile]) -> list[VersionId]:
        """Stage the manifests; returns the version ids whose manifests share one file.

        That file is named after the first of them, and any other manifest after its own version id.
        """
        packed: list[tuple[VersionId, bytes]] = []
        for file in files:
            version, layout = self._wanted[file.version_id]
            manifest = encode_manifest(version, Manifest(layout, split_digests(file.digest)))
            if is_packed(version, layout):
                packed.append((file.version_id, manifest))
            else:
                write_file(file.version_id.hex() + SUFFIX, manifest, self._partials.fd, os.O_EXCL)
        if packed:
            write_file(
                packed[0][0].hex() + SUFFIX, encode_pack(packed), self._partials.fd, os.O_EXCL
            )
        return [version_id for version_id, _ in packed]

    def _write(self, file: TinyFile) -> Replica:
        version, layout = self._wanted[file.version_id]
        name = file.version_id.hex()
        attributes = self._objects.attributes_for(version)
        with closing_fd(os.open(name, _NEW, attributes.mode, dir_fd=self._partials.fd)) as fd:
            write_all(fd, file.data, 0)
            now_s = time.time()
            os.utime(fd, ns=(int(now_s * 1e9), version.mtime_ns))
            status = os.fstat(fd)
            if not attributes.are_those_of(status):
                set_attributes(fd, attributes)
        return Replica(
            file.version_id,
            version.path,
            layout.chunk_size_bytes,
            self._reservation.sizes_bytes[file.version_id],
            Trust.DOUBTFUL,
            Stamp.of(status),
            created_s=now_s,
            last_used_s=now_s,
            verified_s=now_s,
        )

    def _restamped(self, replica: Replica) -> tuple[VersionId, Stamp]:
        stamp = self._objects.restamp(replica.version_id, replica.stamp, replica.path)
        return replica.version_id, stamp

    def _link(self, files: Sequence[TinyFile], user: User) -> None:
        versions = [self._wanted[file.version_id][0] for file in files]
        for path, error in self._link_new(user, versions).items():
            log.info("no link for uid %d to %s: %s", user.uid, os.fsdecode(path), error)
