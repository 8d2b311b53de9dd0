"""Puts links to the originals in place of claimed copies, and removes them after their jobs.

Only files become links. A directory stays a real one, so that a job which empties it, or writes new
files into it, changes no original. Files that jobs may write stay too, as they are.

Invariant: a claimed path can be opened at every moment of its eviction, unless the disk is full.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

from msgspec import structs

from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.directories.records.claims import Remains, has_original
from swarmcache.directories.records.record import CachedDirectory, Record, Scope
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles, is_directory
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.index.rows import Replica
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import CacheDirUnusable, NoSpace
from swarmcache.system.files.disk_calls import Stamp, disk_errors
from swarmcache.values.locations import LINK_MTIME_NS, OWN_DIRECTORY, VIEW_PREFIX
from swarmcache.values.paths import is_within, overlap, parent_of, with_ancestors

log = logging.getLogger(__name__)

_RESERVED = (b"/" + os.fsencode(OWN_DIRECTORY), b"/" + VIEW_PREFIX)


# --- eviction -------------------------------------------------------------------------------------


def replace_replica(disk: Registry, replica: Replica, users: Collection[User]) -> list[User]:
    """Replace the claimed links of these users to a replica that is about to go.

    Returns the users for whom the disk had no room. Raises LocalError.
    """
    path = replica.path
    claiming = [user for user in users if has_original(path) and disk.claims.covers(user, path)]

    unserved = []
    for user in claiming:
        with disk.visiting(user, _replacing(path)) as files, disk.replicas.lock:
            status = files.status(path)
            if status is None or Stamp.of(status).inode != replica.stamp.inode:
                continue
            if not _put_single_link(disk, files, path):
                unserved.append(user)
    return unserved


def link_missing(disk: Registry, user: User, path: bytes) -> None:
    """Make up for a ``replace_replica`` that found no room. Raises LocalError."""
    with disk.visiting(user, _replacing(path)) as files, disk.replicas.lock:
        if files.status(path) is None and not _put_single_link(disk, files, path):
            log.warning("no room to %s", _replacing(path))


def _put_single_link(disk: Registry, files: UserFiles, path: bytes) -> bool:
    disk.claims.add_remains(Remains(files.user, path, 0.0, disk.link_bytes(path), inodes=1))
    return _put_link(files, path, path, files.rename)


def _replacing(path: bytes) -> str:
    return f"replace the copy of {os.fsdecode(path)!r} by a link"


def _put_link(
    files: UserFiles, path: bytes, text: bytes, rename: Callable[[str, bytes], None]
) -> bool:
    """Atomically put a link at a path. False if there is no room, or the user is in the way."""
    try:
        with (
            disk_errors(_replacing(path)),
            files.new_symlink(text, LINK_MTIME_NS, give=True) as new,
        ):
            rename(new, path)
    except (CacheDirUnusable, NoSpace) as error:
        log.info("%s", error)
        return False
    return True


class DirectoryRemains:
    """What stays of one withdrawn copy that jobs have claims in. Methods raise LocalError."""

    def __init__(self, disk: Registry, cached: CachedDirectory) -> None:
        record = cached.record
        self._disk = disk
        self._cached = cached
        self._record = record
        self._is_whole = disk.claims.covers_all(record.user, record.root)

        # What the jobs of ``run`` have written must stay until it is saved.
        takes_additions = record.scope is Scope.DIRECTORY and not disk.editor.is_for_run
        self._remains = Remains(record.user, record.root, record.created_s * takes_additions)

    def has(self, path: bytes) -> bool:
        """Whether an entry of the copy stays."""
        return self._is_whole or self._disk.claims.covers(self._record.user, path)

    def replace_files(self) -> None:
        """Turn the claimed files into links. Large files are left to ``replace_replica``."""
        disk, record = self._disk, self._record
        self._remains = structs.replace(self._remains, unmarked=self._unmarked())
        disk.claims.add_remains(self._remains)
        others = disk.overlapping(self._cached)
        with disk.visiting(record.user, _replacing(record.root)) as files:
            for entry in self._cached.listing:
                path = record.path_of(entry.name)
                if entry.kind is Kind.DIRECTORY or not self.has(path):
                    continue
                if not any(other.owns(path) for other in others):
                    with disk.replicas.lock:  # or a request could put a new version there
                        self._replace(files, entry, path)

    def _unmarked(self) -> frozenset[bytes]:
        """The empty directories and writable files that stay."""
        record = self._record
        names: set[bytes] = set()
        for entry in self._cached.listing:
            names.discard(parent_of(entry.name))
            if entry.kind is Kind.DIRECTORY or record.is_writable(entry.name):
                names.add(entry.name)
        return frozenset(filter(self.has, map(record.path_of, names)))

    def _replace(self, files: UserFiles, entry: Entry, path: bytes) -> None:
        editor, status = self._disk.editor, files.status(path)
        if status is None or is_directory(status):
            return

        if stat.S_ISLNK(status.st_mode):
            text = files.link_text(path)
            if text and not editor.is_of_job(files, path, status):
                _put_link(files, path, text if self._lasts(path, text) else path, files.rename)
        elif editor.twin_at(files.user, path, status):
            _put_link(files, path, path, lambda new, _: editor.replace(files, path, new))
        elif self._is_plain_copy(files, entry, path, status):
            is_linked = _put_link(files, path, path, files.rename)
            if not is_linked:
                files.unlink(path)  # that may free the room
                _put_link(files, path, path, files.rename)

    def _lasts(self, path: bytes, text: bytes) -> bool:
        """Whether a link of the copy leads to an original, or to another part of the remains."""
        if text.startswith(b"/"):
            return not _is_in_cache(self._disk, text)
        target = os.path.normpath(os.path.join(parent_of(path), text))
        return is_within(target, self._record.root) and self.has(target)

    def _is_plain_copy(
        self, files: UserFiles, entry: Entry, path: bytes, status: os.stat_result
    ) -> bool:
        if self._record.is_writable(entry.name) or self._disk.editor.replica_at(path, status):
            return False
        if status.st_size == entry.size_bytes and has_mtime(status.st_mtime_ns, entry.mtime_ns):
            return True
        # An aborted update has left the files of the copy's earlier snapshot.
        if self._cached.superseded and not self._disk.editor.is_of_job(files, path, status):
            return True
        # An overlapping copy, which is gone, may have put a later state of the file here.
        return status.st_ctime_ns <= self._record.replaced.get(entry.name, 0)

    def charge(self) -> None:
        """Charge the user for what is left, once the copy is gone."""
        with self._disk.visiting(self._record.user, "measure what is left of a copy") as files:
            _add_measured(self._disk, files, self._remains)


def _is_in_cache(disk: Registry, path: bytes) -> bool:
    return any(is_within(path, each.replicas.root.path) for each in (disk, *disk.holds.disks))


def _add_measured(disk: Registry, files: UserFiles, remains: Remains) -> None:
    size = Size()
    for _, status in _entries_of(disk, files, remains, remains.path):
        size += Size(512 * status.st_blocks, inodes=1)
    disk.claims.add_remains(
        structs.replace(remains, size_bytes=size.size_bytes, inodes=size.inodes)
    )


# --- removal --------------------------------------------------------------------------------------


def remove_unclaimed(disk: Registry) -> None:
    """Remove the remains that no running job has a claim on. Slow. Raises LocalError."""
    claims = disk.claims
    if not claims.may_have_unclaimed_remains:
        return

    claims.may_have_unclaimed_remains = False
    try:
        unfinished = [cached.record for cached in disk.all() if not cached.record.complete]
        for remains in claims.remains():
            if claims.covers(remains.user, remains.path):
                continue
            if any(_is_built_over(record, remains) for record in unfinished):
                claims.may_have_unclaimed_remains = True  # the commit must know them as surplus
            else:
                _remove_unclaimed(disk, remains)
    except BaseException:
        claims.may_have_unclaimed_remains = True
        raise


def _is_built_over(record: Record, remains: Remains) -> bool:
    if record.user != remains.user or record.scope is not Scope.DIRECTORY:
        return False
    return overlap(record.root, remains.path)


def _remove_unclaimed(disk: Registry, remains: Remains) -> None:
    """The claimed parts stay, as remains of their own."""
    user = remains.user
    with disk.visiting(user, _removing(remains)) as files:
        _erase(disk, files, remains, remains.path, partial(disk.claims.covers, user))
        for path in disk.claims.within(user, remains.path):
            if not disk.claims.covers(user, parent_of(path)):
                unmarked = frozenset(each for each in remains.unmarked if is_within(each, path))
                _add_measured(disk, files, Remains(user, path, remains.since_s, unmarked=unmarked))
    _drop(disk, remains)


def remove_at(disk: Registry, top: bytes, user: User | None) -> bool:
    """For ``rm``: remove the remains of a user, or of all, at and below a path.

    Returns whether there were any. Slow. Raises LocalError.
    """
    found = False
    for remains in disk.claims.remains():
        if user not in (None, remains.user):
            continue
        if is_within(remains.path, top):
            found |= _remove_whole(disk, remains)
        elif is_within(top, remains.path):
            with disk.visiting(remains.user, _removing(remains)) as files:
                found |= _erase(disk, files, remains, top, lambda _: False)
    return found


def remove_wanted(disk: Registry, wanted: Callable[[bytes], bool]) -> None:
    """For ``forget``: remove the remains of all users by their paths. Slow. Raises LocalError."""
    for remains in disk.claims.remains():
        if wanted(remains.path):
            _remove_whole(disk, remains)


def _remove_whole(disk: Registry, remains: Remains) -> bool:
    with disk.visiting(remains.user, _removing(remains)) as files:
        found = _erase(disk, files, remains, remains.path, lambda _: False)
    _drop(disk, remains)
    return found


def _removing(remains: Remains) -> str:
    return f"remove what is left of the copy of {os.fsdecode(remains.path)!r}"


def _drop(disk: Registry, remains: Remains) -> None:
    """Forget remains whose entries are gone, or belong to a later copy."""
    with disk.lock:
        for heir in disk.directories_around(remains.user, remains.path):
            if 0 < remains.since_s < heir.record.created_s:  # it tells what jobs have added
                heir.record.created_s, heir.saved = remains.since_s, False
    disk.claims.drop_remains(remains)
    disk.replicas.tree.remove_empty_parents(remains.user, remains.path)


def _erase(
    disk: Registry, files: UserFiles, remains: Remains, top: bytes, stays: Callable[[bytes], bool]
) -> bool:
    """Remove the entries of remains at and below ``top``. Returns whether there were any."""
    directories: list[bytes] = []
    emptied: set[bytes] = set()
    for path, status in _entries_of(disk, files, remains, top):
        if stays(path):
            continue
        if is_directory(status):
            directories.append(path)
            continue

        with disk.replicas.lock:  # a request may be putting a copy there
            present = files.status(path)
            if present and _belongs(disk, files, remains, path, present):
                files.unlink(path)
                emptied.update(with_ancestors(path))

    for path in reversed(directories):
        is_ours = remains.since_s or path in emptied
        if is_ours and not _is_of_copy(disk.covering(remains.user, path), path):
            files.rmdir(path)
    return bool(emptied)


def _entries_of(
    disk: Registry, files: UserFiles, remains: Remains, top: bytes
) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the entries of remains at and below ``top``, parents first. Raises OSError."""

    def may_have_entries(path: bytes) -> bool:
        return not (path.startswith(_RESERVED) or disk.directories_around(files.user, path))

    def paths() -> Iterator[bytes]:
        if top:  # else it is the user's own directory
            yield top
        yield from (path for path, _ in files.walk(top, may_have_entries))

    for path in paths() if may_have_entries(top) else ():
        status = files.status(path)
        if status is not None and _belongs(disk, files, remains, path, status):
            yield path, status


def _belongs(
    disk: Registry, files: UserFiles, remains: Remains, path: bytes, status: os.stat_result
) -> bool:
    """Whether an entry at or below the path of remains is part of them."""
    if path.startswith(_RESERVED) or _is_of_copy(disk.covering(files.user, path), path):
        return False
    if is_directory(status):
        return True
    if stat.S_ISLNK(status.st_mode) and status.st_mtime_ns == LINK_MTIME_NS:
        return not _is_in_cache(disk, files.link_text(path) or b"")  # or else it is an alias

    is_added = 0 < remains.since_s <= status.st_ctime + 1  # file times lag behind the clock
    return is_added and not disk.editor.replica_at(path, status)


def _is_of_copy(covering: Sequence[CachedDirectory], path: bytes) -> bool:
    return any(cached.record.scope is Scope.DIRECTORY or cached.owns(path) for cached in covering)
