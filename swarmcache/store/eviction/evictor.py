"""Eviction in one cache directory: decides what goes to make room, and estimates what could.

``eviction_order`` has the table of what goes when, and ``Evictor._free`` takes its turns.
The victims of turns 5 to 7 are chosen and checked for use (``victims.py``) before one is removed
(``remover.py``). From turn 4 on, none is removed unless they free enough.

If they do not, two kinds of protection give way: a job's claims on its own archives and objects
(``Evictor._choose``), and then the age of a file's other versions and of streamed files
(``Evictor._last_resort``).

The small files of a directory go to the trash. What is there counts as freed when victims are
chosen, and just enough of it is removed afterwards.

A victim that is opened between its choice and removal is spared, and another is chosen. If there is
no other, the earlier victims were evicted in vain. That takes an open of an old file within a
window of milliseconds.

A new copy is open during its background fsync, so it may not be evictable at once, even with a
``min_age`` of 0.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.refusals import Refusal, RefusedRequest
from swarmcache.errors import NoSpace
from swarmcache.store.directories.additions import Additions, Recount
from swarmcache.store.directories.registry import Registry
from swarmcache.store.eviction.kept_directories import LastLook
from swarmcache.store.eviction.pinned_room import listed_bytes
from swarmcache.store.eviction.remover import Goal, Remover
from swarmcache.store.eviction.victims import IdlePartials, OutdatedCopies, Search, Shortage
from swarmcache.store.logic.eviction import Candidate, Turn
from swarmcache.store.records.record import CachedDirectory, copies_for
from swarmcache.store.replicas.claims import has_original
from swarmcache.store.room.space import Demand, Measure
from swarmcache.store.stays import Stays
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, DirectoryId, VersionId, as_version_ids
from swarmcache.values.usage import Use

log = logging.getLogger(__name__)

STREAM_REQUEST_MAX_S = 60.0  # from a streaming request to its hold, with a wide margin
RETRY_MAX_S = 1.0  # from the refusal of an iterator's file to its last request for that file


class _Need(Struct):
    """One pass of eviction. ``wanted``: what it has yet to free, in the measure of its goal.

    ``versions``: the other versions of the demanded file. ``packs``: those that turn 4 has chosen.
    """

    wanted: int
    goal: Goal
    versions: Sequence[VersionId]
    packs: list[VersionId] = field(default_factory=list)


class Evictor:
    """Evicts the replicas of one cache directory. Thread-safe; passes are serialised."""

    def __init__(self, registry: Registry, remover: Remover) -> None:
        self._registry, self._remover = registry, remover
        self._store = store = registry.replicas
        self._index, self._uses, self._account = store.index, store.uses, store.partials.account
        self._partials = IdlePartials(store)
        self._outdated = OutdatedCopies(registry)
        self._additions = Additions(registry)
        self.last_look = LastLook()

    def recount(self, which: Recount = Recount.ALL) -> None:
        """Update the claims and the charges of the directories, before they decide on an eviction.

        Raises LocalError.
        """
        self._registry.claims.review()
        self._registry.charges.settle()
        self._additions.count(which)

    def count_additions(self) -> None:
        """Update what jobs have added, as far as the tokens of the walks last. Raises DiskFailed.

        The order is that of all walks, so frequent calls by one user starve no other copy.
        """
        self._additions.count(Recount.ALL)

    @contextmanager
    def recounting_for(self, demand: Demand) -> Iterator[None]:
        """``recount`` for the block, which evicts for a demand or raises NoSpace.

        An iterator may be refused each of a million files, several times. Only a directory with
        additions can have shrunk, so the others are then walked only after a success.
        """
        hooks = self._store.hooks
        is_retry = time.monotonic() < hooks.refused_s.get(demand.user, -math.inf) + RETRY_MAX_S
        if is_retry or demand.version.version_id in hooks.streamed:
            self.recount(Recount.WITH_ADDITIONS)
            yield
            self._additions.count(Recount.ALL)
        else:
            self.recount()
            yield

    def refusal(
        self,
        demand: Demand,
        search: Search,
        *,
        at_user_limit: bool = False,
        taken_as: Use = Use.HELD,
    ) -> Refusal:
        """Why ``search`` cannot make room for a demand. Slow. Raises LocalError.

        ``taken_as``: the reason under which the demand's ``taken_bytes`` stay.
        """
        # An extraction reserves room before it gets its archive, so waiting would not free that.
        if content_bytes := self._account.reserved_to_unpack(demand.user, demand.version.path):
            demand, taken_as = replace(demand, taken_bytes=content_bytes), Use.UNFINISHED

        if at_user_limit:
            refusal = self._account.refusal_at_user_limit(demand)
        elif search.measure is Measure.COPIES:
            refusal = self._account.refusal_of_inodes(demand)
        else:
            refusal = self._account.refusal_of_bytes(demand)
        if refusal.is_too_large:
            return refusal

        kept = search.kept(demand.user, self.last_look, only_own=at_user_limit)
        kept.sizes[taken_as] -= demand.taken_bytes  # a copy is not in its own way
        return replace(refusal, kept=kept)

    def refusal_of_mounts(self, demand: Demand) -> Refusal:
        """Why the rest of a job's mounted inputs does not fit. Slow. Raises LocalError."""
        at_user_limit = self._account.over_user_limit(demand) > 0
        search = Search(self._registry, measure=self._account.missing_bytes(demand)[1])
        # The job has just got the cached part, and neither claims nor holds what it mounts.
        return self.refusal(demand, search, at_user_limit=at_user_limit, taken_as=Use.YOUNG)

    def admit_unrequested(self, version: FileVersion) -> None:
        """Check that a file which a job has written may be cached. Raises NoSpace, LocalError.

        Such files may be evicted until the job asks for them. A cache that ends with its job may
        fill the disk, so there they leave half of that to the job's own output.
        """
        hooks = self._store.hooks
        if hooks.job_start_s is None:
            return

        left_bytes = self._account.room_bytes() - version.size_bytes
        if not hooks.is_kept and left_bytes < self._account.usage_max_bytes() // 2:
            raise NoSpace("the rest of the disk is left to the job")
        hooks.streamed[version.version_id] = time.monotonic()

    def oldest_replicas(self) -> list[tuple[float, VersionId]]:
        """The last uses and version ids of the first candidates. Raises LocalError."""
        page = next(self._index.eviction_pages(self._store.newest_evictable_s()), [])
        return [(used_s, version_id) for used_s, version_id, _ in page]

    def ask_elsewhere(self, version_ids: Sequence[VersionId]) -> None:
        """Find out which of these replicas other nodes have, for the searches that follow."""
        if self._store.hooks.count_elsewhere is not None:
            self._store.hooks.count_elsewhere(version_ids)

    def victims_for(self, demand: Demand) -> list[Candidate]:
        """The copies that would be evicted for ``demand``, apart from ``_last_resort``.

        Evicts nothing. Slow. Raises NoSpace if they are not enough, LocalError.
        """
        account, victims = self._account, []
        self._registry.charges.settle()
        over_bytes = max(0, account.over_user_limit(demand))
        if over_bytes:
            goal = Goal(Measure.CHARGED_BYTES, demand, limited=demand.user)
            victims += self._choose(over_bytes, goal, ())[1]

        missing_bytes, bytes_measure = account.missing_bytes(demand)
        shortfalls = [(missing_bytes - over_bytes, bytes_measure), account.missing_files(demand)]
        for shortfall, measure in shortfalls:
            in_packs = sum(measure.of(size) for _, size in self._registry.packs.spare.sizes())
            missing = shortfall - in_packs - self._registry.trash.amount(measure, "")
            if missing > 0:
                goal = Goal(measure, demand)
                victims += self._choose(missing, goal, ())[1]
        return victims

    def make_room(
        self,
        wanted: int,
        measure: Measure = Measure.DISK_BYTES,
        outdated: Sequence[VersionId] = (),
        demand: Demand | None = None,
    ) -> None:
        """Evict copies that amount to ``wanted``, in the ``eviction_order``.

        ``outdated``: the other versions of the demanded file. Shares count only for a user's
        ``demand``. Slow. Raises NoSpace, which says what protects the rest, or LocalError if the
        disk fails.
        """
        for version_id in outdated:
            self._store.hooks.evictions.outdated(version_id)
        self._free(_Need(wanted, Goal(measure, demand, for_space=True), outdated))

    def lower_charge(
        self, demand: Demand, wanted_bytes: int, outdated: Sequence[VersionId]
    ) -> None:
        """``make_room`` among the idle copies of the user of a demand, who is at the limit.

        Of a replica that others have too, only the user's link goes.
        """
        goal = Goal(Measure.CHARGED_BYTES, demand, limited=demand.user)
        self._free(_Need(wanted_bytes, goal, outdated))

    def _free(self, need: _Need) -> None:
        """Take the turns of ``eviction_order``. Each evicts only while something is wanted."""
        takers = {
            Turn.SUPERSEDED: self._take_superseded,
            Turn.OUTDATED_EXTRACTION: self._take_outdated_extractions,
            Turn.OUTDATED: self._take_outdated,
            Turn.SPARE: self._take_spare,
            Turn.OLD_ABOVE_SHARE: self._take_ranked,  # together with the turns after it
        }
        with self._remover.pass_lock, self._explaining(need.goal):
            for turn in sorted(takers):
                try:
                    takers[turn](need)
                except NoSpace:
                    # The first turns make no choice that could fall short: the index is full.
                    if turn < Turn.SPARE or not self._last_resort(need):
                        raise
                    return

    def _take_superseded(self, need: _Need) -> None:
        for page in self._index.outdated.unlinked_pages(superseded=True):
            need.wanted -= self._evict_outdated_replicas(page, need.goal)
            if need.wanted <= 0:
                return

    def _take_outdated_extractions(self, need: _Need) -> None:
        if need.wanted > 0:
            unreachable = self._outdated.unreachable_extractions()
            need.wanted -= self._evict_outdated_extractions(unreachable, need.goal)

    def _take_outdated(self, need: _Need) -> None:
        if need.wanted <= 0:
            return
        goal, trash = need.goal, self._registry.trash
        for page in self._index.outdated.unlinked_pages(superseded=False):
            if need.wanted <= trash.amount(goal.measure, goal.limited):
                return
            need.wanted -= self._evict_outdated_replicas(page, goal)

    def _take_spare(self, need: _Need) -> None:
        """Packs go at any age. A young or claimed version stays, since a job may open it."""
        if need.goal.limited:
            return
        need.packs = self._spare_packs(need.wanted, need.goal.measure)
        former = [key for key in need.versions if need.wanted > 0 and not self.is_protected(key)]
        need.wanted -= self._evict_at_any_age([*need.packs, *former], need.wanted, need.goal)

    def _take_ranked(self, need: _Need) -> None:
        """Choose and evict victims in rounds until nothing is wanted. Raises NoSpace."""
        spared: set[CopyId] = set()  # not chosen twice, so that the loop ends
        goal, trash = need.goal, self._registry.trash
        wanted = need.wanted - trash.amount(goal.measure, goal.limited)
        while wanted > 0:
            began_s = time.monotonic()
            search, victims = self._choose(wanted, goal, spared)
            spared.update(victim.copy_id for victim in victims)
            goal = replace(goal, waiver=search.waiver)

            old = [victim.copy_id for victim in victims if not victim.young]
            freed = self._evict_victims(old, search.newest_s, goal, own_only=bool(goal.limited))

            # Young victims were chosen for a user's share or limit, and need only be idle.
            young = [victim.copy_id for victim in victims if victim.young]
            freed += self._evict_victims(young, search.idle_s, goal, own_only=True)

            wanted -= freed
            # Only for debugging: a full cache does it for every new file.
            log.debug("evicted %d %s in %.3f s", freed, goal.measure, time.monotonic() - began_s)

        # ``wanted`` is now zero or negative. What was freed beyond it may stay in the trash.
        trash.shrink_to(-wanted, goal.measure, goal.limited)

    @contextmanager
    def _explaining(self, goal: Goal) -> Iterator[None]:
        """Turn a shortage that ends the block into a refusal that says what keeps the copies."""
        try:
            yield
        except Shortage as shortage:
            if goal.demand is None:  # no request waits for the reason
                raise
            refusal = self.refusal(goal.demand, shortage.search, at_user_limit=bool(goal.limited))
            raise RefusedRequest(refusal) from None

    def remove_superseded(self) -> None:
        """Remove the superseded replicas and outdated extractions that nothing uses.

        What goes to the trash stays there. Slow. Raises LocalError.
        """
        for page in self._index.outdated.unlinked_pages(superseded=True):
            with (
                self._remover.pass_lock
            ):  # per page, so that a download that needs space can get in
                self._evict_outdated_replicas(page, Goal())
        unreachable = self._outdated.unreachable_extractions()
        if extractions := self._outdated.without_additions(unreachable):
            with self._remover.pass_lock:
                self._evict_outdated_extractions(extractions, Goal())

    def _evict_outdated_replicas(self, version_ids: Sequence[VersionId], goal: Goal) -> int:
        """Evict those of a few outdated replicas that nothing uses; returns the amount freed."""
        going = self._outdated.unreachable_replicas(list(self._remover.not_kept(version_ids, goal)))
        self._outdated.mark_unpacked(going)
        return goal.amount(self._remover.evict(going, math.inf, if_outdated=True))

    def _evict_outdated_extractions(self, directory_ids: list[DirectoryId], goal: Goal) -> int:
        """Evict those that are not in use, and return the amount freed outside the trash."""
        trash, newest_s, freed = self._registry.trash, self._store.newest_evictable_s(), 0
        in_trash = trash.amount(goal.measure, goal.limited)
        for key in set(directory_ids) - self._registry.in_use(directory_ids):
            cached = self._registry.get(key)
            if cached and cached.record.outdated and goal.limited in ("", cached.record.user.name):
                freed += self._remover.evict_directory(
                    key, newest_s, replace(goal, for_space=False)
                )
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

    def _last_resort(self, need: _Need) -> bool:
        """Also evict the other versions and streamed replicas, at any age; False if none goes."""
        expendable = [*need.versions, *need.packs, *self._idle_streamed(need.wanted, need.goal)]
        freed = self._evict_at_any_age(expendable, need.wanted, _for_new_version(need.goal))
        if freed:
            need.wanted -= freed
            self._take_ranked(need)
        return bool(freed)

    def _idle_streamed(self, wanted: int, goal: Goal) -> Iterator[VersionId]:
        """Streamed replicas that are not in use, oldest first, until they free ``wanted``."""
        for batch in batches(list(self._store.hooks.streamed), FILES_MAX):
            self._forget_streamed(set(batch) - self._index.find_all(batch).keys())
            replicas = self._remover.not_kept(batch, goal)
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
            requested_s = self._store.hooks.streamed.get(version_id, math.inf)
            if requested_s < before_s and not self._uses.held(version_id):
                self._store.hooks.streamed.pop(version_id, None)

    def is_protected(self, version_id: VersionId) -> bool:
        """Whether a replica is pinned, young or marked as claimed. Raises LocalError."""
        newest_s = self._store.newest_evictable_s()
        used = self._uses.used_s(version_id) > newest_s
        return used or bool(self._index.wanted([version_id], newest_s))

    def _evict_at_any_age(self, version_ids: Sequence[VersionId], wanted: int, goal: Goal) -> int:
        """Evict these replicas unless they are pinned or in use, and return the amount freed.

        Raises NoSpace, and evicts none, if they and the ordinary candidates together are not
        enough.
        """
        replicas = self._remover.not_kept(version_ids, goal)
        going: set[VersionId] = set()
        for batch in batches(replicas, FILES_MAX):
            with self._store.unused(batch) as unused:
                going |= unused

        rest = wanted - goal.amount(replicas[version_id] for version_id in going)
        rest -= self._registry.trash.amount(goal.measure, goal.limited)
        if going and rest > 0:
            # A dry run, which raises NoSpace if the rest cannot be freed.
            self._choose(rest, goal, going)
        taken = self._remover.take_from(goal.limited, list(going), math.inf, goal)
        self._remover.log_replicas(taken, goal)
        return goal.amount(taken)

    def _evict_victims(
        self, ids: Sequence[CopyId], newest_s: float, goal: Goal, *, own_only: bool
    ) -> int:
        """Evict the chosen partial files, directories and replicas, and return the amount freed.

        Copies used after ``newest_s`` stay. ``own_only``: see ``Remover.evict_directory``.
        """
        freed = 0
        for version_id in as_version_ids(ids):
            if (freed_bytes := self._partials.evict(version_id)) is not None:
                freed += goal.measure.of(freed_bytes)

        directory_ids = set(filter(self._registry.get, map(DirectoryId, ids)))
        for directory_id in directory_ids:
            freed += self._remover.evict_directory(directory_id, newest_s, goal, own_only=own_only)

        replica_ids = [VersionId(key) for key in ids if key not in directory_ids]
        taken = self._remover.take_from(goal.limited, replica_ids, newest_s, goal)
        self._remover.log_replicas(taken, goal)
        return freed + goal.amount(taken)

    def _choose(
        self, wanted: int, goal: Goal, skip: Collection[CopyId]
    ) -> tuple[Search, list[Candidate]]:
        """Choose victims that nothing keeps. Raises NoSpace if there are not enough.

        A job that would fail without the room may give up its own archives and objects.
        """
        search = Search(self._registry, measure=goal.measure)
        try:
            return search, self._search(search, wanted, goal, skip)
        except NoSpace:
            asker = self._store.hooks.asker(goal.demand.user) if goal.demand else None
            if not (asker and asker.has_no_fallback and self._registry.claims.keys_of(asker.job)):
                raise

        def waiver(user: User, job: Job, key: bytes) -> bool:
            return job == asker.job and not has_original(key)

        search = Search(self._registry, measure=goal.measure, waiver=waiver)
        return search, self._search(search, wanted, goal, skip)

    def _search(
        self, search: Search, wanted: int, goal: Goal, skip: Collection[CopyId]
    ) -> list[Candidate]:
        if goal.demand is not None:
            skip = {*skip, goal.demand.version.version_id}  # the chunks that it resumes
            if not goal.demand.is_awaited:  # or two such downloads would evict each other
                skip.update(list(self._store.partials.open))

        if goal.limited:
            return search.for_limit(wanted, goal.limited, skip)
        shares = self._account.shares(goal.demand, wanted, goal.measure)
        return search.for_space(wanted, shares, skip)


def _for_new_version(goal: Goal) -> Goal:
    """The goal with which a file may take the place of a version that its user's jobs have."""
    demand = goal.demand

    def waiver(user: User, job: Job, key: bytes) -> bool:
        return demand is not None and (user.name, key) == (demand.user, demand.version.path)

    return replace(goal, waiver=waiver)


class Estimates:
    """Adds up the evictable and the pinned bytes. Evicts nothing. Thread-safe."""

    def __init__(self, registry: Registry, remover: Remover) -> None:
        self._registry, self._remover = registry, remover
        self._store = store = registry.replicas
        self._index, self._uses, self._account = store.index, store.uses, store.partials.account
        self._partials = IdlePartials(store)

    def attainable_bytes(self, user: str = "", unclaimed: DirectoryId | None = None) -> int:
        """The space available after evicting all that may be evicted. Slow. Raises LocalError.

        For a ``user``, with what others must give up, and at most that user's limit.
        ``unclaimed``: a directory whose claims are to give way.
        """
        room_bytes = self._account.balance_bytes() + self.spare_bytes()
        if unclaimed and (cached := self._registry.get(unclaimed)):
            room_bytes += self._only_claimed_bytes(cached)
        if user:
            room_bytes += self.yielded_bytes(Demand(FileVersion(b"/", 0, 0), 0, user=user))
            if (max_bytes := self._account.user_max_bytes(user)) is not None:
                room_bytes = min(room_bytes, max_bytes)
        return max(0, room_bytes)

    def _only_claimed_bytes(self, cached: CachedDirectory) -> int:
        """The part of a claimed directory that nothing but its own claims keeps."""
        (summary,) = self._remover.directories.summaries([cached])
        if not summary.claimed:
            return 0

        record, holds = cached.record, self._registry.holds
        unshared = [key for key in list(cached.kept) if set(holds.holders_of([key])) == {cached}]
        newest_s = max(self._store.newest_evictable_s(), record.used_s)
        stays = Stays(self._registry, newest_s, lambda _user, _job, key: key == record.claim_key)
        why, in_trees = stays.why(unshared), self._store.kept_by_trees(unshared)
        free = [key for key in unshared if not why[key].reasons]
        replicas = self._index.find_all([key for key in free if key not in in_trees])
        return summary.own_bytes + sum(replica.stored_bytes for replica in replicas.values())

    def pinnable_bytes(self) -> int:
        """How many more bytes users may pin; negative if they have pinned too much.

        Their limit is half of the space that the site list does not take. Slow. Raises LocalError.
        """
        list_bytes = listed_bytes(self._registry)
        others_bytes = max(0, self.pinned_bytes() - list_bytes)
        return (self._account.usage_max_bytes() - list_bytes) // 2 - others_bytes

    def needed_bytes(self, version: FileVersion) -> int | None:
        """The part of ``attainable_bytes`` that keeping this replica or download uses up.

        None if there is neither. Raises LocalError.
        """
        version_id = version.version_id
        return self.spare_bytes(version_id) if self._store.knows(version_id) else None

    def wanted_bytes(self, version: FileVersion, chunk_size_bytes: int) -> int:
        """The part of ``attainable_bytes`` that a new file needs, less what evicting its outdated
        versions frees. Raises LocalError."""
        layout = ChunkLayout(version.size_bytes, chunk_size_bytes)
        freed_bytes = self.outdated_bytes(self._store.other_versions(version))
        return max(0, self._store.partials.wanted_bytes(version, layout) - freed_bytes)

    def spare_bytes(self, version_id: VersionId | None = None) -> int:
        """The evictable bytes of the whole disk, or of one file version. Slow. Raises LocalError.

        An upper bound, because open files are not checked for.
        """
        newest_s = self._store.newest_evictable_s()
        if version_id is not None:
            if (partial := self._partials.find(version_id)) is not None:
                return partial.reserved_bytes
            return 0 if self._uses.held(version_id) else self._old_bytes(version_id, newest_s)

        # Held replicas stay although they are old, and unpacked packs go although they are young.
        old_bytes, old_count = self.unprotected()
        old_held_bytes = sum(Search(self._registry, newest_s).old_held(old_count).values())
        packs = self._registry.packs.spare.sizes()
        young_pack_bytes = sum(size - self._old_bytes(key, newest_s) for key, size in packs)
        return old_bytes - old_held_bytes + young_pack_bytes

    def yielded_bytes(self, demand: Demand) -> int:
        """What other users would give up for ``demand``, beyond ``spare_bytes``: an upper bound.

        Slow. Raises LocalError.
        """
        return Search(self._registry).young_excess(
            self._account.shares(demand, 0, Measure.DISK_BYTES)
        )

    def outdated_bytes(self, outdated: Sequence[VersionId]) -> int:
        """What ``outdated`` replicas could free at most beyond ``spare_bytes``."""
        replicas = self._remover.not_kept(outdated, Goal(waiver=lambda *_: True)).values()
        return sum(row.stored_bytes - self.spare_bytes(row.version_id) for row in replicas)

    def _old_bytes(self, version_id: VersionId, newest_s: float) -> int:
        """The size of a replica that is neither pinned nor recently used; otherwise 0."""
        replica = self._index.find(version_id)
        if replica is None:
            return 0

        protected = self._index.wanted([version_id], newest_s)
        return 0 if protected else replica.stored_bytes

    def unprotected(self) -> tuple[int, int]:
        """The size and number of the old copies without pin or claim, and the idle partial files.

        Large files may count twice.
        """
        self._registry.claims.review()
        newest_s = self._store.newest_evictable_s()
        _, _, size_bytes, count = self._index.kept(newest_s)
        for partial in self._partials.oldest_first():
            size_bytes, count = size_bytes + partial.reserved_bytes, count + 1
        for left in (trashed.left for trashed in self._registry.trash.copies()):
            size_bytes, count = size_bytes + left.size_bytes, count + copies_for(left.inodes)
        for summary in self._remover.directories.idle(newest_s):
            size_bytes, count = size_bytes + summary.stored_bytes, count + summary.copies
        return size_bytes, count

    def pinned_bytes(self) -> int:
        """The size of all that is pinned. Slow. Raises LocalError."""
        directories_bytes = sum(
            copy.stored_bytes for copy in self._remover.directories.summaries() if copy.pinned
        )
        _, replicas_bytes, _, _ = self._index.kept(self._store.newest_evictable_s())
        return replicas_bytes + directories_bytes
