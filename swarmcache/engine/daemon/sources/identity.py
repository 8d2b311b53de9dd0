"""File identity: which attributes tell two files with one path, size and mtime apart.

The result is ``FileVersion.origin``. It must differ whenever the content may differ, and should be
equal on all nodes that see the same file, so that they share it. In case of doubt it differs.

* The ctime always counts. No program can set it, so it reveals a rewrite that restores the mtime.
* The inode number counts where all clients see the same one. It reveals a directory that was
  replaced by a rename, which leaves the ctime of its files as it was.
* The file system is identified by its name in the settings, or else by its mount source. If only
  this machine is known to see it, it is identified by the boot id and the device.
"""

from __future__ import annotations

import logging
import os
import re
from functools import lru_cache

from blake3 import blake3
from msgspec import Struct

from swarmcache.chunks import MOUNTED_BY, NODE_LOCAL, origin_with_identity
from swarmcache.engine.config import Config
from swarmcache.engine.daemon.sources.mounts import warn_of_traffic
from swarmcache.system.devices import device_number, generation_of
from swarmcache.system.files.mount_table import LOCAL_FILE_SYSTEMS, SERVER_INODES, MountEntry

log = logging.getLogger(__name__)

# "host:/path" or "//host/share": a file system of another type is on a server, too.
_NAMES_A_SERVER = re.compile(r"[^/]+:/|//[^/]+/")
# BeeOND creates a file system for each job, and all of them have this mount source.
_BEEOND = "beegfs_ondemand"


class FileSystem(Struct, frozen=True):
    """The file system of a path.

    ``home``: the only machine or user that sees it; empty if it is shared.
    ``name``: equal on all nodes that see this file system.
    ``per_node``: only this machine is known to see it. ``stable_inodes``: all nodes that see it see
    the same inode numbers. ``named_by_mount``: ``name`` comes from the mount source, which other
    nodes may spell differently.
    """

    home: str
    name: str
    per_node: bool
    stable_inodes: bool
    named_by_mount: bool = False


class Identities:
    """Derives the origins of files for one mount table; a changed table needs a new instance."""

    def __init__(self, config: Config, boot_id: str) -> None:
        self._config = config
        self._boot_id = boot_id
        self._node_local = tuple(
            os.fsencode(path).rstrip(b"/") + b"/" for path in config.daemon.node_local_paths
        )
        self._devices: dict[int, str] = {}

    def file_system(self, path: bytes, mount: MountEntry) -> FileSystem:
        """The file system of a real path on this mount. Does no I/O."""
        warn_of_traffic(mount)

        local = mount.fs_type in LOCAL_FILE_SYSTEMS
        stable_inodes = local or mount.fs_type in SERVER_INODES
        # A user chooses the name and the owners of their own mount, so it has a separate home.
        users_home = f"{MOUNTED_BY}{mount.uid}" if mount.uid else ""
        if not (path + b"/").startswith(self._node_local):
            configured = self._config.file_server_for_path(path)
            if configured is not None and mount.trusted:
                return FileSystem("", _token(configured), False, stable_inodes)
            if _is_on_a_server(mount):
                name = _token(f"{mount.source}\0{os.fsdecode(mount.root)}")
                return FileSystem(users_home, name, False, stable_inodes, named_by_mount=True)
            if not local:
                stranger_uid = None if mount.trusted else mount.uid
                _warn_not_shared(mount.point, mount.fs_type, mount.source, stranger_uid)
        home = users_home or (self._boot_id if local else NODE_LOCAL + self._boot_id)
        return FileSystem(home, self._boot_id, True, True)

    def origin(self, file_system: FileSystem, status: os.stat_result) -> str:
        """The origin of a file with these attributes."""
        name = file_system.name
        if file_system.per_node:
            name += self._device(status.st_dev)
        elif file_system.stable_inodes and status.st_ctime_ns % 10**6:
            # The inode number and so precise a ctime identify the file by themselves. Nodes that
            # mount one server under different names or addresses can therefore share it.
            name = "-"
        inode = status.st_ino if file_system.stable_inodes else 0
        return origin_with_identity(
            file_system.home, status.st_uid, f"{name}:{inode}", status.st_ctime_ns
        )

    def of_directory(self, file_system: FileSystem, status: os.stat_result) -> str:
        """What tells a directory from others with its path, whatever happens to its entries."""
        device = self._device(status.st_dev) if file_system.per_node else ""
        return f"{file_system.name}{device}:{status.st_ino if file_system.stable_inodes else 0}"

    def _device(self, device: int) -> str:
        """A name for a local device, which differs when the kernel reuses its number."""
        name = self._devices.get(device)
        if name is None:
            name = self._devices[device] = f":{device_number(device)}:{generation_of(device)}"
        return name


def _is_on_a_server(mount: MountEntry) -> bool:
    """Whether the mount source names one file system for the whole cluster."""
    if mount.fs_type in LOCAL_FILE_SYSTEMS or mount.source == _BEEOND:
        return False
    return mount.networked or _NAMES_A_SERVER.match(mount.source) is not None


@lru_cache(maxsize=1024)
def _token(name: str) -> str:
    """A short word without spaces for a name of any length."""
    return blake3(os.fsencode(name)).hexdigest(16)


@lru_cache(maxsize=1024)  # once per mount
def _warn_not_shared(point: bytes, fs_type: str, source: str, stranger_uid: int | None) -> None:
    remedy = (
        "If all nodes see the same one, add the path to the paths of a [file_servers] entry; if"
        " not, add it to daemon.node_local_paths"
    )
    if stranger_uid is not None:
        remedy = (
            f"It was mounted by uid {stranger_uid}, so the paths of a [file_servers] entry apply to"
            " it only in a daemon of that user"
        )
    log.warning(
        "files below %s (%s, type %s) are not shared with other nodes, which may have another file"
        " system there. %s",
        os.fsdecode(point),
        source,
        fs_type,
        remedy,
    )
