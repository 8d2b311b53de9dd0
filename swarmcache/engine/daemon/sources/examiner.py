"""Identifies the source file behind a client's file descriptor.

The daemon trusts nothing in a request except the descriptor. The real path is the kernel's name for
it, and must resolve to the same file in the daemon's mount namespace; see ``check_name``. A
socket in place of a file stands for an object or prefix of a bucket; see ``relayed.py``.
"""

from __future__ import annotations

import fcntl
import logging
import os
import socket
import stat
import time
from collections.abc import Sequence

from msgspec import Struct

from swarmcache.chunks import FileVersion, sparse_data_bytes
from swarmcache.engine.config import Config
from swarmcache.engine.daemon.credentials import Credentials, acting_as, side_by_side_as
from swarmcache.engine.daemon.sources.identity import FileSystem, Identities
from swarmcache.engine.daemon.sources.relayed import bucket_server, claimed_object, claimed_prefix
from swarmcache.engine.wire.relay import BUCKETS_VOLUME, is_bucket_path
from swarmcache.engine.wire.snapshot import DirectorySource
from swarmcache.errors import SourceFailed, SourceUnreadable
from swarmcache.system.clock import boot_uuid
from swarmcache.system.files.attributes import own_account, rights_of
from swarmcache.system.files.mount_table import (
    LOCAL_FILE_SYSTEMS,
    MountEntry,
    MountTable,
    find_mount,
)
from swarmcache.system.linux import O_PATH
from swarmcache.system.logic.copy_modes import Account, CopyModes, Rights, needs_own_version
from swarmcache.system.procfs import mount_id_of
from swarmcache.values.file_servers import user_mount_name

log = logging.getLogger(__name__)

# Pseudo file systems: their files are generated on read and have no meaningful size.
WITHOUT_SIZES = frozenset({"cgroup", "cgroup2", "configfs", "debugfs", "proc", "sysfs", "tracefs"})
# Manifests and the index store times as 64-bit nanoseconds.
TIME_NS_MAX = 2**63 - 1
DIRECTORIES_MAX = 4096
_NAME_FAULT = (
    "the daemon cannot resolve this path to the open file"
    " (it was deleted or renamed, or is mounted only in this job or container)"
)
_NFS = frozenset({"nfs", "nfs4"})
EXPORTS_MAX = 4096


class SourceFile(Struct, frozen=True):
    """A source's file version and the name of its file server.

    ``seen_s``: when it was examined, by ``time.monotonic``. It may have changed since.
    """

    version: FileVersion
    file_server: str
    seen_s: float = 0.0


class SourceDirectory(Struct, frozen=True):
    """A directory that a client may list. ``local``: it is on a disk of this node.

    ``immutable``: the settings say that it never changes. ``stable_inodes``: see ``FileSystem``.
    """

    source: DirectorySource
    file_server: str
    local: bool
    immutable: bool
    stable_inodes: bool


class _View(Struct, frozen=True):
    """What is derived from one mount table. ``storage`` caches ``_storage_of`` by directory."""

    mounts: dict[bytes, MountEntry]
    identities: Identities
    storage: dict[bytes, tuple[str, FileSystem]]


class SourceExaminer:
    """Turns descriptors into ``SourceFile`` values. May block on a slow file server."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._mounts = MountTable()
        self._volumes = Volumes()
        self._host = socket.gethostname()
        self._boot_id = boot_uuid()
        self._modes = CopyModes(own_account())
        self._latest = _View({}, Identities(config, self._boot_id), {})
        prefixes = [path for server in config.file_servers.values() for path in server.paths]
        self._prefixes = {bytes(path) for path in (*prefixes, *config.daemon.node_local_paths)}

    def close(self) -> None:
        self._mounts.close()

    def examine(self, fd: int, client: Credentials | None = None) -> SourceFile:
        """Identify the source. Raises SourceUnreadable, SourceFailed."""
        return self._examine(fd, client, self._view())

    def _examine(self, fd: int, client: Credentials | None, view: _View) -> SourceFile:
        seen_s = time.monotonic()
        with acting_as(client):
            path, status = _named(fd, "the source", client)
            if stat.S_ISSOCK(status.st_mode):
                version = claimed_object(fd, _uid_of(client))
                return SourceFile(version, bucket_server(version.path), seen_s)
            _check_source(fd, path, status, view.mounts, client)
            rights = _rights(fd, "the source", status)
            self._volumes.examine(find_mount(view.mounts, path))
        file_server, file_system = self._storage_of(path, view)
        origin = view.identities.origin(file_system, status)

        reader = self._account_of(client)
        rights = rights.for_reader(reader.uid, status.st_uid)
        if self._modes.daemon.uid == 0 and needs_own_version(rights, status.st_uid, reader):
            origin += f" {reader.uid}"
        version = _version(path, status, origin, rights, self._modes.owner_for(rights, reader))
        return SourceFile(version, file_server, seen_s)

    def _account_of(self, client: Credentials | None) -> Account:
        if client is None:
            return self._modes.daemon
        return Account(client.uid, (client.gid, *client.groups))

    def is_local(self, path: bytes) -> bool:
        """Whether this machine's clock sets the timestamps of a real path."""
        return find_mount(self._mounts.current(), path).fs_type in LOCAL_FILE_SYSTEMS

    def _view(self) -> _View:
        """The current mount table with its caches, which are reset when the mounts change."""
        mounts, view = self._mounts.current(), self._latest
        if view.mounts is not mounts:
            view = self._latest = _View(mounts, Identities(self._config, self._boot_id), {})
        return view

    def mount_of(self, fd: int) -> bytes | None:
        """The mount point of an open file, which is the bulkhead for calls on it. Never blocks.

        None if the descriptor is not a file.
        """
        try:
            return self.mount_point(os.readlink(b"/proc/self/fd/%d" % fd))
        except OSError as error:
            log.debug("no mount point: %s", error)  # ``examine`` will reject it
            return None

    def mount_point(self, path: bytes) -> bytes | None:
        """``mount_of`` for a real path."""
        try:
            return find_mount(self._mounts.current(), path).point
        except (OSError, SourceUnreadable) as error:
            log.debug("no mount point: %s", error)
            return None

    def examine_all(
        self, fds: Sequence[int], client: Credentials | None = None
    ) -> list[SourceFile | None]:
        """``examine`` for many descriptors, with None for those that it would refuse."""
        view = self._view()

        def examine(fd: int) -> SourceFile | None:
            try:
                return self._examine(fd, client, view)
            except (SourceUnreadable, SourceFailed) as error:
                log.debug("cannot stat a source: %s", error)  # the following ``get`` reports it
                return None

        return side_by_side_as(client, examine, fds)

    def file_server_of_directory(self, fd: int, client: Credentials | None = None) -> str:
        """The file server of a directory. Raises SourceUnreadable, SourceFailed.

        A directory that may be entered but not listed can be opened with O_PATH only.
        """
        path, status = _named(fd, "the directory", client)
        if stat.S_ISSOCK(status.st_mode):
            return self.examine_directory(fd, _uid_of(client), client).file_server
        if not stat.S_ISDIR(status.st_mode):
            raise SourceUnreadable("not a directory")
        view = self._view()
        check_name(fd, path, status, view.mounts, client)
        return self._storage_of(path, view)[0]

    def examine_directory(
        self, fd: int, uid: int, client: Credentials | None = None
    ) -> SourceDirectory:
        """Identify a directory that a user has opened. Raises SourceUnreadable, SourceFailed."""
        path, status = _named(fd, "the directory", client)
        if stat.S_ISSOCK(status.st_mode):
            prefix = claimed_prefix(fd, uid)
            file_server = bucket_server(prefix.root)
            return SourceDirectory(
                prefix, file_server, local=False, immutable=False, stable_inodes=True
            )
        if not stat.S_ISDIR(status.st_mode) or fcntl.fcntl(fd, fcntl.F_GETFL) & O_PATH:
            raise SourceUnreadable("the descriptor is not a directory that is open for reading")
        view = self._view()
        check_name(fd, path, status, view.mounts, client)
        file_server, file_system = self._storage_of(path, view)
        identity = view.identities.of_directory(file_system, status)
        with acting_as(client):
            rights = _rights(fd, "the directory", status)
            self._volumes.examine(find_mount(view.mounts, path))

        prefixes = tuple(os.path.join(bytes(each), b"") for each in self._config.get.immutable)
        return SourceDirectory(
            DirectorySource(
                path,
                uid,
                file_system.home,
                identity,
                aliased=file_system.named_by_mount,
                volume=self.volume_of(path),
                mtime_ns=status.st_mtime_ns,
                rights=rights,
                groups=() if client is None else (client.gid, *client.groups),
            ),
            file_server,
            self.is_local(path),
            (path + b"/").startswith(prefixes),
            file_system.stable_inodes,
        )

    def volume_of(self, path: bytes) -> str:
        """The volume of a real path, which need not exist. Never blocks."""
        if is_bucket_path(path):
            return BUCKETS_VOLUME
        try:
            return self._volumes.of(find_mount(self._mounts.current(), path))
        except SourceUnreadable:
            return ""

    def kernel_network_mounts(self) -> list[tuple[bytes, str]]:
        """The mount point and the file server of each network mount. Never blocks.

        FUSE is left out, because a thread that waits for it keeps the daemon from exiting.
        """
        return [
            (point, self._file_server(point, mount))
            for point, mount in self._mounts.current().items()
            if mount.networked and not mount.fs_type.startswith("fuse")
        ]

    def file_server(self, version: FileVersion) -> str | None:
        """The file server of an earlier source, or None if it is unmounted. Does not access the
        source."""
        try:
            file_server, file_system = self._storage_of(version.path, self._view())
        except SourceUnreadable:
            return None
        return file_server if version.home == file_system.home else None

    def _storage_of(self, path: bytes, view: _View) -> tuple[str, FileSystem]:
        """The file server and the file system of a real path. Raises SourceUnreadable."""
        if is_bucket_path(path):
            raise SourceUnreadable("its path is reserved for the copies of buckets")

        # The entries of a directory agree in both, except mount points and configured prefixes.
        special = path in view.mounts or path in self._prefixes
        key = path if special else path.rpartition(b"/")[0] + b"/."
        found = view.storage.get(key)
        if found is None:
            mount = find_mount(view.mounts, path)
            if mount.fs_type in WITHOUT_SIZES:
                raise SourceUnreadable(
                    f"files of {mount.fs_type} are generated on read and cannot be cached"
                )
            found = self._file_server(path, mount), view.identities.file_system(path, mount)
            if len(view.storage) >= DIRECTORIES_MAX:
                view.storage.clear()
            view.storage[key] = found
        return found

    def _file_server(self, path: bytes, mount: MountEntry) -> str:
        """The name under which the tracker counts the slots for a real path."""
        file_server = self._config.file_server_for_path(path)
        if file_server is not None and mount.trusted:
            return file_server
        if mount.uid:
            # A user chooses the name, the mount point and the file owners of their own mount, so it
            # shares neither slots nor copies with other users.
            return user_mount_name(mount.source, mount.uid)
        if mount.fs_type in LOCAL_FILE_SYSTEMS:
            return f"{self._host}:{mount.source}"
        return mount.source


def _rights(fd: int, what: str, status: os.stat_result) -> Rights:
    """The rights of an open file. Raises SourceFailed."""
    try:
        return rights_of(status.st_mode, status.st_gid, fd)
    except OSError as error:
        raise SourceFailed(f"cannot read the ACL of {what}: {error}") from error


def _version(
    path: bytes, status: os.stat_result, origin: str, rights: Rights, sole_reader: int
) -> FileVersion:
    return FileVersion(
        path,
        status.st_size,
        status.st_mtime_ns,
        origin,
        executable=bool(status.st_mode & 0o111),
        mode=rights.mode,
        group=rights.group,
        sole_reader=sole_reader,
        data_bytes=sparse_data_bytes(status),
    )


def _uid_of(client: Credentials | None) -> int:
    return os.geteuid() if client is None else client.uid


def _check_source(
    fd: int,
    path: bytes,
    status: os.stat_result,
    mounts: dict[bytes, MountEntry],
    client: Credentials | None,
) -> None:
    """Require a regular file that is open for reading, and that its path leads to it.

    Raises SourceUnreadable, SourceFailed.
    """
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    if flags & O_PATH or flags & os.O_ACCMODE == os.O_WRONLY:
        raise SourceUnreadable("the descriptor is not open for reading")
    if not stat.S_ISREG(status.st_mode):
        raise SourceUnreadable("not a regular file")
    if abs(status.st_mtime_ns) > TIME_NS_MAX:
        raise SourceUnreadable("its modification time is not between the years 1677 and 2262")
    check_name(fd, path, status, mounts, client)


def _named(fd: int, what: str, client: Credentials | None) -> tuple[bytes, os.stat_result]:
    """The kernel's path and the status of an open file. Raises SourceFailed."""
    try:
        with acting_as(client):
            status = os.fstat(fd)
        return os.readlink(b"/proc/self/fd/%d" % fd), status
    except PermissionError as error:
        raise SourceFailed(
            f"the file system denies the daemon access to {what}: "
            "if it is a private FUSE mount, mount it with -o allow_root or -o allow_other"
        ) from error
    except OSError as error:
        raise SourceFailed(f"cannot stat {what}: {error}") from error


def check_name(
    fd: int,
    path: bytes,
    status: os.stat_result,
    mounts: dict[bytes, MountEntry],
    client: Credentials | None = None,
) -> None:
    """Require that ``path`` leads to the open file in the daemon's mount namespace.

    Any user can create a mount namespace and mount a directory of their own over another user's.
    The kernel then reports the other user's path for their file, which must not be cached under
    that path.

    The lookup is made as ``client``, since root may be squashed. If it is denied, a file opened on
    the daemon's own mount needs none. For a file from another mount namespace, the daemon repeats
    it with its own rights. Raises SourceUnreadable, SourceFailed.
    """
    if not path.startswith(b"/"):
        raise SourceUnreadable(_NAME_FAULT)
    with acting_as(client):
        seen = _look_up(path)
    if seen is None:
        same_mount = _mount_id(fd) == find_mount(mounts, path).mount_id
        if same_mount and not path.endswith(b" (deleted)"):
            return
        with acting_as(None):
            seen = _look_up(path)
    if seen is None or not os.path.samestat(seen, status):
        raise SourceUnreadable(_NAME_FAULT)


def _look_up(path: bytes) -> os.stat_result | None:
    """The ``lstat`` of a path; None if permission is denied."""
    try:
        return os.stat(path, follow_symlinks=False)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise SourceUnreadable(_NAME_FAULT) from error
    except PermissionError:
        return None
    except OSError as error:
        raise SourceFailed(f"cannot stat the source: {error}") from error


def _mount_id(fd: int) -> int:
    """The mount that the descriptor was opened on."""
    try:
        return mount_id_of(fd)
    except OSError as error:
        raise SourceFailed(f"cannot stat the source: {error}") from error


class Volumes:
    """The mounts on which an inode number and a ctime identify a file. Thread-safe.

    The type of an NFS mount does not tell. If the server exports Btrfs, its subvolumes repeat inode
    numbers behind one device, and two files that were written in one tick of the clock look the
    same. Btrfs gives every directory one link, and other file systems give it at least two.
    """

    def __init__(self) -> None:
        self._has_unique_inodes: dict[MountEntry, bool] = {}

    def examine(self, mount: MountEntry) -> None:
        """Look at an NFS mount, unless that is done. May block on a slow file server."""
        if mount.fs_type not in _NFS or mount in self._has_unique_inodes:
            return
        try:
            links = os.stat(mount.point).st_nlink
        except OSError as error:
            log.debug("cannot stat a mount point: %s", error)
            return

        if len(self._has_unique_inodes) >= EXPORTS_MAX:
            self._has_unique_inodes.clear()
        self._has_unique_inodes[mount] = links > 1

    def of(self, mount: MountEntry) -> str:
        """The mount's ``volume``; empty for NFS that is not known to have one. Never blocks."""
        if mount.fs_type in _NFS and not self._has_unique_inodes.get(mount):
            return ""
        return mount.volume
