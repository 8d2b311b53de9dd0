"""Space accounting for one cache disk: stored and reserved bytes and inodes, against the limits.

A directory reserves its whole room before it copies anything, with an *earmark* for each large
file. A download or a group takes its earmarks over. So the room is taken once, and no other request
finds it free.

Space is planned in the disk's blocks. On ZFS, which is untested, each file counts as at least one
record.

Invariant: replicas and reservations together never exceed ``max_usage``, and if all reservations
were used now, neither free space nor free inodes would fall below ``min_free``. No
reservation takes an ordinary user above ``max_usage_per_user``, which does not count what the site
list pins.
"""

from __future__ import annotations

import math
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.object_files import INODES_PER_COPY
from swarmcache.engine.logic.refusals import InBucket, Limit, Reader, Refusal, RefusedRequest
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.errors import NoSpace
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.logic.eviction import Shares
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import VersionId

# Headroom under both limits for scratch files and the index's write-ahead log, which grows a little
# beyond LOG_SIZE_MAX_BYTES between checkpoints (measured: 4.8 MiB).
UNCOUNTED_MAX_BYTES = 8 << 20
# Cost of a file besides its blocks and its manifest's: an index row, two inodes where they are
# allocated on demand (XFS), and three directory entries. Measured with one directory per file: 1.9
# KiB on ext4, 2.4 KiB on XFS. Tiny files have a share of a pack instead of the second inode; see
# manifest_files.PACKED_MAX_BYTES.
OVERHEAD_BYTES = 4096
# Headroom above ``min_free`` for scratch files and the directories of further users' links.
UNCOUNTED_INODES = 16
OBJECT_DIRECTORIES = 256


class Measure(Enum):
    """What a limit counts, and so the unit of a shortfall and of all that is evicted for it."""

    DISK_BYTES = "min_free: the blocks of a copy"
    CHARGED_BYTES = "max_usage and max_usage_per_user: its blocks and OVERHEAD_BYTES"
    COPIES = "the limits on inodes: one for each copy, whatever its size"

    def of(self, size_bytes: int, copies: int = 1) -> int:
        """The amount, in this measure, of ``copies`` copies with this total size."""
        if self is Measure.COPIES:
            return copies
        return size_bytes + (copies * OVERHEAD_BYTES if self is Measure.CHARGED_BYTES else 0)


class UserLimits(Struct, frozen=True):
    """How users divide a disk; see ``core.shares``.

    ``max_usage`` maps the capacity of the disk to the bytes that one user may take.
    ``min_age_s`` replaces ``SpaceLimits.min_age_s`` for a user above the share or at the limit.
    ``unlimited``: the name of the user whose copies are the site's, and who has no limit.
    """

    max_usage: Callable[[int], int] | None = None
    min_age_s: float = math.inf
    unlimited: str | None = None


class SpaceLimits(Struct, frozen=True):
    """``min_free`` and ``max_usage`` take the capacity of the disk in bytes.

    ``min_free`` returns the bytes that stay free, ``max_usage`` the bytes that the cache may take.
    ``min_age_s``: a copy that was used within this time is not evicted.
    """

    min_free: Callable[[int], int]
    max_usage: Callable[[int], int]
    min_age_s: float
    users: UserLimits = UserLimits()

    def inode_room(self, disk: os.statvfs_result, copies: int, reserved: int) -> tuple[int, int]:
        """How many more inodes ``max_usage`` and ``min_free`` allow; negative where exceeded.

        ``copies`` includes downloads, which may still create ``reserved`` inodes. ``min_free``
        keeps the same share of the inodes free as of the bytes. ``max_usage`` limits inodes only
        as a percentage: applied to the inode count, a size in bytes is as good as no limit.
        """
        if not (disk.f_blocks and disk.f_files and 0 <= disk.f_favail <= disk.f_files):
            return sys.maxsize, sys.maxsize  # no inode table: Btrfs, many FUSE file systems
        capacity_bytes = disk.f_blocks * disk.f_frsize
        keep_free = disk.f_files * self.min_free(capacity_bytes) // capacity_bytes
        return (
            self.max_usage(disk.f_files) - copies * INODES_PER_COPY,
            disk.f_favail - reserved - UNCOUNTED_INODES - keep_free,
        )


class Demand(Struct, frozen=True):
    """The space requested for ``version``, or for a batch that begins with it.

    ``user``: the name of the requester, or empty. ``exempt_bytes``: the part that is not charged to
    that user. ``is_awaited``: a client waits for it, so it may take the room of open downloads.
    ``taken_bytes``: the room that the same copy has got before, if it grows.

    ``version`` decides what is evicted: other versions at its path give way, even if claimed. So an
    extraction has its own root there, and its source in ``archive``, which only a refusal reads.
    """

    version: FileVersion
    size_bytes: int
    inodes: int = 0
    files: int = 0
    user: str = ""
    exempt_bytes: int = 0
    is_awaited: bool = True
    taken_bytes: int = 0
    archive: bytes = b""

    @property
    def charged_bytes(self) -> int:
        """What it adds to the user's charge."""
        charged_bytes = self.size_bytes - self.exempt_bytes
        return charged_bytes + OVERHEAD_BYTES if self.user and charged_bytes > 0 else 0


class Reservation(Struct, eq=False):
    """The space reserved for a batch of ``files``, or for a directory.

    It has bytes by version id, and inodes. ``archive``: that of its ``Demand``.
    """

    sizes_bytes: dict[VersionId, int]
    inodes: int
    user: str = ""
    files: Sequence[FileVersion] = ()
    archive: bytes = b""


class Earmark(Struct, eq=False):
    """The part of a directory's reservation in ``account`` that is for one download.

    ``spend`` subtracts bytes and inodes from that reservation.
    """

    account: SpaceAccount
    size_bytes: int
    spend: Callable[[int, int], None]
    is_released: bool = False

    @property
    def has_room(self) -> bool:
        """Whether bytes are set aside. None are if the large files must find their own disks."""
        return self.size_bytes > 0 and not self.is_released

    def release(self) -> None:
        """Make the room free, unless that has been done."""
        if not self.is_released:
            self.is_released = True
            self.spend(self.size_bytes, INODES_PER_COPY)

    def restore(self) -> None:
        """Undo ``release``. No other request may have found the room free since then."""
        if self.is_released:
            self.is_released = False
            self.spend(-self.size_bytes, -INODES_PER_COPY)


class SpaceAccount:
    """The reservations on one disk. ``PartialStore`` and ``PartialFiles`` change them under
    ``lock``."""

    def __init__(self, directory_fd: int, limits: SpaceLimits, index: CacheIndex) -> None:
        """``directory_fd``: the directory of the partial files."""
        self._fd = directory_fd
        self._index = index
        self.limits = limits
        self.is_one_of_several = False  # the node has further cache disks
        self.is_for_job = False  # the daemon is a job's own
        # Also keeps two reservations from counting on the same free space.
        self.lock = threading.RLock()
        self.open_paths: Callable[[], list[bytes]] = list  # the sources of the open partial files
        self.partials: dict[VersionId, int] = {}  # the bytes reserved for each partial file
        self.requesters: dict[VersionId, str] = {}  # the user charged for each, if any
        # The data that a partial file may come to hold; 0 where the disk has allocated all of it.
        self.unallocated: dict[VersionId, int] = {}
        self.batches: dict[Reservation, tuple[int, int]] = {}  # bytes and files still to come
        self.evicting_for: Demand | None = None  # the demand that the current eviction is for
        # What each cached directory takes besides its replicas: user, number of copies, bytes.
        self.directory_usage: Callable[[], list[tuple[str, int, int]]] = list
        self.listed_replicas: Callable[[], set[VersionId]] = set  # those that the site list pins

    @contextmanager
    def taking_over(self, earmarks: Collection[Earmark]) -> Iterator[list[Earmark]]:
        """Lock the account, and free its earmarked room for the block, which reserves that room.

        Yields the earmarks that it has released. If the block is refused, the room stays earmarked.
        So no other request ever finds it free.
        """
        with self.lock:
            own = self.unreleased(earmarks)
            for earmark in own:
                earmark.release()
            try:
                yield own
            except NoSpace:
                for earmark in own:
                    earmark.restore()
                raise

    def unreleased(self, earmarks: Collection[Earmark]) -> list[Earmark]:
        """Those among the earmarks that a download on this disk can take over."""
        return [each for each in earmarks if each.account is self and not each.is_released]

    def reserved_bytes(self) -> int:
        """The total of all reservations, used or not."""
        # No lock, because ``begin`` holds it during a possibly slow fallocate.
        batches_bytes = sum(left_bytes for left_bytes, _ in list(self.batches.values()))
        return sum(list(self.partials.values())) + batches_bytes

    def reserved_for(self, user: str) -> int:
        """The part of ``reserved_bytes`` that is charged to a user."""
        return sum(size_bytes for name, _, size_bytes in self._reservations() if name == user)

    def reserved_to_unpack(self, user: str, archive: bytes) -> int:
        """The part of ``reserved_bytes`` that is for a user's extractions of this archive."""
        return sum(
            size_bytes
            for reservation, (size_bytes, _) in list(self.batches.items())
            if reservation.archive and (reservation.user, reservation.archive) == (user, archive)
        )

    def _reservations(self) -> list[tuple[str, int, int]]:
        """The user, the number of copies and the bytes of each reservation."""
        rows = [(user, 1, self.partials.get(v, 0)) for v, user in list(self.requesters.items())]
        return rows + [(it.user, count, size) for it, (size, count) in list(self.batches.items())]

    def usage_max_bytes(self) -> int:
        """``max_usage`` for this disk. Raises LocalError if the disk fails."""
        return self.limits.max_usage(self._capacity_bytes())

    def _capacity_bytes(self) -> int:
        with disk_errors("query the disk size"):
            disk = os.fstatvfs(self._fd)
        return disk.f_blocks * disk.f_frsize

    def room_bytes(self) -> int:
        """How many more bytes the limits allow. Raises LocalError if the disk fails."""
        return max(0, self.balance_bytes())

    def balance_bytes(self) -> int:
        """Like ``room_bytes``, but negative when a limit is exceeded. Raises LocalError."""
        with self.lock, disk_errors("query free space"):
            return min(self._rooms_bytes())

    def room_if_empty(self) -> tuple[int, int, Measure]:
        """The bytes and inodes that the cache could take if it were empty. Raises LocalError.

        The third value says how the bytes are counted, which depends on whether ``max_usage`` or
        ``min_free`` is the tighter limit.
        """
        with self.lock, disk_errors("query free space"):
            evicting = self.evicting_for
            allowed_bytes, free_bytes = self._rooms_bytes(evicting.version if evicting else None)
            inodes = min(self._rooms_inodes()) + (evicting.inodes if evicting else 0)
            count, taken_bytes = self._replicas()
            count = self._count_with(count)
            taken_bytes += self.reserved_bytes()

        measure = Measure.CHARGED_BYTES if allowed_bytes < free_bytes else Measure.DISK_BYTES
        size_bytes = min(allowed_bytes, free_bytes) + measure.of(taken_bytes, count)
        return size_bytes, inodes + count * INODES_PER_COPY, measure

    def min_free_binds(self) -> bool:
        """Whether ``min_free`` leaves less room than ``max_usage``. Raises LocalError."""
        with self.lock, disk_errors("query free space"):
            allowed_bytes, free_bytes = self._rooms_bytes()
        return free_bytes <= allowed_bytes

    def excess_bytes(self) -> int:
        """The excess over the limits; 0 during an eviction. Raises LocalError."""
        with self.lock, disk_errors("query free space"):
            return 0 if self.evicting_for else max(0, -min(self._rooms_bytes()))

    def excess_files(self) -> int:
        """About how many replicas must go to keep the limits on inodes. Raises LocalError."""
        with self.lock, disk_errors("query free inodes"):
            missing = 0 if self.evicting_for else max(0, -min(self._rooms_inodes()))
        return -(-missing // INODES_PER_COPY)

    def _replicas(self) -> tuple[int, int]:
        """Number and size of the replicas. Until the index is complete, all used space counts."""
        if self._index.complete:
            count, stored_bytes = self._index.totals()
            for _, copies, directory_bytes in self.directory_usage():
                count, stored_bytes = count + copies, stored_bytes + directory_bytes
            return count, stored_bytes
        disk = os.fstatvfs(self._fd)
        return 0, (disk.f_blocks - disk.f_bfree) * disk.f_frsize

    def _other_demand(self, version: FileVersion | None) -> Demand | None:
        """The demand that an eviction is freeing space for, unless it is for ``version`` itself."""
        other = self.evicting_for
        return None if other is None or other.version == version else other

    def _count_with(self, replicas: int) -> int:
        """The number of replicas, partial files and files to come in batches."""
        return replicas + len(self.partials) + sum(n for _, n in [*self.batches.values()])

    def _rooms_bytes(self, for_version: FileVersion | None = None) -> tuple[int, int]:
        """What is left of ``max_usage``, and what is free above ``min_free``."""
        # Read before the free space, so that a concurrent write counts twice instead of not at all.
        unallocated = sum(self.unallocated_now(version_id) for version_id in self.unallocated)
        unallocated += sum(left_bytes for left_bytes, _ in list(self.batches.values()))
        disk = os.fstatvfs(self._fd)
        capacity_bytes = disk.f_blocks * disk.f_frsize
        count, taken_bytes = self._replicas()
        taken_bytes += self.reserved_bytes() + UNCOUNTED_MAX_BYTES
        taken_bytes += (self._count_with(count) + 1) * OVERHEAD_BYTES
        free_bytes = disk.f_bavail * disk.f_frsize - unallocated - UNCOUNTED_MAX_BYTES
        if other := self._other_demand(for_version):
            taken_bytes += other.size_bytes + OVERHEAD_BYTES
            free_bytes -= other.size_bytes
        return (
            self.limits.max_usage(capacity_bytes) - taken_bytes,
            free_bytes - self.limits.min_free(capacity_bytes),
        )

    def _rooms_inodes(self, demand: Demand | None = None) -> tuple[int, int]:
        """The inodes left under ``max_usage`` and above ``min_free`` once ``demand`` is met."""
        other = self._other_demand(demand.version if demand else None)
        demands = [wanted for wanted in (demand, other) if wanted is not None]
        copies = self._count_with(self._replicas()[0]) + sum(wanted.files for wanted in demands)
        reserved = sum(wanted.inodes for wanted in demands)
        reserved += sum(batch.inodes for batch in list(self.batches))
        if paths := self.open_paths():
            reserved += inodes_needed(paths)
        return self.limits.inode_room(os.fstatvfs(self._fd), copies, reserved)

    def check(self, demand: Demand) -> None:
        """Raise NoSpace if the limits do not allow ``demand``. Needs the lock."""
        if self.over_user_limit(demand) > 0:
            raise RefusedRequest(self.refusal_at_user_limit(demand))
        if demand.size_bytes > max(0, min(self._rooms_bytes(demand.version))):
            raise RefusedRequest(self.refusal_of_bytes(demand))
        if demand.files and min(self._rooms_inodes(demand)) < 0:
            raise RefusedRequest(self.refusal_of_inodes(demand))

    def refusal_at_user_limit(self, demand: Demand) -> Refusal:
        """The refusal of a demand that ``over_user_limit`` does not allow. Raises LocalError."""
        max_bytes = self.user_max_bytes(demand.user) or 0
        if demand.charged_bytes + demand.taken_bytes > max_bytes:
            return self._refusal(demand, Limit.PER_USER, max_bytes, is_too_large=True)
        left_bytes = demand.size_bytes - self.over_user_limit(demand)
        return self._refusal(demand, Limit.PER_USER, left_bytes + demand.taken_bytes)

    def refusal_of_bytes(self, demand: Demand) -> Refusal:
        """The refusal of a demand for which the disk lacks bytes. Raises LocalError."""
        with self.lock, disk_errors("query free space"):
            allowed, free = self._rooms_bytes(demand.version)
            count, used_bytes = self._replicas()
            count, used_bytes = self._count_with(count), used_bytes + self.reserved_bytes()

        allowed_if_empty = allowed + Measure.CHARGED_BYTES.of(used_bytes, count)
        free_if_empty = free + used_bytes
        whole_bytes = demand.size_bytes + demand.taken_bytes
        if whole_bytes <= min(allowed_if_empty, free_if_empty):
            left_bytes = min(allowed, free) + demand.taken_bytes
            return self._refusal(demand, self._tighter(allowed, free), left_bytes)

        limit = self._tighter(allowed_if_empty, free_if_empty)
        room_bytes = min(allowed_if_empty, free_if_empty)
        disk_room_bytes = free_if_empty + self.limits.min_free(self._capacity_bytes())
        if whole_bytes > disk_room_bytes:  # so no setting helps
            limit, room_bytes = Limit.DISK, disk_room_bytes
        return self._refusal(demand, limit, room_bytes, is_too_large=True)

    def refusal_of_inodes(self, demand: Demand) -> Refusal:
        """The refusal of a demand for which the disk lacks inodes. Raises LocalError."""
        with self.lock, disk_errors("query free inodes"):
            allowed, free = self._rooms_inodes(demand)
            used = self._count_with(self._replicas()[0]) * INODES_PER_COPY
        missing = max(1, -min(allowed, free))
        limit = self._tighter(allowed, free)
        refusal = self._refusal(demand, limit, 0, is_too_large=missing > used)
        return replace(refusal, missing_inodes=missing)

    def _refusal(
        self, demand: Demand, limit: Limit, room_bytes: int, *, is_too_large: bool = False
    ) -> Refusal:
        return Refusal(
            os.fsdecode(demand.archive or demand.version.path),
            demand.size_bytes + demand.taken_bytes,
            limit,
            max(0, room_bytes),
            self._reader(demand.user),
            is_too_large,
            is_growing=demand.taken_bytes > 0,
            has_several_disks=self.is_one_of_several,
            in_bucket=_in_bucket(demand.version),
        )

    def _reader(self, user: str) -> Reader:
        if self.is_for_job:
            return Reader.JOB
        is_admin = os.geteuid() != 0 or user in ("", self.limits.users.unlimited)
        return Reader.ADMIN if is_admin else Reader.USER

    def _tighter(self, allowed: int, free: int) -> Limit:
        """The limit that leaves less, given what ``max_usage`` and ``min_free`` leave."""
        capacity_bytes = self._capacity_bytes()
        if allowed < free and self.limits.max_usage(capacity_bytes) < capacity_bytes:
            return Limit.MAX_USAGE
        if allowed >= free and self.limits.min_free(capacity_bytes):
            return Limit.MIN_FREE
        return Limit.DISK

    def missing_bytes(self, demand: Demand) -> tuple[int, Measure]:
        """The shortfall under the tighter limit."""
        with self.lock, disk_errors("query free space"):
            allowed_bytes, free_bytes = self._rooms_bytes(demand.version)
        if allowed_bytes < free_bytes:
            return demand.size_bytes - allowed_bytes, Measure.CHARGED_BYTES
        return demand.size_bytes - free_bytes, Measure.DISK_BYTES

    def missing_files(self, demand: Demand) -> tuple[int, Measure]:
        """How many copies must go for the inodes of ``demand``. Each frees at least one."""
        with self.lock, disk_errors("query free inodes"):
            allowed, free = self._rooms_inodes(demand) if demand.files else (0, 0)
        return -min(allowed // INODES_PER_COPY, free), Measure.COPIES

    def charges(self, measure: Measure = Measure.CHARGED_BYTES) -> Counter[str]:
        """What each user's copies and reservations amount to."""
        rows = [*self._index.usage(), *self.directory_usage(), *self._reservations()]
        charges: Counter[str] = Counter()
        for user, count, size_bytes in rows:
            if user:
                charges[user] += measure.of(size_bytes, count)
        return charges

    def shares(self, demand: Demand | None, missing: int, measure: Measure) -> Shares:
        """The users' fair shares when ``demand`` lacks the amount ``missing``.

        Without a user's demand, no user counts as above the share. Raises LocalError.
        """
        if demand is None or not demand.user:
            return Shares(0, {})
        with self.lock, disk_errors("query free space"):
            count, taken_bytes = self._replicas()
            taken = measure.of(taken_bytes + self.reserved_bytes(), self._count_with(count))
            wanted = measure.of(demand.size_bytes - demand.exempt_bytes, demand.files)
            capacity = taken + max(0, wanted - missing)
            return Shares.of(self.charges(measure), demand.user, wanted, capacity)

    def user_max_bytes(self, user: str) -> int | None:
        """``max_usage_per_user`` for this disk, if it is set and applies. Raises LocalError."""
        limits = self.limits.users
        if limits.max_usage is None or user == limits.unlimited:
            return None
        return limits.max_usage(self._capacity_bytes())

    def over_user_limit(self, demand: Demand) -> int:
        """By how many bytes ``demand`` would exceed ``max_usage_per_user``. Raises LocalError."""
        if not demand.charged_bytes or (max_bytes := self.user_max_bytes(demand.user)) is None:
            return 0
        with self.lock:
            taken_bytes = self.charges()[demand.user] + demand.charged_bytes
            other = self._other_demand(demand.version)
        if other is not None and other.user == demand.user:
            taken_bytes += other.charged_bytes

        if taken_bytes > max_bytes:  # only then, because it takes a scan
            exempt = self.exempt_replicas(demand.user)
            taken_bytes -= Measure.CHARGED_BYTES.of(sum(exempt.values()), len(exempt))
        return taken_bytes - max_bytes

    def exempt_replicas(self, user: str) -> dict[VersionId, int]:
        """The user's replicas that do not count against the limit, with their disk space in bytes.

        The site list keeps them anyway. Raises LocalError.
        """
        listed = self.listed_replicas()
        charges = self._index.charges_of(user) if listed else []
        return {version_id: size for version_id, size in charges if version_id in listed}

    def unallocated_now(self, version_id: VersionId) -> int:
        """How much of the free space a partial file may still take. Raises OSError."""
        most = self.unallocated.get(version_id, 0)  # absent if it was discarded meanwhile
        try:
            return (
                max(0, most - allocated_bytes(os.lstat(version_id.hex(), dir_fd=self._fd)))
                if most
                else 0
            )
        except FileNotFoundError:
            return 0  # just committed, so fully written


def _in_bucket(version: FileVersion) -> InBucket | None:
    """What the version of a demand names in a bucket. That of a directory has no size."""
    if not is_bucket_path(version.path):
        return None
    return InBucket.OBJECT if version.size_bytes else InBucket.PREFIX


def allocated_bytes(status: os.stat_result) -> int:
    return 512 * status.st_blocks  # the unit of st_blocks is always 512 bytes


def inodes_needed(paths: Collection[bytes]) -> int:
    """The most inodes that new copies of these sources take at any moment.

    Each has a file, a manifest, a journal and a link (an inode on tmpfs), and may need a directory
    of objects and every directory on the way to its user's link.
    """
    directories: set[bytes] = set()
    for path in paths:
        while path and (path := path.rpartition(b"/")[0]) not in directories:
            directories.add(path)
    journal = 1  # a batch has none, so one is the most
    return 3 * len(paths) + journal + min(len(paths), OBJECT_DIRECTORIES) + len(directories)
