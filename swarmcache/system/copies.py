"""Recognises a user's directory of a cache, and compares a copy with its source."""

from __future__ import annotations

import os
import stat

from swarmcache.values.locations import OWN_DIRECTORY

# In a user's cache directory: entries of jobs that a later request has replaced or removed.
REPLACED_DIRECTORY = b".swarmcache-replaced"


def is_alike(copy: os.stat_result, source: os.stat_result) -> bool:
    """Whether size and mtime agree."""
    return copy.st_size == source.st_size and has_mtime_of(copy, source)


def has_mtime_of(copy: os.stat_result, source: os.stat_result) -> bool:
    """Whether the mtimes agree. The cache disk may store whole seconds only."""
    return copy.st_mtime_ns in (source.st_mtime_ns, source.st_mtime_ns // 10**9 * 10**9)


def user_directory_of(directory: bytes) -> bytes:
    """The ``<cache.dir>/<user>`` at or above a directory; empty if it is in no cache."""
    while directory and not is_user_directory(directory):
        directory = directory.rpartition(b"/")[0]
    return directory


def is_user_directory(directory: bytes, root_uid: int = 0) -> bool:
    """Whether this is ``<cache.dir>/<user>``. Another user cannot make a directory look like it.

    Such a directory is sticky and closed to others. It has the same owner as the daemon's directory
    beside it: root, or this user. ``root_uid``: how root appears in the caller's user namespace.
    """
    try:
        status = os.lstat(directory)
        if status.st_mode & (stat.S_ISVTX | stat.S_IRWXO) != stat.S_ISVTX:
            return False
        own = os.lstat(os.path.join(os.path.dirname(directory), os.fsencode(OWN_DIRECTORY)))
    except OSError:
        return False
    return own.st_uid == status.st_uid and own.st_uid in (0, root_uid, os.geteuid())
