"""Makes the kernel resolve a path as the file server does now.

An NFS client caches names, and the absence of names, for as long as it caches the attributes of
their directory: up to a minute. It looks them up again once it sees that the directory has changed.
So the directories on a path are revalidated from the top, also those behind symbolic links. That
costs one GETATTR per directory on NFS, and one ``lstat`` per directory elsewhere.

Imported on every cache hit: see ``local_socket.py``.

``Mounts`` finds the mount of a path without touching one that may hang. Here a mount is a line of
mountinfo, split into fields: [2] is the device, [4] the mount point, and the last three are the
type, the source and the options.
"""

from __future__ import annotations

import os
import stat
import time

from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.system.linux import MAXSYMLINKS, PATH_MAX
from swarmcache.values.locations import BUCKET_SCHEME

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

SELECTION_ADVICE = "name a part of a prefix as 's3://BUCKET/PREFIX/?include=GLOB&exclude=GLOB'"
BUNDLE_SUFFIX = b".bundle"
# How long the type of a device is remembered. The kernel reuses the number after an unmount.
MOUNTS_KEPT_S = 2.0
_NFS_TYPES = (b"nfs", b"nfs4")
# Network file systems whose mount source names no host.
_CLUSTER_TYPES = (b"afs", b"beegfs", b"dvs", b"fuse", b"gpfs", b"wekafs")
# In a longer list, a path counts for the mount of its directory: each lookup delays the requests.
FOLLOWED_MAX = 100

# By device: when to read it again, and its mount options if it is NFS.
_devices: dict[int, tuple[float, list[bytes] | None]] = {}


class Names:
    """The directories that one request has revalidated. Threads may share it."""

    def __init__(self) -> None:
        self._real: dict[bytes, bytes] = {}  # the real path of each, by any absolute path
        self.links: dict[bytes, bytes] = {}  # the targets that were read, by real path

    def lstat(self, path: bytes) -> os.stat_result:
        """``os.lstat``, after which the path is current, also if it is a link."""
        self.enter(os.path.dirname(path))
        status = os.lstat(path)
        if stat.S_ISLNK(status.st_mode):
            self.revalidate(path)
        return status

    def revalidate(self, path: bytes) -> None:
        """Make the next lookup of a path current. That lookup reports any error."""
        if is_too_long(path):
            return
        try:
            self._resolve(absolute(path), [MAXSYMLINKS])
        except (OSError, ValueError):
            return

    def enter(self, directory: bytes) -> None:
        """Like ``revalidate``, for all names in a directory."""
        try:
            if directory not in self._real and not is_too_long(directory):
                self._enter(absolute(directory), [MAXSYMLINKS])
        except (OSError, ValueError):
            return

    def _enter(self, path: bytes, links_left: list[int]) -> bytes:
        """Revalidate a directory and those that lead to it, and return its real path.

        ``links_left`` has one item: a counter that the recursive calls share.
        """
        missing = []
        while path not in self._real:
            missing.append(path)
            if not path.strip(b"/"):
                break
            path = os.path.dirname(path)
        for directory in reversed(missing):
            real, status = self._resolve(directory, links_left)
            if real not in self._real:
                _revalidate_directory(real, status.st_dev)
            self._real[directory] = self._real[real] = real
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
            self.links[real] = os.readlink(real)
            path = os.path.join(directory, self.links[real])


class Mounts:
    """Finds the mounts of paths in the mount table, and touches only the mount that it is told to.

    ``links``: the known targets of symbolic links, by real path; empty for what is no link.
    """

    def __init__(self, links: dict[bytes, bytes]) -> None:
        self._links = links
        self._by_point = {_unescaped(fields[4]): fields for fields in _mount_table()}

    def locate(
        self, paths: Sequence[bytes], device: bytes | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Return the device ("MAJOR:MINOR") of each path, and the path with known links resolved.

        With ``device``, the links on that device are read. A path then counts for the first other
        device on which a name is unknown, which is where its lookup goes on.
        """
        starts = paths if len(paths) <= FOLLOWED_MAX else list(map(os.path.dirname, paths))
        reads_left = [2 * FOLLOWED_MAX]
        found = {}
        for start in dict.fromkeys(starts):
            mount, path = self._follow(start, device, reads_left)
            found[start] = mount[2] if mount else b"", path
        return [found[start] for start in starts]

    def file_servers(self, paths: Sequence[bytes]) -> list[str]:
        """The sources of the network mounts of these paths, without touching any."""
        devices = {device for device, _ in self.locate(paths)}
        sources = {
            fields[2]: os.fsdecode(_unescaped(fields[-2]))
            for fields in reversed(self._by_point.values())  # the first, rather than a bind mount
            if fields[2] in devices and _is_network(fields[-3], fields[-2])
        }
        return sorted(set(sources.values()))

    def _follow(
        self, path: bytes, device: bytes | None, reads_left: list[int]
    ) -> tuple[list[bytes] | None, bytes]:
        """Resolve a path name by name, and return the mount and the path that it reaches.

        With ``device``, stop at the first unknown name on another device that may hang.
        ``reads_left`` has one item: how many more links all calls together may read.
        """
        if is_too_long(path):
            return None, path

        names = absolute(path).split(b"/")[::-1]
        trail = [(b"", self._by_point.get(b"/"))]  # the real directories so far, with their mounts
        links_left = MAXSYMLINKS
        while names and links_left:
            name = names.pop()
            if name == b".." and len(trail) > 1:
                trail.pop()
            if name in (b"", b".", b".."):
                continue

            real, mount = trail[-1][0] + b"/" + name, trail[-1][1]
            if real in self._by_point:
                trail.append((real, self._by_point[real]))
                continue

            if device is not None and mount and real not in self._links:
                if mount[2] != device and self._may_hang(mount):
                    return mount, b"/".join([real, *reversed(names)])
                if reads_left[0]:
                    reads_left[0] -= 1
                    self._links[real] = _target_of(real)

            if target := self._links.get(real):
                links_left -= 1
                names += target.split(b"/")[::-1]
                del trail[1 if target.startswith(b"/") else len(trail) :]
            else:
                trail.append((real, mount))
        return trail[-1][1], trail[-1][0] or b"/"

    def _may_hang(self, mount: list[bytes]) -> bool:
        """Whether to avoid touching a mount: any but the root, which every path needs anyway."""
        return mount is not self._by_point.get(b"/")


def _target_of(path: bytes) -> bytes:
    try:
        return os.readlink(path)
    except (OSError, ValueError):
        return b""


def _is_network(fs_type: bytes, source: bytes) -> bool:
    has_host = b":" in source or source.startswith(b"//")
    return has_host or fs_type.partition(b".")[0] in _CLUSTER_TYPES


def _unescaped(field: bytes) -> bytes:
    """Undo octal escapes like ``procfs.unescaped``, whose import would slow down a hit."""
    first, *rest = field.split(b"\\")
    return first + b"".join(bytes([int(part[:3], 8)]) + part[3:] for part in rest)


def is_too_long(path: bytes) -> bool:
    """Whether Linux refuses a path. Resolving it name by name would take quadratic time."""
    return len(path) >= PATH_MAX


def is_hub_name(path: bytes) -> bool:
    """Whether a path is an ``hf://`` name. ``pathlib`` leaves only one of the slashes."""
    return path.startswith(b"hf:/")


def has_bucket_scheme(path: bytes) -> bool:
    """Whether a path is spelled like the URL of an object or a prefix."""
    return path.startswith(BUCKET_SCHEME)


def split_patterns(url: bytes) -> tuple[bytes, bytes]:
    """Split an ``s3://`` URL at the "?" that begins its patterns. Without any, those are empty."""
    location = url.partition(b"?include=")[0].partition(b"?exclude=")[0]
    return location, url[len(location) + 1 :]


def is_url(path: bytes) -> bool:
    """Whether a path looks like ``https://host/file``. It may be a relative path nevertheless."""
    scheme, separator, _ = path.partition(b"://")
    return bool(separator) and scheme[:1].isalpha() and scheme.translate(None, b"+-.").isalnum()


def may_be_bundle(path: bytes, declared: bool | None) -> bool:
    """Whether to try a path as a bundle: as the user has ``declared``, or else by its suffix."""
    return path.lower().endswith(BUNDLE_SUFFIX) if declared is None else declared


def absolute(path: bytes) -> bytes:
    """Return an absolute path without asking a file server, so ".." and links remain."""
    if path.startswith(b"/") or is_hub_name(path):
        return path
    try:
        return os.path.join(os.getcwdb(), path)
    except OSError:  # no current directory
        return path


def _revalidate_directory(path: bytes, device: int) -> None:
    """Make an NFS client fetch a directory's attributes. Does nothing on other file systems."""
    options = nfs_options(device)
    if options is None:
        return
    if b"nocto" in options or path == b"/":  # no lookup precedes an open of the root
        with IMPORTING:
            from swarmcache.system.files.server_stat import refresh_attributes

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
    for directory in {os.path.dirname(absolute(path)[:PATH_MAX]) for path in paths}:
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
