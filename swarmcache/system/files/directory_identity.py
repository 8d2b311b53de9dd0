"""Recognises a directory of the cache later on, also on an overlay.

An overlay without ``xino`` gives a directory a new inode number whenever the kernel has dropped it
from memory. So on an overlay, only the birth time tells one directory from another.
"""

from __future__ import annotations

import os
import stat
from functools import cache

from swarmcache.system.devices import device_number
from swarmcache.system.files.server_stat import birth_ns
from swarmcache.system.procfs import read_mountinfo

UNKNOWN_BIRTH = 0


def birth_of(fd: int) -> int:
    """A number that tells an open directory from others that have had its path. Raises OSError.

    ``UNKNOWN_BIRTH`` on an overlay that has no birth times.
    """
    identity = lasting_inode(os.fstat(fd)), birth_ns(fd)
    return hash(identity) if any(identity) else UNKNOWN_BIRTH


def lasting_inode(status: os.stat_result) -> int:
    """The inode number of an entry, or 0 if that can change by itself. Raises OSError."""
    return 0 if stat.S_ISDIR(status.st_mode) and is_overlay(status.st_dev) else status.st_ino


@cache
def is_overlay(device: int) -> bool:
    """Whether the directories with this ``st_dev`` are on an overlay. Raises OSError."""
    number = device_number(device).encode()
    return any(mount.device == number and mount.fs_type == b"overlay" for mount in read_mountinfo())
