"""The cache of one node: a facade over its cache directories.

Each directory is on its own disk and has its own index and limits. A file version is stored in one
of them. New files go to the disk with the most free space, but the files of one source directory
stay together while they fit, because callers rely on the shape of the tree.

Disk faults affect only the directory on that disk:

* A disk that fails, turns read-only or is unmounted is *lost* until the daemon restarts, because it
  cannot be trusted before an admin has checked it.
* A disk that hangs is skipped until it responds (``storage.disk_gate``, ``daemon.disk_health``). If
  it hangs at start-up, it is opened when it responds.
* A directory that a tmp cleaner has emptied on a healthy disk is created again (``reopen``).

This module does not decide what to fetch or evict. It is thread-safe. Any call that touches a disk
may hang with it, so make such calls in worker threads, however quick they normally are.

Invariant: a lost directory is never written again, and no result is read from it.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from swarmcache.base.clock import now_s
from swarmcache.chunks import FileVersion, Manifest, SmallFile
from swarmcache.core.directories.snapshot import is_synthetic
from swarmcache.errors import CacheDirUnusable, DiskFailed, DiskHangs, LocalError, NoSpace
from swarmcache.protocol.control import DiskStatus, ReplicaPlace
from swarmcache.runtime.executor import BulkheadPool
from swarmcache.storage import directory_catalog as catalog
from swarmcache.storage.cache_dir import CacheDir, Removal
from swarmcache.storage.cache_listing import Forgotten
from swarmcache.storage.directories import single_files
from swarmcache.storage.directories.store import DirectoryStore
from swarmcache.storage.downloads.file_batch import FileBatch
from swarmcache.storage.downloads.partial import Partial
from swarmcache.storage.eviction.evictor import EvictionHooks
from swarmcache.storage.fs.disk_calls import disk_errors
from swarmcache.storage.fs.in_use import OpenFiles
from swarmcache.storage.fs.process_scan import FileId
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.index.rows import USERS_MAX, Entry, Surveyed
from swarmcache.storage.layout.cache_places import check_places
from swarmcache.storage.layout.chunk_sources import ChunkSource
from swarmcache.storage.replicas.replica_checks import no_pause
from swarmcache.storage.replicas.replica_store import Damaged
from swarmcache.storage.space import UserLimits

__all__ = [
    "USERS_MAX",
    "Cache",
    "ChunkSource",
    "DirectoryStatus",
    "Entry",
    "FileBatch",
    "Forgotten",
    "Holdings",
    "Partial",
    "Removal",
    "Surveyed",
    "User",
    "UserLimits",
    "check_places",
]

log = logging.getLogger(__name__)

STREAMED_MAX = 65_536  # marks that survive a trim; older streamed copies just wait for ``min_age``

Result = TypeVar("Result")

# Source directories whose disk is remembered; more than are fetched concurrently. For the others
# the index has the answer once they have files.
HOMES_MAX = 4096
# File versions whose directory is remembered, which saves querying the other indexes (6 us each, in
# a 14 us lookup). About 10 MB when full.
FOUND_MAX = 1 << 16
# How long start-up, and therefore jobs, wait for a hung disk.
OPEN_S = 5.0
# The cleaner may still be at work while a directory is opened again.
REOPEN_ATTEMPTS_MAX = 10


@dataclass(frozen=True)
class DirectoryStatus:
    """One cache directory. ``lost``: why it is not in use; empty when it is.

    ``unfinished_bytes``: the part of its used space that is for unfinished downloads.
    """

    path: str
    disk: DiskStatus
    lost: str = ""
    unfinished_bytes: int = 0


@dataclass(frozen=True)
class Holdings:
    """What holds the space of all disks. ``min_free_binds``: rather than ``max_usage``, on any."""

    used_bytes: int
    pinned_bytes: int
    young_bytes: int
    charges: Counter[str]
    min_free_binds: bool


class Cache:
    """The node's cache, across all its disks."""

    def __init__(
        self,
        directories: Sequence[CacheDir],
        lost: dict[str, str] | None = None,
        opening: dict[str, Future[CacheDir]] | None = None,
        open_directory: Callable[[Path], CacheDir] | None = None,
    ) -> None:
        """Take ownership of ``directories``.

        ``lost``: why other directories are unusable, by path. ``opening``: those among them whose
        disk has not responded yet; see ``add``. ``open_directory``: used by ``reopen``.
        """
        self._hooks = EvictionHooks()
        self.trees = DirectoryStore(lambda: self._directories)
        self._take_over(directories)
        self._use(directories)
        self._lost = dict(lost or {})
        self.opening = dict(opening or {})
        # Lost directories that ``reopen`` can replace, with the number of failed attempts.
        self.emptied: dict[CacheDir, int] = {}
        self._open_directory = open_directory
        self._held: Counter[bytes] = Counter()
        self._suspects: set[CacheDir] = set()
        self._homes: OrderedDict[bytes, CacheDir] = OrderedDict()  # by source directory
        self._found: dict[bytes, CacheDir] = {}  # where a version was last found
        self._lock = threading.Lock()
        # Called in any thread when a directory goes out of use, with the reason and its open
        # partial files.
        self.on_lost: Callable[[str, list[Partial]], None] = lambda reason, partials: None

    @classmethod
    def open(
        cls,
        roots: Sequence[Path],
        *,
        min_free: Callable[[int], int],
        max_usage: Callable[[int], int],
        min_age_s: float = 0.0,
        max_age_s: float | None = None,
        users: UserLimits | None = None,
    ) -> Cache:
        """Open the cache directories. The limits apply to each disk; see ``CacheDir``.

        A single directory is created if it is missing. With several, each must exist below its
        disk's mount point, so that an unmounted disk is not mistaken for an empty one.

        A failed disk is logged and skipped if another one works; a hung disk is left in
        ``opening``. Raises DirectoryUnusable for a setup mistake, DiskFailed if no disk is usable.
        """
        several = len(roots) > 1
        open_directory = partial(
            CacheDir,
            min_free=min_free,
            max_usage=max_usage,
            min_age_s=min_age_s,
            max_age_s=max_age_s,
            users=users,
            make=not several,
        )
        threads = BulkheadPool("open", 1, 1)
        try:
            if several:
                with suppress(TimeoutError):  # a disk hangs; ``_opened`` finds out which
                    threads.submit(None, None, check_places, roots).result(OPEN_S)
            opening = {
                os.fspath(root): threads.submit(root, None, open_directory, root) for root in roots
            }
            return cls._opened(opening, partial(open_directory, make=True))
        finally:
            threads.close(0.0)

    @classmethod
    def _opened(
        cls, opening: dict[str, Future[CacheDir]], reopen: Callable[[Path], CacheDir]
    ) -> Cache:
        """Build the cache from the directories that open within ``OPEN_S``. Raises as ``open``."""
        opened: list[CacheDir] = []
        lost: dict[str, str] = {}
        done, hanging = wait(opening.values(), OPEN_S)
        with ExitStack() as stack:
            for each in done:
                if each.exception() is None:
                    stack.callback(each.result().close)
            for path, each in opening.items():
                try:
                    if each in done:
                        opened.append(each.result())
                except DiskFailed as error:
                    lost[path] = str(error)
            if len(lost) == len(opening):
                raise DiskFailed("; ".join(lost.values()))
            stack.pop_all()
        for reason in lost.values():
            log.error("%s. The daemon starts without it; restart it after fixing this", reason)
        late = {path: each for path, each in opening.items() if each in hanging}
        for path in late:
            lost[path] = f"its disk has not answered for {OPEN_S:g} s"
            log.error("%s: %s. It is skipped until it responds", path, lost[path])
        return cls(opened, lost, late, reopen)

    def close(self) -> None:
        """Close the directories, keeping their content. Open chunk sources stay valid."""
        for directory in self.all_directories:
            if directory.gate.shut:
                continue  # closing would hang; the next start recovers as after a crash
            try:
                directory.close()
            except LocalError as error:  # the next start copes without the unwritten state
                log.error("while closing %s: %s", directory.path, error)

    # --- replicas -----------------------------------------------------------------------------

    def contains(self, path: bytes) -> bool:
        """Whether the path is inside a cache directory."""
        return path.startswith(self._roots)

    def source_of(self, copy: FileVersion) -> FileVersion:
        """The source version of a cached copy. Raises CacheDirUnusable for any other file."""
        for directory in self._directories:
            with directory.gate.visit():
                source = directory.source_of(copy) or single_files.source_of(
                    directory.registry, copy
                )
            if source is not None:
                return source
        raise CacheDirUnusable("it is inside the cache directory but is not a cached copy")

    def stream(self, version_id: bytes) -> None:
        """Exempt a version from ``min_age`` until a lookup that is not ``streamed``.

        Does nothing if another request has used it within ``min_age``. Raises LocalError.
        """
        streamed = self._hooks.streamed
        marked = version_id in streamed
        streamed[version_id] = time.monotonic()  # first, so that a concurrent lookup is not missed
        if marked:
            return
        if any(self._results(lambda each: each.evictor.is_protected(version_id), self._suspect)):
            streamed.pop(version_id, None)
        for oldest in list(streamed)[:-STREAMED_MAX] if len(streamed) > 2 * STREAMED_MAX else ():
            streamed.pop(oldest, None)

    def lookup(
        self,
        version: FileVersion,
        user: User,
        seen_s: float | None = None,
        *,
        streamed: bool = False,
    ) -> str | None:
        """The path of the user's copy, or None; see ``CacheDir.lookup``. Skips failing disks."""
        if not streamed:
            self._hooks.streamed.pop(version.version_id, None)
        for directory in self._likely(version.version_id):
            try:
                with directory.gate.visit():
                    path = single_files.lookup_file(directory.registry, version, user)
                    path = path or directory.lookup(version, user, seen_s)
            except DiskFailed as error:
                self._suspect(directory, error)
            else:
                if path is not None:
                    self._note_found(version.version_id, directory)
                    return path
        return None

    def lookup_many(
        self, versions: Sequence[FileVersion], user: User, seen_s: float | None = None
    ) -> list[str | None]:
        """Batched ``lookup``, much cheaper per file."""
        found: list[str | None] = [None] * len(versions)
        for version in versions if self._hooks.streamed else ():
            self._hooks.streamed.pop(version.version_id, None)
        for directory in self._directories:
            missing = [place for place, path in enumerate(found) if path is None]
            if not missing:
                break
            try:
                with directory.gate.visit():
                    some = [versions[place] for place in missing]
                    paths = [
                        path or single_files.lookup_file(directory.registry, version, user)
                        for version, path in zip(
                            some, directory.lookup_many(some, user, seen_s), strict=True
                        )
                    ]
            except DiskFailed as error:
                self._suspect(directory, error)
                continue
            for place, path in zip(missing, paths, strict=True):
                found[place] = path
        return found

    def adoption(self, version_id: bytes) -> tuple[float, bytes | None] | None:
        """See ``CacheIndex.adoption``."""
        return _first(self._results(lambda each: each.index.adoption(version_id), self._suspect))

    def adopt(self, version_id: bytes, adopted_as: bytes) -> bool:
        """See ``CacheIndex.adopt``."""
        return any(
            self._results(lambda each: each.index.adopt(version_id, adopted_as), self._suspect)
        )

    def user_path(self, version: FileVersion, user: User) -> str:
        """Where the user's copy is or would now be placed, without fixing that placement.

        Raises CacheDirUnusable, DiskFailed.
        """
        places = self._candidates(version, decide=False)
        if not places:
            raise self._nothing_left()
        return places[0].user_path(version, user)

    def own_path(self, path: bytes, user: User) -> str:
        """The cache path for a file that the user writes, given its path on the file server.

        Creates the parent directories. Picks the disk with the most free space regardless of what
        is cached, which the user may not be allowed to learn. Raises CacheDirUnusable, DiskFailed,
        LocalError.
        """
        for directory in self._ranked(lambda each: (each.account.room_bytes(),)):
            with directory.gate.visit():
                directory.links.make_directories(path, user)
            return directory.user_path(FileVersion(path, 0, 0), user)
        raise self._nothing_left()

    def place(self, version_id: bytes, user: str) -> ReplicaPlace | None:
        """Locate a replica without linking it; see ``CacheDir.place``. Raises CacheDirUnusable."""
        return _first(self._results(lambda each: each.place(version_id, user), self._suspect))

    def renew(self, version_id: bytes) -> bool:
        """Mark a replica as used now; False if there is no valid one."""
        return any(self._results(lambda each: each.renew(version_id), self._suspect))

    def replicas(self) -> Iterator[bytes]:
        """Version ids of all verified replicas. Raises LocalError."""
        return self._chain(lambda each: each.replicas())

    def manifest(self, version_id: bytes) -> Manifest | None:
        """The chunk digests of a replica; None if it is absent or its manifest is corrupt."""
        return _first(self._results(lambda each: each.manifest(version_id), self._suspect))

    def drop(self, version_id: bytes) -> None:
        """Remove a replica and all links to it, if it exists."""
        self._for_each(lambda each: each.drop(version_id))

    def make_durable(self, version_ids: Sequence[bytes]) -> None:
        """Sync replicas to disk; see ``ReplicaChecks.make_durable`` and ``make_all_durable``."""
        if len(version_ids) == 1:
            self._for_each(lambda each: each.checks.make_durable(version_ids[0]))
        else:
            self._for_each(lambda each: each.checks.make_all_durable(version_ids))

    def list_objects(self) -> Iterator[None]:
        """Reconcile the indexes with the disks, one slice per ``next``; see ``IndexRebuild``."""
        return self._chain(lambda each: each.list_objects())

    def recover_undurable(
        self, after_piece: Callable[[int], None] = no_pause
    ) -> Iterator[list[bytes]]:
        """Re-hash unverified replicas after a crash; see ``ReplicaChecks.recover_undurable``."""
        return self._chain(
            lambda each: each.checks.recover_undurable(_while_open(each, after_piece))
        )

    def stalest(self, before_s: float) -> bytes | None:
        """The least recently verified replica, if that was before ``before_s``.

        Raises LocalError.
        """
        found = self._results(lambda each: each.index.stalest(before_s), self._probe_or_raise)
        return min((each for each in found if each is not None), default=(0.0, None))[1]

    def verify(
        self, version_id: bytes, after_piece: Callable[[int], None] = no_pause
    ) -> list[int] | None:
        """Re-hash a replica and return its corrupt chunks; see ``ReplicaChecks.verify``."""
        return _first(
            self._results(
                lambda each: each.checks.verify(version_id, _while_open(each, after_piece)),
                self._probe_or_raise,
            )
        )

    def take_damaged(self) -> dict[bytes, Damaged | None]:
        """The copies that need repair; see ``ReplicaStore.take_damaged``."""
        return {
            version_id: damaged
            for directory in self._directories
            for version_id, damaged in directory.take_damaged().items()
        }

    def open_source(self, version_id: bytes) -> ChunkSource | None:
        """Open a replica or partial file for serving; see ``CacheDir.open_source``."""
        return _first(self._results(lambda each: _open_source(each, version_id), self._suspect))

    # --- listing, removing and pinning ------------------------------------------------------------

    def entries(self, path: bytes, user: User | None = None) -> Iterator[list[Entry]]:
        """List the replicas at or below a path; see ``CacheListing.entries``. Raises LocalError."""
        return self._chain(lambda each: each.listing.entries(path, user))

    def survey(self, wanted: Callable[[bytes], bool]) -> Iterator[list[Surveyed]]:
        """List all replicas whose source path is ``wanted``, in pages. Raises LocalError."""
        yield from catalog.survey(self._directories, wanted)
        yield from self._chain(
            lambda each: each.listing.survey(lambda path: wanted(path) and not is_synthetic(path))
        )

    def forget(
        self, wanted: Callable[[bytes], bool], unused_s: float | None, *, force: bool = False
    ) -> Iterator[Forgotten]:
        """Remove unused replicas by path; see ``CacheListing.forget``. Raises LocalError."""
        yield from catalog.forget(self._directories, wanted, unused_s, force=force)
        for page in self._chain(lambda each: each.listing.forget(wanted, unused_s, force=force)):
            for version_id in page.were_pinned:
                self.unpin(version_id, None)
            yield page

    def in_use(self, version_ids: Sequence[bytes]) -> set[bytes]:
        """The replicas that a process has open or a client holds, for listings.

        Never blocks a process that opens one; the result is up to a second old (see ``OpenFiles``).
        Raises LocalError.
        """
        files: dict[bytes, FileId] = {}
        for found in self._results(
            lambda each: each.store.objects.ids(version_ids), self._probe_or_raise
        ):
            files |= found
        with ExitStack() as stack, disk_errors("find out which files are in use"):
            for directory in self._directories:
                stack.enter_context(directory.gate.visit())
            opened = self._open_files.among(files.values())
        return {each for each, file in files.items() if file in opened or self.held(each)}

    def held(self, version_id: bytes) -> bool:
        """Whether a client holds the replica."""
        return version_id in self._held

    def removal(self, version_id: bytes, user: User | None, even_pinned: bool) -> Removal:
        """What ``remove`` would do. Raises LocalError."""
        for directory in self._directories:
            with directory.gate.visit():
                removal = directory.removal(version_id, user, even_pinned)
            if removal is not Removal.ABSENT:
                return removal
        return Removal.ABSENT

    def remove(
        self, version_id: bytes, user: User | None = None, even_pinned: bool = False
    ) -> Removal:
        """Remove a replica for one user or all; see ``CacheDir.remove``. Raises LocalError.

        Covers all disks: several can have the file if one of them hung for a while.
        """
        found = Removal.ABSENT
        for directory in self._directories:
            with directory.gate.visit():
                removal = directory.remove(version_id, user, even_pinned)
            found = removal if found is Removal.ABSENT else found
        if found in (Removal.GONE, Removal.UNLINKED):
            self.unpin(version_id, None if user is None else user.uid)
        return found

    def unlink_outdated(self, version_id: bytes, user: User) -> None:
        """See ``CacheDir.unlink_outdated``. Raises LocalError."""
        for directory in self._directories:
            with directory.gate.visit():
                directory.unlink_outdated(version_id, user)

    def pin(self, version_id: bytes, uid: int) -> bool:
        """Pin a file version until the same user unpins it; False if it is not cached.

        Recorded on every disk, so that it applies wherever the file is fetched to. Raises
        LocalError.
        """
        here = list(self._results(lambda each: each.pin(version_id, uid), self._probe_or_raise))
        if not any(here):
            self.unpin(version_id, uid)
        return any(here)

    def unpin(self, version_id: bytes, uid: int | None) -> None:
        """Remove one user's pin, or (None) all pins. Raises LocalError."""
        self._for_each(lambda each: each.unpin(version_id, uid))

    # --- downloads, space and maintenance ---------------------------------------------------------

    def begin(self, version: FileVersion, chunk_size_bytes: int, user: str = "") -> Partial:
        """Reserve space for a file and open it, or resume its partial file.

        ``user``: the name of the requester, who is charged for it. Nothing is evicted while another
        disk has space. A version can be open only once. Raises NoSpace if no directory has space
        within its limits, DiskFailed if all are lost, LocalError.
        """
        self._probe_suspects()
        reserved_on = self.trees.place_download(version)
        places = sorted(self._candidates(version), key=lambda each: each is not reserved_on)
        no_space: NoSpace | None = None
        failed: DiskFailed | None = None
        for may_evict in (False, True):
            no_space = None
            for directory in places:
                try:
                    with directory.gate.visit():
                        return directory.begin(version, chunk_size_bytes, user, may_evict=may_evict)
                except NoSpace as error:
                    no_space = no_space or error
                except DiskFailed as error:  # lost or not, another disk may take the file
                    self._probe(directory)
                    failed = failed or error
        if no_space is None and failed is not None and self._directories:
            raise failed
        raise no_space or self._nothing_left()

    def new_among(self, versions: Sequence[FileVersion]) -> list[FileVersion]:
        """The files that a batch can store; see ``CacheDir.new_among``."""
        new = list(versions)
        for found in self._results(lambda each: each.new_among(new), self._suspect):
            new[:] = found
        return new

    def begin_batch(
        self, versions: Sequence[FileVersion], chunk_size_bytes: int, user: str = ""
    ) -> list[FileBatch]:
        """Reserve space for small files: one batch per target directory.

        See ``CacheDir.begin_batch``. With several disks nothing is evicted; the caller begins such
        files one by one instead. Raises NoSpace unless all fit, DiskFailed, LocalError.
        """
        self._probe_suspects()
        if not self._directories:
            raise self._nothing_left()
        batches: list[FileBatch] = []
        with ExitStack() as stack:
            for directory, some in self._by_directory(versions).items():
                may_evict = len(self._directories) == 1
                try:
                    with directory.gate.visit():
                        batch = directory.begin_batch(
                            some, chunk_size_bytes, user, may_evict=may_evict
                        )
                except DiskFailed:
                    self._probe(directory)
                    raise
                if batch is not None:
                    stack.callback(batch.close)
                    batches.append(batch)
            stack.pop_all()
        return batches

    def _by_directory(self, versions: Sequence[FileVersion]) -> dict[CacheDir, list[FileVersion]]:
        """Group the files by target directory."""
        if len(self._directories) == 1:
            return {self._directories[0]: list(versions)}
        placed: dict[CacheDir, list[FileVersion]] = {}
        planned: Counter[CacheDir] = Counter()
        for version in versions:
            for directory in self._candidates(version, planned=planned)[:1]:
                placed.setdefault(directory, []).append(version)
                planned[directory] += version.stored_bytes
        return placed

    def read_files(self, version_ids: Sequence[bytes]) -> list[SmallFile]:
        """Read the single-chunk replicas among these, to serve them to a peer."""
        found = self._results(lambda each: each.read_files(version_ids), self._suspect)
        return [file for files in found for file in files]

    def room(self, files: Sequence[tuple[FileVersion, int]], user: str = "") -> tuple[int, int]:
        """The bytes that these files need, and the bytes that eviction could make available.

        ``files``: each with its chunk size. An estimate (see ``Room``): files in use cannot be
        evicted, and each file must fit on one disk. Slow. Raises LocalError.
        """
        needed_bytes = 0
        for version, chunk_size_bytes in files:
            needs = partial(CacheDir.needed_bytes, version=version)
            found = _first(self._results(needs, self._probe_or_raise))
            if found is None and self._directories:
                found = self._directories[0].wanted_bytes(version, chunk_size_bytes)
            needed_bytes += found or 0
        room_bytes = self._results(lambda each: each.attainable_bytes(user), self._probe_or_raise)
        return needed_bytes, sum(room_bytes)

    def charged(self, version_ids: Sequence[bytes]) -> dict[bytes, tuple[str, ...]]:
        """See ``CacheIndex.charged``. Raises LocalError."""
        found = self._results(lambda each: each.index.charged(version_ids), self._probe_or_raise)
        return {version_id: users for some in found for version_id, users in some.items()}

    def charges(self) -> Counter[str]:
        """The bytes that each user is charged for, on all disks. Raises LocalError."""
        return sum(self._results(lambda each: each.account.charges(), self._suspect), Counter())

    def holdings(self) -> Holdings:
        """An estimate for messages. Slow. Raises LocalError."""
        used_bytes = self.status().used_bytes
        kept = list(self._results(lambda each: each.evictor.kept(), self._suspect))
        pinned_bytes = min(used_bytes, sum(each.pinned_bytes for each in kept))
        young_bytes = min(used_bytes - pinned_bytes, sum(each.young_bytes for each in kept))
        binds = any(self._results(lambda each: each.account.min_free_binds(), self._suspect))
        return Holdings(used_bytes, pinned_bytes, young_bytes, self.charges(), binds)

    def pinned_bytes(self) -> int:
        """The size of all pinned replicas. Slow. Raises LocalError."""
        return sum(self._results(lambda each: each.evictor.pinned_bytes(), self._probe_or_raise))

    def pinnable_bytes(self) -> int:
        """``CacheDir.pinnable_bytes``, summed over the disks. Slow. Raises LocalError."""
        return sum(self._results(lambda each: each.pinnable_bytes(), self._probe_or_raise))

    def hold(self, version_id: bytes) -> None:
        """Protect a file version, cached or not, from eviction until ``release``."""
        with self._lock:
            self._held[version_id] += 1
            for directory in self.all_directories:
                directory.hold(version_id)

    def release(self, version_id: bytes) -> None:
        """End one ``hold``."""
        with self._lock:
            self._held[version_id] -= 1
            if not self._held[version_id]:
                del self._held[version_id]
            for directory in self.all_directories:
                directory.release(version_id)

    def tell_before_evicting(self, tell: Callable[[Sequence[bytes]], Future[None]]) -> None:
        """Have ``tell`` called, in a worker thread, with the replicas about to be evicted.

        Eviction continues when the returned future is done.
        """
        self._hooks.notify = tell

    def ask_before_evicting(self, ask: Callable[[Sequence[bytes]], Mapping[bytes, int]]) -> None:
        """Have ``ask`` called, in a worker thread, with the eviction candidates.

        It returns promptly with the number of other nodes that have each one, where that is known.
        """
        self._hooks.count_elsewhere = ask

    def look_after(self) -> None:
        """Periodic maintenance: flush last-use times and check that all disks still work.

        Call it every few seconds. Raises LocalError.
        """
        self._probe_suspects()
        self._for_each(lambda each: each.root.check_alive())
        self._for_each(lambda each: each.retention.check_clock(time.time(), now_s()))
        self._for_each(lambda each: each.flush())

    def keep_limits(self) -> None:
        """Evict until each disk is within its limits; see ``CacheDir.keep_limits``."""
        self._for_each(lambda each: each.keep_limits())

    def drop_unused(self) -> bool:
        """Remove some copies that have passed ``max_age``; returns whether there are more.

        Slow. Raises LocalError.
        """
        more = self._results(
            lambda each: each.retention.drop_unused(time.time(), now_s()), self._probe_or_raise
        )
        return any(list(more))

    def status(self) -> DiskStatus:
        """The space on all disks together. Raises LocalError."""
        return together(self.directories())

    def directories(self) -> list[DirectoryStatus]:
        """The status of every cache directory, including lost ones. Raises LocalError."""
        found = []
        for directory in self._directories:
            try:
                with directory.gate.visit():
                    disk, unfinished_bytes = directory.status(), directory.unfinished_bytes()
                found.append(DirectoryStatus(directory.path, disk, "", unfinished_bytes))
            except DiskFailed as error:
                self._suspect(directory, error)
        lost = [DirectoryStatus(path, DiskStatus(), why) for path, why in self._lost.items()]
        return found + lost

    # --- calling all directories ------------------------------------------------------------------

    def _results(
        self, call: Callable[[CacheDir], Result], failed: Callable[[CacheDir, DiskFailed], None]
    ) -> Iterator[Result]:
        """Yield ``call(directory)`` for each directory in use; report failures to ``failed``."""
        for directory in self._directories:
            try:
                with directory.gate.visit():
                    result = call(directory)
            except DiskFailed as error:
                failed(directory, error)
            else:
                yield result

    def _for_each(self, call: Callable[[CacheDir], object]) -> None:
        for _ in self._results(call, self._probe_or_raise):
            pass

    def _chain(self, call: Callable[[CacheDir], Iterator[Result]]) -> Iterator[Result]:
        for directory in self._directories:
            results = call(directory)
            while True:
                try:
                    with directory.gate.visit():  # not held across the yield
                        result = next(results)
                except StopIteration:
                    break
                except DiskFailed as error:
                    self._probe_or_raise(directory, error)
                    break
                yield result

    # --- where files are ----------------------------------------------------------------------

    def _likely(self, version_id: bytes) -> Sequence[CacheDir]:
        """The directories in use, starting with the one where the version was last found."""
        directories = self._directories
        found = self._found.get(version_id)
        if found is None:
            return directories
        return sorted(directories, key=lambda directory: directory is not found)

    def _note_found(self, version_id: bytes, directory: CacheDir) -> None:
        if len(self.all_directories) > 1 and self._found.get(version_id) is not directory:
            if len(self._found) >= FOUND_MAX:
                self._found.clear()
            self._found[version_id] = directory

    # --- placement of new files -------------------------------------------------------------------

    def _candidates(
        self, version: FileVersion, *, decide: bool = True, planned: Counter[CacheDir] | None = None
    ) -> list[CacheDir]:
        """The directories that a file may go to, best first.

        Prefers one that has part of the file, then one with files of the same source directory,
        then the one with the most free space. ``decide``: send later files of that source directory
        there too. ``planned``: bytes that are about to be reserved.
        """
        if len(self._directories) < 2:
            return list(self._directories)
        version_id = version.version_id
        ranks = self._ranked(
            lambda each: (
                each.knows(version_id),
                each.index.count_beside(version.path),
                each.account.room_bytes() - (planned[each] if planned else 0),
            )
        )
        order = list(ranks)
        if not order or ranks[order[0]][0]:
            return order
        source_directory = os.path.dirname(version.path)
        if decide:
            # Recorded now, because a sibling may be placed before this file is stored.
            home = self._home(source_directory, order[0])
        else:
            home = self._homes.get(source_directory, order[0])
        return sorted(order, key=lambda directory: directory is not home)

    def keep_together(self, tree: bytes, path: bytes) -> None:
        """Place ``path`` on the same disk as the rest of the source directory ``tree``.

        That is the disk already chosen for the tree, or else the one with most of its files, for as
        long as they fit. Raises LocalError.
        """
        if len(self._directories) < 2:
            return
        home = self._homes.get(tree)
        if home not in self._directories:
            ranks = self._ranked(
                lambda each: (each.index.count_below(tree), each.account.room_bytes())
            )
            if not ranks:
                return
            home = self._home(tree, next(iter(ranks)))
        self._home(os.path.dirname(path), home, override=True)

    def _ranked(
        self, rank: Callable[[CacheDir], tuple[int, ...]]
    ) -> dict[CacheDir, tuple[int, ...]]:
        """The rank of each responsive directory, highest first."""
        ranks = {}
        for directory in self._directories:
            try:
                with directory.gate.visit():
                    ranks[directory] = rank(directory)
            except DiskFailed as error:
                self._suspect(directory, error)
        return dict(sorted(ranks.items(), key=lambda item: item[1], reverse=True))

    def _home(
        self, source_directory: bytes, proposed: CacheDir, *, override: bool = False
    ) -> CacheDir:
        """The directory for a source directory's files: the remembered one, else ``proposed``."""
        with self._lock:
            home = self._homes.get(source_directory)
            if override or home not in self._directories:
                home = self._homes[source_directory] = proposed
            self._homes.move_to_end(source_directory)
            if len(self._homes) > HOMES_MAX:
                self._homes.popitem(last=False)
            return home

    # --- disk failures ----------------------------------------------------------------------------

    def _suspect(self, directory: CacheDir, error: DiskFailed) -> None:
        """Mark a disk for a later probe, on paths that have no time to probe it now."""
        log.debug("the disk of %s may have failed: %s", directory.path, error)
        self._suspects.add(directory)

    def _probe_suspects(self) -> None:
        for directory in list(self._suspects):
            self._suspects.discard(directory)
            self._probe(directory)

    def _probe_or_raise(self, directory: CacheDir, error: DiskFailed) -> None:
        """After a failure, stop using the directory if it is lost; otherwise re-raise ``error``."""
        self._probe(directory)
        if directory in self._directories:
            raise error

    def _probe(self, directory: CacheDir) -> None:
        try:
            with directory.gate.visit():
                directory.root.probe()
        except DiskHangs:
            pass  # undecided while the disk hangs
        except DiskFailed as error:
            self._lose(directory, str(error))

    def _lose(self, directory: CacheDir, reason: str) -> None:
        try:
            with directory.gate.visit():
                emptied = self._open_directory is not None and directory.root.was_emptied()
        except DiskHangs:
            return
        if not self._stop_using(directory, reason, emptied=emptied):
            return
        if emptied:
            log.warning("%s. The disk works, so the cache directory is created again", reason)
        else:
            rest = ", ".join(each.path for each in self._directories)
            log.error(
                "lost the cache directory %s: %s. Its files are no longer in the cache; %s. Restart"
                " the daemon when the disk is repaired",
                directory.path,
                reason,
                f"new ones go to {rest}"
                if rest
                else "none is left, so jobs get the original paths",
            )
        self.on_lost(reason, directory.abandon())
        directory.partials.close()

    def reopen(self, old: CacheDir) -> CacheDir | None:
        """Replace a directory in ``emptied`` with a newly opened one. Slow.

        Returns None if that is not possible yet. After ``REOPEN_ATTEMPTS_MAX`` failures the
        directory is removed from ``emptied``.
        """
        assert self._open_directory is not None, "only a cache from open() has emptied directories"
        if not self.emptied[old]:
            if old.gate.empty:
                old.gate.shut_out(self._lost[old.path])
            if not (old.gate.shut and old.gate.empty):
                return None  # a thread still uses its descriptors
        try:
            if not self.emptied[old]:
                old.close_emptied()
            if not old.root.on_same_disk():
                raise DiskFailed(f"the disk of {old.path} is no longer mounted")
            directory = self._open_directory(Path(old.path))
        except LocalError as error:
            self._lost[old.path] = str(error)
            self.emptied[old] += 1
            if self.emptied[old] == REOPEN_ATTEMPTS_MAX:
                del self.emptied[old]
                log.error("cannot create %s again: %s. Then restart the daemon", old.path, error)
            return None
        self._put_to_use(directory, old.path, replaced=old)
        del self.emptied[old]
        return directory

    def shut_out(self, directory: CacheDir, why: str) -> None:
        """Stop using a hung disk until ``take_back``, and abandon the calls in progress on it."""
        if not self._stop_using(directory, why):
            return
        log.error("%s: %s. It is skipped until it responds", directory.path, why)
        partials = directory.partials.opened()
        directory.gate.shut_out(why)
        self.on_lost(why, partials)

    def lost(self, directory: CacheDir) -> bool:
        """Whether the directory is permanently out of use; ``reopen`` may replace it."""
        return directory.path in self._lost and not directory.gate.shut

    def take_back(self, directory: CacheDir) -> None:
        """Use a disk again that responds and has no call in progress. Raises LocalError."""
        directory.gate.open()
        directory.partials.close()  # these downloads were restarted on other disks
        with self._lock:
            del self._lost[directory.path]
            in_use = {*self._directories, directory}
            self._use(each for each in self.all_directories if each in in_use)
        log.warning("the disk of %s responds again and is back in use", directory.path)

    def add(self, path: str) -> CacheDir | None:
        """Start using a directory in ``opening`` whose disk has responded; None if unusable."""
        try:
            directory = self.opening.pop(path).result()
        except LocalError as error:
            self._lost[path] = str(error)
            log.error("%s. Restart the daemon after fixing this", error)
            return None
        self._put_to_use(directory, path)
        log.warning("the disk of %s responds and is now in use", directory.path)
        return directory

    def _put_to_use(self, directory: CacheDir, path: str, replaced: CacheDir | None = None) -> None:
        """Use a newly opened directory that was listed as lost under ``path``."""
        with self._lock:
            for version_id in self._held.elements():
                directory.hold(version_id)
            self._take_over([*(d for d in self.all_directories if d is not replaced), directory])
            del self._lost[path]
            self._use([*self._directories, directory])

    def _take_over(self, directories: Iterable[CacheDir]) -> None:
        """Set the open directories, whether in use or not."""
        self.all_directories = tuple(directories)
        for directory in self.all_directories:
            directory.evictor.hooks = self._hooks
        self.trees.holds.set_disks([each.registry for each in self.all_directories])
        self._roots = tuple(os.fsencode(each.path) + b"/" for each in self.all_directories)

    def _stop_using(self, directory: CacheDir, why: str, *, emptied: bool = False) -> bool:
        """Stop using a directory. False if it was already out of use."""
        with self._lock:
            if directory not in self._directories:
                return False
            if emptied:
                self.emptied[directory] = 0
            self._lost[directory.path] = why
            self._use(each for each in self._directories if each is not directory)
        return True

    def _use(self, directories: Iterable[CacheDir]) -> None:
        """Set the directories in use. Needs the lock, except in the constructor."""
        self._directories = tuple(directories)  # replaced whole, so readers need no lock
        # A new object, because a thread stuck on a hung disk may hold the old one's lock.
        self._open_files = OpenFiles(each.store.use_check.file_system for each in self._directories)

    def _nothing_left(self) -> DiskFailed:
        return DiskFailed(f"no cache directory is left: {'; '.join(self._lost.values())}")


def together(directories: Iterable[DirectoryStatus]) -> DiskStatus:
    """The sum of the directories' space."""
    disks = [each.disk for each in directories]
    return DiskStatus(
        capacity_bytes=sum(disk.capacity_bytes for disk in disks),
        free_bytes=sum(disk.free_bytes for disk in disks),
        used_bytes=sum(disk.used_bytes for disk in disks),
        file_count=sum(disk.file_count for disk in disks),
    )


def _open_source(directory: CacheDir, version_id: bytes) -> ChunkSource | None:
    """Open a chunk source that stays inside the disk's gate until it is closed."""
    with ExitStack() as stack:
        stack.enter_context(directory.gate.visit())
        source = directory.open_source(version_id)
        if source is not None:
            source.on_closed = stack.pop_all().close
        return source


def _while_open(directory: CacheDir, after_piece: Callable[[int], None]) -> Callable[[int], None]:
    """Abort hashing when the gate shuts: it can take hours, and the gate reopens only empty."""

    def continue_if_open(size_bytes: int) -> None:
        directory.gate.require_open()
        after_piece(size_bytes)

    return continue_if_open


def _first(results: Iterator[Result | None]) -> Result | None:
    """The first result that is not None. Later directories are not called."""
    return next((result for result in results if result is not None), None)
