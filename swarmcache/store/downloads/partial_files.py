"""The ``partial/`` directory: downloads in progress, their journals, and staged tiny files.

This module creates and removes the files and keeps the space account in step with them. It never
evicts; ``partial_store`` does.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from msgspec import Struct

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.layout.manifest_files import (
    SUFFIX,
    decode_header,
    is_packed,
    manifest_size_bytes,
)
from swarmcache.engine.layout.object_files import VERSION_ID_NAME, ObjectFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import DiskFailed, LocalError
from swarmcache.store.downloads.partial import (
    JOURNAL_MAGIC,
    Partial,
    decode_journal,
    journal_size_bytes,
)
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Replica
from swarmcache.store.room.space import Earmark, Reservation, SpaceAccount, allocated_bytes
from swarmcache.system.files.disk_calls import OPEN_READ, disk_errors, unlink_if_there
from swarmcache.system.files.disk_gate import DiskGate
from swarmcache.values.blocks import in_blocks
from swarmcache.values.ids import Digest, VersionId

JOURNAL_SUFFIX = ".chunks"
HEADER_MAX_BYTES = 64 * 1024  # far more than a journal's header with the longest path


class ListedPartial(Struct, frozen=True):
    """A partial file. ``requester``: the user who is charged for it; unknown after a restart."""

    version: FileVersion
    chunk_size_bytes: int
    reserved_bytes: int
    requester: str | None
    written_s: float


class PartialFiles:
    """All partial files of a cache directory, open or left by an earlier run. Thread-safe."""

    def __init__(self, fd: int, account: SpaceAccount, gate: DiskGate) -> None:
        """Account for the files of earlier runs and remove those that cannot be resumed.

        The caller keeps ownership of ``fd``. Raises LocalError.
        """
        self.fd = fd
        self.account = account
        self.gate = gate
        self._abandoned = False
        self.open: dict[VersionId, Partial] = {}  # changed under the account's lock
        account.open_paths = lambda: [each.version.path for each in self.opened()]
        self.half_removed: set[VersionId] = set()  # the disk failed during the removal
        with disk_errors("scan the partial files"):
            self._scan()

    def knows(self, version_id: VersionId) -> bool:
        """Whether there is a partial file, open or not, or a leftover of one."""
        return version_id in self.account.partials or version_id in self.half_removed

    def opened(self) -> list[Partial]:
        """The open partial files. Takes no lock, since a thread stuck on the disk may hold it."""
        return list(self.open.values())

    def listed(self) -> list[ListedPartial]:
        """The partial files with a valid journal, open or not. Raises LocalError."""
        found = []
        with disk_errors("scan the partial files"):
            for version_id, reserved_bytes in list(self.account.partials.items()):
                if (header := self._journal_header(version_id.hex())) is None:
                    continue
                version, layout = header
                requester = self.account.requesters.get(version_id)
                sizes = (layout.chunk_size_bytes, reserved_bytes)
                found.append(ListedPartial(version, *sizes, requester, self.written_s(version_id)))
        return found

    def reserved(self) -> list[tuple[FileVersion, int]]:
        """The files that have room as partial files or in open batches, each with its bytes.

        Raises LocalError.
        """
        found = [(partial.version, partial.reserved_bytes) for partial in self.listed()]
        for batch in list(self.account.batches):
            found += [(version, batch.sizes_bytes[version.version_id]) for version in batch.files]
        return found

    def remove_if_closed(self, version_id: VersionId) -> bool:
        """Remove a partial file that no download has open; True if it did. Raises LocalError."""
        with self.account.lock, disk_errors("remove a partial file"):
            if version_id in self.open or version_id not in self.account.partials:
                return False
            self.remove(version_id)
            return True

    def close(self) -> None:
        """Close all partial files, keeping them for later, and cancel all batch reservations."""
        self.account.batches.clear()
        for partial in self.opened():
            partial.close()

    def abandon(self) -> list[Partial]:
        """Refuse all further downloads and commits, because the disk is lost.

        Returns the open partial files, which ``close`` ends.
        """
        with self.account.lock:
            self._abandoned = True
            return self.opened()

    def stored_bytes(
        self, version: FileVersion, layout: ChunkLayout, *, packed: bool = False
    ) -> int:
        """The disk space of a replica in whole blocks, with its manifest unless ``packed``."""
        return _stored_bytes(version, layout, self._block_bytes(), packed=packed)

    def batch_bytes(self, files: Sequence[tuple[FileVersion, ChunkLayout]]) -> dict[VersionId, int]:
        """``stored_bytes`` by version id for tiny files that arrive together."""
        block_bytes = self._block_bytes()
        return {
            file.version_id: _stored_bytes(
                file, layout, block_bytes, packed=is_packed(file, layout)
            )
            for file, layout in files
        }

    def wanted_bytes(self, version: FileVersion, layout: ChunkLayout) -> int:
        """The space to reserve for a download. Its journal is no shorter than its manifest."""
        block_bytes, journal_bytes = self._block_bytes(), journal_size_bytes(version, layout)
        return in_blocks(version.stored_bytes, block_bytes) + in_blocks(journal_bytes, block_bytes)

    def _block_bytes(self) -> int:
        with disk_errors("query the block size"):
            return os.fstatvfs(self.fd).f_frsize

    def resumable(
        self, name: str, version: FileVersion, layout: ChunkLayout
    ) -> tuple[dict[int, set[Digest]], int]:
        """The listed digests and byte length of a resumable journal; length 0 if there is none."""
        try:
            size_bytes = self._stat(name).st_size
            fd = os.open(name + JOURNAL_SUFFIX, OPEN_READ, dir_fd=self.fd)
        except FileNotFoundError:
            return {}, 0
        with os.fdopen(fd, "rb") as file:
            journal = decode_journal(file.read(), version, layout)
        return journal if journal and size_bytes == version.size_bytes else ({}, 0)

    def make_writable(self, name: str) -> bool:
        """Undo the mode that an interrupted commit has set; False if the file has another name.

        It is then a former replica, which a job may be using.
        """
        if self._stat(name).st_nlink > 1:
            return False
        os.chmod(name, 0o600, dir_fd=self.fd)
        return True

    @contextmanager
    def hand_over(
        self, replicas: Sequence[Replica], reservation: Reservation | None
    ) -> Iterator[None]:
        """End the reservations of these files atomically with the block, which inserts their rows.

        A file that counted twice would cause a needless eviction. Raises LocalError.
        """
        batches = self.account.batches
        with self.account.lock:
            if reservation is not None:
                self.require_disk()
                if reservation not in batches:
                    raise LocalError("the space reservation was cancelled because the disk hung")
            yield
            if reservation is None:
                for replica in replicas:
                    self.account.partials.pop(replica.version_id, None)
                    self.account.requesters.pop(replica.version_id, None)
            else:
                left_bytes, count = batches[reservation]
                left_bytes -= sum(replica.stored_bytes for replica in replicas)
                batches[reservation] = (left_bytes, count - len(replicas))

    def give_back(self, reservation: Reservation) -> None:
        """Release what is left of a batch's reservation."""
        self.account.batches.pop(reservation, None)

    def return_to(self, earmark: Earmark, reservation: Reservation, version_id: VersionId) -> None:
        """Move the room of a file that has not arrived from its batch back to its directory.

        Takes no lock, since the event loop calls it. For a moment the room therefore counts twice,
        but it is never free.
        """
        batches = self.account.batches
        if (left := batches.get(reservation)) is None:  # it was cancelled because the disk hung
            return

        size_bytes = reservation.sizes_bytes[version_id]
        earmark.size_bytes = min(earmark.size_bytes, size_bytes)
        earmark.restore()
        left_bytes, count = left
        batches[reservation] = (left_bytes - size_bytes, count - 1)

    def remove_written(self, version_ids: Sequence[VersionId]) -> None:
        """Remove the staged files of a failed batch; ``tidy`` retries after a disk error."""
        with self.account.lock:
            self.half_removed.update(version_ids)
            with suppress(LocalError):
                self.tidy()

    def tidy(self) -> None:
        """Finish the removals that a disk error interrupted. Raises LocalError."""
        with self.account.lock, disk_errors("remove a partial file"):
            for version_id in self.half_removed - set(self.open):
                self.remove(version_id)

    def remove(self, version_id: VersionId) -> None:
        """Delete a partial file with its journal and manifest, and release its space."""
        with self.account.lock:
            self.half_removed.add(version_id)
            for suffix in ("", JOURNAL_SUFFIX, SUFFIX):
                unlink_if_there(version_id.hex() + suffix, self.fd)
            self.forget(version_id)
            self.half_removed.discard(version_id)

    def forget(self, version_id: VersionId) -> None:
        """Drop a partial file from the table and the space account, without touching the disk."""
        with self.account.lock:
            self.open.pop(version_id, None)
            self.account.partials.pop(version_id, None)
            self.account.requesters.pop(version_id, None)
            self.account.unallocated.pop(version_id, None)

    def _journal_header(self, name: str) -> tuple[FileVersion, ChunkLayout] | None:
        try:
            fd = os.open(name + JOURNAL_SUFFIX, OPEN_READ, dir_fd=self.fd)
        except FileNotFoundError:
            return None
        with os.fdopen(fd, "rb") as file:
            decoded = decode_header(JOURNAL_MAGIC, file.read(HEADER_MAX_BYTES))
        return decoded[:2] if decoded else None

    def written_s(self, version_id: VersionId) -> float:
        """When a partial file or its journal was last written."""
        names = (version_id.hex(), version_id.hex() + JOURNAL_SUFFIX)
        with suppress(FileNotFoundError):
            return max(self._stat(name).st_mtime for name in names)
        return 0.0  # deleted externally; only its reservation is left

    def require_disk(self) -> None:
        if self._abandoned:
            raise DiskFailed("the disk of this cache directory is lost")

    def _scan(self) -> None:
        """Account for each file that has a journal, and delete everything else.

        A daemon that was killed before it wrote a journal's header has left nothing to resume.
        """
        names = set(os.listdir(self.fd))
        kept: set[str] = set()
        for name in names:
            if not VERSION_ID_NAME.fullmatch(name) or name + JOURNAL_SUFFIX not in names:
                continue
            pair = [self._stat(name), self._stat(name + JOURNAL_SUFFIX)]
            if pair[1].st_size:
                version_id = VersionId(bytes.fromhex(name))
                self.account.partials[version_id] = sum(map(allocated_bytes, pair))
                kept |= {name, name + JOURNAL_SUFFIX}

        for name in names - kept:
            unlink_if_there(name, self.fd)

    def _stat(self, name: str) -> os.stat_result:
        return os.stat(name, dir_fd=self.fd, follow_symlinks=False)


def _stored_bytes(file: FileVersion, layout: ChunkLayout, block_bytes: int, *, packed: bool) -> int:
    manifest_bytes = 0 if packed else manifest_size_bytes(file, layout)
    return in_blocks(file.stored_bytes, block_bytes) + in_blocks(manifest_bytes, block_bytes)


@contextmanager
def commit(
    replicas: Sequence[Replica],
    staged: PartialFiles,
    index: CacheIndex,
    objects: ObjectFiles,
    drop: Callable[[Replica], None],
    *,
    reservation: Reservation | None = None,
    users: Sequence[User] = (),
    packed: Sequence[VersionId] = (),
    requester: str = "",
) -> Iterator[None]:
    """Turn files staged in ``partial/`` into replicas, safely against a crash.

    1. Insert the rows as DOUBTFUL, and move the space from reserved to stored.
    2. Move the manifests into ``objects/``.
    3. Move the data into ``objects/``.
    4. The block makes the users' links and marks the rows WRITTEN.

    After a crash at any step a row is DOUBTFUL, so its file is hashed again before it is served.

    The caller holds ``ReplicaStore.lock``. For a batch, ``reservation`` is its space, the links of
    ``users`` are recorded with the rows, and the version ids in ``packed`` share the manifest file
    of the first of them. ``requester``: see ``CacheIndex.insert``. Raises OSError, LocalError.
    """
    ids = [replica.version_id for replica in replicas]
    with staged.hand_over(replicas, reservation):
        index.insert(replicas, users, requester)
    try:
        for version_id in packed[1:]:
            objects.enter(os.link, packed[0].hex() + SUFFIX, staged.fd, version_id, SUFFIX)
        linked = set(packed[1:])
        for version_id in ids:
            if version_id not in linked:
                objects.enter(os.rename, version_id.hex() + SUFFIX, staged.fd, version_id, SUFFIX)
        for version_id in ids:
            objects.enter(os.rename, version_id.hex(), staged.fd, version_id)
        yield
    except BaseException:
        for replica in replicas:
            with suppress(LocalError):  # ``ReplicaStore.retry_drops`` finishes it
                drop(replica)
        raise
