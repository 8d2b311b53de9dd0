"""The daemon's mount table."""

from __future__ import annotations

import logging
import os
import re
import select
import socket
import threading
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

from swarmcache.base.bucket_mounts import BUCKET_MOUNTS, traffic_warning
from swarmcache.base.file_servers import file_server_of
from swarmcache.base.procfs import parse_mountinfo, unescaped
from swarmcache.errors import LocalError, SourceUnreadable

if TYPE_CHECKING:  # ``run`` imports this module, and reads no settings
    from swarmcache.config import Config

log = logging.getLogger(__name__)

# A user can choose a mount source of 4 kB that is not UTF-8. The tracker would disconnect a node
# that sent it, because it is not a valid ``control.Name``.
SOURCE_NAME_MAX = 512
_FUSE_USER = re.compile(rb"(?:^|,)user_id=(\d+)")
# Only one machine sees these, and its clock sets their timestamps.
LOCAL_FILE_SYSTEMS = frozenset(
    {"bcachefs", "btrfs", "cramfs", "devtmpfs", "erofs", "exfat", "ext2", "ext3", "ext4", "f2fs"}
    | {"hfsplus", "iso9660", "jfs", "nilfs2", "ntfs", "ntfs3", "overlay", "ramfs", "reiserfs"}
    | {"rootfs", "squashfs", "tmpfs", "udf", "vfat", "xfs", "zfs"}
)
# Network file systems whose server assigns the inode numbers.
SERVER_INODES = frozenset(
    {"beegfs", "ceph", "fuse.ceph-fuse", "fuse.glusterfs", "gfs2", "gpfs", "lustre", "nfs", "nfs4"}
    | {"ocfs2", "panfs", "wekafs"}
)
# Network file systems whose clients may number the inodes themselves.
_CLIENT_INODES = frozenset(
    {"afs", "cifs", "dvs", "fuse.gcsfuse", "fuse.juicefs", "fuse.quobyte", "fuse.sshfs", "smb3"}
)


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of /proc/self/mountinfo.

    ``source`` is safe to send to the tracker. ``uid`` is the owner of a FUSE mount, otherwise 0.
    ``mount_id`` is unique across all mount namespaces. ``root`` is the directory of the file system
    that appears at ``point``.
    """

    point: bytes
    fs_type: str
    source: str
    uid: int = 0
    mount_id: int = 0
    root: bytes = b"/"

    @property
    def networked(self) -> bool:
        """Whether this is a known network file system."""
        return self.fs_type in SERVER_INODES or self.fs_type in _CLIENT_INODES

    @property
    def remote(self) -> bool:
        """Whether this is a known network file system or FUSE."""
        return self.networked or self.fs_type.partition(".")[0] == "fuse"

    @property
    def trusted(self) -> bool:
        """Whether root or the daemon's user made the mount, so ``[file_servers]`` paths apply.

        Any other user could imitate a file server's files, with their names and owners.
        """
        return self.uid in (0, os.geteuid())


class MountTable:
    """The mounts of this process, read again only when the kernel reports a change."""

    def __init__(self) -> None:
        self._file = open("/proc/self/mountinfo", "rb")  # noqa: SIM115 (closed with the table)
        self._poll = select.poll()
        self._poll.register(self._file, select.POLLPRI)
        self._lock = threading.Lock()
        self._mounts = self._read()

    def close(self) -> None:
        """Close the kernel's file."""
        self._file.close()

    def current(self) -> dict[bytes, Mount]:
        """The mounts as they are now, by mount point. Safe to call from many threads."""
        with self._lock:
            if self._poll.poll(0):
                self._mounts = self._read()
            return self._mounts

    def _read(self) -> dict[bytes, Mount]:
        """Parse the table, by mount point. The last mount on a point hides the earlier ones."""
        self._file.seek(0)
        text = self._file.read()

        mounts = {}
        for mount_id, _, _, root, point, fs_type, source, options in parse_mountinfo(text):
            uid = _FUSE_USER.search(options) if fs_type.startswith(b"fuse") else None
            mounts[unescaped(point)] = Mount(
                unescaped(point),
                os.fsdecode(fs_type),
                unescaped(source).decode(errors="replace")[:SOURCE_NAME_MAX],
                int(uid[1]) if uid is not None else 0,
                mount_id,
                unescaped(root),
            )
        return mounts


def find_mount(mounts: dict[bytes, Mount], path: bytes) -> Mount:
    """The mount that a real path is on. Whole components count. Raises SourceUnreadable where there
    is none."""
    point = path
    while (mount := mounts.get(point)) is None:
        if point in (b"/", b""):
            raise SourceUnreadable("it is on no file system that the daemon sees")
        point = point.rpartition(b"/")[0] or b"/"
    return mount


@lru_cache(maxsize=1024)  # once per mount
def warn_of_traffic(mount: Mount) -> None:
    """Log a warning if reads from this mount cost its server more than their size."""
    if mount.fs_type in BUCKET_MOUNTS:
        log.warning("%s", traffic_warning(os.fsdecode(mount.point), mount.fs_type))


def misplaced_cache(directory: str) -> LocalError | None:
    """What is wrong with a cache directory at this real path, if it is not on a local disk."""
    with closing(MountTable()) as table, suppress(SourceUnreadable):
        mount = find_mount(table.current(), os.fsencode(directory))
        if mount.networked:
            return LocalError(
                f"the cache directory {directory} is on a network file system ({mount.fs_type}):"
                " its copies load a file server, and other nodes may open it too",
                remedy="name a directory on a local disk in cache.dir",
            )
    return None


def unmatched_file_servers(config: Config, mounts: Iterable[Mount]) -> list[str]:
    """The ``[file_servers]`` entries without ``paths`` that apply to none of the mounts."""
    host = socket.gethostname()  # a local disk is named HOST:SOURCE
    matched = {
        file_server_of(name, config.file_servers)
        for mount in mounts
        if not mount.uid
        for name in (mount.source, f"{host}:{mount.source}")
    }
    entries = config.file_servers.items()
    return [
        name for name, entry in entries if not entry.paths and name not in {*matched, "default"}
    ]
