"""The names that exist only while a process works on a file. Copies of directories omit them."""

from __future__ import annotations

import os

from swarmcache.values.locations import COPY_PREFIX

_UNFINISHED = os.fsencode(COPY_PREFIX)
# NFS and FUSE rename a file that is deleted while it is open, to a prefix and hex digits. Linux's
# NFS client writes 24 digits, and libfuse 16.
_DELETED = {b".nfs": 24, b".fuse_hidden": 16}


def is_transient(name: bytes) -> bool:
    """Whether a name is that of a deleted file, or of the temporary file of a ``cp``."""
    return name.startswith(b".") and (name.startswith(_UNFINISHED) or _is_deleted(name))


def _is_deleted(name: bytes) -> bool:
    return any(
        name.startswith(prefix)
        and len(name) == len(prefix) + digits
        and not name[len(prefix) :].strip(b"0123456789abcdef")
        for prefix, digits in _DELETED.items()
    )
