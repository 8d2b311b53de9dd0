"""What a daemon warns of or refuses, given its mounts and its settings."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache

from swarmcache.engine.config import Config
from swarmcache.errors import LocalError, SourceUnreadable
from swarmcache.system.files.mount_table import MountEntry, current_mounts, find_mount
from swarmcache.values.file_servers import BUCKET_MOUNTS, file_server_of, traffic_warning

log = logging.getLogger(__name__)


@lru_cache(maxsize=1024)  # once per mount
def warn_of_traffic(mount: MountEntry) -> None:
    """Log a warning if reads from this mount cost its server more than their size."""
    if mount.fs_type in BUCKET_MOUNTS:
        log.warning("%s", traffic_warning(os.fsdecode(mount.point), mount.fs_type))


def misplaced_cache(directory: str) -> LocalError | None:
    """What is wrong with a cache directory at this real path, if it is not on a local disk."""
    with suppress(SourceUnreadable):
        mount = find_mount(current_mounts(), os.fsencode(directory))
        if mount.networked:
            return LocalError(
                f"the cache directory {directory} is on a network file system ({mount.fs_type}):"
                " its copies load a file server, and other nodes may open it too",
                remedy="name a directory on a local disk in cache.dir",
            )
    return None


def unmatched_file_servers(config: Config, mounts: Iterable[MountEntry]) -> list[str]:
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
