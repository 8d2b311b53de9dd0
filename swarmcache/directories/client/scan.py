"""Scans a directory tree into a snapshot, with many operations in flight.

A file costs one ``lstat``, for which NFS needs no call if the listing has refreshed the attributes
(``listings.py``). Afterwards the directories are checked again, and the scan is repeated if one has
changed, so that a subdirectory that was swapped does not give a mixture. Symbolic links are
resolved here; the daemon never looks at the source.

Other nodes use the snapshot too, so a scan that meets a stale name fails.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, filterfalse, islice
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.directories.client.listings import Listed, Listings
from swarmcache.directories.client.root import DIRECTORY, FileSystemTypes, Root
from swarmcache.directories.client.scan_entries import Examined, ScannedFiles, Status
from swarmcache.directories.logic.layout import is_unneeded
from swarmcache.directories.logic.orders import Orders
from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.names import Names, nfs_options
from swarmcache.engine.client.workers import TASK_ITEMS_MAX, TaskGroup, Workers
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.snapshot import (
    ENTRIES_MAX,
    PACKED_FILE_MAX_BYTES,
    Entry,
    Kind,
    encode_snapshot,
)
from swarmcache.errors import SourceChanged
from swarmcache.system.files.attributes import rights_of
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.system.files.stale_names import StaleNames, disagree
from swarmcache.system.workers.operations import StatusFields, examine, fields_of
from swarmcache.system.workers.pool import Gate, file_workers
from swarmcache.values.batches import batches
from swarmcache.values.globs import Globs
from swarmcache.values.paths import is_within

SCANS_MAX = 3
NAMES_PER_TASK = 16
NAMES_PER_READ = 256  # of a listing; the kernel fetches about 1,000 at once
# On a local disk these belong to the node's system, even if the tree is on the same disk.
SYSTEM_PREFIXES = (b"/bin/", b"/etc/", b"/lib/", b"/lib64/", b"/sbin/", b"/usr/")
KERNEL_PREFIXES = (b"/dev/", b"/proc/", b"/sys/")

_DANGLING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)

DirectoryState = tuple[int, int, int]  # inode, mtime and ctime of a directory


class Region(Struct, frozen=True):
    """A real directory, and its name in the tree: the root, or the target of a link."""

    path: bytes
    name: bytes

    def name_of(self, path: bytes) -> bytes | None:
        """The name in the tree of a real path; None if it is outside this region."""
        if not is_within(path, self.path):
            return None
        return os.path.join(self.name, path[len(self.path) :].lstrip(b"/")).rstrip(b"/")

    def source_of(self, name: bytes) -> bytes:
        """``Entry.source`` for a name in this region."""
        return self.path + name[len(self.name) :] if self.name else b""


class _TooLarge(Exception):
    """The tree has more than ``ENTRIES_MAX`` entries."""


def scan_directory(root: Root, task: Scan, workers: Workers, gate: Gate) -> bytes:
    """Return the snapshot. No operation begins after the time that ``gate`` has returned.

    Raises SourceChanged, OSError.
    """
    for attempt in range(1, SCANS_MAX + 1):
        scanner = _Scanner(root, task, workers, gate)
        scanner.scan()
        changed, swapped = scanner.recheck()
        # A directory in which a job keeps creating files never settles, and is taken as it was.
        if not changed or (attempt == SCANS_MAX and not swapped):
            entries = scanner.records.take_entries(gate)
            return encode_snapshot(entries, scanner.files.sparse, scanner.orders.encode())
    raise SourceChanged("its subdirectories keep being replaced")


def scan_selection(
    root: Root, names: Sequence[bytes], task: Scan, workers: Workers, gate: Gate
) -> bytes:
    """Return a snapshot of those of the named files that can be packed. Raises OSError."""
    scanner = _Scanner(root, task, workers, gate)
    scanner.select(names)
    return encode_snapshot(scanner.records.take_entries(gate))


class _Scanner:
    """One pass over a tree."""

    def __init__(self, root: Root, task: Scan, workers: Workers, gate: Gate) -> None:
        self._root = root
        self._task = task
        self._unneeded = Globs(task.unneeded)
        self._workers = workers
        self._gate = gate
        self._file_workers = file_workers()
        self._group = TaskGroup(workers)
        self._types = FileSystemTypes()
        # NFS answers ``stat`` and lookups from a cache for up to a minute.
        self._refresh_first = nfs_options(root.status.st_dev) is not None
        # The calls to a local disk are so short that only a long batch is worth a task.
        is_local = self._is_local(root.status.st_dev)
        self._names_per_task = TASK_ITEMS_MAX if is_local else NAMES_PER_TASK
        self._listings = Listings(gate)
        self._names = Names()  # not those of the request: they are older than the scan
        self._stale_names = StaleNames(self._types.of, gate)
        self._listed_inodes: dict[bytes, int] = {}  # of names that may be stale, until examined
        self.files = ScannedFiles(root, task)
        self.records = self.files.records
        self._directories: list[tuple[bytes, DirectoryState]] = []
        self._regions = {root.path: Region(root.path, b"")}
        self._linked_directories: list[tuple[Entry, bytes]] = []  # with the real target
        self.orders = Orders()

    def scan(self) -> None:
        """Record the whole tree, and then the directories to which its links lead."""
        try:
            self._list(self._regions[self._root.path], b"", self._status(b"."))
            self._group.wait()
        except _TooLarge:
            raise OSError(0, f"it has more than {ENTRIES_MAX} entries") from None
        while self._linked_directories:  # in a fixed order, so that all scans agree
            links, self._linked_directories = self._linked_directories, []
            for link, target in sorted(links, key=lambda each: (each[1], each[0].name)):
                self._follow(link, target)

    def select(self, names: Sequence[bytes]) -> None:
        """Record the named files that can be packed, and their parent directories."""
        self._gate()
        self._names.enter(self._root.path)
        for batch in batches(names, NAMES_PER_TASK):
            self._group.submit(self._select, batch)
        self._group.wait()
        parents = {b""}
        for file in self.records.names():
            name = file
            while (name := name.rpartition(b"/")[0]) not in parents:
                parents.add(name)
                self.records.add(Entry(name, Kind.DIRECTORY))

    def recheck(self) -> tuple[bool, bool]:
        """Whether a directory has changed since it was listed, and whether one was replaced."""
        replaced: list[bool] = []  # one item for each directory that has changed

        def check(directories: list[tuple[bytes, DirectoryState]]) -> None:
            for path, state in directories:
                try:
                    found = _state_of(self._status(path))
                except OSError:
                    found = (0, 0, 0)
                if found != state:
                    replaced.append(found[0] not in (0, state[0]))

        for batch in batches(self._directories, NAMES_PER_TASK):
            self._group.submit(check, batch)
        self._group.wait()
        return bool(replaced), any(replaced)

    # --- entries --------------------------------------------------------------------------------

    def _add_original(self, name: bytes, why: str | OSError) -> None:
        """Record an entry as a link to the original. A lack of resources is raised instead."""
        if isinstance(why, OSError):
            if why.errno in _OUT_OF_RESOURCES:
                raise why
            why = reason_of(why)
        self.records.add(Entry(name, Kind.ORIGINAL, target=why.encode()))

    def _status(self, path: bytes) -> Status:
        """``lstat`` with the file server's current attributes."""
        self._gate()
        if not self._refresh_first:
            status = self._cached_status(path)
            if status.st_dev == self._root.status.st_dev or nfs_options(status.st_dev) is None:
                return status
        refresh_attributes(path, self._root.fd)
        return self._cached_status(path)

    def _cached_status(self, path: bytes) -> Status:
        return Status._make(fields_of(os.lstat(path, dir_fd=self._root.fd)))

    def _statuses(self, fd: int, paths: list[bytes], *, refresh: bool) -> list[StatusFields | int]:
        """The status or error number of each path below a directory."""
        slices = self._file_workers.run(examine, fd, paths, refresh, gate=self._gate)
        return list(chain.from_iterable(slices))

    def _list(self, region: Region, name: bytes, status: Status) -> None:
        """Record a directory, list it, and queue its entries to be examined."""
        source = region.source_of(name)
        path = source or name or b"."
        self._gate()
        try:
            fd = os.open(path, DIRECTORY | os.O_NOFOLLOW, dir_fd=self._root.fd)
        except OSError as error:
            if not name:
                raise
            self._add_original(name, error)
            return
        with closing_fd(fd):
            if name:
                mode, group, _ = rights_of(status.st_mode, status.st_gid, fd)
                entry = Entry(name, Kind.DIRECTORY, mtime_ns=_mtime_ns(status), source=source)
                is_own = self._root.is_own(status.st_uid)
                self.records.add(replace(entry, mode=mode, group=group, is_own_directory=is_own))
            self._directories.append((path, _state_of(status)))
            stale, current = self._read(region, name + b"/" if name else b"", fd, status.st_dev)

        for names, refreshed in ((stale, False), (current, True)):
            for batch in self._workers.batches(names, self._names_per_task):
                self._group.submit(self._examine, region, batch, status.st_dev, refreshed)

    def _read(
        self, region: Region, prefix: bytes, fd: int, device: int
    ) -> tuple[list[bytes], list[bytes]]:
        """List a directory, and add the files that need no call. Returns the other names: those
        whose attributes may be stale, and those that the listing has refreshed.

        They wait, because old NFS clients start a listing again if an entry is refreshed meanwhile.
        """
        if not self._listings.may_refresh(device):
            names = self._read_names(prefix, fd, device)
            self.orders.add(prefix[:-1], names)
            return names, []

        listing: list[bytes] = []
        stale: list[bytes] = []
        current: list[bytes] = []
        for batch in self._listings.read(fd, device, ENTRIES_MAX + 1):
            self._gate()
            self._require_room(len(stale) + len(current) + len(batch))
            lasting = [listed for listed in batch if not is_transient(listed.name)]
            listing += [listed.name for listed in lasting]
            stale += [prefix + listed.name for listed in lasting if listed.refreshed is None]

            proven = [listed for listed in lasting if listed.refreshed is not None]
            for name, status in self._add_proven(region, prefix, fd, proven):
                # An automount point has the device and inode of the listing, but is not refreshed.
                if status is None or stat.S_ISDIR(status.st_mode):
                    stale.append(name)
                elif self.files.needs_no_call(status) and not self._is_unneeded(name):
                    self.files.add(name, region.source_of(name), status)
                else:
                    current.append(name)
        self.orders.add(prefix[:-1], listing)
        return stale, current

    def _add_proven(
        self, region: Region, prefix: bytes, fd: int, proven: list[Listed]
    ) -> Iterator[tuple[bytes, Status | None]]:
        """Add the ordinary files among entries that a listing has refreshed, and yield the others.

        The status is None if it is not as recent as the listing.
        """
        results = self._statuses(fd, [listed.name for listed in proven], refresh=False)
        examined = []
        for listed, fields in zip(proven, results, strict=True):
            # Device and inode differ at a mount point, whose attributes no listing refreshes.
            if isinstance(fields, int) or (fields[2], fields[1]) != listed.refreshed:
                yield prefix + listed.name, None
            elif self._is_unneeded(prefix + listed.name):
                yield prefix + listed.name, Status._make(fields)
            else:
                examined.append((prefix + listed.name, fields))

        for name, fields in self._add_ordinary_files(region, examined):
            yield name, Status._make(fields)

    def _read_names(self, prefix: bytes, fd: int, device: int) -> list[bytes]:
        names: list[bytes] = []
        with os.scandir(fd) as listing:
            while batch := list(islice(listing, NAMES_PER_READ)):
                self._gate()
                self._require_room(len(names))
                joined = os.fsencode("/".join([entry.name for entry in batch]))
                encoded = joined.split(b"/")
                has_hidden = b"/." in b"/" + joined  # only such names can be transient
                lasting = filterfalse(is_transient, encoded) if has_hidden else encoded
                names += map(prefix.__add__, lasting)

                if self._stale_names.are_possible_on(device):
                    for name, entry in zip(encoded, batch, strict=True):
                        self._listed_inodes[prefix + name] = entry.inode()
        return names

    def _require_room(self, entries: int) -> None:
        if len(self.records.unsorted) + entries > ENTRIES_MAX:
            raise _TooLarge

    def _is_unneeded(self, name: bytes) -> bool:
        return bool(self._task.unneeded) and is_unneeded(self._unneeded, self._root.path, name)

    def _examine(self, region: Region, names: list[bytes], device: int, refreshed: bool) -> None:
        """Get the status of names in a directory on ``device``, and record them.

        ``refreshed``: this scan has already refreshed their cached attributes.
        """
        self._require_room(len(names))
        if self._task.unneeded:
            names = self._without_unneeded(names)

        paths = list(map(region.source_of, names)) if region.name else names
        refresh = not refreshed and (self._refresh_first or nfs_options(device) is not None)
        results = self._statuses(self._root.fd, paths, refresh=refresh)
        examined = []
        for name, result in zip(names, results, strict=True):
            if not isinstance(result, int):
                examined.append((name, result))
            elif result != errno.ENOENT:  # removed since the listing, which ``recheck`` notices
                self._add_original(name, OSError(result, os.strerror(result)))

        if self._listed_inodes:
            self._refuse_stale(region, examined, device)

        for name, fields in self._add_ordinary_files(region, examined):
            status = Status._make(fields)
            try:
                if status.st_dev != device and not (refresh or refreshed):  # it may be on NFS
                    status = self._status(region.source_of(name) or name)
                self._add_by_type(region, name, status)
            except FileNotFoundError:
                continue
            except OSError as error:
                self._add_original(name, error)

    def _refuse_stale(self, region: Region, examined: list[Examined], device: int) -> None:
        """Raise SourceChanged if one of the names is stale."""
        for name, fields in examined:
            status = Status._make(fields)
            listed_inode = self._listed_inodes.pop(name, status.st_ino)
            if status.st_dev != device or not disagree(listed_inode, status.st_ino):
                continue
            path = region.source_of(name) or os.path.join(self._root.path, name)
            with suppress(FileNotFoundError):  # removed since, which ``recheck`` notices
                if self._stale_names.is_stale(*os.path.split(path), status.st_ino):
                    raise _stale(name)

    def _is_stale(self, path: bytes, target: Status) -> bool:
        """Whether a path has reached its target through a stale name. Raises OSError."""
        return self._stale_names.are_possible_on(target.st_dev) and self._stale_names.are_on(path)

    def _without_unneeded(self, names: list[bytes]) -> list[bytes]:
        """Record the unneeded names as links to the original, and return the others."""
        needed = []
        for name in names:
            if self._is_unneeded(name):
                self._add_original(name, "no request has needed it")
            else:
                needed.append(name)
        return needed

    def _add_ordinary_files(self, region: Region, examined: list[Examined]) -> list[Examined]:
        """Record the files that need none of the decisions of ``files.add``; return the others."""
        if region.name or self._task.careful:
            return examined
        return self.records.add_ordinary(
            examined, self._root.status.st_dev, self._task.stable_inodes
        )

    def _add_by_type(self, region: Region, name: bytes, status: Status) -> None:
        """Record an entry, or queue a directory to be listed. Raises OSError."""
        source = region.source_of(name)
        if self._task.shared and self._is_other_local_disk(status):
            self._add_original(name, "a file system of this node is mounted there")
        elif stat.S_ISREG(status.st_mode):
            self.files.add(name, source, status)
        elif stat.S_ISDIR(status.st_mode):
            self._group.submit(self._list, region, name, status)
        elif stat.S_ISLNK(status.st_mode):
            self._add_link(region, Entry(name, Kind.SYMLINK, mtime_ns=_mtime_ns(status)), source)
        else:
            self._add_original(name, "it is a FIFO, socket or device")

    def _select(self, names: Sequence[bytes]) -> None:
        for name in names:
            try:
                path = os.path.join(self._root.path, name)
                self._names.enter(os.path.dirname(path))
                status = self._status(name)
                small = stat.S_ISREG(status.st_mode) and status.st_size <= PACKED_FILE_MAX_BYTES
                can_be_packed = small and status.st_dev == self._root.status.st_dev
                if can_be_packed and not self._is_stale(path, status):
                    self.files.add(name, b"", status)
            except OSError:
                continue  # the request for the single file reports the error

    # --- symbolic links -------------------------------------------------------------------------

    def _add_link(self, region: Region, link: Entry, source: bytes) -> None:
        """Record a symbolic link. If it leads to data outside the tree, that is copied instead."""
        name = link.name
        text = os.readlink(source or name, dir_fd=self._root.fd)
        if _stays_inside(text, depth=name[len(region.name) :].lstrip(b"/").count(b"/")):
            self.records.add(replace(link, target=text))
            return

        path = source or os.path.join(self._root.path, name)
        self._names.revalidate(os.path.join(os.path.dirname(path), text))
        target = os.path.realpath(path)
        try:
            status = self._status(target)
        except OSError as error:
            if error.errno not in _DANGLING:
                raise
            # A relative text would leave the copy, and could reach an old copy of the target.
            self.records.add(replace(link, target=text if text.startswith(b"/") else target))
            return

        inside = self._regions[self._root.path].name_of(target)
        if inside is not None:
            self._add_relative_link(link, inside)
        elif stat.S_ISLNK(status.st_mode):  # a loop
            self.records.add(replace(link, target=text if text.startswith(b"/") else target))
        elif self._is_system(target, status):
            direct = text.startswith((*SYSTEM_PREFIXES, *KERNEL_PREFIXES))
            self.records.add(replace(link, target=text if direct else target))
        elif self._is_stale(path, status):
            raise _stale(name)
        elif stat.S_ISREG(status.st_mode):
            self.files.add(name, target, status)
        elif stat.S_ISDIR(status.st_mode):
            self._linked_directories.append((link, target))
        else:
            self._add_original(name, "it leads to a FIFO, socket or device")

    def _add_relative_link(self, link: Entry, target_name: bytes) -> None:
        text = os.path.relpath(b"/" + target_name, os.path.dirname(b"/" + link.name))
        self.records.add(replace(link, target=text))

    def _is_local(self, device: int) -> bool:
        fs_type = self._types.of(device)
        return not fs_type or fs_type in self._task.local_types

    def _is_other_local_disk(self, status: Status) -> bool:
        return status.st_dev != self._root.status.st_dev and self._is_local(status.st_dev)

    def _is_system(self, target: bytes, status: Status) -> bool:
        """Whether a link leads to something that each node has for itself."""
        path = target + b"/"
        if path.startswith(KERNEL_PREFIXES) or self._is_other_local_disk(status):
            return True
        return path.startswith(SYSTEM_PREFIXES) and self._is_local(status.st_dev)

    def _follow(self, link: Entry, target: bytes) -> None:
        """Add a directory from outside under the name of its link, unless the tree has it."""
        parent = target
        while parent not in self._regions and parent != b"/":
            parent = os.path.dirname(parent)
        region = Region(target, link.name)
        if parent in self._regions:
            self._add_relative_link(link, self._regions[parent].name_of(target) or b"")
        elif region.name_of(self._root.path) is not None:
            self._add_original(link.name, "it leads to a directory that contains this one")
        else:
            self._add_region(region)

    def _add_region(self, region: Region) -> None:
        """Scan a linked directory. If that fails, remove its entries and link to the original."""
        lists: list[list[Any]] = [
            self.records.unsorted,
            self._directories,
            self._linked_directories,
        ]
        lengths = [len(items) for items in lists]
        try:
            self._group.submit(self._list, region, region.name, self._status(region.path))
            self._group.wait()
            self._regions[region.path] = region
        except (_TooLarge, OSError) as error:
            self._group = TaskGroup(self._workers)
            for items, length in zip(lists, lengths, strict=True):
                del items[length:]
            self.orders.remove_tree(region.name)
            too_large = "it leads to a directory with too many entries"
            self._add_original(region.name, error if isinstance(error, OSError) else too_large)


def _stale(name: bytes) -> SourceChanged:
    return SourceChanged(f"this node still sees the former {os.fsdecode(name)!r} in it")


def _mtime_ns(status: Status) -> int:
    return status.st_mtime_ns if abs(status.st_mtime_ns) < 2**63 else 0


def _state_of(status: Status) -> DirectoryState:
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns


def _stays_inside(text: bytes, depth: int) -> bool:
    """Whether a link so many directories below the top of a region means the same in the copy."""
    parts = text.split(b"/")
    ups = parts.count(b"..")
    return bool(parts[0]) and ups <= depth and b".." not in parts[ups:]
