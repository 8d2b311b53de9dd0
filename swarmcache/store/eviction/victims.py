"""Finds what may be evicted from one cache directory, and has ``logic`` choose among that.

These are turns 5 to 7 of ``eviction_order``: replicas, cached directories and idle partial files.
A cache may have millions, so that function gets only the least recently used: of all copies, and of
each user who is above the share. They are read until they are enough and number ``CHOICE_MIN``, or
``CHOICE_PER_USER_MIN``. A victim that turns out to stay is left out, and the choice is repeated.

Invariant: no victim was pinned, held, claimed or open when it was chosen.
"""

from __future__ import annotations

import heapq
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, product, tee

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.engine.logic.refusals import Kept
from swarmcache.errors import NoSpace
from swarmcache.store.directories.extraction_checks import has_additions, outdate_extractions
from swarmcache.store.directories.protection import ProcessScans
from swarmcache.store.directories.registry import Registry
from swarmcache.store.eviction.directories import DirectoryEviction, Summary
from swarmcache.store.eviction.kept_directories import (
    KeptDirectories,
    LastLook,
    Question,
    moved_bytes,
)
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.logic.eviction import Candidate, Shares, choose_victims
from swarmcache.store.logic.reasons import why_it_stays
from swarmcache.store.records.record import Record
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.store.room.space import Measure
from swarmcache.store.stays import Stays, Waiver, no_waiver
from swarmcache.store.views.view import tops_of_views
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.system.files.process_scan import scan_mounts
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, DirectoryId, VersionId, as_version_ids
from swarmcache.values.locations import BUCKETS_ROOT
from swarmcache.values.usage import Use, by_reason

log = logging.getLogger(__name__)

# The policy gets at least this many candidates, if they exist; fewer of each single user.
CHOICE_MIN = 256
CHOICE_PER_USER_MIN = 32

Page = list[tuple[float, VersionId, int]]  # time of last use, version id, bytes on the disk
_UNLINKED_ROOT = b"//deleted"  # ends the root of a mount whose file has lost that name


def note_use(index: CacheIndex, used_s: Mapping[VersionId, float]) -> None:
    """Record the last uses of replicas, if the index has room."""
    if not used_s:
        return
    try:
        index.touch(used_s)
    except NoSpace as error:  # the index cannot grow until something is evicted
        log.info("%s", error)


class _Queue(Struct):
    """Reads candidates lazily, oldest first, from ``rest`` into ``offered`` for the policy."""

    rest: Iterator[Candidate]
    wanted: int
    count_min: int
    offered: dict[CopyId, Candidate] = field(default_factory=dict)

    def fill(self, skip: Collection[CopyId]) -> None:
        """Add candidates until they would free ``wanted`` and number at least ``count_min``."""
        missing = self.wanted - sum(candidate.freed_bytes for candidate in self.offered.values())
        for candidate in self.rest:
            if candidate.copy_id not in skip and candidate.copy_id not in self.offered:
                self.offered[candidate.copy_id] = candidate
                missing -= candidate.freed_bytes
                if missing <= 0 and len(self.offered) >= self.count_min:
                    break


class Shortage(NoSpace):
    """A search has found too few victims. To say why takes a look at all copies, so that waits."""

    def __init__(self, search: Search) -> None:
        super().__init__("eviction cannot free enough")
        self.search = search


class Search:
    """One search for victims. Methods are slow and raise LocalError.

    Copies used after ``newest_s`` are young, and those used after ``idle_s`` are never candidates.
    All amounts are in ``measure``, also those of ``logic``, whose choice is the same in any unit.
    """

    def __init__(
        self,
        disk: Registry,
        newest_s: float | None = None,
        measure: Measure = Measure.DISK_BYTES,
        waiver: Waiver = no_waiver,
    ) -> None:
        """Search among the copies last used by ``newest_s``; by default those not young.

        ``waiver`` must apply only to copies without an original.
        """
        disk.claims.review()
        now_s = time.time()
        self._store = store = disk.replicas
        self._index = store.index
        self._directories = DirectoryEviction(disk)
        self._disk = disk
        self.waiver = waiver
        self.newest_s = store.newest_evictable_s() if newest_s is None else newest_s
        # The cutoff for young copies that may go for a user's share or limit.
        self.idle_s = max(self.newest_s, now_s - store.partials.account.limits.users.min_age_s)
        self.measure = measure
        self._count_elsewhere = store.hooks.count_elsewhere
        self._in_use: set[CopyId] = set()  # the copies that this search has found in use

    def for_space(
        self,
        wanted: int,
        shares: Shares,
        skip: Collection[CopyId] = (),
    ) -> list[Candidate]:
        """Victims that free ``wanted``. Raises Shortage."""
        others, ahead = tee(_by_use(self.directories(), self._partials()))
        missing = self._beyond_old(wanted, ahead)
        victims: list[Candidate] = []
        # If all of them together are not enough, skip the scan.
        if self._marked_top() is not None or self._may_yield(missing, shares):
            oldest_first = _by_use(self.replicas(with_users=bool(shares.above)), others)
            queues = [_Queue(oldest_first, wanted, CHOICE_MIN)]
            for above in shares.above:
                most = min(wanted, shares.excess_bytes(above))
                copies = self._of_user(above, lambda users: shares.above.keys() >= set(users))
                queues.append(_Queue(copies, most, CHOICE_PER_USER_MIN))
            victims = self._choose(queues, wanted, shares, skip)
        if not victims:
            raise Shortage(self)
        return victims

    def _beyond_old(self, wanted: int, others: Iterator[Candidate]) -> int:
        """What the old replicas and the ``others`` cannot free. Reads only as many as it takes."""
        page = next(self._index.eviction_pages(self.newest_s), [])
        in_page = self.measure.of(sum(size_bytes for _, _, size_bytes in page), len(page))
        missing = wanted - in_page
        while missing > 0 and (other := next(others, None)):
            missing -= other.freed_bytes
        if missing > 0 and page:
            missing -= self.measure.of(*self._index.kept(self.newest_s)[2:]) - in_page
        return missing

    def for_limit(self, wanted: int, user: str, skip: Collection[CopyId] = ()) -> list[Candidate]:
        """Copies that lower a user's charge by ``wanted``. Raises Shortage."""
        exempt = self._store.partials.account.exempt_replicas(user)

        def without_exempt(copy: Candidate) -> Candidate:
            held = self._directories.replicas_of(DirectoryId(copy.copy_id))
            sizes_bytes = [exempt[key] for key in held if key in exempt]
            exempt_amount = self.measure.of(sum(sizes_bytes), len(sizes_bytes))
            return replace(copy, freed_bytes=max(0, copy.freed_bytes - exempt_amount))

        copies = map(without_exempt, self._of_user(user, lambda _: True))
        queue = _Queue(copies, wanted, CHOICE_PER_USER_MIN)
        victims = self._choose([queue], wanted, None, skip)
        if not victims:
            raise Shortage(self)
        return victims

    def kept(self, user: str, last_look: LastLook, *, only_own: bool = False) -> Kept:
        """The node's usage as far as a refusal needs it, at a cost that no claim adds to.

        Each byte counts once, under the highest reason among the copies that have it.
        ``only_own``: count only what the user is charged for, with the ages of the user's limit.
        """
        owner, newest_s = (user, self.idle_s) if only_own else ("", self.newest_s)
        sizes, old_count = self._in_index(owner, newest_s)
        asker = self._store.hooks.asker(user) if user else None
        own_keys = self._disk.claims.keys_of(asker.job) if asker else set()
        own_claimed_bytes = self._disk.claims.marks.marked_bytes(user, own_keys)

        directories = last_look.at(self._disk, Question(newest_s, self.waiver, self._in_use, owner))
        sizes.update(directories.sizes)
        own_claimed_bytes += directories.claimed_bytes[asker.job] if asker else 0

        # The other old replicas stay if they were found open, or for a hold.
        held = self.old_held(old_count, but=directories.replicas, newest_s=newest_s)
        others = self._in_use.union(held if not owner else self._charged_to(owner, held))
        holders = self._store.hooks.holders
        stays = {
            key: why_it_stays(holders=set(holders.get(key, ())), is_in_use=True)
            for key in others
            if key not in directories.replicas
        }
        sizes.update(moved_bytes(self._index, stays, newest_s))
        own_pinned_bytes = self._pinned_only_by(user, directories) if sizes[Use.PINNED] else 0
        return Kept(sizes + self._beside_copies(owner), own_claimed_bytes, own_pinned_bytes)

    def _pinned_only_by(self, user: str, directories: KeptDirectories) -> int:
        """The bytes that this user's ``unpin`` would leave without a pin."""
        uids = (each.uid for each in self._store.tree.users() if each.name == user)
        return sum(self._index.pinned_only_by(uid) + directories.pinned_bytes[uid] for uid in uids)

    def _in_index(self, owner: str, newest_s: float) -> tuple[Counter[Use], int]:
        """The bytes that the index keeps of one user or of all, and the number of old replicas."""
        young_bytes, pinned_bytes, old_bytes, old_count = self._index.kept(newest_s, owner)
        all_bytes = self._index.totals()[1]
        if owner:
            all_bytes = sum(size for name, _, size in self._index.usage() if name == owner)
        claimed_bytes = all_bytes - young_bytes - pinned_bytes - old_bytes

        if owner:
            pinned_bytes -= sum(self._store.partials.account.exempt_replicas(owner).values())
        sizes = {Use.YOUNG: young_bytes, Use.PINNED: pinned_bytes, Use.CLAIMED: claimed_bytes}
        return Counter(sizes), old_count

    def _charged_to(self, user: str, version_ids: Iterable[VersionId]) -> Iterator[VersionId]:
        for batch in batches(version_ids, FILES_MAX):
            yield from (key for key, users in self._index.charged(batch).items() if user in users)

    def _beside_copies(self, owner: str) -> Counter[Use]:
        """The downloads, the trees of jobs and, if the disk itself is too full, the loose files."""
        trees = self._store.views.usage() if self._store.views else []
        sizes = Counter({Use.JOB_TREES: sum(row[2] for row in trees if owner in ("", row[0]))})
        account = self._store.partials.account
        sizes[Use.UNFINISHED] = account.reserved_for(owner) if owner else account.reserved_bytes()
        if self.measure is Measure.DISK_BYTES:
            loose = by_reason(self._disk.loose)
            sizes.update({use: loose[use] for use in (Use.ADDED, Use.OUTPUTS)})
        return sizes

    def old_held(
        self, old_count: int, but: Container[CopyId] = (), newest_s: float | None = None
    ) -> dict[VersionId, int]:
        """The replicas that only a hold protects, with their bytes on the disk, ``but`` these.

        This goes through the holds or through the about ``old_count`` old replicas, whichever are
        fewer. A call holds each file of its list, and each of them may be refused.
        """
        uses = self._store.uses
        newest_s = self.newest_s if newest_s is None else newest_s
        if old_count < uses.held_count():
            rows = chain.from_iterable(self._index.eviction_pages(newest_s))
            return {key: size for _, key, size in rows if key not in but and uses.held(key)}

        found: dict[VersionId, int] = {}
        held = (key for key in uses.all_held() if key not in but)
        for batch in batches(as_version_ids(held), FILES_MAX):
            protected = self._index.wanted(batch, newest_s)
            for version_id, replica in self._index.find_all(batch).items():
                if version_id not in protected:
                    found[version_id] = replica.stored_bytes
        return found

    def young_excess(self, shares: Shares) -> int:
        """An upper bound of what users above the share lose besides their old copies."""
        total = 0
        for user in shares.above:
            count, all_bytes, max_bytes = self._index.used_between(user, self.newest_s, self.idle_s)
            cached_dirs = [copy.freed_bytes for copy in self.directories(user) if copy.young]
            idle = self.measure.of(all_bytes, count) + sum(cached_dirs)
            largest = max([self.measure.of(max_bytes), *cached_dirs])
            total += min(idle, shares.excess_bytes(user) + largest)
        return total

    def _may_yield(self, wanted: int, shares: Shares) -> bool:
        """Whether young copies may free this much. Sums their sizes only if it is in doubt."""
        if wanted <= sum(map(shares.excess_bytes, shares.above)):
            return True
        return wanted <= self.young_excess(shares)

    def _choose(
        self, queues: list[_Queue], wanted: int, shares: Shares | None, skip: Collection[CopyId]
    ) -> list[Candidate]:
        """``choose_victims`` from the queues, repeatedly until nothing keeps a victim.

        Returns no victims if there are not enough.
        """
        unused: set[CopyId] = set()
        skip = set(skip)
        look: ProcessScans = {}
        stays = Stays(self._disk, math.inf, self.waiver)
        while True:
            candidates: dict[CopyId, Candidate] = {}
            for queue in queues:
                queue.fill(skip)
                candidates |= queue.offered
            count = self._count_elsewhere
            elsewhere = count(as_version_ids(candidates)) if count else {}
            offered = [
                replace(candidate, replicas_elsewhere=elsewhere.get(VersionId(copy_id), 0))
                for copy_id, candidate in candidates.items()
            ]
            victims = choose_victims(offered, wanted, time.time(), shares=shares)

            asked = [victim.copy_id for victim in victims if victim.copy_id not in unused]
            if kept := [key for key, stay in stays.why(asked).items() if stay.is_kept]:
                # The others too, or many claims without a mark would take a round each.
                kept += [key for key, stay in stays.why(candidates).items() if stay.is_kept]
            elif not (kept := self._used_among(asked, look)):
                return victims
            else:
                unused.update(asked)
                if self._store.kept_by_trees(as_version_ids(kept)):  # likewise for a tree's files
                    kept += self._store.kept_by_trees(as_version_ids(candidates))
                    self._in_use.update(kept)

            skip.update(kept)
            for copy_id, queue in product(kept, queues):
                queue.offered.pop(copy_id, None)

    def _used_among(self, copy_ids: list[CopyId], look: ProcessScans) -> list[CopyId]:
        """Those that a job's tree has or a process uses.

        The latter count as used now, so the next searches skip them.
        """
        closed: set[CopyId] = set()
        in_trees: set[CopyId] = set()
        for batch in batches(as_version_ids(copy_ids), FILES_MAX):
            with self._store.unused(batch) as found:
                closed |= found
            in_trees |= self._store.kept_by_trees(batch)
        # The repair of a corrupt replica has it open, and ends with its eviction.
        partials = IdlePartials(self._store)
        closed.update(key for key in as_version_ids(copy_ids) if partials.is_remains(key))
        closed &= set(self._directories.without_used(list(map(DirectoryId, copy_ids)), look))

        in_use = [copy_id for copy_id in copy_ids if copy_id not in closed]
        note_use(self._index, dict.fromkeys(as_version_ids(in_use), time.time()))
        kept = [*in_use, *(in_trees & closed)]
        self._in_use.update(kept)
        return kept

    # --- candidates, least recently used first ------------------------------------------------

    def directories(self, user: str | None = None) -> Iterator[Candidate]:
        """The old cached directories, or a user's idle ones.

        Among the old ones, an unfinished copy ranks by the end of its build. Among a user's it
        ranks by its last use, since it must go before the young copies that a job may still open.
        """

        def candidate(cached: Summary) -> Candidate:
            freed = self.measure.of(cached.stored_bytes, cached.copies)
            copy = self._candidate(cached.directory_id, freed, cached.used_s, (cached.user,))
            return copy if user else replace(copy, last_used_s=max(cached.used_s, cached.aborted_s))

        # With a waiver, ``_choose`` finds out whose claims a copy has.
        even_claimed = self.waiver is not no_waiver
        if user is None:
            return map(candidate, self._directories.idle(self.newest_s, even_claimed=even_claimed))

        idle = self._directories.idle(self.idle_s, user, even_claimed=even_claimed)
        return map(candidate, idle)

    def _partials(self, user: str | None = None) -> list[Candidate]:
        """The idle partial files, or those of one user. None of them is young."""
        return [
            Candidate(
                partial.version_id,
                self.measure.of(partial.reserved_bytes),
                partial.last_used_s,
                users=partial.users,
                unfinished=True,
            )
            for partial in IdlePartials(self._store).oldest_first()
            if user is None or user in partial.users
        ]

    def replicas(self, *, with_users: bool = False) -> Iterator[Candidate]:
        """The old replicas."""
        for page in chain(self._index.eviction_pages(self.newest_s), self._marked(self.newest_s)):
            users = self._index.charged([row[1] for row in page]) if with_users else {}
            yield from self._examine(page, page[-1][0], users, self.newest_s)

    def _marked_top(self) -> bytes | None:
        """The directory below which a replica may go although it is marked as claimed, if any.

        On a full disk, the marks of an ended job stay until something has been evicted.
        """
        if not self._disk.claims.are_marked:
            return b""
        return None if self.waiver is no_waiver else BUCKETS_ROOT

    def _marked(self, newest_s: float) -> Iterable[Page]:
        top = self._marked_top()
        return () if top is None else self._disk.claims.marks.pages(newest_s, top)

    def _of_user(self, user: str, wanted: Callable[[Sequence[str]], bool]) -> Iterator[Candidate]:
        """A user's idle copies and partial files, except replicas with users not ``wanted``."""

        def replicas() -> Iterator[Candidate]:
            for page in chain(
                self._index.eviction_pages(self.idle_s, user), self._marked(self.idle_s)
            ):
                users = self._index.charged([row[1] for row in page])
                rows = [
                    row for row in page if user in users.get(row[1], ()) and wanted(users[row[1]])
                ]
                yield from self._examine(rows, page[-1][0], users, self.idle_s)

        return _by_use(replicas(), self.directories(user), self._partials(user))

    def _examine(
        self,
        rows: Page,
        page_end_s: float,
        users: Mapping[VersionId, tuple[str, ...]],
        newest_s: float,
    ) -> list[Candidate]:
        """The rows of a page that are not held and were last used by ``newest_s``.

        If a file's atime is later than its recorded use, the index is updated. If that moves the
        file beyond the page, it comes with a later one.
        """
        uses, read_s, here = self._store.uses, {}, []
        rows = [row for row in rows if not uses.held(row[1])]
        for last_used_s, version_id, stored_bytes in rows:
            used_s = max(self._store.last_used_s(version_id), last_used_s)
            if used_s > last_used_s:
                read_s[version_id] = used_s
            if used_s <= min(newest_s, page_end_s):
                freed = self.measure.of(stored_bytes)
                here.append(self._candidate(version_id, freed, used_s, users.get(version_id, ())))
        note_use(self._index, read_s)
        return sorted(here, key=lambda candidate: candidate.last_used_s)

    def _candidate(
        self, key: CopyId, freed: int, used_s: float, users: tuple[str, ...]
    ) -> Candidate:
        return Candidate(key, freed, used_s, 0, users, used_s > self.newest_s)


def _by_use(*sources: Iterable[Candidate]) -> Iterator[Candidate]:
    return iter(heapq.merge(*sources, key=lambda candidate: candidate.last_used_s))


class IdlePartial(Struct, frozen=True):
    """An idle partial file. ``users``: the user who is charged for it, if any."""

    version_id: VersionId
    reserved_bytes: int
    last_used_s: float
    users: tuple[str, ...]


class IdlePartials:
    """Finds and removes the idle partial files of one cache directory. Methods raise LocalError.

    A partial file is *idle* unless it is held or pinned, or is an open file that has all its
    chunks. Such a file is a copy that is being checked or published. ``min_age`` protects no
    partial file, because no job has been given its path.

    A hidden replica counts as a partial file, since no job has a path to it either.
    """

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._files = store.partials
        self._account = store.partials.account

    def oldest_first(self) -> list[IdlePartial]:
        """All idle partial files, by their last use."""
        found = filter(None, map(self.find, [*self._account.partials, *self._store.hidden.copy()]))
        return sorted(found, key=lambda idle: idle.last_used_s)

    def find(self, version_id: VersionId) -> IdlePartial | None:
        """The partial file of a version, if it has one and that is idle."""
        if self.is_remains(version_id) and (replica := self._store.index.find(version_id)):
            charged = self._store.index.charged([version_id]).get(version_id, ())
            used_s = max(replica.last_used_s, self._store.uses.used_s(version_id))
            return IdlePartial(version_id, replica.stored_bytes, used_s, charged)

        reserved_bytes = self._account.partials.get(version_id)
        if reserved_bytes is None or self._is_protected(version_id):
            return None

        with disk_errors("stat a partial file"):
            written_s = self._files.written_s(version_id)
        last_used_s = min(written_s, time.time())  # a former copy has the mtime of its source
        requester = self._account.requesters.get(version_id)
        users = (requester,) if requester else ()
        return IdlePartial(version_id, reserved_bytes, last_used_s, users)

    def evict(self, version_id: VersionId) -> int | None:
        """Remove a partial file and end its download. Returns the bytes freed; None if it stays."""
        if (idle := self.find(version_id)) is None:
            return None

        if (partial := self._files.open.get(version_id)) is not None:
            # First, or the daemon would take the failure of the next write for a disk error.
            self._store.hooks.on_download_evicted(partial)
            if partial.discard_unless_busy():
                return idle.reserved_bytes
        is_gone = self._files.remove_if_closed(version_id) or self._drop_if_closed(version_id)
        return idle.reserved_bytes if is_gone else None

    def is_remains(self, version_id: VersionId) -> bool:
        """Whether this is an idle hidden replica."""
        return version_id in self._store.hidden and not self._is_protected(version_id)

    def _drop_if_closed(self, version_id: VersionId) -> bool:
        """Remove an idle hidden replica that no repair has open; True if it did."""
        if version_id not in self._store.hidden:
            return False
        with self._store.lock:
            if version_id in self._files.open or not self.is_remains(version_id):
                return False
            self._store.drop_if_there(version_id)
            return True

    def _is_protected(self, version_id: VersionId) -> bool:
        if self._store.uses.held(version_id):
            return True

        partial = self._files.open.get(version_id)
        if partial is not None and partial.is_whole:
            return True
        return bool(self._store.index.pinned_by(version_id))


class OutdatedCopies:
    """The outdated replicas and extractions of one disk that nothing uses.

    An outdated copy goes before any other when room is needed. A superseded replica and an outdated
    extraction go even without that need. Only a later state of a source supersedes an earlier one
    (``FileVersion.succeeds``), so a node that sees an old state never removes the new one.

    Invariant: nothing is offered that a user's link, a job's claim, a view or a mount has. The
    ``Remover`` checks pins, holds and open files, as for any victim.

    Thread-safe. Methods are slow and raise LocalError.
    """

    def __init__(self, disk: Registry) -> None:
        self._disk = disk
        self._store = disk.replicas

    def unreachable_replicas(self, version_ids: Sequence[VersionId]) -> list[VersionId]:
        """Those of a few replicas that have no name in a user's directory, a view or a mount."""
        with disk_errors("find out which outdated copies jobs have"):
            statuses = {key: self._store.objects.status(key) for key in version_ids}
            nameless = [key for key, status in statuses.items() if status and status.st_nlink == 1]
            mounts = scan_mounts({self._store.use_check.file_system}) if nameless else ()

        roots = [mount.root for mount in mounts if mount.root.endswith(_UNLINKED_ROOT)]
        return [
            version_id
            for version_id, replica in self._store.index.find_all(nameless).items()
            if not any(root.endswith(replica.path + _UNLINKED_ROOT) for root in roots)
        ]

    def mark_unpacked(self, version_ids: Sequence[VersionId]) -> None:
        """Mark the extractions that the last users of these outdated replicas made from them."""
        users = self._store.index.charged(version_ids)
        states = {
            (user, version.path, version.changed_ns)
            for version, _ in filter(None, map(self._store.objects.manifest, version_ids))
            for user in users.get(version.version_id, ())
        }
        outdate_extractions(
            self._disk.holds.disks if states else (),
            lambda record: (record.user.name, record.source, record.source_changed_ns) in states,
        )

    def unreachable_extractions(self) -> list[DirectoryId]:
        """The outdated extractions that no job has claimed or has in its view.

        The claim of a job counts even while that has no process, as between two steps.
        """
        records = [cached.record for cached in self._disk.extractions() if cached.record.outdated]
        newest_s = self._store.newest_evictable_s()
        return [
            record.directory_id
            for record in records
            if record.used_s <= newest_s and not record.pinned_by
            if not self._disk.claims.jobs_on([record.user.uid], record.claim_key)
            if not self._is_in_view(record)
        ]

    def without_additions(self, directory_ids: Sequence[DirectoryId]) -> list[DirectoryId]:
        """Those extractions into which no job has written a file."""
        copies = filter(None, map(self._disk.get, directory_ids))
        return [c.record.directory_id for c in copies if not has_additions(self._disk, c.record)]

    def _is_in_view(self, record: Record) -> bool:
        with self._disk.visiting(record.user, "examine the views of jobs") as files:
            return any(files.status(top + record.root) for top in tops_of_views(files))
