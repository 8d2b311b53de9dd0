"""Chooses the entries of a snapshot that become links to the original instead of copies.

An entry becomes such a link if it keeps changing or failing. If the whole directory does not
fit, only a *portion* is cached. Its entries are taken whole, in a fixed order, up to the first that
does not fit. If that is a directory, its entries are taken in the same way. So only the directories
on one path have links to originals, and each of the others can be one mount. The order is mostly
that of the snapshot, which keeps most packs equal to those of the whole directory.

Example: a job has room for 3 GB of ``a/`` (2 GB), ``b/`` (2 GB) and ``c/`` (2 GB). It gets all of
``a/``, half of the entries of ``b/``, and a link for each other entry of ``b/`` and for ``c/``.

Invariants: a smaller quota yields a subset of a larger one's portion, so nodes with different disks
can exchange what they have. Nothing that is cached already is left out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from msgspec import Struct

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, DIGEST_BYTES
from swarmcache.directories.logic.layout import layout_of
from swarmcache.engine.wire.directories import Quota
from swarmcache.engine.wire.snapshot import (
    Entry,
    Kind,
    Segment,
    Snapshot,
    changed_files,
    with_originals,
)
from swarmcache.errors import NoSpace, SourceChanged
from swarmcache.values.blocks import in_blocks
from swarmcache.values.ids import Digest
from swarmcache.values.paths import parent_of

# The digests in a manifest take at most one byte for this many bytes of the file.
DATA_PER_DIGEST_BYTE = CHUNK_SIZE_MIN_BYTES // DIGEST_BYTES

# An estimate of what ``store/room/space.py`` charges. If it is too low, the request tries less.
_INODE_BYTES = 1400
_REPLICA_BYTES = 8192  # besides the blocks of its manifest
_INLINE_LINK_MAX_BYTES = 59

# An entry with a larger share of its directory comes last, so that it keeps out no smaller ones.
_BULK_SHARE = 1 / 32
# Each entry of a split directory needs a mount or a link, and a job can mount only 20,000.
SPLIT_ENTRIES_MAX = 100_000

_NO_ROOM = "the cache has no room for it"


class OverQuota(NoSpace):
    """A request's quota has room for nothing of a directory of ``size_bytes``."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(_NO_ROOM)
        self.size_bytes = size_bytes


class Revised(Struct, frozen=True):
    """A snapshot before its revision (``scanned``) and after it (``snapshot``).

    ``originals`` maps the name of each entry that is not copied to the reason.

    If it ``is_portion``, it has further links to originals, which a later attempt chooses again.
    """

    scanned: Snapshot
    snapshot: Snapshot
    originals: Mapping[bytes, str]
    is_portion: bool = False


class DirectoryQuota(Struct, frozen=True):
    """A quota for the directory ``root``, in which the ``cached`` names have copies already.

    ``block_bytes``: the block size of the cache.
    """

    quota: Quota
    root: bytes
    block_bytes: int
    cached: AbstractSet[bytes] = frozenset()


class Revision(Struct, frozen=True):
    """The changes that a request makes to a snapshot before it builds, after its earlier attempts.

    ``originals``: the entries that were given up so far. ``omit``: they are left out, not linked.
    ``previous``: the snapshot of the attempt that has failed, and ``failures`` how many have.
    ``no_room``: the copy did not fit, so the directories behind links out of it are given up.
    ``allowed``: the quota of a request that caches a portion instead.
    """

    originals: Mapping[bytes, str]
    omit: bool
    previous: Snapshot | None
    failures: int
    no_room: bool
    allowed: DirectoryQuota | None = None

    def apply(self, data: bytes, digest: Digest) -> Revised:
        """Decode and revise a snapshot. Slow. Raises BadMessage, SourceChanged, OverQuota.

        A growing file is given up at once, any other when the second attempt has failed too.
        """
        scanned, originals = Snapshot(data), dict(self.originals)
        if scanned.digest != digest:
            raise SourceChanged("the snapshot has a wrong checksum")

        for old, new in changed_files(self.previous, scanned) if self.previous else ():
            grown = old and old.inode == new.inode and old.size_bytes < new.size_bytes
            if grown or self.failures > 1:
                originals[new.name] = "it keeps changing"

        for entry in scanned.entries() if self.no_room else ():
            if entry.kind is Kind.DIRECTORY and entry.source:
                originals[entry.name] = "the cache has no room for its target"
        revised = with_originals(scanned, originals, omit=self.omit) if originals else scanned

        part = _portion_of(revised, self.allowed) if self.allowed else None
        return Revised(scanned, part or revised, originals, is_portion=part is not None)


def _portion_of(snapshot: Snapshot, allowed: DirectoryQuota) -> Snapshot | None:
    """The part of a snapshot that a quota allows; None for all of it. Raises OverQuota."""
    quota = allowed.quota
    size_bytes = whole_bytes(snapshot, allowed.block_bytes)
    if quota.whole_max_bytes is None or size_bytes <= quota.whole_max_bytes:
        return None
    if not snapshot.size_bytes:
        return None
    if not quota.portion_bytes:
        raise OverQuota(snapshot.size_bytes)

    mtimes_ns = left_out(snapshot, allowed.root, quota, allowed.cached, allowed.block_bytes)
    if mtimes_ns is None:
        raise OverQuota(snapshot.size_bytes)
    if not mtimes_ns:
        return None

    reasons = dict.fromkeys(mtimes_ns, _NO_ROOM)
    part = with_originals(snapshot, reasons, omit=False, mtimes_ns=mtimes_ns)
    if not part.size_bytes:
        raise OverQuota(snapshot.size_bytes)
    return part


class Subtree(Struct):
    """A file, or a directory with all that is in it."""

    name: bytes
    is_directory: bool = False
    size_bytes: int = 0  # the room that it takes
    cached_bytes: int = 0  # the part of that which it has already
    is_environment: bool = False


def in_order(subtrees: list[Subtree]) -> list[Subtree]:
    """Sort the entries of one directory into the order in which they are cached.

    Environments come first, then the ordinary subtrees by name, then the bulky ones by size. Among
    those, directories precede files, since a directory can be split to use the rest of the room.
    """
    bulk_bytes = _BULK_SHARE * sum(subtree.size_bytes for subtree in subtrees)

    def rank(subtree: Subtree) -> tuple[int, int, bytes]:
        if subtree.is_environment:
            return 0, subtree.size_bytes, subtree.name
        if subtree.size_bytes <= bulk_bytes:
            return 1, 0, subtree.name
        return 2 if subtree.is_directory else 3, subtree.size_bytes, subtree.name

    return sorted(subtrees, key=rank)


def whole_bytes(snapshot: Snapshot, block_bytes: int) -> int:
    """A generous estimate of the room for a whole copy, which decodes no entry."""
    return snapshot.size_bytes + snapshot.entry_count * (block_bytes + _INODE_BYTES)


def left_out(
    snapshot: Snapshot, root: bytes, quota: Quota, cached: AbstractSet[bytes], block_bytes: int
) -> dict[bytes, int] | None:
    """The outermost entries that are not in the portion, each with the latest mtime in it.

    ``cached``: the names that have copies. Returns None if the root cannot be split. Slow.
    """
    tree = _Tree(snapshot, root, cached, block_bytes)
    if not tree.can_split(b""):
        return None

    taken, split = _take(tree, quota)
    mtimes_ns: dict[bytes, int] = {}
    for entry in snapshot.entries():
        name = entry.name
        if parent_of(name) not in split or name in taken or name in split:
            continue

        if entry.kind is Kind.DIRECTORY and name in cached:
            split.add(name)
        elif _can_be_left_out(entry) and name not in cached:
            mtimes_ns[name] = tree.latest_ns.get(name, entry.mtime_ns)
    return mtimes_ns


def _take(tree: _Tree, quota: Quota) -> tuple[set[bytes], set[bytes]]:
    """Return the subtrees that the quota allows whole, and the directories that are split."""
    left_bytes = quota.portion_bytes - tree.top.cached_bytes
    taken: set[bytes] = set()
    split = {b""}

    # Descend into the first subtree that does not fit. Each entry in it costs at least a link.
    misfit: Subtree | None = tree.top
    while misfit is not None and misfit.is_directory and tree.can_split(misfit.name):
        subtrees = in_order(list(tree.subtrees_in(misfit.name)))
        left_bytes -= sum(map(tree.link_bytes, subtrees))
        if left_bytes < 0:
            break
        split.add(misfit.name)

        misfit = None
        for subtree in subtrees:
            needed_bytes = max(
                0, subtree.size_bytes - subtree.cached_bytes - tree.link_bytes(subtree)
            )
            if len(taken) == quota.subtrees_max:
                break
            if needed_bytes > left_bytes:
                misfit = subtree
                break
            taken.add(subtree.name)
            left_bytes -= needed_bytes
    return taken, split


class _Tree:
    """The totals of a snapshot's directories. Files are decoded again when they are needed."""

    def __init__(
        self, snapshot: Snapshot, root: bytes, cached: AbstractSet[bytes], block_bytes: int
    ) -> None:
        self.top = Subtree(b"", is_directory=True)
        self.latest_ns: dict[bytes, int] = defaultdict(int)  # the latest mtime in each directory
        self._snapshot = snapshot
        self._root = root
        self._cached = cached
        self._block_bytes = block_bytes
        self._directories = {b"": self.top}
        self._entry_counts: dict[bytes, int] = defaultdict(int)

        layout = layout_of(self._paths(snapshot.entries()))
        self._environments = layout.environments
        self._indivisible = layout.packages | layout.container_roots  # each may need one mount
        self._add_up()

    def can_split(self, directory: bytes) -> bool:
        is_small_enough = self._entry_counts[directory] <= SPLIT_ENTRIES_MAX
        return is_small_enough and self._path_of(directory) not in self._indivisible

    def subtrees_in(self, directory: bytes) -> Iterator[Subtree]:
        for segment in self._segments_around(directory):
            for entry in segment.entries():
                if _can_be_left_out(entry) and parent_of(entry.name) == directory:
                    yield self._directories.get(entry.name) or self._alone(entry)

    def _segments_around(self, directory: bytes) -> list[Segment]:
        """The segments that may have entries below a directory."""
        segments = self._snapshot.segments
        if not directory:
            return segments

        firsts = [segment.first_name for segment in segments]
        start = bisect_right(firsts, directory) - 1
        return segments[start : bisect_right(firsts, directory + b"0")]  # "0" follows "/"

    def link_bytes(self, subtree: Subtree) -> int:
        """The room that a subtree takes if it is left out."""
        if subtree.cached_bytes:
            return 0
        has_block = len(self._path_of(subtree.name)) > _INLINE_LINK_MAX_BYTES
        return _INODE_BYTES + self._block_bytes * has_block

    def _add_up(self) -> None:
        """Compute the total size and the latest mtime of each directory."""
        for entry in self._snapshot.entries():
            subtree = self._alone(entry)
            self._entry_counts[parent_of(entry.name)] += 1
            if subtree.is_directory:
                subtree.is_environment = self._path_of(entry.name) in self._environments
                self._directories[entry.name] = subtree
                self.latest_ns[entry.name] = entry.mtime_ns
            else:
                self._add_to_parent(subtree, entry.mtime_ns)

        for directory in reversed(self._directories.values()):  # children first
            if directory is not self.top:
                self._add_to_parent(directory, self.latest_ns[directory.name])

    def _add_to_parent(self, subtree: Subtree, latest_ns: int) -> None:
        parent = self._directories[parent_of(subtree.name)]
        parent.size_bytes += subtree.size_bytes
        parent.cached_bytes += subtree.cached_bytes
        self.latest_ns[parent.name] = max(self.latest_ns[parent.name], latest_ns)

    def _alone(self, entry: Entry) -> Subtree:
        """The subtree for an entry. That of a directory does not count its contents yet."""
        is_directory = entry.kind is Kind.DIRECTORY
        if is_directory:
            size_bytes = self._block_bytes + _INODE_BYTES
        else:
            data_bytes = self._snapshot.sparse.get(entry.name, entry.size_bytes)
            size_bytes = stored_bytes(data_bytes, self._block_bytes, is_large=entry.large)
        return Subtree(
            entry.name, is_directory, size_bytes, size_bytes * (entry.name in self._cached)
        )

    def _paths(self, entries: Iterable[Entry]) -> Iterator[tuple[bytes, bool]]:
        return ((self._path_of(entry.name), entry.kind is Kind.DIRECTORY) for entry in entries)

    def _path_of(self, name: bytes) -> bytes:
        return self._root + b"/" + name if name else self._root


def stored_bytes(data_bytes: int, block_bytes: int, *, is_large: bool) -> int:
    """An estimate of the room for the copy of a file."""
    size_bytes = in_blocks(data_bytes, block_bytes) + _INODE_BYTES
    if is_large:
        size_bytes += _REPLICA_BYTES + block_bytes + data_bytes // DATA_PER_DIGEST_BYTE
    return size_bytes


def _can_be_left_out(entry: Entry) -> bool:
    """Whether an entry can be left out of a portion by itself.

    Links take little room and stay as they are. A hard link follows its target.
    """
    return entry.kind in (Kind.FILE, Kind.DIRECTORY)
