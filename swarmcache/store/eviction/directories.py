"""Evicts a cached directory or an extraction: for space, for its age, or by ``forget``.

``stays.py`` says what keeps one. ``victims.py`` chooses among the rest and the replicas, and
``Remover`` takes the large files that an evicted directory no longer holds. The rest of it is
renamed into the ``trash``, as far as nothing in it has to stay.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from contextlib import ExitStack

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from swarmcache.directories.logic.overlaps import Size
from swarmcache.store.directories import job_files, trash
from swarmcache.store.directories.protection import ProcessScans
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.record import CachedDirectory, Record, Scope, copies_for
from swarmcache.store.stays import Stays, Waiver, no_waiver
from swarmcache.values.batches import batches
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.paths import is_within, with_ancestors

log = logging.getLogger(__name__)

_SUMMARIES_AT_ONCE = 64


class Summary(Struct, frozen=True):
    """A copy as the evictor sees it. ``copies``: how many single copies its inodes count as."""

    directory_id: DirectoryId
    stored_bytes: int
    copies: int
    used_s: float
    user: str = ""
    pinned: bool = False
    held: bool = False
    own_bytes: int = 0  # without the replicas that it holds
    added_bytes: int = 0  # the part of those that jobs have written
    claimed: bool = False  # by a job that ran when it was last examined
    aborted_s: float = 0.0  # when a build last ended unfinished; ``min_age`` ignores this time

    def may_go(self, newest_s: float) -> bool:
        """Whether the copy is not pinned, held or claimed, and is unused since ``newest_s``.

        That makes it a candidate; ``Stays.why`` decides.
        """
        return not (self.pinned or self.held or self.claimed or self.used_s > newest_s)


class DirectoryEviction:
    """Evicts the copies of one cache directory. Thread-safe. Methods may raise LocalError."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._protection = registry.protection

    def summaries(self, copies: Sequence[CachedDirectory] | None = None) -> list[Summary]:
        """Describe these copies, or all, for the evictor. The sizes include their large files.

        Small files that several copies share count for the copy that would be evicted last.
        """
        now_s, registry = time.time(), self._registry
        sharing = registry.all() if copies is None else self._with_sharers(copies)
        copies = sharing if copies is None else copies
        pins, held = self._protection.pins(sharing), self._protection.held(sharing)
        worth = {
            (key := it.directory_id): (
                key in pins,
                self._was_claimed(it.record),
                key in held,
                it.record.used_s,
                number,
            )
            for number, it in enumerate(sharing)
        }
        records = [cached.record for cached in copies]
        sizes = registry.charges.of(records, lambda key: worth.get(key, (math.inf,)))

        summaries = []
        for cached, record, size in zip(copies, records, sizes, strict=True):
            record.used_s = min(record.used_s, now_s)  # the clock may have been set back
            is_pinned, is_claimed, is_held, *_ = worth[record.directory_id]
            summaries.append(
                Summary(
                    record.directory_id,
                    size.size_bytes + record.large_bytes,
                    copies_for(size.inodes) + len(cached.kept),
                    record.used_s,
                    record.user.name,
                    pinned=is_pinned,
                    held=is_held,
                    own_bytes=size.size_bytes,
                    added_bytes=min(record.added_bytes, size.size_bytes),
                    claimed=is_claimed,
                    aborted_s=min(cached.aborted_s, now_s),
                )
            )
        return summaries

    def _with_sharers(self, copies: Sequence[CachedDirectory]) -> list[CachedDirectory]:
        """These copies and those that may have the same small files, in a fixed order."""
        registry, charges = self._registry, self._registry.charges
        ids = [cached.directory_id for cached in copies]
        site_ids = set(ids).union(*map(charges.site_copies_of, ids))
        found = set(filter(None, map(registry.get, [*site_ids, *charges.linking_to(site_ids)])))
        found.update(copies, *map(registry.overlapping, copies))
        return sorted(found, key=lambda cached: cached.directory_id)

    def _was_claimed(self, record: Record) -> bool:
        return self._registry.claims.was_running_on(record.user.uid, record.claim_key)

    def idle(
        self, newest_s: float, user: str | None = None, *, even_claimed: bool = False
    ) -> Iterator[Summary]:
        """The copies that ``Summary.may_go``, or those of one user, in the order of ``Search``.

        They are described a few at a time, since a search needs only the first ones.
        """
        now_s, copies = time.time(), self._registry.all()
        old = [
            cached
            for cached in (copies if even_claimed else self._registry.claims.unclaimed(copies))
            if not (newest_s < cached.record.used_s <= now_s or cached.record.pinned_by)
            if user in (None, cached.record.user.name)
        ]
        old.sort(key=lambda cached: max(cached.record.used_s, 0 if user else cached.aborted_s))
        for some in batches(old, _SUMMARIES_AT_ONCE):
            for summary in self.summaries(some):
                if replace(summary, claimed=summary.claimed and not even_claimed).may_go(newest_s):
                    yield summary

    def replicas_of(self, directory_id: DirectoryId) -> list[VersionId]:
        cached = self._registry.get(directory_id)
        return [] if cached is None else list(cached.kept)

    def without_used(
        self, directory_ids: Collection[DirectoryId], look: ProcessScans | None = None
    ) -> list[DirectoryId]:
        """The copies that no process uses. The others count as used now, so searches skip them.

        A site copy is in use while a copy with links to its files is.
        """
        charges = self._registry.charges
        linking_ids = charges.linking_to(directory_ids)
        in_use = self._protection.in_use([*directory_ids, *linking_ids], look=look)
        in_use |= {
            site_id for linking_id in in_use for site_id in charges.site_copies_of(linking_id)
        }
        self.touch(in_use)
        return [key for key in directory_ids if key not in in_use]

    def touch(self, directory_ids: Iterable[DirectoryId]) -> None:
        """Count these copies as used now."""
        for cached in filter(None, map(self._registry.get, directory_ids)):
            cached.record.used_s = time.time()
            cached.saved = False

    def evict(
        self,
        directory_id: DirectoryId,
        newest_s: float,
        take_large: Callable[[str, list[VersionId], float], None] | None = None,
        *,
        force: bool = False,
        waiver: Waiver = no_waiver,
    ) -> Size | None:
        """Remove a copy unless it is held or young or, without ``force``, pinned or claimed.

        Returns what that frees once the trash is empty, without the large files. Even with
        ``force``, what a running job has added stays (``job_files.py``). ``take_large``
        gets its user, the version ids of large files, and a time. It may evict those that have not
        been used since then, even within ``min_age``.
        """
        cached = self._seize(directory_id, newest_s, force=force, waiver=waiver)
        if cached is None:
            return None
        record = cached.record
        try:
            jobs = job_files.running_claimants(self._registry, record) if force else frozenset()
            written = job_files.written_by_jobs(self._registry, record) if jobs else frozenset()

            now_s = time.time()  # first, so that a job that gets a file meanwhile keeps it
            build_only = self._build_only_files(cached)
            given = cached.kept - build_only
            self._registry.withdraw(cached)
            if take_large is not None:
                take_large(record.user.name, list(build_only), now_s)
                take_large(record.user.name, list(given), record.used_s)
            freed = self._registry.freed_by(cached)
            if written:
                self._registry.remove_withdrawn(cached, spared=written)
                job_files.keep_for(jobs, self._registry, record)
            else:
                self._discard(cached, freed)
        finally:
            self._registry.release(cached)

        log.info("evicted the copy of %r for %s", os.fsdecode(record.root), record.user.name)
        return freed

    def _seize(
        self,
        directory_id: DirectoryId,
        newest_s: float,
        *,
        force: bool = False,
        waiver: Waiver = no_waiver,
    ) -> CachedDirectory | None:
        """``Protection.seize``, unless a running job has got the copy."""
        cached = self._protection.seize(directory_id, newest_s, even_pinned=force)
        if cached is None or force:
            return cached

        with ExitStack() as stack:
            stack.callback(self._registry.release, cached)
            if Stays(self._registry, newest_s, waiver).is_claimed(cached.record):
                return None
            stack.pop_all()
        return cached

    def _build_only_files(self, cached: CachedDirectory) -> set[VersionId]:
        """The large files of a copy that no job has got, or has read since the copy's build."""
        objects = self._registry.replicas.objects
        build_only = cached.kept & self._registry.holds.build_only
        return {key for key in build_only if objects.read_s(key) <= cached.aborted_s}

    def _discard(self, cached: CachedDirectory, freed: Size) -> None:
        """Remove the files of a withdrawn copy, by way of the trash if they are many."""
        registry = self._registry
        record = cached.record
        is_disposable = record.disposable or record.scope is Scope.EXTRACTION
        name_count = freed.inodes + registry.charges.of_other_users(record).inodes
        if not is_disposable or name_count < trash.INODES_MIN:
            registry.remove_withdrawn(cached)
            return

        new_copy = registry.trash.new_copy(record.user, freed)
        others = registry.overlapping(cached)

        def move_to_trash(files: UserFiles, path: bytes) -> bool:
            """Move a directory into the trash unless something in it must stay; True if moved."""
            if _is_shared(path, others) or self._has_links(cached, path):
                return False
            if not new_copy.open():
                return False

            # Check again under the lock, which a request for a single file needs for its link.
            with registry.replicas.lock:
                if self._has_links(cached, path) or _is_shared(path, registry.overlapping(cached)):
                    return False
                return new_copy.take(files, path)

        try:
            registry.remove_withdrawn(cached, move_to_trash)
        finally:
            registry.trash.add(new_copy)

    def _has_links(self, cached: CachedDirectory, path: bytes) -> bool:
        """Whether the user has a link to a replica below a directory."""
        user, index = cached.record.user, self._registry.replicas.index
        pages = index.entries(path + b"/", name=user.name, uid=user.uid)
        return any(entry.links for page in pages for entry in page)

    def evict_parts(
        self, cached: CachedDirectory, paths: Sequence[bytes], newest_s: float, *, force: bool
    ) -> list[VersionId] | None:
        """Remove paths from all copies that have them; None if one of the copies is protected.

        Returns the version ids of the packs that contain removed files.
        """
        tops = set(paths)
        sharing = [
            other
            for other in self._registry.overlapping(cached)
            if tops.intersection(with_ancestors(other.record.root)) or any(map(other.owns, paths))
        ]

        ids = [copy.directory_id for copy in (cached, *sharing)]
        if self.without_used(ids) != ids:
            return None

        with ExitStack() as stack:
            seized = []
            for directory_id in ids:
                copy = self._seize(directory_id, newest_s, force=force)
                if copy is None:
                    return None
                stack.callback(self._registry.release, copy)
                seized.append(copy)

            records = [copy.record for copy in seized] if force else []
            claimed = (it for it in records if job_files.running_claimants(self._registry, it))
            written = {
                path for it in claimed for path in job_files.written_by_jobs(self._registry, it)
            }
            return self.remove_parts(seized, paths, written)

    def remove_parts(
        self,
        copies: Sequence[CachedDirectory],
        paths: Sequence[bytes],
        spared: Container[bytes] = (),
    ) -> list[VersionId]:
        """Remove what busy copies of one user have at or below these real paths, unless ``spared``.

        Their large files there stay as replicas that they no longer hold. Returns the version ids
        of the packs that contain removed files.
        """
        registry = self._registry
        user = copies[0].record.user

        packs: list[VersionId] = []
        for cached in copies:
            record = cached.record
            names = [name for name in map(record.name_of, paths) if name is not None]
            if not names:  # the whole copy lies below a path
                names = [b""]
            indexes = {index for name in names for index in cached.listing.indexes_below(name)}

            registry.invalidate(cached, indexes)
            for index in sorted(indexes):
                packs += record.ids_of_pack(index)

            released = self._replicas_within(record, set(paths))
            registry.holds.keep_only(cached, cached.kept - released)

        with registry.visiting(user, f"remove {os.fsdecode(paths[0])}") as files:

            def stays(path: bytes) -> bool:
                return path in spared or registry.editor.is_link(files, path)

            for path in paths:
                registry.editor.erase(files, path, stays)
        return packs

    def _replicas_within(self, record: Record, tops: set[bytes]) -> set[VersionId]:
        found = {
            large.version_id
            for name, large in record.large_files.items()
            if tops.intersection(with_ancestors(record.path_of(name)))
        }
        for version_id in record.extra_replicas:
            replica = self._registry.replicas.index.find(version_id)
            if replica is not None and tops.intersection(with_ancestors(replica.path)):
                found.add(version_id)
        return found

    def remove_abandoned(self, newest_s: float) -> None:
        """Remove the idle copies that no request will be answered with.

        An extraction that was committed but not synced before a crash is not answered again. A job
        may have its path, so it is left to eviction.
        """
        abandoned = [
            cached.directory_id
            for cached in self._registry.all()
            if _is_abandoned(cached, newest_s)
            if cached.record.scope is Scope.EXTRACTION or self._has_nothing_left(cached)
        ]
        for directory_id in set(abandoned) - self._protection.in_use(abandoned):
            if (cached := self._registry.get(directory_id)) is None:
                continue
            if cached.record.scope is Scope.EXTRACTION:
                self.evict(directory_id, newest_s)
            else:
                self._drop_record(directory_id, newest_s)

    def _has_nothing_left(self, cached: CachedDirectory) -> bool:
        """Whether a copy's root is missing, or is a file or link of another copy."""
        record = cached.record
        with self._registry.visiting(record.user, f"look at {os.fsdecode(record.root)}") as files:
            status = files.status(record.root)
        if status is None:
            return True
        others = self._registry.overlapping(cached)
        return not is_directory(status) and any(other.owns(record.root) for other in others)

    def _drop_record(self, directory_id: DirectoryId, newest_s: float) -> None:
        """``evict`` a copy that has nothing left. What appears at its names meanwhile stays."""
        cached = self._seize(directory_id, newest_s)
        if cached is None:
            return
        try:
            self._registry.withdraw(cached)
            self._registry.remove_withdrawn(cached, keeps_files=True)
        finally:
            self._registry.release(cached)


def _is_abandoned(cached: CachedDirectory, newest_s: float) -> bool:
    """Whether a copy is idle and unpinned, and of no further use.

    That is an extraction that is superseded or was never committed, or a copy whose root another
    request has removed since its last use. The latter would still be charged for its files.
    """
    record = cached.record
    if cached.busy or record.pinned_by or record.used_s > newest_s:
        return False
    if record.scope is Scope.EXTRACTION:
        return not record.complete and (record.superseded or not record.used_s)
    return record.replaced.get(b"", 0) > record.used_s * 10**9


def _is_shared(path: bytes, others: Iterable[CachedDirectory]) -> bool:
    """Whether one of these copies has anything at or below a directory."""
    return any(is_within(other.record.root, path) or other.shows(path) for other in others)


def ghost_keys(record: Record) -> Sequence[bytes]:
    """The keys by which the ``EvictionLog`` recognises a copy that returns after its eviction.

    They are the ids of its packs, or the key of an extraction, and change with the source.
    """
    return [extraction_key(record)] if record.scope is Scope.EXTRACTION else record.packs


def extraction_key(record: Record) -> bytes:
    """Stands for one user's extraction of one version of an archive."""
    return blake3(b"%d\0%b" % (record.user.uid, record.archive)).digest()
