"""Makes the kernel resolve a path as the file server does now.

An NFS client caches names, and the absence of names, for as long as it caches the attributes of
their directory: up to a minute. It looks them up again once it sees that the directory has changed.
So the directories on a path are revalidated from the top, also those behind symbolic links. That
costs one GETATTR per directory on NFS, and one ``lstat`` per directory elsewhere.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import stat
import time

from swarmcache.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterable

LINKS_MAX = 40  # linux/namei.h: MAXSYMLINKS
# How long the type of a device is remembered. The kernel reuses the number after an unmount.
MOUNTS_KEPT_S = 2.0
_NFS_TYPES = (b"nfs", b"nfs4")

# By device: when to read it again, and its mount options if it is NFS.
_devices: dict[int, tuple[float, list[bytes] | None]] = {}


class Names:
    """The directories that one request has revalidated. Threads may share it."""

    def __init__(self) -> None:
        self._real: dict[bytes, bytes] = {}  # the real path of each, by any absolute path

    def lstat(self, path: bytes) -> os.stat_result:
        """``os.lstat``, after which the path is current, also if it is a link."""
        self.enter(os.path.dirname(path))
        status = os.lstat(path)
        if stat.S_ISLNK(status.st_mode):
            self.revalidate(path)
        return status

    def revalidate(self, path: bytes) -> None:
        """Make the next lookup of a path current. That lookup reports any error."""
        try:
            self._resolve(absolute(path), [LINKS_MAX])
        except (OSError, ValueError):
            return

    def enter(self, directory: bytes) -> None:
        """Like ``revalidate``, for all names in a directory."""
        try:
            if directory not in self._real:
                self._enter(absolute(directory), [LINKS_MAX])
        except (OSError, ValueError):
            return

    def _enter(self, path: bytes, links_left: list[int]) -> bytes:
        """Revalidate a directory and those that lead to it, and return its real path."""
        missing = []
        while path not in self._real:
            missing.append(path)
            if not path.strip(b"/"):
                break
            path = os.path.dirname(path)
        for each in reversed(missing):
            real, status = self._resolve(each, links_left)
            if real not in self._real:
                _revalidate_directory(real, status.st_dev)
            self._real[each] = self._real[real] = real
        return self._real[missing[0] if missing else path]

    def _resolve(self, path: bytes, links_left: list[int]) -> tuple[bytes, os.stat_result]:
        """Revalidate the directories that lead to an entry, and return its real path."""
        if not path.strip(b"/"):
            return b"/", os.lstat(b"/")
        while True:
            parent, name = os.path.split(path)
            directory = self._enter(parent, links_left)
            real = os.path.normpath(os.path.join(directory, name))
            status = os.lstat(real)
            if not stat.S_ISLNK(status.st_mode):
                return real, status
            links_left[0] -= 1
            if links_left[0] < 0:
                raise ValueError("a loop of symbolic links")
            path = os.path.join(directory, os.readlink(real))


def absolute(path: bytes) -> bytes:
    """Return an absolute path without asking a file server, so ".." and links remain."""
    if path.startswith(b"/"):
        return path
    try:
        return os.path.join(os.getcwdb(), path)
    except OSError:  # no current directory
        return path


def _revalidate_directory(path: bytes, device: int) -> None:
    options = nfs_options(device)
    if options is None:
        return
    if b"nocto" in options or path == b"/":  # no lookup precedes an open of the root
        with IMPORTING:
            from swarmcache.runtime.server_stat import refresh_attributes

        refresh_attributes(path, -1)
        return
    # An open revalidates (close-to-open consistency), and needs no import of ctypes.
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    except PermissionError:  # it may be searchable only; the revalidation came first
        return


def nfs_options(device: int) -> list[bytes] | None:
    """Return the mount options of a device, or None if it is not NFS."""
    if os.major(device):  # a block device
        return None
    until_s, options = _devices.get(device, (0.0, None))
    if time.monotonic() < until_s:
        return options
    until_s = time.monotonic() + MOUNTS_KEPT_S
    found: dict[int, tuple[float, list[bytes] | None]] = {device: (until_s, None)}
    for fields in _mount_table():
        if fields[2].startswith(b"0:"):
            options = fields[-1].split(b",") if fields[-3] in _NFS_TYPES else None
            found[os.makedev(0, int(fields[2][2:]))] = until_s, options
    _devices.update(found)
    return found[device][1]


def mount_points_of(paths: Iterable[bytes]) -> frozenset[bytes]:
    """Guess from their text on which mounts these paths are.

    A path on the root file system may be a link to any mount, so its first two names stand for it.
    """
    points = {fields[4] for fields in _mount_table()}
    found = set()
    for directory in {os.path.dirname(absolute(path)) for path in paths}:
        point = directory
        while point.strip(b"/") and point not in points:
            point = os.path.dirname(point)
        found.add(point if point.strip(b"/") else b"/".join(directory.split(b"/")[:3]))
    return frozenset(found)


def _mount_table() -> list[list[bytes]]:
    """The fields of each mount; see proc(5). The import of ``procfs`` would slow down a hit."""
    try:
        with open("/proc/self/mountinfo", "rb", buffering=0) as table:
            return [line.split(b" ") for line in table.read().split(b"\n")[:-1]]
    except OSError:  # no /proc, or no file descriptor
        return []
