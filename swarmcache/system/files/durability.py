"""Whether a cache directory must survive a power cut, and the syncs that make it so."""

from __future__ import annotations

import os
from enum import Enum

from swarmcache.system.files.disk_calls import sync_file_system


class Durability(Enum):
    """What the content of a cache directory must survive. Methods raise OSError.

    No daemon opens a ``TRANSIENT`` directory after a reboot. So what is written there counts as
    synced at once, and the index and the records go through the same states as in any other.
    """

    LASTING = "a power cut"
    TRANSIENT = "a crash of the daemon"

    def sync(self, fd: int) -> None:
        """Make a file, or the names in a directory, durable."""
        if self is Durability.LASTING:
            os.fsync(fd)

    def sync_file_system(self, fd: int) -> None:
        """Make all files on the file system of ``fd`` durable, also those of other programs."""
        if self is Durability.LASTING:
            sync_file_system(fd)
