"""The mounts that this process sees, and the kinds of their file systems."""

from __future__ import annotations

import os
import re
import select
import threading
from contextlib import closing

from msgspec import Struct

from swarmcache.errors import SourceUnreadable
from swarmcache.system.procfs import parse_mountinfo, unescaped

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
# On one mount of these, no two files have the same inode number, and the ctimes are real. The
# subvolumes of Btrfs and the layers of an overlay repeat numbers, and an image has fixed times.
_UNIQUE_INODES = SERVER_INODES | {"ext2", "ext3", "ext4", "f2fs", "tmpfs", "xfs", "zfs"}
# Network file systems whose clients may number the inodes themselves.
_CLIENT_INODES = frozenset(
    {"afs", "cifs", "dvs", "fuse.gcsfuse", "fuse.juicefs", "fuse.quobyte", "fuse.sshfs", "smb3"}
)


class MountEntry(Struct, frozen=True):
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

    @property
    def volume(self) -> str:
        """A name for the files among which an inode number is unique; empty if there are none.

        It outlasts a remount. The source alone would not do: BeeGFS has the same for all.
        """
        if self.fs_type not in _UNIQUE_INODES or not self.trusted:
            return ""
        return repr((self.fs_type, self.source, self.root, self.point))


class MountTable:
    """The mounts of this process, read again only when the kernel reports a change."""

    def __init__(self) -> None:
        self._file = open("/proc/self/mountinfo", "rb")  # noqa: SIM115 (closed with the table)
        self._poll = select.poll()
        self._poll.register(self._file, select.POLLPRI)
        self._lock = threading.Lock()
        self._mounts = self._read()

    def close(self) -> None:
        self._file.close()

    def current(self) -> dict[bytes, MountEntry]:
        """The mounts as they are now, by mount point. Safe to call from many threads."""
        with self._lock:
            if self._poll.poll(0):
                self._mounts = self._read()
            return self._mounts

    def _read(self) -> dict[bytes, MountEntry]:
        """Parse the table, by mount point. The last mount on a point hides the earlier ones."""
        self._file.seek(0)
        text = self._file.read()

        mounts = {}
        for mount_id, _, _, root, point, fs_type, source, options in parse_mountinfo(text):
            uid = _FUSE_USER.search(options) if fs_type.startswith(b"fuse") else None
            mounts[unescaped(point)] = MountEntry(
                unescaped(point),
                os.fsdecode(fs_type),
                unescaped(source).decode(errors="replace")[:SOURCE_NAME_MAX],
                int(uid[1]) if uid is not None else 0,
                mount_id,
                unescaped(root),
            )
        return mounts


def current_mounts() -> dict[bytes, MountEntry]:
    """``MountTable.current`` for a caller that asks only once."""
    with closing(MountTable()) as table:
        return table.current()


def find_mount(mounts: dict[bytes, MountEntry], path: bytes) -> MountEntry:
    """The mount that a real path is on. Whole components count. Raises SourceUnreadable where there
    is none."""
    point = path
    while (mount := mounts.get(point)) is None:
        if point in (b"/", b""):
            raise SourceUnreadable("it is on no file system that the daemon sees")
        point = point.rpartition(b"/")[0] or b"/"
    return mount
