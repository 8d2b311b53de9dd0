"""The life cycle of a download on disk: reserve space, evicting if needed, then publish or discard.

Space and inodes are reserved for a whole file before its first byte: with fallocate where the file
system supports it, otherwise only in the account. A sparse file reserves only its data; see
``sparse``. ``space`` has the account and its invariant.

Callers that find no space evict one at a time, and the space that a caller frees is kept for it.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import TypeVar

from msgspec.structs import replace

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.layout.manifest_files import SUFFIX, encode_header, encode_manifest
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.refusals import Limit, RefusedRequest
from swarmcache.engine.wire.snapshot import is_of_a_directory
from swarmcache.errors import LocalError, NoSpace, ReasonCode
from swarmcache.store.cache_directory.repairs import Repairs
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import link_download
from swarmcache.store.downloads.file_batch import FileBatch
from swarmcache.store.downloads.partial import (
    HOLE_MIN_BYTES,
    JOURNAL_MAGIC,
    Partial,
    journal_size_bytes,
)
from swarmcache.store.downloads.partial_files import JOURNAL_SUFFIX, commit
from swarmcache.store.eviction.evictor import Estimates, Evictor
from swarmcache.store.eviction.victims import Search
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.room.space import (
    OVERHEAD_BYTES,
    Demand,
    Earmark,
    Measure,
    Reservation,
    allocated_bytes,
    inodes_needed,
)
from swarmcache.system.files.disk_calls import (
    OPEN_CREATE,
    SharedFile,
    Stamp,
    disk_errors,
    reserve,
    write_all,
    write_file,
)
from swarmcache.system.files.sparse import SparseWriter
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

Result = TypeVar("Result")

# XFS frees blocks asynchronously, so free space is polled after an eviction with these pauses.
FREE_POLL_S = (0.0, 0.001, 0.01, 0.05, 0.2, 0.5)
# One retry, for space that other programs took meanwhile. The cache does not compete further.
EVICTIONS_MAX = 2


class PartialStore:
    """Opens partial files and owns them until they end. Thread-safe."""

    def __init__(self, registry: Registry, evictor: Evictor, estimates: Estimates) -> None:
        self._store = store = registry.replicas
        self._registry = registry
        self._evictor, self._estimates = evictor, estimates
        self.repairs = Repairs(registry, self._reserve_for_repair)
        self._files = store.partials
        self._fd = store.partials.fd
        self.account = store.partials.account
        self.gate = store.partials.gate
        # Taken before the account's lock, and held while replicas are evicted.
        self._eviction_lock = threading.Lock()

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

        If the version has a replica, this opens that instead; see ``repairs``. A version can
        be open only once. ``user`` is charged for it. ``earmarks``: the room that builds have
        reserved for it. Raises NoSpace if the limits do not allow the file, and LocalError.
        """
        self._store.root.check_alive()
        if is_of_a_directory(version):
            self._registry.packs.spare.note(version.version_id)
        if (repair := self.repairs.begin(version)) is not None:
            return repair

        layout = ChunkLayout(version.size_bytes, chunk_size_bytes)
        wanted_bytes = self._files.wanted_bytes(version, layout)

        def demand() -> Demand:
            """The space that is needed now, less what a partial file has reserved already."""
            inodes = inodes_needed([version.path])
            present_bytes = self.account.partials.get(version.version_id)
            is_awaited = self._store.uses.held(version.version_id)
            # Packs and snapshots are part of a directory, which is charged as a whole.
            exempt_bytes = wanted_bytes if is_of_a_directory(version) else 0
            if present_bytes is None:
                return Demand(version, wanted_bytes, inodes, 1, user, exempt_bytes, is_awaited)

            size_bytes = max(0, wanted_bytes - present_bytes)
            exempt_bytes = min(exempt_bytes, size_bytes)
            return Demand(version, size_bytes, 0, 0, user, exempt_bytes, is_awaited)

        def attempt() -> Partial:
            with self.account.taking_over(earmarks):
                return self._begin(version, layout, demand)

        return self._with_eviction(demand, attempt, earmarks) if may_evict else attempt()

    def _with_eviction(
        self,
        demand: Callable[[], Demand],
        attempt: Callable[[], Result],
        earmarks: Sequence[Earmark] = (),
    ) -> Result:
        """Call ``attempt``; if it raises NoSpace, evict for ``demand`` and retry once.

        If that is refused too, the ``earmarks`` stay with their directories.
        """
        try:
            return attempt()
        except NoSpace as error:
            refusal = error
        with self._evictor.recounting_for(demand()), self._eviction_lock:
            # Under the lock, or ``excess_bytes`` could count the demand as used space.
            with self.account.taking_over(earmarks) as taken:
                self.account.evicting_for = wanted = demand()
            try:
                self._keep_user_limit(wanted)
                self._free_space(wanted, refusal)
                return attempt()
            except NoSpace as reason:
                for earmark in taken:
                    earmark.restore()
                if reason.reason_code == ReasonCode.USER_LIMIT:
                    raise
                if wanted.user:
                    self._store.hooks.refused_s[wanted.user] = time.monotonic()
                if isinstance(reason, RefusedRequest) and refusal.__cause__ is not None:  # ENOSPC
                    raise RefusedRequest(replace(reason.refusal, limit=Limit.DISK)) from reason
                raise
            finally:
                self.account.evicting_for = None

    def _extend(self, version: FileVersion, layout: ChunkLayout, data_bytes: int) -> None:
        """Raise the reservation of an open sparse file. Raises NoSpace, LocalError."""
        version_id = version.version_id
        counted = dataclasses.replace(version, data_bytes=data_bytes)
        total_bytes = self._files.wanted_bytes(counted, layout)
        more_bytes = total_bytes - self.account.partials.get(version_id, total_bytes)
        user = self.account.requesters.get(version_id, "")
        demand = Demand(
            version, more_bytes, user=user, is_awaited=self._store.uses.held(version_id)
        )

        def attempt() -> None:
            with self.account.lock, disk_errors("query free space"):
                if version_id not in self._files.open:
                    raise LocalError("the partial file is no longer open")
                self.account.check(demand)
                self.account.partials[version_id] = total_bytes
                self.account.unallocated[version_id] = data_bytes

        self._with_eviction(lambda: demand, attempt)

    def new_among(self, versions: Sequence[FileVersion]) -> list[FileVersion]:
        """The files of which this directory has no trace. Raises LocalError.

        Such a file has no replica of any version at its path and no partial file, and is not in
        ``take_damaged``.
        """
        known_paths = self._store.index.known_paths([version.path for version in versions])
        return [
            version
            for version in versions
            if version.path not in known_paths
            and not self._store.is_damaged(version.version_id)
            and not self._files.knows(version.version_id)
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
        self._store.root.check_alive()
        new = self.new_among(versions)
        # As for ``knows``: the index may not list all objects yet.
        here = self._store.objects.ids([version.version_id for version in new])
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
            self._reserve_all(wanted, user, may_evict=may_evict, earmarks=taken),
            self._files,
            self._store.index,
            self._registry.editor.links.link_new,
            self._store.lock,
            objects=self._store.objects,
            check_mounted=self._store.root.check_mounted,
            drop=self._store.drop,
            earmarks=dict(own),
        )

    def _reserve_all(
        self,
        files: Sequence[tuple[FileVersion, ChunkLayout]],
        user: str,
        *,
        may_evict: bool,
        earmarks: Sequence[Earmark] = (),
    ) -> Reservation:
        """Reserve space, in the account only, for the files of a batch or a group.

        ``PartialFiles.hand_over`` and ``give_back`` end the reservation. Raises NoSpace,
        LocalError.
        """
        sizes = self._files.batch_bytes(files)
        wanted_bytes = sum(sizes.values()) + (len(sizes) - 1) * OVERHEAD_BYTES
        inodes = inodes_needed([version.path for version, _ in files])
        demand = Demand(files[0][0], wanted_bytes, inodes, len(sizes), user)
        reservation = self.reserve(demand, sizes, may_evict=may_evict, earmarks=earmarks)
        reservation.files = [version for version, _ in files]
        return reservation

    def reserve(
        self,
        demand: Demand,
        sizes: dict[VersionId, int],
        *,
        may_evict: bool,
        earmarks: Sequence[Earmark] = (),
    ) -> Reservation:
        """Reserve room in the account, without a file. Raises NoSpace, LocalError."""

        def attempt() -> Reservation:
            with self.account.taking_over(earmarks), disk_errors("query free space"):
                self._files.require_disk()
                self.account.check(demand)
                reservation = Reservation(sizes, demand.inodes, demand.user, archive=demand.archive)
                self.account.batches[reservation] = (sum(sizes.values()), demand.files)
                return reservation

        if not may_evict:
            return attempt()
        return self._with_eviction(lambda: demand, attempt, earmarks)

    def _reserve_for_repair(self, demand: Demand) -> Reservation:
        sizes = {demand.version.version_id: demand.size_bytes}
        return self.reserve(demand, sizes, may_evict=True)

    def _begin(
        self, version: FileVersion, layout: ChunkLayout, demand: Callable[[], Demand]
    ) -> Partial:
        """Open the data file and the journal, resuming them if possible. Evicts nothing."""
        version_id = version.version_id
        name = version_id.hex()
        with self.account.lock, disk_errors(f"begin {name}"), ExitStack() as stack:
            self._files.require_disk()
            assert version_id not in self._files.open, "begun twice at once"
            listed, journal_end = self._files.resumable(name, version, layout)
            if journal_end == 0 or not self._files.make_writable(name):
                listed, journal_end = {}, 0
                self._files.remove(version_id)
                self.account.check(demand())
                stack.callback(self._files.remove, version_id)
            else:
                self.account.check(demand())

            fd = os.open(name, OPEN_CREATE, 0o600, dir_fd=self._fd)
            file = SharedFile(fd)
            stack.callback(file.release)
            journal_fd = os.open(name + JOURNAL_SUFFIX, OPEN_CREATE, 0o600, dir_fd=self._fd)
            stack.callback(os.close, journal_fd)
            sparse = self._reserve(version, layout, fd, journal_fd)
            if journal_end == 0:
                header = encode_header(JOURNAL_MAGIC, version, layout)
                write_all(journal_fd, header, 0)
                journal_end = len(header)
            os.ftruncate(journal_fd, journal_end)

            partial = Partial(self, version, layout, file, journal_fd, journal_end, listed, sparse)
            self._files.open[version_id] = partial
            if (user := demand().user) and not is_of_a_directory(version):
                self.account.requesters[version_id] = user
            self._files.half_removed.discard(version_id)
            stack.pop_all()
            return partial

    def install(self, partial: Partial, users: Sequence[User]) -> dict[int, str]:
        """Make a complete partial file a replica. For ``Partial.publish``."""
        version_id = partial.version.version_id
        self._files.require_disk()
        reserved_bytes = self.account.partials[version_id]
        try:
            paths = self._install(partial, users)
        except BaseException:
            self.account.partials[version_id] = reserved_bytes  # until it is discarded
            raise
        try:
            with disk_errors("remove a journal"):
                self._files.remove(version_id)
        except LocalError as error:
            log.error("%s; will retry", error)  # the replica is valid regardless
            self._files.forget(version_id)
        return paths

    def _install(self, partial: Partial, users: Sequence[User]) -> dict[int, str]:
        """Commit the file and its manifest, and link it; return the users' paths by uid."""
        store, version_id = self._store, partial.version.version_id
        with store.lock, disk_errors(f"publish {version_id.hex()}"):
            store.root.check_mounted()
            store.drop_if_there(version_id)  # an unverified one, which the new copy replaces
            replica = self._new_replica(partial)
            manifest = encode_manifest(partial.version, partial.manifest())
            write_file(version_id.hex() + SUFFIX, manifest, self._fd)
            requester = self.account.requesters.get(version_id, "")
            with commit(
                [replica], self._files, store.index, store.objects, store.drop, requester=requester
            ):
                paths = link_download(
                    self._registry, replica, partial.version, partial.seen_s, users, partial.users
                )
            store.repaired(version_id)
        return paths

    def _new_replica(self, partial: Partial) -> Replica:
        """Set a complete file's final mtime and mode, and return its row."""
        version = partial.version
        fd = partial.file.fd
        self._store.objects.finish(fd, version.mtime_ns, version)
        now_s = time.time()
        return Replica(
            version.version_id,
            version.path,
            partial.layout.chunk_size_bytes,
            self._files.stored_bytes(
                dataclasses.replace(version, data_bytes=partial.data_bytes), partial.layout
            ),
            Trust.DOUBTFUL,
            Stamp.of(os.fstat(fd)),
            created_s=now_s,
            last_used_s=now_s,
            verified_s=now_s,
        )

    def relieve(self, partial: Partial) -> bool:
        """Evict after an unexpected ENOSPC; returns whether to retry the write. For ``Partial``.

        This happens where the file system cannot preallocate and other programs took the space.
        False if not enough can be evicted. Raises LocalError.
        """
        with self._eviction_lock:
            with disk_errors("query free space"):
                disk = os.fstatvfs(self._fd)
                free_bytes = disk.f_bavail * disk.f_frsize
                missing_bytes = (
                    self.account.unallocated_now(partial.version.version_id) - free_bytes
                )
            if missing_bytes > 0:
                is_awaited = self._store.uses.held(partial.version.version_id)
                demand = Demand(partial.version, missing_bytes, is_awaited=is_awaited)
                try:
                    self._evictor.make_room(missing_bytes, demand=demand)
                except NoSpace as reason:
                    log.warning("the disk of the cache is full: %s", reason)
                    return False
            return True

    def discard(self, partial: Partial) -> None:
        """Remove a partial file and release its space. For ``Partial.discard``.

        Raises LocalError; the leftover then stays in the account.
        """
        try:
            with disk_errors("remove a partial file"):
                self._files.remove(partial.version.version_id)
        finally:
            self.leave(partial)

    def leave(self, partial: Partial) -> None:
        """Keep a closed partial file and its reservation. For ``Partial.close``."""
        with self.account.lock:
            self._files.open.pop(partial.version.version_id, None)

    def _keep_user_limit(self, demand: Demand) -> None:
        """Evict the user's own copies until their limit allows ``demand``. Raises NoSpace."""
        account, evictor, estimates = self.account, self._evictor, self._estimates
        if (over_bytes := account.over_user_limit(demand)) <= 0:
            return
        if demand.charged_bytes > (account.user_max_bytes(demand.user) or 0):
            raise RefusedRequest(account.refusal_at_user_limit(demand))
        outdated = self._store.other_versions(demand.version)
        if (missing_bytes := account.missing_bytes(demand)[0] - over_bytes) > 0:
            rest = replace(demand, size_bytes=demand.size_bytes - over_bytes)
            spare_bytes = estimates.spare_bytes() + estimates.outdated_bytes(outdated)
            if missing_bytes > spare_bytes + estimates.yielded_bytes(rest):  # so evict none in vain
                search = Search(self._registry, measure=account.missing_bytes(demand)[1])
                raise RefusedRequest(evictor.refusal(demand, search))
        evictor.lower_charge(demand, over_bytes, outdated)

    def _free_space(self, demand: Demand, refusal: NoSpace) -> None:
        """Evict until the limits allow ``demand``. Raises NoSpace with the reason."""
        shortfalls = (self.account.missing_bytes, self.account.missing_files)
        within_limits = all(shortfall(demand)[0] <= 0 for shortfall in shortfalls)
        # Only ENOSPC from the disk has a cause. A refusal by the account may have been for the
        # user's limit, or for another request's demand that has ended since.
        if within_limits and refusal.__cause__ is not None:
            self._evict(demand, demand.size_bytes, self.account.missing_bytes(demand)[1])

        for shortfall in shortfalls:
            for _ in range(EVICTIONS_MAX):
                missing, measure = shortfall(demand)
                if missing <= 0:
                    break
                try:
                    self._evict(demand, missing, measure)
                except NoSpace:
                    if shortfall(demand)[0] > 0:  # or else another pass has freed the room
                        raise

                for pause_s in FREE_POLL_S:
                    time.sleep(pause_s)
                    if shortfall(demand)[0] <= 0:
                        break

    def _evict(self, demand: Demand, missing: int, measure: Measure) -> None:
        outdated = self._store.other_versions(demand.version)
        self._evictor.make_room(missing, measure, outdated, demand)

    def _reserve(
        self, version: FileVersion, layout: ChunkLayout, fd: int, journal_fd: int
    ) -> SparseWriter | None:
        """Enter an open file in the account; returns its writer if it is sparse."""
        sparse, allocated = None, False
        data_bytes = version.stored_bytes
        if version.data_bytes is None:
            self.account.partials[version.version_id] = self._files.wanted_bytes(version, layout)
            allocated = reserve(fd, version.size_bytes)
        else:
            os.ftruncate(fd, version.size_bytes)
            present_bytes = allocated_bytes(os.fstat(fd))
            data_bytes = max(data_bytes, present_bytes)
            counted = dataclasses.replace(version, data_bytes=data_bytes)
            self.account.partials[version.version_id] = self._files.wanted_bytes(counted, layout)
            sparse = SparseWriter(
                version.size_bytes,
                max(os.fstatvfs(fd).f_frsize, HOLE_MIN_BYTES),
                charged_bytes=present_bytes,
                reserved_bytes=data_bytes,
                extend=lambda total_bytes: self._extend(version, layout, total_bytes),
            )
        self.account.unallocated[version.version_id] = 0 if allocated else data_bytes
        reserve(journal_fd, journal_size_bytes(version, layout), keep_size=True)
        return sparse
