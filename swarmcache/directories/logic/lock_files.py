"""Recognises the lock files that programs open for writing, even if they only read the data.

There are two tests. A copy makes only the certain lock files writable, since each is then private
and has no checksum. A mount leaves out all that may be one, since that costs only speed.
"""

from __future__ import annotations

LMDB_LOCK = b"lock.mdb"
LOCK_SUFFIX = b".lock"
_DATABASE_LOCK_ENDINGS = (b"/" + LMDB_LOCK, b"/LOCK", b".lck")
LOCK_ENDINGS = (*_DATABASE_LOCK_ENDINGS, LOCK_SUFFIX)  # of all paths that ``may_be_lock``


def is_library_lock(name: bytes, *, is_empty: bool) -> bool:
    """Whether a file is the lock of a library such as ``datasets``.

    The lock files of package managers have the same suffix, but they have content.
    """
    return is_empty and name.endswith(LOCK_SUFFIX)


def may_be_lock(path: bytes, *, is_empty: bool) -> bool:
    """Whether an absolute path is named like the lock of a library or a database."""
    return path.endswith(_DATABASE_LOCK_ENDINGS) or is_library_lock(path, is_empty=is_empty)
