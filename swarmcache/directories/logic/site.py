"""Which small files of a *site copy*, a directory that root has cached, users share, and who pays.

A user's snapshot proves nothing, since the user's client has made it. So a daemon opens the files
with the user's rights, and states the result in a *permit*. ``docs/internals/security.md`` has the
whole argument.

Invariant: a file is shared only if root and the user have seen the same state of it at the same
real path.

A *lot* is the files of one segment of a site copy, as they were written. A *loan* is the part of a
lot that a copy has links to; for the site copy itself that is the whole lot. Every copy counts all
its entries, and gets a discount for what another copy pays for. So the charge moves on to the
users' copies when the site copy is updated or removed.

Invariant: together, the copies pay for each lot at least what their links keep on the disk, and at
most the whole lot.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec
from blake3 import blake3
from msgspec import Struct

from swarmcache.directories.logic.overlaps import NOTHING, Rank, Size
from swarmcache.directories.logic.plan import is_same_file
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.values.ids import DirectoryId, VersionId

SITE_UID = 0
# For so long, nodes accept the permit of another. A new ACL or mode changes the id of the pack.
PERMIT_AGE_MAX_S = 24 * 3600.0

_READABLE_BY_ALL = 0o444


def is_shareable(entry: Entry) -> bool:
    """Whether a permit covers an entry of a user's snapshot.

    A file behind a link has no inode number if it is on another file system.
    """
    return entry.packed and bool(entry.inode or not entry.source)


def may_share(ours: Entry, our_root: bytes, site: Entry, site_root: bytes) -> bool:
    """Whether a file of a site copy may stand for an entry that a permit covers."""
    if not is_shareable(ours) or not is_same_file(ours, site):
        return False
    if ours.real_path(our_root) != site.real_path(site_root):
        return False

    # Without an inode number, the owner of a directory could imitate a private file in it.
    return bool(site.inode) or site.mode & _READABLE_BY_ALL == _READABLE_BY_ALL


def permit_key(pack_ids: Sequence[VersionId]) -> bytes:
    """The key under which the tracker coordinates the check of these packs.

    The ids include the uid. The key of a scan begins with a path, so it is never the same.
    """
    return blake3(msgspec.msgpack.encode(("permit", *pack_ids))).digest()


def encode_permit(key: bytes, are_readable: Sequence[bool]) -> bytes:
    """A permit: its key, and one byte for each pack."""
    return key + bytes(are_readable)


def permitted(permit: bytes, key: bytes, indexes: Sequence[int]) -> set[int]:
    """Decode a permit into the indexes of the segments whose files the user may read.

    ``indexes``: the segments whose packs make up ``key``, in order. A permit that does not match
    the key permits nothing.
    """
    verdicts = permit.removeprefix(key)
    if not permit.startswith(key) or len(verdicts) != len(indexes):
        return set()
    return {index for index, is_readable in zip(indexes, verdicts, strict=True) if is_readable}


class Lot(Struct, array_like=True, frozen=True, gc=False):
    """The small files of one segment of the site copy whose id is ``lender``.

    ``token`` tells them from files that were written later, with the same names and content.
    """

    lender: DirectoryId
    token: bytes
    size_bytes: int
    files: int

    @property
    def size(self) -> Size:
        return Size(self.size_bytes, self.files, self.files)


class Loan(Struct, array_like=True, frozen=True, gc=False):
    """The files of a lot that one segment of a copy has links to."""

    lot: Lot
    size_bytes: int
    files: int

    @classmethod
    def whole(cls, lot: Lot) -> Loan:
        return cls(lot, lot.size_bytes, lot.files)

    @property
    def size(self) -> Size:
        return Size(self.size_bytes, self.files, self.files)


def total_of(loans: Iterable[Loan]) -> Size:
    return sum((loan.size for loan in loans), NOTHING)


class Ledger:
    """The loans of the copies on one disk, by directory id."""

    def __init__(self) -> None:
        self._loans: dict[DirectoryId, Sequence[Loan]] = {}
        self._lenders: dict[DirectoryId, frozenset[DirectoryId]] = {}  # by borrower
        self._standing: dict[DirectoryId, Size] | None = (
            None  # the result of ``standing_discounts``
        )

    def enter(self, directory_id: DirectoryId, loans: Sequence[Loan]) -> list[DirectoryId]:
        """Replace the loans of a copy, and return the copies whose discounts may have changed.

        A copy that is gone has no loans.
        """
        if loans == self._loans.get(directory_id, []):
            return []

        self._standing = None
        if loans:
            self._loans[directory_id] = loans
            lenders = frozenset(loan.lot.lender for loan in loans)
            self._lenders[directory_id] = lenders - {directory_id}
        else:
            self._loans.pop(directory_id, None)
            self._lenders.pop(directory_id, None)
        return [directory_id, *self._loans]

    def lenders_of(self, directory_id: DirectoryId) -> frozenset[DirectoryId]:
        """The site copies whose files a copy has links to. They may be gone."""
        return self._lenders.get(directory_id, frozenset())

    def borrowers_of(self, directory_ids: Iterable[DirectoryId]) -> list[DirectoryId]:
        """The copies that have links to files of these site copies."""
        wanted = set(directory_ids)
        return [borrower for borrower, lenders in self._lenders.items() if lenders & wanted]

    def discounts(self, rank: Rank[DirectoryId]) -> dict[DirectoryId, Size]:
        """For each copy, the part of its loans that copies of a higher rank pay for."""
        return _discounts(self._loans, rank)

    def standing_discounts(self) -> dict[DirectoryId, Size]:
        """``discounts`` if the site copies pay first, and then the oldest borrowers."""
        if self._standing is None:
            self._standing = self.discounts(lambda key: not self._lenders[key])
        return self._standing

    def paid_by_others(self, directory_id: DirectoryId, loans: Sequence[Loan]) -> Size:
        """The part of a copy's loans, present or planned, that stays on the disk without it."""
        if not loans:
            return NOTHING
        with_copy = {**self._loans, directory_id: loans}
        return _discounts(with_copy, lambda key: key != directory_id)[directory_id]


def _discounts(
    loans: Mapping[DirectoryId, Sequence[Loan]], rank: Rank[DirectoryId]
) -> dict[DirectoryId, Size]:
    """Compute the discounts: by rank, each copy pays for its loans until the lot is paid for.

    Two partial loans may be of different files, so neither can be taken to include the other.
    """
    unpaid: dict[Lot, Size] = {}
    discounts = dict.fromkeys(loans, NOTHING)
    for key in sorted(loans, key=rank, reverse=True):
        for loan in loans[key]:
            left = unpaid.get(loan.lot, loan.lot.size)
            paid = loan.size.at_most(left)
            unpaid[loan.lot] = left - paid
            discounts[key] += loan.size - paid
    return discounts
