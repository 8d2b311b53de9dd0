"""What protects a cached directory or an extraction from eviction.

- A *pin* (``Record.pinned_by``), until it is removed.
- A *hold*: a client holds the copy or one of its small files, or it is being built.
- *Use*: a process has a path in it open, mapped, mounted or as its working directory, or names it
  in its command line or environment (``open_paths.py``), or has one of its large files open.
- *Youth*: it was handed out or found in use within ``cache.min_age`` (``Record.used_s``).

Pins, holds and use also cover the copies that its symbolic links lead to, on any disk, such as the
base Python of an environment, or a parent that may have put its own links into it. Use covers the
copies within it too: its job sees their names. A copy holds its large files while it exists.

``Evictor._evict`` checks the same four for a single file.

Invariant: pins, holds and the time of the last use are checked under the lock that makes a copy
busy, so a copy that was handed out since it was chosen stays.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from weakref import WeakKeyDictionary

from swarmcache.base.paths import is_below, is_within, with_ancestors
from swarmcache.core.directories.snapshot import Kind
from swarmcache.errors import DiskFailed
from swarmcache.protocol.layers import LINKING_DIRECTORIES
from swarmcache.storage.directories.lifetime.open_paths import UsedPaths, paths_in_use
from swarmcache.storage.directories.records.record import (
    CachedDirectory,
    Listing,
    Scope,
    directory_id,
)
from swarmcache.storage.directories.user_files import UserFiles
from swarmcache.storage.fs.disk_calls import disk_errors
from swarmcache.storage.fs.in_use import FILES_MAX
from swarmcache.storage.replicas.replica_store import ReplicaStore

Look = dict["Protection", UsedPaths]  # by disk


class Protection:
    """For the copies of one cache directory, by id. Thread-safe.

    Methods other than ``is_held`` and ``held_paths`` are slow and raise LocalError.
    """

    def __init__(
        self,
        replicas: ReplicaStore,
        lock: threading.Condition,
        copies: Mapping[bytes, CachedDirectory],
    ) -> None:
        """``copies`` is the registry's table, which ``lock`` guards."""
        self._replicas = replicas
        self._lock = lock
        self._copies = copies
        self._listed_links: WeakKeyDictionary[Listing, set[bytes]] = WeakKeyDictionary()
        self._disputes: WeakKeyDictionary[Listing, WeakKeyDictionary[Listing, bool]]
        self._disputes = WeakKeyDictionary()
        # Of the whole node: its disks, and by how many copies each large file is held.
        self.disks: Sequence[Protection] = [self]
        self.holders: Mapping[bytes, int] = {}

    def claim(
        self, directory_id: bytes, newest_s: float, *, even_pinned: bool
    ) -> CachedDirectory | None:
        """Make a copy busy for its eviction, unless it is pinned, held or young."""
        if directory_id in self.held():
            return None
        if not even_pinned and directory_id in self.pins():
            return None
        with self._lock:
            cached = self._copies.get(directory_id)
            if cached is None or self.is_held(cached):
                return None
            if (cached.record.pinned_by and not even_pinned) or cached.record.used_s > newest_s:
                return None
            cached.busy = True
            return cached

    # --- pins -----------------------------------------------------------------------------------

    def pins(self) -> dict[bytes, set[int]]:
        """The uids whose pins cover each pinned copy."""
        pins: dict[bytes, set[int]] = {}
        for disk, cached in self._everywhere(lambda _, each: bool(each.record.pinned_by)):
            for each in (cached, *disk.linked(cached)):
                pins.setdefault(each.record.directory_id, set()).update(cached.record.pinned_by)
        return pins

    # --- holds ----------------------------------------------------------------------------------

    def held(self) -> set[bytes]:
        """The copies that are held, also through links."""
        held = {key for key, cached in list(self._copies.items()) if self.is_held(cached)}
        for disk, cached in self._everywhere(Protection._is_held_whole):
            held.update(each.record.directory_id for each in disk.linked(cached))
        return held

    def is_held(self, cached: CachedDirectory) -> bool:
        """Whether it is being built, or a client holds it or one of its small files."""
        with self._lock:
            return bool(self.held_paths(cached)) or cached.busy or self._is_held_whole(cached)

    def _is_held_whole(self, cached: CachedDirectory) -> bool:
        return self._replicas.uses.held(cached.record.directory_id)

    def held_paths(self, cached: CachedDirectory) -> list[bytes]:
        """The real paths of its small files that clients hold."""
        held = self._replicas.uses.held
        with self._lock:
            cached.held_files = {key: path for key, path in cached.held_files.items() if held(key)}
            return list(cached.held_files.values())

    # --- use ------------------------------------------------------------------------------------

    def in_use(
        self, directory_ids: Iterable[bytes], *, to_evict: bool = True, look: Look | None = None
    ) -> set[bytes]:
        """The copies among these that a process uses. ``to_evict``: count every sign of use.

        Calls with the same ``look``, which begins empty, share their scans of /proc.
        """
        asked = {key: cached for key in directory_ids if (cached := self._copies.get(key))}
        users = {cached.record.user for cached in asked.values()}
        scans: Look = {} if look is None else look

        def is_used(disk: Protection, cached: CachedDirectory) -> bool:
            record = cached.record
            if record.user not in users:
                return False
            if disk not in scans:
                scans[disk] = disk._used_paths(named=to_evict)
            paths = [disk._copy_path(cached), *(each.copy for each in record.large_files.values())]
            return any(path in scans[disk] for path in paths)

        used = {
            each.record.directory_id
            for disk, cached in (self._everywhere(is_used) if asked else ())
            for each in (cached, *disk.linked(cached))
        }
        return {
            key
            for key, cached in asked.items()
            if key in used
            or (to_evict and (self._is_within(cached, used) or self._has_open_large_file(cached)))
        }

    def _is_within(self, cached: CachedDirectory, directory_ids: set[bytes]) -> bool:
        user, root = cached.record.user, cached.record.root
        above = {directory_id(user, each) for each in with_ancestors(root)}
        return any(each in self._copies for each in above & directory_ids)

    def _used_paths(self, *, named: bool) -> UsedPaths:
        file_system = self._replicas.use_check.file_system
        with disk_errors("find out which directories are in use"):
            return paths_in_use(self._replicas.root.path, file_system, named=named)

    def _has_open_large_file(self, cached: CachedDirectory) -> bool:
        """Leases also reveal the processes that are hidden in /proc."""
        version_ids = [
            each.version_id
            for each in list(cached.record.large_files.values())
            if self.holders.get(each.version_id, 0) < 2  # or it stays for the other copy
        ]
        for start in range(0, len(version_ids), FILES_MAX):
            some = version_ids[start : start + FILES_MAX]
            with self._replicas.unused(some) as unused:
                if unused != set(some):
                    return True
        return False

    # --- links ----------------------------------------------------------------------------------

    def linked(self, cached: CachedDirectory) -> list[CachedDirectory]:
        """The user's other copies that a copy's links lead to, directly or not."""
        found, pending = [cached], [(self, cached)]
        while pending:
            disk, linking = pending.pop()
            targets = disk._targets(linking)
            owners = [(e, e._owner_of(target, cached)) for target in targets for e in self.disks]
            owners += [(disk, each) for each in disk._linking_parents(linking)]
            for other, owner in owners:
                if owner is not None and owner not in found:
                    found.append(owner)
                    pending.append((other, owner))
        return found[1:]

    def _linking_parents(self, cached: CachedDirectory) -> list[CachedDirectory]:
        """The directories around a copy that have a link where the copy has something else."""
        record, parents = cached.record, []
        above = with_ancestors(os.path.dirname(record.root).rstrip(b"/"))
        around = (self._copies.get(directory_id(record.user, each)) for each in above)
        for parent in filter(None, around) if record.scope is Scope.DIRECTORY else ():
            with self._lock:
                ours, theirs = cached.listing, parent.listing
                known = self._disputes.setdefault(ours, WeakKeyDictionary())
            with suppress(DiskFailed), self._replicas.partials.gate.visit():
                if theirs not in known:
                    known[theirs] = _disputes(
                        ours, theirs, parent.record.name_of(record.root) or b""
                    )
                parents += [parent] if known[theirs] else []
        return parents

    def _targets(self, cached: CachedDirectory) -> set[bytes]:
        """The texts of the links that the source has into the cache, and of those in a layer."""
        record, listing, replicas = cached.record, cached.listing, self._replicas
        roots = tuple(disk._replicas.root.path + b"/" for disk in self.disks)
        targets: set[bytes] = set()
        with (
            suppress(DiskFailed),
            replicas.partials.gate.visit(),
            disk_errors(f"read the links of {os.fsdecode(record.root)}"),
            UserFiles(replicas.root, replicas.tree, record.user) as files,
        ):
            if listing not in self._listed_links:
                links = (entry.target for entry in listing if entry.kind is Kind.SYMLINK)
                self._listed_links[listing] = {each for each in links if each.startswith(roots)}
            targets |= self._listed_links[listing]
            for directory in LINKING_DIRECTORIES:
                for path, _ in files.walk(record.path_of(directory), lambda _: False):
                    if (text := files.link_text(path) or b"").startswith(roots):
                        targets.add(text)
        return targets

    def _owner_of(self, target: bytes, linking: CachedDirectory) -> CachedDirectory | None:
        """The innermost copy of the same user on this disk that contains a path of the cache."""
        user = linking.record.user
        top, path = self._replicas.tree.directory(user), os.path.normpath(target)
        for each in with_ancestors(path[len(top) :]) if is_within(path, top) else ():
            if (cached := self._copies.get(directory_id(user, each))) is not None:
                return cached
        return None

    def _copy_path(self, cached: CachedDirectory) -> bytes:
        return self._replicas.tree.path(cached.record.user, cached.record.root)

    def _everywhere(
        self, wanted: Callable[[Protection, CachedDirectory], bool]
    ) -> Iterator[tuple[Protection, CachedDirectory]]:
        for disk in self.disks if self in self.disks else [self]:
            yield from ((disk, each) for each in list(disk._copies.values()) if wanted(disk, each))


def _disputes(inner: Listing, outer: Listing, top: bytes) -> bool:
    """Whether a link of ``outer`` below ``top``, the root of ``inner``, is another entry there."""
    for index in outer.indexes_below(top):
        for name, link in outer.segment(index).items():
            if link.kind is Kind.SYMLINK and is_below(name, top):
                entry = inner.get(name[len(top) + 1 :])
                if entry is not None and (entry.kind, entry.target) != (link.kind, link.target):
                    return True
    return False
