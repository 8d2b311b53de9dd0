"""Which small files of a *site copy*, a directory that root has cached, users share, and who pays.

A user's snapshot proves nothing, since the user's client has made it. So a daemon opens the files
with the user's rights, and states the result in a *permit*. ``docs/internals/security.md`` has the
whole argument.

Invariant: a file is shared only if root and the user have seen the same state of it at the same
real path.

Example: root has cached 10 GB, and Ann's and Bob's copies are hard links to all of it. Each of the
three counts 10 GB, but Ann and Bob get a discount for what root pays. If root's copy is updated or
removed, Ann pays, and only Bob keeps his discount. This is computed for each segment of a site
copy.

Invariant: together, the copies pay for each such segment at least what their links keep on the
disk, and at most the whole segment.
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


class SiteSegment(Struct, array_like=True, frozen=True, gc=False):
    """The small files of one segment of the site copy whose id is ``site_id``.

    ``token`` tells them from files that were written later, with the same names and content.
    """

    site_id: DirectoryId
    token: bytes
    size_bytes: int
    files: int

    @property
    def size(self) -> Size:
        return Size(self.size_bytes, self.files, self.files)


class SiteLinks(Struct, array_like=True, frozen=True, gc=False):
    """The files of a ``SiteSegment`` to which one segment of a copy has hard links.

    For the site copy itself, that is all of them.
    """

    site_segment: SiteSegment
    size_bytes: int
    files: int

    @classmethod
    def whole(cls, site_segment: SiteSegment) -> SiteLinks:
        return cls(site_segment, site_segment.size_bytes, site_segment.files)

    @property
    def size(self) -> Size:
        return Size(self.size_bytes, self.files, self.files)


def total_of(site_links: Iterable[SiteLinks]) -> Size:
    return sum((linked.size for linked in site_links), NOTHING)


class SiteAccounts:
    """The ``SiteLinks`` of the copies on one disk, and the discounts that follow from them."""

    def __init__(self) -> None:
        self._site_links: dict[DirectoryId, Sequence[SiteLinks]] = {}
        self._site_ids: dict[DirectoryId, frozenset[DirectoryId]] = {}
        self._standing: dict[DirectoryId, Size] | None = None  # see ``standing_discounts``

    def enter(
        self, directory_id: DirectoryId, site_links: Sequence[SiteLinks]
    ) -> list[DirectoryId]:
        """Replace the links of a copy, and return the copies whose discounts may have changed.

        A copy that is gone has no links.
        """
        if site_links == self._site_links.get(directory_id, []):
            return []

        self._standing = None
        if site_links:
            self._site_links[directory_id] = site_links
            site_ids = frozenset(linked.site_segment.site_id for linked in site_links)
            self._site_ids[directory_id] = site_ids - {directory_id}
        else:
            self._site_links.pop(directory_id, None)
            self._site_ids.pop(directory_id, None)
        return [directory_id, *self._site_links]

    def site_copies_of(self, directory_id: DirectoryId) -> frozenset[DirectoryId]:
        """The site copies whose files a copy has links to. They may be gone."""
        return self._site_ids.get(directory_id, frozenset())

    def linking_to(self, directory_ids: Iterable[DirectoryId]) -> list[DirectoryId]:
        """The copies that have links to files of these site copies."""
        wanted = set(directory_ids)
        return [linking_id for linking_id, site_ids in self._site_ids.items() if site_ids & wanted]

    def discounts(self, rank: Rank[DirectoryId]) -> dict[DirectoryId, Size]:
        """For each copy, the part of its linked files that copies of a higher rank pay for."""
        return _discounts(self._site_links, rank)

    def standing_discounts(self) -> dict[DirectoryId, Size]:
        """``discounts`` if the site copies pay first, and then the oldest of the others."""
        if self._standing is None:
            self._standing = self.discounts(lambda key: not self._site_ids[key])
        return self._standing

    def paid_by_others(self, directory_id: DirectoryId, site_links: Sequence[SiteLinks]) -> Size:
        """The part of a copy's linked files, present or planned, that stays without the copy."""
        if not site_links:
            return NOTHING
        with_copy = {**self._site_links, directory_id: site_links}
        return _discounts(with_copy, lambda key: key != directory_id)[directory_id]


def _discounts(
    site_links: Mapping[DirectoryId, Sequence[SiteLinks]], rank: Rank[DirectoryId]
) -> dict[DirectoryId, Size]:
    """Compute the discounts: by rank, each copy pays for its links until the segment is paid for.

    Two copies may link to different files of a segment, so neither can be taken to include the
    other.
    """
    unpaid: dict[SiteSegment, Size] = {}
    discounts = dict.fromkeys(site_links, NOTHING)
    for key in sorted(site_links, key=rank, reverse=True):
        for linked in site_links[key]:
            left = unpaid.get(linked.site_segment, linked.site_segment.size)
            paid = linked.size.at_most(left)
            unpaid[linked.site_segment] = left - paid
            discounts[key] += linked.size - paid
    return discounts
