"""Eviction in one cache directory: removes the victims that ``victims.Search`` finds.

Outdated copies go first (``outdated.py``). All other victims are chosen and checked for use before
one is removed, and none is unless they free enough. They are then removed a few at a time: opens
are blocked by a kernel lease, the daemon stops serving them, the tracker is notified, and the files
are deleted. The store's lock is held for one file at a time.

The small files of a directory go to the trash. What is there counts as freed when victims are
chosen, and just enough of it is removed afterwards.

A victim that is opened between its choice and removal is spared, and another is chosen. If there
is no other, the earlier victims were evicted in vain. That takes an open of an old file within a
window of milliseconds.

Where a running job has been given a victim, links to the originals take its place, or else only
that job may evict it (``directories/claimed/``). The commands that remove copies leave no links.

A new copy is open during its background fsync, so it may not be evictable at once, even with a
``min_age`` of 0.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, replace
from itertools import islice

from swarmcache.base.batches import batches
from swarmcache.base.ids import CopyId, DirectoryId, VersionId, as_version_ids
from swarmcache.chunks import FileVersion
from swarmcache.core.eviction import Candidate
from swarmcache.errors import NoSpace
from swarmcache.fs.in_use import FILES_MAX
from swarmcache.fs.user_tree import User
from swarmcache.records.record import copies_for
from swarmcache.storage.directories.additions import Additions
from swarmcache.storage.directories.claimed.guard import Guard
from swarmcache.storage.directories.claimed.remains import link_missing, replace_replica
from swarmcache.storage.directories.eviction import DirectoryEviction
from swarmcache.storage.directories.ghost_keys import ghost_keys
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.single_files import link_replica
from swarmcache.storage.eviction.idle_partials import IdlePartials
from swarmcache.storage.eviction.outdated import OutdatedCopies
from swarmcache.storage.eviction.victims import Kept, Search
from swarmcache.storage.eviction_hooks import EvictionHooks
from swarmcache.storage.index.rows import Replica
from swarmcache.storage.replicas.replica_store import ReplicaStore
from swarmcache.storage.space import Demand, Measure

log = logging.getLogger(__name__)

# Timeout for notifying the tracker, which takes milliseconds. If the daemon is stuck, freeing space
# matters more than an up-to-date tracker.
NOTIFY_MAX_S = 1.0
STREAM_REQUEST_MAX_S = 60.0  # from a streaming request to its hold, with a wide margin


@dataclass(frozen=True, slots=True)
class _Goal:
    """What an eviction is for.

    ``limited``: the user whose charge must fall; empty if the disk's total usage must.

    ``for_space``: the disk is short of room, so the victims count in the ``EvictionLog``.

    ``leaves_links``: false for a command that removes copies.
    """

    measure: Measure = Measure.DISK_BYTES
    demand: Demand | None = None
    limited: str = ""
    for_space: bool = False
    leaves_links: bool = True


class Evictor:
    """Evicts the replicas of one cache directory. Thread-safe; passes are serialised."""

    def __init__(self, store: ReplicaStore, registry: Registry) -> None:
        self._store = store
        self._account = store.partials.account
        self._registry = registry
        self.directories = DirectoryEviction(registry)
        self._partials = IdlePartials(store)
        self._outdated = OutdatedCopies(registry)
        self._additions = Additions(registry)
        self._index = store.index
        self._uses = store.uses
        self.newest_s = store.newest_evictable_s
        self._pass_lock = threading.Lock()

    @property
    def hooks(self) -> EvictionHooks:
        return self._store.hooks

    def recount(self, *, even_quiet: bool = True) -> None:
        """Update the charges of the directories, before they decide on an eviction.

        ``even_quiet``: see ``Additions.count``. Raises LocalError.
        """
        self._registry.charges.settle()
        self._additions.count(even_quiet=even_quiet)

    def why_young(self) -> str:
        """What protects the young copies, for messages."""
        if self.hooks.job_start_s is not None:
            return "were given to this job"
        return f"were used within cache.min_age ({self._account.limits.min_age_s:g} s)"

    def admit_unrequested(self, *versions: FileVersion) -> None:
        """Check that files which a job has written may be cached. Raises NoSpace, LocalError.

        Such files may be evicted until the job asks for them. A cache that ends with its job may
        fill the disk, so there they leave half of that to the job's own output.
        """
        if self.hooks.job_start_s is None:
            return

        size_bytes = sum(version.size_bytes for version in versions)
        left_bytes = self._account.room_bytes() - size_bytes
        if not self.hooks.is_kept and left_bytes < self._account.usage_max_bytes() // 2:
            raise NoSpace("the rest of the disk is left to the job")
        for version in versions:
            self.hooks.streamed[version.version_id] = time.monotonic()

    def _search(
        self, newest_s: float | None = None, measure: Measure = Measure.DISK_BYTES
    ) -> Search:
        """A search among the copies last used by ``newest_s``; by default those not young."""
        now_s = time.time()
        if newest_s is None:
            newest_s = self.newest_s()

        # The cutoff for young copies that may go for a user's share or limit.
        idle_s = max(newest_s, now_s - self._account.limits.users.min_age_s)
        count, guard = self.hooks.count_elsewhere, Guard(self._registry)
        return Search(self._store, self.directories, newest_s, idle_s, measure, count, guard)

    def yielded_bytes(self, demand: Demand) -> int:
        """What other users would give up for ``demand``, beyond ``spare_bytes``: an upper bound.

        Slow. Raises LocalError.
        """
        return self._search().young_excess(self._account.shares(demand, 0, Measure.DISK_BYTES))

    def spare_bytes(self, version_id: VersionId | None = None) -> int:
        """The evictable bytes of the whole disk, or of one file version. Slow. Raises LocalError.

        An upper bound, because open files are not checked for.
        """
        newest_s = self.newest_s()
        if version_id is not None:
            if (partial := self._partials.find(version_id)) is not None:
                return partial.reserved_bytes
            return 0 if self._uses.held(version_id) else self._old_bytes(version_id, newest_s)

        # Held replicas stay although they are old, and unpacked packs go although they are young.
        old_bytes, old_count = self._unprotected()
        old_held_bytes = sum(self._search(newest_s).old_held(old_count).values())
        packs = self._registry.packs.spare.sizes()
        young_pack_bytes = sum(size - self._old_bytes(key, newest_s) for key, size in packs)
        return old_bytes - old_held_bytes + young_pack_bytes

    def _old_bytes(self, version_id: VersionId, newest_s: float) -> int:
        """The size of a replica that is neither pinned nor recently used; otherwise 0."""
        replica = self._index.find(version_id)
        if replica is None:
            return 0

        protected = self._index.wanted([version_id], newest_s)
        return 0 if protected else replica.stored_bytes

    def _unprotected(self) -> tuple[int, int]:
        """The size and number of the old, unpinned copies and the idle partial files. Slow.

        Large files may count twice.
        """
        newest_s = self.newest_s()
        _, _, size_bytes, count = self._index.kept(newest_s)
        for partial in self._partials.oldest_first():
            size_bytes, count = size_bytes + partial.reserved_bytes, count + 1
        for left in (trash_bin.left for trash_bin in self._registry.trash.bins()):
            size_bytes, count = size_bytes + left.size_bytes, count + copies_for(left.inodes)
        for summary in self.directories.summaries():
            if summary.may_go(newest_s):
                size_bytes, count = size_bytes + summary.stored_bytes, count + summary.copies
        return size_bytes, count

    def kept(self) -> Kept:
        """The bytes that are young, pinned or in use, and so must stay. Slow. Raises LocalError."""
        return self._search().kept()

    def pinned_bytes(self) -> int:
        """The size of all that is pinned. Slow. Raises LocalError."""
        directories_bytes = sum(
            copy.stored_bytes for copy in self.directories.summaries() if copy.pinned
        )
        _, replicas_bytes, _, _ = self._index.kept(self.newest_s())
        return replicas_bytes + directories_bytes

    def oldest_replicas(self) -> list[tuple[float, VersionId]]:
        """The last uses and version ids of the first candidates. Raises LocalError."""
        page = next(self._index.eviction_pages(self.newest_s()), [])
        return [(used_s, version_id) for used_s, version_id, _ in page]

    def ask_elsewhere(self, version_ids: Sequence[VersionId]) -> None:
        """Find out which of these replicas other nodes have, for the searches that follow."""
        if self.hooks.count_elsewhere is not None:
            self.hooks.count_elsewhere(version_ids)

    def victims_for(self, demand: Demand) -> list[Candidate]:
        """The copies that would be evicted for ``demand``, apart from ``_last_resort``.

        Evicts nothing. Slow. Raises NoSpace if they are not enough, LocalError.
        """
        account, victims = self._account, []
        self._registry.charges.settle()
        over_bytes = max(0, account.over_user_limit(demand))
        if over_bytes:
            goal = _Goal(Measure.CHARGED_BYTES, demand, limited=demand.user)
            victims += self._choose(self._search(None, goal.measure), over_bytes, goal, ())

        missing_bytes, bytes_measure = account.missing_bytes(demand)
        shortfalls = [(missing_bytes - over_bytes, bytes_measure), account.missing_files(demand)]
        for shortfall, measure in shortfalls:
            in_packs = sum(measure.of(size) for _, size in self._registry.packs.spare.sizes())
            missing = shortfall - in_packs - self._registry.trash.amount(measure, "")
            if missing > 0:
                goal = _Goal(measure, demand)
                victims += self._choose(self._search(None, measure), missing, goal, ())
        return victims

    def make_room(
        self,
        wanted: int,
        measure: Measure = Measure.DISK_BYTES,
        outdated: Sequence[VersionId] = (),
        demand: Demand | None = None,
    ) -> None:
        """Evict copies that amount to ``wanted``.

        The outdated copies that nothing uses go first. Packs that were unpacked follow, whatever
        their age, and the old ones among ``outdated``, the other versions of the demanded file. For
        a user's ``demand``, the copies of users above the share go next.

        Young ``outdated`` replicas go only as a last resort, since a job may be about to open one.
        So do streamed ones that are no longer held. Slow. Raises NoSpace, which says what protects
        the rest, or LocalError if the disk fails.
        """
        goal = _Goal(measure, demand, for_space=True)
        for version_id in outdated:
            self.hooks.evictions.outdated(version_id)
        with self._pass_lock:
            wanted -= self._evict_outdated(wanted, goal)
            packs = self._spare_packs(wanted, measure)
            former = [key for key in outdated if wanted > 0 and not self.is_protected(key)]
            try:
                wanted -= self._evict_at_any_age([*packs, *former], wanted, goal)
                self._make_room(wanted, goal)
            except NoSpace:
                if not self._last_resort([*outdated, *packs], wanted, goal):
                    raise

    def remove_superseded(self) -> None:
        """Remove the superseded replicas and outdated extractions that nothing uses.

        What goes to the trash stays there. Slow. Raises LocalError.
        """
        for page in self._index.outdated.unlinked_pages(superseded=True):
            with self._pass_lock:  # per page, so that a download that needs space can get in
                self._evict_outdated_replicas(page, _Goal())
        unreachable = self._outdated.unreachable_extractions()
        if extractions := self._outdated.without_additions(unreachable):
            with self._pass_lock:
                self._evict_outdated_extractions(extractions, _Goal())

    def _evict_outdated(self, wanted: int, goal: _Goal) -> int:
        """Evict outdated copies that nothing uses, and return the amount freed outside the trash.

        Replicas that are not superseded go only as far as ``wanted`` requires.
        """
        marks, freed = self._index.outdated, 0
        for page in marks.unlinked_pages(superseded=True):
            freed += self._evict_outdated_replicas(page, goal)
            if freed >= wanted:
                return freed

        freed += self._evict_outdated_extractions(self._outdated.unreachable_extractions(), goal)
        for page in marks.unlinked_pages(superseded=False):
            if freed + self._registry.trash.amount(goal.measure, goal.limited) >= wanted:
                break
            freed += self._evict_outdated_replicas(page, goal)
        return freed

    def _evict_outdated_replicas(self, version_ids: Sequence[VersionId], goal: _Goal) -> int:
        """Evict those of a few outdated replicas that nothing uses; returns the amount freed."""
        going = self._outdated.unreachable_replicas(list(self._not_kept(version_ids, goal)))
        self._outdated.mark_unpacked(going)
        return _amount(self._evict(going, math.inf, leaves_links=False, if_outdated=True), goal)

    def _evict_outdated_extractions(self, directory_ids: list[DirectoryId], goal: _Goal) -> int:
        """Evict those that are not in use, and return the amount freed outside the trash."""
        trash, newest_s, freed = self._registry.trash, self._store.newest_evictable_s(), 0
        in_trash = trash.amount(goal.measure, goal.limited)
        for key in set(directory_ids) - self._registry.in_use(directory_ids):
            cached = self._registry.get(key)
            if cached and cached.record.outdated and goal.limited in ("", cached.record.user.name):
                freed += self._evict_directory(key, newest_s, replace(goal, for_space=False))
        return max(0, freed + in_trash - trash.amount(goal.measure, goal.limited))

    def _spare_packs(self, wanted: int, measure: Measure) -> list[VersionId]:
        """The ids of just enough unpacked packs to free ``wanted``, or else of all."""
        packs = []
        total = 0
        for version_id, stored_bytes in self._registry.packs.spare.sizes():
            if total >= wanted:
                break
            packs.append(version_id)
            total += measure.of(stored_bytes)
        return packs

    def lower_charge(
        self, demand: Demand, wanted_bytes: int, outdated: Sequence[VersionId]
    ) -> None:
        """``make_room`` among the idle copies of the user of a demand, who is at the limit.

        Of a replica that others have too, only the user's link goes.
        """
        goal = _Goal(Measure.CHARGED_BYTES, demand, limited=demand.user)
        with self._pass_lock:
            wanted_bytes -= self._evict_outdated(wanted_bytes, goal)
            try:
                self._make_room(wanted_bytes, goal)
            except NoSpace:
                if not self._last_resort(outdated, wanted_bytes, goal):
                    raise

    def _last_resort(self, outdated: Sequence[VersionId], wanted: int, goal: _Goal) -> bool:
        """Make room with outdated and streamed replicas too; False if they free nothing."""
        expendable = [*outdated, *self._idle_streamed(wanted, goal)]
        freed = self._evict_at_any_age(expendable, wanted, goal)
        if freed:
            self._make_room(wanted - freed, goal)
        return bool(freed)

    def _idle_streamed(self, wanted: int, goal: _Goal) -> Iterator[VersionId]:
        """Streamed replicas that are not in use, oldest first, until they free ``wanted``."""
        for batch in batches(list(self.hooks.streamed), FILES_MAX):
            self._forget_streamed(set(batch) - self._index.find_all(batch).keys())
            replicas = self._not_kept(batch, goal)
            with self._store.unused(list(replicas)) as unused:
                idle = [key for key in batch if key in unused]
            for version_id in idle:
                yield version_id
                wanted -= goal.measure.of(replicas[version_id].stored_bytes)
                if wanted <= 0:
                    return

    def _forget_streamed(self, absent: Iterable[VersionId]) -> None:
        """Drop the marks of evicted replicas, unless a request may be fetching them again."""
        before_s = time.monotonic() - STREAM_REQUEST_MAX_S
        for version_id in absent:
            requested_s = self.hooks.streamed.get(version_id, math.inf)
            if requested_s < before_s and not self._uses.held(version_id):
                self.hooks.streamed.pop(version_id, None)

    def is_protected(self, version_id: VersionId) -> bool:
        """Whether a replica is pinned or young. Raises LocalError."""
        newest_s = self.newest_s()
        used = self._uses.used_s(version_id) > newest_s
        return used or bool(self._index.wanted([version_id], newest_s))

    def evict_files(self, count: int) -> None:
        """Evict up to ``count`` replicas. Slow. Raises NoSpace, LocalError."""
        self.make_room(min(count, self._unprotected()[1]), Measure.COPIES)

    def outdated_bytes(self, outdated: Sequence[VersionId]) -> int:
        """What ``outdated`` replicas could free beyond ``spare_bytes``. Raises LocalError."""
        replicas = self._not_kept(outdated).values()
        return sum(row.stored_bytes - self.spare_bytes(row.version_id) for row in replicas)

    def _guard_for(self, user: str) -> Guard:
        """The guard that lets a job of this user give up its own copies."""
        return Guard(self._registry, self.hooks.asker(user))

    def _not_kept(
        self, version_ids: Sequence[VersionId], goal: _Goal | None = None
    ) -> dict[VersionId, Replica]:
        """The replicas among these that are not pinned, held or guarded.

        If the goal is a user's limit, only the replicas that this user is charged for.
        """
        user = goal.limited if goal else ""
        guard = self._guard_for(goal.demand.user if goal and goal.demand else "")
        if user:
            charged = self._index.charged(version_ids)
            version_ids = [key for key in version_ids if user in charged.get(key, ())]
        return {
            version_id: replica
            for batch in batches(version_ids, FILES_MAX)
            for version_id, replica in self._index.find_all(batch).items()
            if not (self._uses.held(version_id) or self._index.pinned_by(version_id))
            if not guard.kept_replicas([version_id])
        }

    def _evict_at_any_age(self, version_ids: Sequence[VersionId], wanted: int, goal: _Goal) -> int:
        """Evict these replicas unless they are pinned or in use, and return the amount freed.

        Raises NoSpace, and evicts none, if they and the ordinary candidates together are not
        enough.
        """
        replicas = self._not_kept(version_ids, goal)
        going: set[VersionId] = set()
        for batch in batches(replicas, FILES_MAX):
            with self._store.unused(batch) as unused:
                going |= unused

        rest = wanted - _amount((replicas[version_id] for version_id in going), goal)
        rest -= self._registry.trash.amount(goal.measure, goal.limited)
        if going and rest > 0:
            # A dry run, which raises NoSpace if the rest cannot be freed.
            self._choose(self._search(None, goal.measure), rest, goal, going)
        taken = self._take_from(goal.limited, list(going), math.inf)
        self._log_replicas(taken, goal)
        return _amount(taken, goal)

    def _log_replicas(self, evicted: Iterable[Replica], goal: _Goal, used_s: float = 0.0) -> None:
        """Count replicas in the eviction log, if they were evicted for space.

        ``used_s``: the last use of the directory that held them.
        """
        if not goal.for_space:
            return
        for replica in evicted:
            self.hooks.evictions.replica_evicted(replica, max(replica.last_used_s, used_s))

    def drop_unused(self, since_s: float, now_s: float, files_max: int) -> tuple[int, int]:
        """Remove the copies and partial files last used by ``since_s``, regardless of free space.

        Examines at most ``files_max``; returns the numbers removed and examined. Those in use are
        marked as used at ``now_s``. Slow. Raises LocalError.
        """
        if self.hooks.job_start_s is not None:
            since_s = min(since_s, self.hooks.job_start_s)
        search = self._search(since_s)
        dropped = examined = 0
        expired = (copy for copy in search.directories() if copy.last_used_s <= since_s)
        old = [DirectoryId(copy.copy_id) for copy in expired]
        # Emptying the trash of a kept cache must not delay the end of its job.
        gone = self.take_directories_away(
            old, since_s, leaves_links=True, leaves_trash=self.hooks.is_kept
        )
        dropped += len(gone)
        for partial in self._partials.oldest_first():
            if partial.last_used_s <= since_s:
                dropped += self._partials.evict(partial.version_id) is not None

        candidates = (VersionId(copy.copy_id) for copy in search.replicas())
        for batch in batches(islice(candidates, files_max), FILES_MAX):
            examined += len(batch)
            dropped += len(self.take_away(batch, since_s, now_s, leaves_links=True))
        return dropped, examined

    def take_away(
        self,
        version_ids: Iterable[VersionId],
        newest_s: float,
        now_s: float,
        *,
        even_pinned: bool = False,
        leaves_links: bool = False,
    ) -> list[Replica]:
        """Remove and return those replicas that are not in use, pinned or used after ``newest_s``.

        Those in use are marked as used at ``now_s``. Slow. Raises LocalError.
        """
        removed: list[Replica] = []
        for batch in batches(version_ids, FILES_MAX):
            with self._pass_lock:  # per slice, so that a download that needs space can get in
                with self._store.unused(batch) as unused:
                    in_use = set(batch) - unused
                self._search().note_use(dict.fromkeys(in_use, now_s))
                going = [version_id for version_id in batch if version_id not in in_use]
                removed += self._evict(
                    going, newest_s, even_pinned=even_pinned, leaves_links=leaves_links
                )
        return removed

    def take_from_user(self, user: str, version_ids: Sequence[VersionId], newest_s: float) -> None:
        """``take_away`` for one user. A replica that others have too only loses that link."""
        with self._pass_lock:
            self._take_from(user, version_ids, newest_s, leaves_links=False)

    def take_directories_away(
        self,
        directory_ids: Collection[DirectoryId],
        newest_s: float,
        *,
        even_pinned: bool = False,
        leaves_links: bool = False,
        leaves_trash: bool = False,
    ) -> list[DirectoryId]:
        """``take_away`` for cached directories; returns the ids of those that went."""
        idle = self.directories.without_used(directory_ids)
        goal = _Goal(leaves_links=leaves_links)
        with self._pass_lock:
            gone = [
                key
                for key in idle
                if self._evict_directory(key, newest_s, goal, even_pinned=even_pinned)
            ]
        if not leaves_trash:
            self._registry.trash.empty()
        return gone

    def take_all_or_none(self, directory_ids: Collection[DirectoryId], user: str) -> bool:
        """Evict these cached directories for a user's request, unless one of them has to stay.

        This is for copies that share their files, so that only the last to go frees them.
        """
        newest_s = self.newest_s()
        copies = {copy.directory_id: copy for copy in self.directories.summaries()}
        guard = self._guard_for(user)
        for key in directory_ids:
            if key not in copies or not copies[key].may_go(newest_s):
                return False
            if guard.keeps_directory(key):
                return False
        if len(self.directories.without_used(directory_ids)) < len(directory_ids):
            return False

        with self._pass_lock:
            for directory_id in directory_ids:
                self._evict_directory(directory_id, newest_s, _Goal(for_space=True))
        self._registry.trash.empty()
        return True

    def _evict_directory(
        self,
        directory_id: DirectoryId,
        newest_s: float,
        goal: _Goal,
        *,
        own_only: bool = False,
        even_pinned: bool = False,
    ) -> int:
        """Evict a cached directory with the large files that nothing else keeps; what it freed.

        ``own_only``: large files that other users have too only lose their link.
        """
        taken: list[Replica] = []

        def take_large(user: str, version_ids: list[VersionId], used_s: float) -> None:
            from_user = user if own_only else ""
            cutoff_s, links = max(newest_s, used_s), goal.leaves_links
            taken.extend(self._take_from(from_user, version_ids, cutoff_s, leaves_links=links))

        cached = self._registry.get(directory_id)
        freed = self.directories.evict(
            directory_id,
            newest_s,
            take_large,
            even_pinned=even_pinned,
            leaves_links=goal.leaves_links,
        )
        if cached is None or freed is None:
            return 0
        if goal.limited:  # what the site list pins has not counted against the limit
            listed = self._registry.listed_replicas()
            taken = [row for row in taken if row.version_id not in listed]
        else:  # a link frees no space
            taken = [row for row in taken if self._index.find(row.version_id) is None]
        record = cached.record
        if goal.for_space and record.used_s and not record.superseded:  # a job could have used it
            self.hooks.evictions.evicted(ghost_keys(record), freed.size_bytes, record.used_s)
            self._log_replicas(taken, goal, record.used_s)
        return goal.measure.of(freed.size_bytes, copies_for(freed.inodes)) + _amount(taken, goal)

    def _make_room(self, wanted: int, goal: _Goal) -> None:
        """Choose and evict victims in rounds until ``wanted`` is freed. Raises NoSpace."""
        spared: set[CopyId] = set()  # not chosen twice, so that the loop ends
        trash = self._registry.trash
        wanted -= trash.amount(goal.measure, goal.limited)
        while wanted > 0:
            began_s = time.monotonic()
            search = self._search(None, goal.measure)
            victims = self._choose(search, wanted, goal, spared)
            spared.update(victim.copy_id for victim in victims)
            wanted -= self._of_remains(goal)

            old = [victim.copy_id for victim in victims if not victim.young]
            freed = self._evict_victims(old, search.newest_s, goal, own_only=bool(goal.limited))

            # Young victims were chosen for a user's share or limit, and need only be idle.
            young = [victim.copy_id for victim in victims if victim.young]
            freed += self._evict_victims(young, search.idle_s, goal, own_only=True)

            wanted += self._of_remains(goal) - freed
            # Only for debugging: a full cache does it for every new file.
            log.debug("evicted %d %s in %.3f s", freed, goal.measure, time.monotonic() - began_s)

        # ``wanted`` is now zero or negative. What was freed beyond it may stay in the trash.
        trash.shrink_to(-wanted, goal.measure, goal.limited)

    def _of_remains(self, goal: _Goal) -> int:
        """The amount that the links in place of evicted copies take."""
        return sum(
            goal.measure.of(size_bytes, copies)
            for user, copies, size_bytes in self._registry.claims.usage()
            if goal.limited in ("", user)
        )

    def _evict_victims(
        self, ids: Sequence[CopyId], newest_s: float, goal: _Goal, *, own_only: bool
    ) -> int:
        """Evict the chosen partial files, directories and replicas, and return the amount freed.

        Copies used after ``newest_s`` stay. ``own_only``: see ``_evict_directory``.
        """
        freed = 0
        for version_id in as_version_ids(ids):
            if (freed_bytes := self._partials.evict(version_id)) is not None:
                freed += goal.measure.of(freed_bytes)

        directory_ids = set(filter(self._registry.get, map(DirectoryId, ids)))
        for directory_id in directory_ids:
            freed += self._evict_directory(directory_id, newest_s, goal, own_only=own_only)

        replica_ids = [VersionId(key) for key in ids if key not in directory_ids]
        taken = self._take_from(goal.limited, replica_ids, newest_s)
        self._log_replicas(taken, goal)
        return freed + _amount(taken, goal)

    def _choose(
        self, search: Search, wanted: int, goal: _Goal, skip: Collection[CopyId]
    ) -> list[Candidate]:
        """Choose victims that are not in use. Raises NoSpace if there are not enough.

        The claimed copies that no links may replace go last, and only for their own job.
        """
        try:
            return self._choose_guarded(search, wanted, goal, skip)
        except NoSpace:
            asker = self.hooks.asker(goal.demand.user) if goal.demand else None
            if asker is None or asker.job not in search.guard.keepers:
                raise

        search.guard = Guard(self._registry, asker)
        return self._choose_guarded(search, wanted, goal, skip)

    def _choose_guarded(
        self, search: Search, wanted: int, goal: _Goal, skip: Collection[CopyId]
    ) -> list[Candidate]:
        if goal.demand is not None:
            skip = {*skip, goal.demand.version.version_id}  # the chunks that it resumes
            if not goal.demand.is_awaited:  # or two such downloads would evict each other
                skip.update(list(self._store.partials.open))

        if goal.limited:
            return search.for_limit(wanted, goal.limited, skip)
        shares = self._account.shares(goal.demand, wanted, goal.measure)
        return search.for_space(wanted, shares, self.why_young(), skip)

    def _take_from(
        self,
        user: str,
        version_ids: Sequence[VersionId],
        newest_s: float,
        *,
        leaves_links: bool = True,
    ) -> list[Replica]:
        """Evict replicas, and return those that ``user`` is no longer charged for.

        One that others are charged for stays, and only loses the link of ``user``. Without a user,
        replicas go regardless of their users.
        """
        taken: list[Replica] = []
        for batch in batches(version_ids, FILES_MAX):
            charged = self._index.charged(batch) if user else {}
            shared = [key for key in batch if set(charged.get(key, ())) - {user}]
            own = [key for key in batch if key not in shared]
            taken += self._evict(own, newest_s, leaves_links=leaves_links)
            unlinked = (self._unlink(user, key, newest_s, leaves_links) for key in shared)
            taken += filter(None, unlinked)
        return taken

    def _unlink(
        self, name: str, version_id: VersionId, newest_s: float, leaves_links: bool
    ) -> Replica | None:
        """Remove a user's link to an idle replica; None if the link stays."""
        with self._store.lock:
            users = [user for user in self._index.links(version_id) if user.name == name]
            replica = self._store.checked(version_id)
            if replica is None or not users or self._index.wanted([version_id], newest_s):
                return None
            used_s = self._uses.used_s(version_id)
            if used_s > newest_s or self._registry.is_held_for(name, version_id):
                return None
            if leaves_links:
                with self._registry.editor.links.restamping(version_id):
                    replace_replica(self._registry, replica, users)
            for user in users:
                self._registry.editor.unlink(replica, user)
            if self._uses.used_s(version_id) > used_s:  # a hit takes no lock
                link_replica(self._registry, replica, users)
                return None
        return replica

    def _evict(
        self,
        version_ids: Sequence[VersionId],
        newest_s: float,
        *,
        even_pinned: bool = False,
        leaves_links: bool,
        if_outdated: bool = False,
    ) -> list[Replica]:
        """Remove and return those of a few replicas that are still not in use.

        ``if_outdated``: and that no request has taken up again.
        """
        leaving: list[VersionId] = []
        removed: list[Replica] = []
        unserved: list[tuple[User, bytes]] = []
        try:
            with self._store.unused(version_ids) as unused:
                # ``leave`` stops the daemon from serving a replica, until ``left`` below.
                leaving += [
                    version_id
                    for version_id in version_ids
                    if version_id in unused and self._uses.leave(version_id, newest_s)
                ]
                protected = self._index.wanted(leaving, newest_s, pins=not even_pinned)
                if if_outdated:
                    with self._store.lock:  # waits for a lookup that is making a link
                        protected |= set(leaving) - self._index.outdated.unlinked_among(leaving)
                here = self._index.listed_among(leaving)  # a copy holds files on other disks too
                going = [key for key in leaving if key in here and key not in protected]

                # A pack that a copy can still assemble is not lost to the peers.
                lost = [key for key in going if self._registry.packs.find(key) is None]
                if lost and self.hooks.notify:
                    wait([self.hooks.notify(lost)], NOTIFY_MAX_S)
                for version_id in going:
                    if leaves_links:
                        unserved += self._leave_links(version_id)
                    replica = self._store.remove_files(version_id)
                    if replica is not None:
                        removed.append(replica)
        finally:
            # Only now are the files closed and their space free, which the index's log may need.
            try:
                self._store.remove_rows(removed)
            finally:
                for version_id in leaving:
                    self._uses.left(version_id)

        for user, path in unserved:
            link_missing(self._registry, user, path)
        return removed

    def _leave_links(self, version_id: VersionId) -> list[tuple[User, bytes]]:
        """Replace the claimed links to a replica; returns those for which there was no room."""
        replica = self._index.find(version_id)
        if replica is None or not self._registry.claims.has_any_at(replica.path):
            return []
        unserved = replace_replica(self._registry, replica, self._index.links(version_id))
        return [(user, replica.path) for user in unserved]


def _amount(replicas: Iterable[Replica], goal: _Goal) -> int:
    return sum(goal.measure.of(replica.stored_bytes) for replica in replicas)
