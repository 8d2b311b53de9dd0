"""Finds the cached directories that jobs have mounted, as ``run --mount`` and containers do.

Example: job A has mounted the copy of ``/data``, and job B runs ``swarmcache rm /data``. A would
see the files vanish, and has no other path to fall back to. So a mounted copy is not removed on
request (``store/eviction/remover.py``), and gains no link to itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import is_directory
from swarmcache.store.records.record import CachedDirectory
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.process_scan import mounts_of, scan_mounts
from swarmcache.values.paths import is_below, is_within, overlap, with_ancestors
from swarmcache.values.views import behind_view


class MountedCopy(NamedTuple):
    disk: Registry
    cached: CachedDirectory


class CacheMounts:
    """The bind mounts of one disk's copies in all namespaces, as they were at the first call.

    Methods are slow and raise LocalError.
    """

    def __init__(self, disk: Registry) -> None:
        self._disk = disk

    def copies(self) -> list[CachedDirectory]:
        """The copies of which a part is mounted, and the copies within those."""
        disk = self._disk
        mounted = map(behind_view, self._points)  # a job's tree holds the files of its copy
        mounted_or_above = {above for path in mounted for above in with_ancestors(path)}
        paths = {cached: disk.copy_path(cached.record) for cached in disk.all()}
        tops = mounted_or_above.intersection(paths.values())
        return [cached for cached, path in paths.items() if tops.intersection(with_ancestors(path))]

    def hide_source(self, copy: bytes, source: bytes) -> bool:
        """Whether a link from a path of a copy to its source would lead back into the copy."""
        return any(
            overlap(copy, mounted) and overlap(source, point)
            for mounted, points in self._points_of_directories.items()
            for point in points
        )

    @cached_property
    def _points_of_directories(self) -> dict[bytes, set[bytes]]:
        """``_points`` without files, which keep their content whatever replaces them."""
        directories = {}
        for user in self._disk.table.users():
            top = self._disk.replicas.tree.directory(user)
            with self._disk.visiting(user, "examine the mounted copies") as files:
                for path, points in self._points.items():
                    if is_below(path, top) and is_directory(files.status(path[len(top) :])):
                        directories[path] = points
        return directories

    @cached_property
    def _points(self) -> dict[bytes, set[bytes]]:
        """The mount points of each mounted path of the cache."""
        replicas = self._disk.replicas
        file_systems = {replicas.use_check.file_system}
        with disk_errors("find out which directories are mounted"):
            all_mounts = scan_mounts(file_systems)
            own_mounts = mounts_of("/proc/self", file_systems)

        points: dict[bytes, set[bytes]] = {}
        for own in own_mounts:
            for mount in all_mounts:
                # The daemon's own path for the directory or file that is mounted.
                path = own.point + mount.root[len(own.root) :]
                if is_within(mount.root, own.root) and is_within(path, replicas.root.path):
                    points.setdefault(path, set()).add(mount.point)
        return points


def mounted_copies(disks: Sequence[Registry]) -> list[MountedCopy]:
    """``CacheMounts.copies`` for all disks."""
    return [MountedCopy(disk, cached) for disk in disks for cached in CacheMounts(disk).copies()]
