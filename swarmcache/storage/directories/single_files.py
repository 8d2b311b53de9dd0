"""Requests for single small files in the copy of a directory."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection

from swarmcache.chunks import FileVersion, origin_with_identity
from swarmcache.core.directories.snapshot import Entry
from swarmcache.storage.directories.record import CachedDirectory, with_ancestors
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles, is_directory, is_writable
from swarmcache.storage.disk_calls import Stamp
from swarmcache.storage.user_tree import User


def lookup_file(disk: Registry, version: FileVersion, user: User) -> str | None:
    """The user's copy of a file version, if a copy has it; counts as a use of the copy.

    If the version is held, the copy is kept until it is released. Raises LocalError.
    """
    for cached in disk.covering(user, version.path):
        entry = _plain_entry(disk, cached, version.path)
        if entry is None or cached.record.home != version.home or not _is_version(entry, version):
            continue
        with disk.lock:
            if disk.replicas.uses.held(version.version_id):
                cached.held_files[version.version_id] = version.path
            if disk.note_used(cached):
                return os.fsdecode(disk.replicas.tree.path(user, version.path))
    return None


def source_of(disk: Registry, copy: FileVersion) -> FileVersion | None:
    """A version for which ``lookup_file`` finds this file of a copy.

    Its id is not that of the source: a user supplied the content, so it must not reach others.
    """
    for cached in disk.all():
        record = cached.record
        top = disk.copy_path(record)
        if copy.path.startswith(top + b"/"):
            path = record.root + copy.path[len(top) :]
            if (entry := _plain_entry(disk, cached, path)) is not None:
                file_id = f"tree-of-{record.user.uid}:{entry.inode}"
                origin = origin_with_identity(record.home, 0, file_id, entry.ctime_ns)
                return FileVersion(path, entry.size_bytes, entry.mtime_ns, origin)
    return None


def pack_of(disk: Registry, version: FileVersion, user: User) -> bytes | None:
    """The version id of the pack that has a file version, as far as the user's copies tell."""
    for cached in disk.covering(user, version.path):
        record, listing, entry = cached.record, cached.listing, cached.entry_at(version.path)
        if entry is not None and entry.packed and _is_version(entry, version):
            return record.packs[listing.index_of(entry.name)]
    return None


def has_other_version(disk: Registry, version: FileVersion, user: User) -> bool:
    """Whether a copy has a small file at the path of a file version, but not that version."""
    entries = [cached.entry_at(version.path) for cached in disk.covering(user, version.path)]
    if all(entry is None or _is_version(entry, version) for entry in entries):
        return False
    with disk.visiting(user, f"look at the copy of {os.fsdecode(version.path)}") as files:
        return _plain_inode(disk, files, version.path) is not None


def unlink_outdated(disk: Registry, path: bytes, inodes: Collection[int], user: User) -> None:
    """Remove a small file of a copy if it has one of these inodes.

    The copy still answers for its other files. Its next lookup notices that this one is missing.
    """
    if any(cached.entry_at(path) for cached in disk.covering(user, path)):
        doing = f"remove the copy of {os.fsdecode(path)}"
        # The lock keeps a new version from being linked between the check and the removal.
        with disk.visiting(user, doing) as files, disk.replicas.lock:
            if _plain_inode(disk, files, path) in inodes:
                files.unlink(path)


def _plain_inode(disk: Registry, files: UserFiles, path: bytes) -> int | None:
    """The inode at a path, if it is a read-only file and not a replica."""
    status = files.status(path)
    if status is None or not stat.S_ISREG(status.st_mode) or is_writable(status):
        return None
    return None if disk.remover.replica_at(path, status) else status.st_ino


def _plain_entry(disk: Registry, cached: CachedDirectory, path: bytes) -> Entry | None:
    """The entry at a path, if it is a read-only small file that is intact."""
    record = cached.record
    with disk.visiting(record.user, f"look at the copy of {os.fsdecode(path)}") as files:
        entry = cached.entry_at(path) if cached.ready else None
        if entry is None or not entry.packed or entry.name in record.large_files:
            return None
        disk.replicas.root.check_mounted()
        status = files.status(path)
        intact = files.is_copy(status, entry) and not disk.remover.replica_at(path, status)
        return entry if intact and cached.record is record else None


def _is_version(entry: Entry, version: FileVersion) -> bool:
    fields = version.origin.split(" ")
    inode = fields[2].rpartition(":")[2] if len(fields) > 2 else ""
    marks = (version.size_bytes, version.mtime_ns, version.ctime_ns)
    same_inode = not entry.inode or inode == str(entry.inode)
    return same_inode and marks == (entry.size_bytes, entry.mtime_ns, entry.ctime_ns)


def make_way(disk: Registry, user: User, path: bytes) -> list[int]:
    """Prepare for a link to a replica. Returns the inodes that it may replace.

    Removes what copies have at a path where the source has since changed between a file and a
    directory. The next lookup of such a copy notices the change.
    """
    cached_dirs = disk.covering(user, path)
    if not cached_dirs:
        return []
    with disk.visiting(user, f"replace the copy of {os.fsdecode(path)}") as files:
        for each in with_ancestors(path):
            status = files.status(each)
            if status is None or not any(cached.owns(each) for cached in cached_dirs):
                continue
            if each == path and is_directory(status):
                disk.remover.erase(files, user, path)
            elif each == path and not is_writable(status):
                return [Stamp.of(status).inode]
            elif each != path and not is_directory(status):
                disk.remover.erase(files, user, each)
    return []
