"""What the copies of one cache directory are charged, without their large files.

A record counts all its entries, and what jobs have added (``additions.py``). An entry that several
copies list at one path with one size is on the disk once, so all but one of them get a discount.
The discounts follow from the snapshots. They are not stored; ``settle`` restores them. Files that
users share with a site copy get their discount from ``directories/logic/site.py`` instead.

Invariants:

- Whatever a copy has written is charged at least once.
- The running totals equal the sum of the charges. So the size in a record changes only while its
  copy is busy, or through a method of ``Charges``.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field

from msgspec import Struct

from swarmcache.directories.logic.indexes import PathIndex
from swarmcache.directories.logic.overlaps import NOTHING, Overlaps, Rank, Size
from swarmcache.directories.logic.site import SiteAccounts
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.records.record import (
    CachedDirectory,
    Listing,
    Record,
    Scope,
    copies_for,
)
from swarmcache.values.blocks import in_blocks
from swarmcache.values.ids import DirectoryId

INLINE_LINK_MAX_BYTES = 59  # ext4 stores a longer link text in a block

Usage = tuple[str, int, int]  # a user's name, inodes as a number of single copies, and bytes


def entry_bytes(entry: Entry, record: Record, block_bytes: int, *, replica: bool) -> int:
    """What a record counts for an entry. ``replica``: the entry is stored as one."""
    if entry.kind is Kind.FILE:
        own = not replica or record.is_writable(entry.name)
        return in_blocks(entry.size_bytes, block_bytes) if own else 0
    has_block = entry.kind is Kind.DIRECTORY or len(entry.target) > INLINE_LINK_MAX_BYTES
    return block_bytes if has_block else 0


@dataclass(eq=False)
class ChargedSnapshot:
    """One snapshot of a copy, which may share entries with other copies.

    ``replicas``: the names of the entries that are stored as replicas.

    ``reserved``: a build has reserved the room for what is not written yet.
    """

    record: Record
    listing: Listing
    replicas: Set[bytes]
    reserved: bool = False
    directory_id: DirectoryId = field(init=False)

    def __post_init__(self) -> None:
        self.directory_id = self.record.directory_id

    def may_be_site_file(self, entry: Entry) -> bool:
        """Whether an entry may be a site copy's file, and so must get no second discount."""
        site_links = self.record.site_links
        return bool(site_links) and entry.packed and self.listing.index_of(entry.name) in site_links


class CommonEntries(Struct, frozen=True):
    """What one snapshot has in common with the overlapping copies, ``others``.

    ``sizes`` maps a set of those copies to the size of the entries that exactly they have too.
    """

    others: Sequence[ChargedSnapshot]
    sizes: dict[frozenset[ChargedSnapshot], Size]

    @property
    def total(self) -> Size:
        return sum(self.sizes.values(), NOTHING)

    def with_any(self, directory_ids: Set[DirectoryId]) -> Size:
        """What it has in common with any of these copies."""
        sizes = self.sizes.items()
        found = (
            size for sharers, size in sizes if any(o.directory_id in directory_ids for o in sharers)
        )
        return sum(found, NOTHING)


class Totals:
    """Running totals of charges by user. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._charges: dict[Hashable, Usage] = {}
        self._totals: dict[str, Usage] = {}

    def set(self, key: Hashable, user_name: str, size: Size) -> None:
        """Replace the charge of a copy or a view. One that is gone is charged ``NOTHING``."""
        with self._lock:
            if former := self._charges.pop(key, None):
                self._add(former[0], -former[1], -former[2])
            if size.inodes or size.size_bytes:
                self._charges[key] = (user_name, copies_for(size.inodes), size.size_bytes)
                self._add(*self._charges[key])

    def _add(self, name: str, copies: int, size_bytes: int) -> None:
        _, all_copies, all_bytes = self._totals.pop(name, (name, 0, 0))
        if all_copies + copies or all_bytes + size_bytes:
            self._totals[name] = (name, all_copies + copies, all_bytes + size_bytes)

    def usage(self) -> list[Usage]:
        with self._lock:
            return list(self._totals.values())

    def check(self, charges: Iterable[tuple[str, Size]]) -> None:
        """Compare the totals with the sum of these charges."""
        copies: Counter[str] = Counter()
        sizes_bytes: Counter[str] = Counter()
        for name, size in charges:
            copies[name] += copies_for(size.inodes)
            sizes_bytes[name] += size.size_bytes
        recount = {(name, copies[name], sizes_bytes[name]) for name in copies + sizes_bytes}
        assert set(self.usage()) == recount, "the running totals differ from a recount"


class Charges:
    """Computes the charge of each copy on one disk.

    Thread-safe. The methods that compare snapshots are slow and raise LocalError.
    """

    def __init__(
        self, block_bytes: int, copies: Mapping[DirectoryId, CachedDirectory] | None = None
    ) -> None:
        """``copies``: the table of the copies that ``usage`` adds up."""
        self._copies = {} if copies is None else copies
        self.block_bytes = block_bytes
        self._joining = threading.Lock()  # held during I/O, and taken before ``_lock``
        self._lock = threading.Lock()
        self._sharers: dict[DirectoryId, ChargedSnapshot] = {}
        self._waiting: dict[DirectoryId, ChargedSnapshot] = {}  # for ``settle``
        self._by_root: defaultdict[User, PathIndex[ChargedSnapshot]] = defaultdict(PathIndex)
        self._stale: set[DirectoryId] = set()  # the copies that ``usage`` must count again
        self._overlaps = Overlaps(self._stale)
        self._site_accounts = SiteAccounts()
        self._totals = Totals()
        self._file_counts: dict[DirectoryId, int] = {}  # like ``_totals``

    # --- reading --------------------------------------------------------------------------------

    def of(self, records: Sequence[Record], rank: Rank[DirectoryId] | None = None) -> list[Size]:
        """The charge of each record's copy. With ``rank``, the highest pays for what is shared."""
        with self._lock:
            discounts = self._site_accounts.standing_discounts()
            if rank is not None and any(record.directory_id in discounts for record in records):
                discounts = self._site_accounts.discounts(rank)
            return [self._charge(record, discounts, rank) for record in records]

    def _charge(
        self,
        record: Record,
        discounts: Mapping[DirectoryId, Size],
        rank: Rank[DirectoryId] | None = None,
    ) -> Size:
        key = record.directory_id
        size = self._whole(record, key) - self._overlaps.discount(key, rank)
        return size - discounts[key] if key in discounts else size

    def usage(self) -> list[Usage]:
        """Each user's total. Only the copies that have changed or are busy are counted again."""
        with self._lock:
            discounts = self._site_accounts.standing_discounts()
            for key in list(self._stale):
                cached = self._copies.get(key)
                if cached is None or not cached.busy:  # before its record is read
                    self._stale.remove(key)
                if cached is None:
                    self._totals.set(key, "", NOTHING)
                    self._file_counts.pop(key, None)
                else:
                    size = self._charge(cached.record, discounts)
                    self._totals.set(key, cached.record.user.name, size)
                    self._file_counts[key] = size.files
            return self._totals.usage()

    def file_count(self) -> int:
        """The number of small files that all copies are charged for, as of the last ``usage``."""
        with self._lock:
            return sum(self._file_counts.values())

    def check(self) -> None:
        """Compare the running totals with a recount, while no other thread changes a copy."""
        records = [cached.record for cached in self._copies.values()]
        self.usage()
        self._totals.check(zip([it.user.name for it in records], self.of(records), strict=True))
        assert self.file_count() == sum(size.files for size in self.of(records))
        self._overlaps.check()

    def exclusive(self, record: Record) -> Size:
        """The part of a copy that no other has."""
        key, of_other_users = record.directory_id, self.of_other_users(record)
        with self._lock:
            return self._whole(record, key) - self._overlaps.shared(key) - of_other_users

    def shared(self, record: Record) -> Size:
        """The part of a copy that other copies of its user have too."""
        with self._lock:
            return self._overlaps.shared(record.directory_id)

    def of_other_users(self, record: Record) -> Size:
        """The part of a copy, present or planned, that copies of other users have too."""
        with self._lock:
            return self._site_accounts.paid_by_others(record.directory_id, record.all_site_links)

    def site_copies_of(self, directory_id: DirectoryId) -> Set[DirectoryId]:
        """The ids of the site copies whose files a copy has links to."""
        with self._lock:
            return self._site_accounts.site_copies_of(directory_id)

    def linking_to(self, directory_ids: Iterable[DirectoryId]) -> list[DirectoryId]:
        """The ids of the copies that have links to files of these."""
        with self._lock:
            return self._site_accounts.linking_to(directory_ids)

    def _whole(self, record: Record, key: DirectoryId) -> Size:
        """The size of a copy before discounts.

        An unfinished copy gets a discount for shared entries that it may not have counted yet, so
        those are added here.
        """
        sharer = self._sharers.get(key)
        shared = self._overlaps.shared(key)
        if sharer is None or sharer.reserved or record.planned is None or shared == NOTHING:
            return _counted(record)
        unwritten = Size(*record.planned) - Size(record.stored_bytes, record.inodes)
        return _counted(record) + unwritten.at_most(shared)

    # --- changing -------------------------------------------------------------------------------

    def note_changed(self, directory_id: DirectoryId) -> None:
        """Count a copy again, and as long as it is busy. Call it after each change to the table."""
        with self._lock:
            self._stale.add(directory_id)

    def set_added(self, record: Record, added: Size) -> None:
        """Set what jobs have added to a copy."""
        with self._lock:
            record.added_bytes, record.added_inodes = added.size_bytes, added.inodes
            self._stale.add(record.directory_id)

    def count_shared(self, record: Record) -> None:
        """Let an unfinished copy count the shared entries itself, since another copy leaves.

        That one may have written them, and they stay on the disk.
        """
        with self._lock:
            shared = self._whole(record, record.directory_id) - _counted(record)
            record.stored_bytes += shared.size_bytes
            record.inodes += shared.inodes
            self._stale.add(record.directory_id)

    def expect(self, record: Record, listing: Listing) -> None:
        """Register a copy from an earlier run. Its overlaps are charged fully until ``settle``."""
        self.update_site_links(record)
        self.note_changed(record.directory_id)
        if record.scope is not Scope.EXTRACTION and (record.complete or record.planned):
            self._waiting[record.directory_id] = ChargedSnapshot(
                record, listing, set(record.large_files)
            )

    def update_site_links(self, record: Record) -> None:
        """Enter what a copy's current record shares with site copies, after that has changed."""
        with self._lock:
            self._stale.update(
                self._site_accounts.enter(record.directory_id, record.all_site_links)
            )

    def settle(self) -> None:
        """After a restart, stop charging twice for the files that nested copies share.

        It compares the copies that ``expect`` has registered, the outermost first.
        """
        if not self._waiting:
            return
        with self._joining:
            for sharer in sorted(self._waiting.copy().values(), key=lambda copy: copy.record.root):
                common = self.compare(sharer)
                with self._lock:
                    if self._waiting.pop(sharer.directory_id, None) is sharer:
                        self._add(sharer, common)

    @contextmanager
    def joining(
        self, sharer: ChargedSnapshot, common: CommonEntries
    ) -> Iterator[Callable[[], None]]:
        """Yield a function that replaces the former snapshot of a busy copy, and does no I/O.

        ``common`` is from ``compare``, which is repeated if another copy has joined since.
        """

        def join() -> None:
            with self._lock:
                self._waiting.pop(sharer.directory_id, None)
                self._add(sharer, common)
            self.update_site_links(sharer.record)

        with self._joining:
            if not set(self._overlapping(sharer)) <= set(common.others):
                common = self.compare(sharer)
            yield join

    def leave(self, directory_id: DirectoryId) -> None:
        """Forget a removed copy, so that the remaining copies pay for what it shared."""
        with self._lock:
            self._waiting.pop(directory_id, None)
            self._stale.update(self._site_accounts.enter(directory_id, []))
            self._remove(directory_id)

    def _add(self, sharer: ChargedSnapshot, common: CommonEntries) -> None:
        """Enter a snapshot and its overlaps, in place of the copy's former one. Needs ``_lock``."""
        key = sharer.directory_id
        self._remove(key)
        present = {copy for copy in common.others if self._sharers.get(copy.directory_id) is copy}
        sizes: defaultdict[frozenset[DirectoryId], Size] = defaultdict(Size)
        for others, size in common.sizes.items():
            sizes[frozenset(copy.directory_id for copy in others & present)] += size
        self._sharers[key] = sharer
        self._by_root[sharer.record.user].add(sharer.record.root, sharer)
        self._overlaps.add(key, sizes)

    def _remove(self, key: DirectoryId) -> None:
        self._stale.add(key)
        if sharer := self._sharers.pop(key, None):
            self._by_root[sharer.record.user].remove(sharer.record.root, sharer)
            self._overlaps.remove(key)

    # --- comparing snapshots --------------------------------------------------------------------

    def compare(self, sharer: ChargedSnapshot) -> CommonEntries:
        """Find the entries that a snapshot shares with the user's other copies.

        Reads only the segments below the roots of the copies that overlap this one.
        """
        others, root, listing = self._overlapping(sharer), sharer.record.root, sharer.listing
        by_segment: defaultdict[int, list[ChargedSnapshot]] = defaultdict(list)
        for other in others:
            for index in listing.indexes_below(sharer.record.name_of(other.record.root) or b""):
                by_segment[index].append(other)
        sizes: defaultdict[frozenset[ChargedSnapshot], Size] = defaultdict(Size)

        for index in sorted(by_segment):
            entries = (
                own for own in listing.segment(index).values() if not sharer.may_be_site_file(own)
            )
            costs = {root + b"/" + entry.name: self._cost(sharer, entry) for entry in entries}
            listed_by: defaultdict[bytes, list[ChargedSnapshot]] = defaultdict(list)
            for other in by_segment[index]:
                prefix = other.record.root + b"/"
                for path, cost in costs.items():
                    entry = path.startswith(prefix) and other.listing.get(path[len(prefix) :])
                    if (
                        entry
                        and not other.may_be_site_file(entry)
                        and self._cost(other, entry) == cost
                    ):
                        listed_by[path].append(other)

            counts = Counter(
                (frozenset(sharers), costs[path]) for path, sharers in listed_by.items()
            )
            for (sharers, (size_bytes, small)), count in counts.items():
                sizes[sharers] += Size(count * size_bytes, count, count * small)
        return CommonEntries(others, dict(sizes))

    def _cost(self, sharer: ChargedSnapshot, entry: Entry) -> tuple[int, bool]:
        """The bytes that an entry counts for, and whether it is a small file."""
        replica = entry.name in sharer.replicas
        size_bytes = entry_bytes(entry, sharer.record, self.block_bytes, replica=replica)
        return size_bytes, entry.kind is Kind.FILE and not replica

    def _overlapping(self, sharer: ChargedSnapshot) -> list[ChargedSnapshot]:
        with self._lock:
            found = self._by_root[sharer.record.user].overlapping(sharer.record.root)
        return [other for other in found if other.directory_id != sharer.directory_id]


def _counted(record: Record) -> Size:
    """The bytes, inodes and small files that a record counts, with what jobs have added."""
    return Size(
        record.stored_bytes + record.added_bytes,
        record.inodes + record.added_inodes,
        record.files - len(record.large_files) - record.unlinked_files,
    )
