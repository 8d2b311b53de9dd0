"""When a copy was made, for comparison with the times of the originals beside its own."""

from __future__ import annotations

import os

from swarmcache.system.files.server_stat import birth_ns


def made_ns(directory_fd: int, name: bytes) -> int:
    """When a copy or an alias was made, or else an earlier time. Raises OSError.

    Without a birth time it is the mtime, which is the original's. The ctime alone may be too late,
    since each change of another user's link renews it.
    """
    if born_ns := birth_ns(directory_fd, name):
        return born_ns
    status = os.lstat(name, dir_fd=directory_fd)
    return min(status.st_mtime_ns, status.st_ctime_ns)
