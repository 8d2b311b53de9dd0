"""What protects a cached directory or an extraction from eviction.

Example: job A runs Python from a cached environment, and job B needs room. Neither the environment
nor the base Python that its links lead to may go. A copy stays while:

- It is pinned (``Record.pinned_by``).
- A client holds it or one of its small files, or it is being built.
- It is in use: a process has a path in it open, mapped, mounted or as its working directory, or
  names it in its command line or environment (``open_paths.py``), or has one of its large files
  open.
- It was handed out or found in use within ``cache.min_age`` (``Record.used_s``).

The first three also cover the copies that its symbolic links lead to, on any disk, such as the
base Python of an environment, or a parent that may have put its own links into it. Use covers the
copies within it too: its job sees their names. A copy holds its large files while it exists.

``stays.py`` adds the claims of jobs, and gives the same answers for single files.

Invariant: pins, holds and the time of the last use are checked under the lock that makes a copy
busy, so a copy that was handed out since it was chosen stays.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import repeat, starmap
from typing import TypeVar
from weakref import WeakKeyDictionary

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.layers import LINKING_DIRECTORIES
from swarmcache.engine.wire.snapshot import Kind
from swarmcache.errors import DiskFailed
from swarmcache.store.files.open_paths import UsedPaths, paths_in_use
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import CachedDirectory, Listing, Scope, directory_id
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.paths import is_below, is_within, parent_of, with_ancestors

ProcessScans = dict["Protection", UsedPaths]  # the scans of /proc that several calls share, by disk
Keeper = TypeVar("Keeper")


class Protection:
    """Tells which copies of one cache directory must stay, by their ids. Thread-safe.

    Methods other than ``is_held`` and ``held_paths`` are slow and raise LocalError.
    """

    def __init__(self, replicas: ReplicaStore, lock: threading.Condition) -> None:
        """``lock`` is the registry's, which guards the copies."""
        self._replicas = replicas
        self._lock = lock
        self._table = replicas.copies
        self._copies = replicas.copies.by_id

        # Cached results of reading the listings.
        self._listed_links: WeakKeyDictionary[Listing, set[bytes]] = WeakKeyDictionary()
        self._conflicts: WeakKeyDictionary[Listing, WeakKeyDictionary[Listing, bool]]
        self._conflicts = WeakKeyDictionary()

        # Of the whole node: its disks, and the copies that hold each large file.
        self.disks: Sequence[Protection] = [self]
        self.holders: Mapping[VersionId, Sequence[CachedDirectory]] = {}

    def seize(
        self, directory_id: DirectoryId, newest_s: float, *, even_pinned: bool
    ) -> CachedDirectory | None:
        """Make a copy busy for its eviction; None if pinned, held or used after ``newest_s``."""
        cached = self._copies.get(directory_id)
        if cached is None or self.held([cached]) or (not even_pinned and self.pins([cached])):
            return None

        with self._lock:
            if self._copies.get(directory_id) is not cached or self.is_held(cached):
                return None
            if cached.record.pinned_by and not even_pinned:
                return None
            if cached.record.used_s > newest_s:
                return None

            cached.busy = True
            return cached

    def keepers(
        self,
        asked: Collection[CachedDirectory],
        keepers_of: Callable[[Protection, CachedDirectory], Collection[Keeper]],
    ) -> dict[DirectoryId, set[Keeper]]:
        """What keeps each of these copies, directly or through links, if anything does.

        ``keepers_of`` tells what keeps one copy directly. It gets the disk of that copy too.
        """
        ids = {cached.directory_id for cached in asked}
        found: dict[DirectoryId, set[Keeper]] = {}
        for disk, cached in self._near(asked):
            if keepers := keepers_of(disk, cached):
                for covered in (cached, *disk.linked(cached)):
                    if (key := covered.directory_id) in ids:
                        found.setdefault(key, set()).update(keepers)
        return found

    # --- pins -----------------------------------------------------------------------------------

    def pins(self, asked: Collection[CachedDirectory] | None = None) -> dict[DirectoryId, set[int]]:
        """The uids whose pins cover each of these copies; by default of all on the node."""
        if asked is None:
            asked = [cached for disk in self._disks() for cached in list(disk._copies.values())]
        return self.keepers(asked, lambda _, cached: cached.record.pinned_by)

    # --- holds ----------------------------------------------------------------------------------

    def held(self, asked: Collection[CachedDirectory]) -> set[DirectoryId]:
        """Those of these copies that are held, also through links."""
        whole = self.keepers(asked, lambda disk, cached: [True] * disk._is_held_whole(cached))
        return {*whole, *(cached.directory_id for cached in asked if self.is_held(cached))}

    def is_held(self, cached: CachedDirectory) -> bool:
        """Whether it is being built, or a client holds it or one of its small files."""
        with self._lock:
            return bool(self.held_paths(cached)) or cached.busy or self._is_held_whole(cached)

    def _is_held_whole(self, cached: CachedDirectory) -> bool:
        return self._replicas.uses.held(cached.directory_id)

    def held_paths(self, cached: CachedDirectory) -> list[bytes]:
        """The real paths of its small files that clients hold."""
        held = self._replicas.uses.held
        with self._lock:
            cached.held_files = {key: path for key, path in cached.held_files.items() if held(key)}
            return list(cached.held_files.values())

    # --- use ------------------------------------------------------------------------------------

    def in_use(
        self, directory_ids: Iterable[DirectoryId], *, look: ProcessScans | None = None
    ) -> set[DirectoryId]:
        """The copies among these that a process uses, for a removal.

        Besides ``seen_in_use``, it tests each large file with a lease. That finds the processes
        that /proc hides, but makes a job's open with ``O_NONBLOCK`` fail meanwhile.
        """
        asked = {key: cached for key in directory_ids if (cached := self._copies.get(key))}
        used = self.seen_in_use(asked, look=look)
        return used | {key for key in asked.keys() - used if self._has_open_large_file(asked[key])}

    def seen_in_use(
        self,
        directory_ids: Iterable[DirectoryId],
        *,
        to_evict: bool = True,
        look: ProcessScans | None = None,
    ) -> set[DirectoryId]:
        """The copies among these that /proc shows in use. It disturbs no job, so listings use it.

        ``to_evict``: also count a mention in a command line or environment, and the use of an
        enclosing copy.

        Calls with the same ``look``, which begins empty, share their scans of /proc.
        """
        asked = {key: cached for key in directory_ids if (cached := self._copies.get(key))}
        if not asked:
            return set()

        if look is None:
            look = {}
        used = self._used_copies(asked.values(), look, named=to_evict)
        if not to_evict:
            return used.intersection(asked)

        return {key for key, it in asked.items() if key in used or self._is_within(it, used)}

    def _used_copies(
        self, asked: Collection[CachedDirectory], look: ProcessScans, *, named: bool
    ) -> set[DirectoryId]:
        """The copies near these in which a process uses a path, and those that they link to."""
        used: set[DirectoryId] = set()
        for disk, cached in self._near(asked):
            record = cached.record
            if disk not in look:
                look[disk] = disk.used_paths(named=named)

            large_paths = [large.copy for large in record.large_files.values()]
            if any(path in look[disk] for path in (disk._copy_path(cached), *large_paths)):
                used.add(record.directory_id)
                used.update(linked.directory_id for linked in disk.linked(cached))
        return used

    def _is_within(self, cached: CachedDirectory, directory_ids: set[DirectoryId]) -> bool:
        """Whether one of these copies is on this disk and contains ``cached``."""
        record = cached.record
        ids_above = {directory_id(record.user, path) for path in with_ancestors(record.root)}
        return any(key in self._copies for key in ids_above & directory_ids)

    def used_paths(self, *, named: bool) -> UsedPaths:
        """The paths of this disk that processes use; see ``paths_in_use``."""
        file_system = self._replicas.use_check.file_system
        with disk_errors("find out which directories are in use"):
            return paths_in_use(self._replicas.root.path, file_system, named=named)

    def _has_open_large_file(self, cached: CachedDirectory) -> bool:
        """Whether a large file of a copy is open, even in a process that /proc hides."""
        version_ids = [
            large.version_id
            for large in list(cached.record.large_files.values())
            if len(self.holders.get(large.version_id, ())) < 2  # or it stays for the other copy
        ]

        for batch in batches(version_ids, FILES_MAX):
            with self._replicas.unused(batch) as unused:
                if unused != set(batch):
                    return True
        return False

    # --- links ----------------------------------------------------------------------------------

    def linked(self, cached: CachedDirectory) -> list[CachedDirectory]:
        """The user's other copies that a copy's links lead to, directly or not."""
        found = [cached]
        pending = [(self, cached)]
        while pending:
            disk, linking = pending.pop()
            owners = [
                (owner_disk, owner_disk._owner_of(target, cached.record.user))
                for target in disk._targets(linking)
                for owner_disk in self.disks
            ]
            owners += [(disk, parent) for parent in disk._linking_parents(linking)]

            for owner_disk, owner in owners:
                if owner is not None and owner not in found:
                    found.append(owner)
                    pending.append((owner_disk, owner))
        return found[1:]

    def _linking_parents(self, cached: CachedDirectory) -> list[CachedDirectory]:
        """The directories around a copy that have a link where the copy has something else."""
        record = cached.record
        if record.scope is not Scope.DIRECTORY:
            return []

        parents = []
        for parent in self._copies_around(parent_of(record.root), record.user):
            with self._lock:
                inner = cached.listing
                outer = parent.listing
                conflicts = self._conflicts.setdefault(inner, WeakKeyDictionary())

            with suppress(DiskFailed), self._replicas.partials.gate.visit():
                if outer not in conflicts:
                    top = parent.record.name_of(record.root) or b""
                    conflicts[outer] = _has_conflicting_link(inner, outer, top)
                if conflicts[outer]:
                    parents.append(parent)
        return parents

    def _targets(self, cached: CachedDirectory) -> set[bytes]:
        """The paths in the cache that a copy links to.

        The links come from its snapshot, or from the layer that ``env`` adds to an environment.
        """
        record = cached.record
        if record.is_self_contained:
            return set()

        listing = cached.listing
        replicas = self._replicas
        roots = tuple(disk._replicas.root.path + b"/" for disk in self.disks)

        targets: set[bytes] = set()
        with (
            suppress(DiskFailed),
            replicas.partials.gate.visit(),
            disk_errors(f"read the links of {os.fsdecode(record.root)}"),
            UserFiles(replicas.root, replicas.tree, record.user) as files,
        ):
            if listing not in self._listed_links:
                texts = (entry.target for entry in listing if entry.kind is Kind.SYMLINK)
                self._listed_links[listing] = {text for text in texts if text.startswith(roots)}
            targets |= self._listed_links[listing]

            for directory in LINKING_DIRECTORIES:
                for path, _ in files.walk(record.path_of(directory), lambda _: False):
                    text = files.link_text(path)
                    if text and text.startswith(roots):
                        targets.add(text)
        return targets

    def _owner_of(self, target: bytes, user: User) -> CachedDirectory | None:
        """The user's innermost copy on this disk that contains a path of the cache."""
        top = self._replicas.tree.directory(user)
        path = os.path.normpath(target)
        if not is_within(path, top):
            return None
        return next(self._copies_around(path[len(top) :], user), None)

    def _copies_around(self, source: bytes, user: User) -> Iterator[CachedDirectory]:
        """The user's copies of a source and of the directories above it, innermost first."""
        return (it for it in self._table.covering(user, source) if not it.record.selection)

    def _copy_path(self, cached: CachedDirectory) -> bytes:
        return self._replicas.tree.path(cached.record.user, cached.record.root)

    def _near(
        self, asked: Collection[CachedDirectory]
    ) -> Iterator[tuple[Protection, CachedDirectory]]:
        """Each copy whose protection can extend to one of these, with its disk.

        It shares its outermost directory with one of them, or with a copy that may have links.
        """
        users = {cached.record.user for cached in asked}
        for disk in self._disks() if asked else ():
            table = disk._table
            near = {cached for cached in asked if table.by_id.get(cached.directory_id) is cached}
            tops = set()
            for cached in (*asked, *list(table.linking)) if len(near) < len(table.by_id) else ():
                if (record := cached.record).user in users:
                    around = table.covering(record.user, record.root)
                    tops.add((record.user, (around[-1].record if around else record).root))
            yield from zip(repeat(disk), near.union(*starmap(table.within, tops)))

    def _disks(self) -> Sequence[Protection]:
        """A disk that is not among the node's sees only its own copies."""
        return self.disks if self in self.disks else [self]


def _has_conflicting_link(inner: Listing, outer: Listing, top: bytes) -> bool:
    """Whether ``outer`` has a symbolic link where ``inner`` has a different entry.

    ``top``: the name in ``outer`` of the root of ``inner``.
    """
    for index in outer.indexes_below(top):
        for name, link in outer.segment(index).items():
            if link.kind is Kind.SYMLINK and is_below(name, top):
                entry = inner.get(name[len(top) + 1 :])
                if entry is not None and (entry.kind, entry.target) != (link.kind, link.target):
                    return True
    return False
