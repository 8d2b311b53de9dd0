"""The cached directories of a node, on all of its disks.

A copy lies on one disk. Its large files go there too while they fit; one that is elsewhere appears
in the copy as a symbolic link.

In names here, ``directory`` is a cache directory (``Disk``), ``disk`` is the ``Registry`` of its
copies, and ``blank`` is a new ``Record`` that only identifies a copy.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from itertools import product

from msgspec.structs import replace

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.plan import is_version
from swarmcache.directories.logic.recency import PassedCheck
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.refusals import RefusedRequest
from swarmcache.engine.wire.local import Outdated, Outdating, ResultFile
from swarmcache.engine.wire.snapshot import DirectorySource, Snapshot
from swarmcache.errors import CacheDirUnusable, DiskFailed, NoSpace
from swarmcache.store.building.admission import NoRoom
from swarmcache.store.building.build import Build, FinishedCopy
from swarmcache.store.building.disk import Disk
from swarmcache.store.building.room import RoomSource
from swarmcache.store.building.site_files import SiteFiles, site_copies
from swarmcache.store.cache_directory import results, siblings
from swarmcache.store.directories import single_files
from swarmcache.store.directories.checks import CopyCheck, missing_large_files
from swarmcache.store.directories.job_indexes import JobIndexes, Place
from swarmcache.store.directories.registry import LargeFileHolds, Registry
from swarmcache.store.directories.surplus import SurplusFinder
from swarmcache.store.records.owners import ScanPrecedence
from swarmcache.store.records.record import (
    CachedDirectory,
    Record,
    Scope,
    copies_for,
    directory_id,
)
from swarmcache.store.room.disk_order import eviction_order
from swarmcache.store.room.space import OVERHEAD_BYTES, Earmark
from swarmcache.values.blocks import USUAL_BLOCK_BYTES
from swarmcache.values.ids import Digest, DirectoryId, VersionId
from swarmcache.values.paths import is_below, is_within, parent_of, with_ancestors
from swarmcache.values.views import behind_view


class DirectoryStore:
    """Looks up cached directories, and starts their builds.

    Thread-safe. All calls block and raise LocalError.
    """

    def __init__(self, directories: Callable[[], Sequence[Disk]]) -> None:
        """``directories`` returns the cache directories that are in use."""
        self._directories = directories
        self.holds = LargeFileHolds()
        self.job_indexes = JobIndexes()
        self._builds: dict[DirectoryId, Build] = {}

    def disks(self) -> list[Registry]:
        return [directory.registry for directory in self._directories()]

    def capacity_bytes(self) -> int | None:
        """The size of all disks together, which no copy can exceed. None if it is unknown."""
        try:
            disks = [os.fstatvfs(directory.root.fd) for directory in self._directories()]
        except OSError:
            return None
        return sum(disk.f_blocks * disk.f_frsize for disk in disks) or None

    def block_bytes(self) -> int:
        """The largest block size of the disks, since any may get a new copy. Does not block."""
        return max((disk.charges.block_bytes for disk in self.disks()), default=USUAL_BLOCK_BYTES)

    def find(self, directory_id: DirectoryId) -> tuple[Registry, CachedDirectory] | None:
        found = ((disk, disk.get(directory_id)) for disk in self.disks())
        return next(((disk, cached) for disk, cached in found if cached is not None), None)

    def renew(self, directory_id: DirectoryId) -> bool:
        """Count a use of a copy; False if it is gone, or is being updated or evicted."""
        found = self.find(directory_id)
        return found is not None and found[0].note_used(found[1])

    def has_trash(self) -> bool:
        """Whether evicted copies await their removal. Does not block."""
        return any(disk.trash.copies() for disk in self.disks())

    def remove_trash(self, count: int) -> bool:
        """Remove up to ``count`` entries of evicted copies on each disk; whether there are more."""
        more = False
        for disk in self.disks():
            with suppress(DiskFailed):  # the other work on that disk reports it
                disk.trash.remove_some(count)
                more |= bool(disk.trash.copies())
        return more

    # --- looking up ---------------------------------------------------------------------------

    def lookup(
        self,
        source: DirectorySource,
        user: User,
        writable: Sequence[bytes],
        *,
        scanned_after_s: float | None = None,
        digest: Digest | None = None,
        scanned_s: float | None = None,
        asked_s: float = math.inf,
        oldest_s: float = math.inf,
    ) -> FinishedCopy | None:
        """A complete, intact copy; counts as a use. None if ``begin`` has work to do.

        With ``scanned_after_s``, its scan must have begun then or later. With ``digest``, it must
        have the snapshot of the scan at ``scanned_s``, or that of a later one. That scan has
        cost a ``stat`` of every source file, so the check can afford one of every cached file.

        ``asked_s``: when the request arrived. ``oldest_s``: the start of the oldest scan that it
        accepts. Both are by ``time.monotonic``, and let the tasks of a job share one check.
        """
        found = self.find(directory_id(user, source.root, source.selection))
        if found is None:
            return None
        disk, cached = found
        record, now_s = cached.record, time.time()
        if record.key != source.key or record.writable != sorted(set(writable)):
            return None
        if record.has_lost_group(source.groups):
            return None

        # Unless the copy's own scan is recent enough, it gets a full check.
        precedence = None
        if scanned_after_s is None or not scanned_after_s <= record.scanned_s <= now_s:
            later = scanned_s is not None and scanned_s <= record.scanned_s <= now_s
            if not (later or record.digest == digest):
                return None
            began_s = record.scanned_s if later or scanned_s is None else scanned_s
            precedence = disk.history.precedence_of(
                record, cached.listing, began_s, source.root_entry
            )

        # Check the files, unless another request's check is recent enough for this one.
        with cached.checking:
            last = cached.last_check
            if last is not None and last.serves(asked_s, oldest_s if precedence else -math.inf):
                intact = disk.note_used(cached) and cached.record is record
                return FinishedCopy.of(disk, record) if intact else None
            check = PassedCheck(
                time.monotonic(), -math.inf if precedence is None else precedence.began_s
            )
            cached.last_check = None
            if not self._is_intact(disk, cached, record, precedence):
                return None
            cached.last_check = check
        if precedence is not None and precedence.scanned_s != record.scanned_s:
            record.scanned_s, cached.saved = precedence.scanned_s, False
        return FinishedCopy.of(disk, record)

    def _is_intact(
        self, disk: Registry, cached: CachedDirectory, record: Record, full: ScanPrecedence | None
    ) -> bool:
        """Whether a copy still has ``record`` and all its files; counts as a use.

        With ``full``, it is a full check, and a whole directory must have no surplus entries.
        """
        with disk.lock:
            if not disk.note_used(cached) or cached.record is not record:
                return False
            listing = cached.listing
            if full is not None:
                full.publish(listing)
        with disk.visiting(record.user, f"check the copy of {os.fsdecode(record.root)!r}") as files:
            disk.replicas.root.check_mounted()
            check = CopyCheck(disk, record, listing, files)
            if full is None:
                if not check.is_whole():
                    cached.last_full_check = None
                    return False
            else:
                last, cached.last_full_check = cached.last_full_check, None
                found = check.examine(full, last)
                finder = SurplusFinder(disk, cached, full, files)
                if found is None or finder.finds_surplus(found.unlisted):
                    return False
                cached.last_full_check = found
        if missing_large_files(self.disks(), record.user, list(record.large_files.values())):
            return False
        return disk.note_used(cached) and cached.record is record

    def snapshot_of(self, source: DirectorySource, user: User) -> tuple[bytes, float] | None:
        """The snapshot of the copy, intact or not, and when its scan began."""
        found = self.find(directory_id(user, source.root, source.selection))
        if found is None or (record := found[1].record).key != source.key:
            return None
        with found[0].gate.visit():
            data = found[0].records.snapshot(record)
        return None if data is None else (data, record.scanned_s)

    def writable_of(self, source: DirectorySource, user: User) -> list[bytes]:
        """The globs with which the copy was last built. Does not block."""
        found = self.find(directory_id(user, source.root))
        return [] if found is None else found[1].record.writable

    def cached_at(
        self, copy_path: bytes, user: User, selection: bytes = b""
    ) -> tuple[Registry, CachedDirectory] | None:
        """The user's cached directory whose copy is at this path. Does not block."""
        for disk in self.disks():
            top = disk.replicas.tree.directory(user)
            if is_within(copy_path, top):
                cached = disk.get(directory_id(user, copy_path[len(top) :], selection))
                return None if cached is None else (disk, cached)
        return None

    def around(self, path: bytes, user: User) -> tuple[Registry, CachedDirectory] | None:
        """The user's innermost cached directory at or above a path of the cache. Does not block."""
        found = (self.cached_at(each, user) for each in with_ancestors(behind_view(path)))
        return next(filter(None, found), None)

    def copy_path(self, root: bytes, user: User) -> bytes:
        """Where the copy of a directory is, or would go now."""
        blank = Record(user, root, Scope.DIRECTORY)
        return self.places(blank)[0].registry.copy_path(blank)

    def pack_of(self, version: FileVersion, user: User) -> VersionId | None:
        """The version id of the pack that has a file version, if the user's copies tell."""
        for disk in self.disks():
            with disk.gate.visit():
                for cached in disk.covering(user, version.path):
                    entry = cached.entry_at(version.path)
                    if entry is not None and entry.packed and is_version(entry, version):
                        return cached.record.packs[cached.listing.index_of(entry.name)]
        return None

    def renew_file(self, version: FileVersion, user_name: str) -> bool:
        """Whether a ``get`` of a small file would be a hit from a copy; counts as a use of that."""
        for disk in self.disks():
            users = [user for user in disk.table.users() if user.name == user_name]
            with suppress(DiskFailed), disk.gate.visit():
                if any(single_files.lookup_file(disk, version, user) for user in users):
                    return True
        return False

    def has_other_version(self, version: FileVersion, user: User) -> bool:
        """Whether one of the user's copies has another version of this small file."""
        for disk in self.disks():
            with suppress(DiskFailed), disk.gate.visit():
                if single_files.has_other_version(disk, version, user):
                    return True
        return False

    def copies_starting_with(self, prefix: bytes, user: User) -> list[bytes]:
        """The user's cached files in one directory whose paths in the cache have this prefix."""
        for disk in self.disks():
            top = disk.replicas.tree.directory(user)
            if is_below(prefix, top):
                with disk.gate.visit():
                    found = single_files.starting_with(disk, prefix[len(top) :], user)
                return [top + path for path in found]
        return []

    def treat_outdated(self, request: Outdated, user: User) -> list[bytes]:
        """Remove or note the copies that a client has found outdated; return those that stay.

        For a directory, returns the links in it that were removed for the repair of a corrupt
        replica (``hidden``), and that only a new request can restore.
        """
        staying: list[bytes] = []
        for disk in self.disks():
            top = disk.replicas.tree.directory(user)
            outdated = siblings.OutdatedSiblings(disk, user, request)
            for path in request.paths:
                if is_below(shared := behind_view(path), top):
                    with disk.gate.visit():
                        source = shared[len(top) :]
                        staying += [path] * outdated.treat(source)
                        if disk.replicas.hidden:
                            given_up = single_files.take_given_up(disk, user, source)
                            staying += [top + each for each in given_up]
        return staying

    def note_alias(self, user: User, path: bytes, alias: bytes) -> None:
        """``JobIndexes.note_alias``, unless the alias would lie outside the user's directory."""
        if any(_can_have(disk, user, alias) for disk in self.disks()):
            self.job_indexes.note_alias(user, path, alias)

    def before_alias(
        self, user: User, version: FileVersion, copy: bytes, aliases: Sequence[bytes]
    ) -> None:
        """``JobIndexes.before_alias`` for a version. ``copy``: its path in the cache."""
        for disk in self.disks():
            if is_below(copy, disk.replicas.tree.directory(user)):
                possible = [alias for alias in aliases if _can_have(disk, user, alias)]
                place = Place(disk, user, version.path)
                self.job_indexes.before_alias(place, possible, version.changed_ns)

    def has_unrenewed_beside(
        self, user: User, version: FileVersion, aliases: Sequence[bytes] = ()
    ) -> bool:
        """Whether a noted outdated copy beside a file, or its alias, is older than its version."""
        return any(
            siblings.has_unrenewed(disk, user, parent_of(path), version.changed_ns)
            for disk in self.disks()
            if disk.unrenewed
            for path in (version.path, *aliases)
        )

    def defer_replacement(self, user: User, version: FileVersion) -> None:
        """Make the user's copy of another version a ``deferred_copy``, if a job may read it."""
        for disk in self.disks():
            with suppress(DiskFailed), disk.gate.visit():
                siblings.defer_if_wanted(disk, user, version)

    def begin_renewal(self, user: User, version: FileVersion) -> None:
        """Note the ``deferred_copy`` of a version that has arrived: its siblings may be next."""
        for disk in self.disks():
            with suppress(DiskFailed):
                siblings.note_deferred(disk, user, version.path)

    def deferred_copy(self, user: User, version: FileVersion) -> bytes | None:
        """The user's copy of another version, if that is to stay until its siblings are renewed."""
        for disk in self.disks():
            if disk.unrenewed and siblings.has_noted_other_version(disk, user, version):
                return disk.replicas.tree.path(user, version.path)
        return None

    def has_hidden_beside(self, user: User, path: bytes, *, only_given_up: bool = False) -> bool:
        """Whether a link beside the copy of a source is missing because of a repair."""
        return any(
            user in hidden.given_up or (user in hidden.users and not only_given_up)
            for disk in self.disks()
            if disk.replicas.hidden
            for hidden in disk.replicas.hidden_in(parent_of(path)).values()
        )

    # --- the results of ``cp``; see ``results.py`` ---------------------------------------------

    def note_results(self, user: User, written: Sequence[ResultFile]) -> list[Outdating]:
        """Record results on each disk that works, since any of them may be lost later."""
        outdating = []
        for disk in self.disks():
            with suppress(DiskFailed):
                outdating.append(results.note_results(disk, user, written))
        return outdating

    def latest_result_s(self, user: User, root: bytes) -> float:
        """When the user's ``cp`` last wrote below a directory, by the wall clock."""
        latest_s = -math.inf
        for disk in self.disks():
            with suppress(DiskFailed), disk.gate.visit():
                latest_s = max(latest_s, disk.replicas.index.results.latest_below(user.uid, root))
        return latest_s

    # --- building -----------------------------------------------------------------------------

    def site_files(
        self, source: DirectorySource, user: User, snapshot: Snapshot
    ) -> SiteFiles | None:
        """The site copies that have files which the user's copy lacks; None if there are none.

        A link cannot leave its disk. So they are those on one disk: that of the copy, if it exists.
        """
        disks = [disk for disk in self.disks() if site_copies(disk, source, snapshot.segments)]
        if not disks:
            return None

        written: set[VersionId] = set()
        found = self.find(directory_id(user, source.root, source.selection))
        if found is not None:
            own_disk, cached = found
            disks = [own_disk] if own_disk in disks else []
            with suppress(DiskFailed):
                written = _complete_packs(own_disk, cached) if disks else written

        wanted = {
            index: segment
            for index, segment in enumerate(snapshot.segments)
            if source.pack_version(segment).version_id not in written
        }
        offers: list[SiteFiles] = []
        for disk in disks:
            with suppress(DiskFailed):
                offers.append(SiteFiles(disk, source, wanted))

        best = max(offers, key=lambda offer: len(offer.offered), default=None)
        return best if best is not None and best.offered else None

    def begin(
        self,
        source: DirectorySource,
        user: User,
        snapshot: Snapshot,
        scanned_s: float,
        writable: Sequence[bytes],
        site: SiteFiles | None = None,
    ) -> Build:
        """Reserve the room for a copy and begin to update it. Waits for another build of it.

        Raises NoSpace before anything is evicted or copied, and SourceChanged if another request
        has cached a later state. Until ``commit`` the copy is not handed out, and until ``commit``
        or ``abort`` neither it nor its large files are evicted.
        """
        scope = Scope.SELECTION if source.selection else Scope.DIRECTORY
        blank = Record(user, source.root, scope, source.selection)

        def plan_on(directory: Disk, cached: CachedDirectory) -> Build:
            site_here = site if site and site.disk is directory.registry else None
            arguments = (cached, source, snapshot, scanned_s, writable, site_here)
            return Build(directory, self.disks, self.job_indexes, *arguments)

        try:
            return self._begin(blank, plan_on)
        except NoRoom as refusal:
            with ExitStack() as stack:  # the new copy will need these replicas
                for disk, version_id in product(self.disks(), refusal.replicas):
                    disk.replicas.uses.hold(version_id)
                    stack.callback(disk.replicas.uses.release, version_id)
                if not self._evict_outdated(blank, refusal):
                    raise
                return self._begin(blank, plan_on)

    def _evict_outdated(self, blank: Record, refusal: NoRoom) -> bool:
        """Evict a copy that lacks the room for an update in place, if a new one would fit.

        An update in place needs more room, since it removes deleted files only at its end. Returns
        False if the copy stays, for example because it is pinned or in use.
        """
        key = blank.directory_id
        home = next((each for each in self._directories() if each.registry.get(key)), None)
        whole_bytes, inodes = refusal.need.whole
        whole_bytes -= copies_for(inodes) * OVERHEAD_BYTES  # ``_attainable_bytes`` omits it too
        if home is None or whole_bytes > self._attainable_bytes(blank.user, unclaimed=key):
            return False

        # The new version may take the place of its own job's copy. Another job may be reading it.
        asker = home.registry.replicas.hooks.asker(blank.user.name)
        with home.gate.visit():
            return home.remover.take_all_or_none(
                [key], lambda _user, job, _key: asker is not None and job == asker.job
            )

    def _begin(self, blank: Record, plan_on: Callable[[Disk, CachedDirectory], Build]) -> Build:
        """Plan a build on each possible disk, start the admitted one, and abort the others."""
        with ExitStack() as stack:
            builds = []
            for directory in self.places(blank):
                cached = directory.registry.acquire(copy(blank))
                with ExitStack() as planning:
                    planning.callback(directory.registry.release, cached)
                    builds.append(plan_on(directory, cached))
                    planning.pop_all()
                stack.callback(builds[-1].abort)

            user = blank.user
            build = self._admit_beside_site_copy(builds, user) or self._admit(builds, user)
            for other in builds:
                if other is not build:
                    other.abort()
            with build.directory.gate.visit():
                build.start()
            self._builds[blank.directory_id] = build
            stack.pop_all()
        return build

    def _admit_beside_site_copy(self, builds: list[Build], user: User) -> Build | None:
        """Prefer the disk on which the copy can share files, even if that takes an eviction."""
        linking = [build for build in builds if build.has_site_links]
        if linking and len(builds) > 1:
            with suppress(NoSpace):
                return self._admit(linking, user)
        return None

    def _admit(self, builds: list[Build], user: User) -> Build:
        """Choose a disk: one with free room, or else the one with the oldest evictable copies."""
        refusal: NoSpace | None = None
        for way in RoomSource:
            if way is RoomSource.EVICTED:
                by_disk = {build.directory: build for build in builds}
                demands = {directory: build.room.demand for directory, build in by_disk.items()}
                builds = [by_disk[directory] for directory in eviction_order(demands)]
            if way is RoomSource.ON_ALL_DISKS and not self._fits_on_all_disks(builds[0], user):
                break
            for build in builds:
                try:
                    with build.directory.gate.visit():
                        if build.room.admit(way):
                            return build
                except NoSpace as error:
                    refusal = error

        assert refusal is not None, "no disk was tried"
        if isinstance(refusal, RefusedRequest) and len(self._directories()) > 1:
            told, small_bytes = refusal.refusal, builds[0].room.own_bytes
            if told.is_too_large and small_bytes > told.room_bytes:  # further disks do not help
                refusal = RefusedRequest(
                    replace(told, size_bytes=small_bytes, is_for_small_files=True)
                )
        raise builds[0].room.refused(refusal)

    def _fits_on_all_disks(self, build: Build, user: User) -> bool:
        """Whether there are several disks, and together they could make room for the copy."""
        if len(self._directories()) < 2:
            return False
        return build.room.own_bytes + build.room.download_bytes <= self._attainable_bytes(user)

    def _attainable_bytes(self, user: User, unclaimed: DirectoryId | None = None) -> int:
        """The room that a user could get on all disks, after evicting all that may be evicted."""
        room_bytes = 0
        for directory in self._directories():
            with directory.gate.visit():
                room_bytes += directory.estimates.attainable_bytes(user.name, unclaimed)
        return room_bytes

    def places(self, blank: Record) -> list[Disk]:
        """The disk that has the copy; otherwise all, starting with the one that has most of it."""
        ranks: dict[Disk, tuple[int, ...]] = {}
        for directory in self._directories():
            with suppress(DiskFailed), directory.gate.visit():
                directory.root.check_alive()
                directory.registry.copy_path(blank)  # raises if the path is unusable
                cached = directory.registry.get(blank.directory_id)
                if cached is not None and cached.record.created_s:
                    return [directory]
                covered = bool(directory.registry.covering(blank.user, blank.root))
                ranks[directory] = (
                    covered,
                    directory.index.count_below(blank.root),
                    directory.account.room_bytes(),
                )
        if not ranks:
            raise DiskFailed("no cache directory is usable")
        return sorted(ranks, key=ranks.__getitem__, reverse=True)

    def hold_prefetched(self, version: FileVersion) -> None:
        """Let the site copies that await a large file hold its replica, even on another disk."""
        replica = None
        for disk in self.disks():
            with suppress(DiskFailed), disk.gate.visit():
                replica = replica or disk.replicas.index.find(version.version_id)

        if replica is not None:
            for disk in self.disks():
                single_files.hold_prefetched(disk, version, replica)

    def earmarks(self, version: FileVersion) -> list[Earmark]:
        """The room that the waiting builds have reserved for a file; see ``Build.earmark``."""
        for key, build in list(self._builds.items()):
            if build.ended and self._builds.get(key) is build:
                self._builds.pop(key, None)
        found = [build.earmark(version) for build in list(self._builds.values())]
        return list(filter(None, found))


def _can_have(disk: Registry, user: User, path: bytes) -> bool:
    """Whether a path from a request lies within the user's directory, and is not too long."""
    try:
        disk.replicas.tree.path(user, path)
    except CacheDirUnusable:
        return False
    return True


def _complete_packs(disk: Registry, cached: CachedDirectory) -> set[VersionId]:
    """The version ids of a copy's written packs, except those whose files a job has removed or
    replaced."""
    with disk.lock:
        record, listing = cached.record, cached.listing

    complete = set()
    with disk.visiting(record.user, "examine a copy") as files:
        for index in list(record.checksums):
            plain = record.plain_among(listing.segment(index).values())
            if all(map(files.is_copy, files.statuses(record.root, plain), plain)):
                complete.add(record.packs[index])
    return complete
