"""Decides which small files of a *site copy*, a directory that root has cached, a user may share.

A user's snapshot proves nothing, since the user's client has made it. So a daemon opens the files
with the user's rights, and states the result in a *permit*. ``docs/internals/security.md`` has the
whole argument.

Invariant: a file is shared only if root and the user have seen the same state of it at the same
real path.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from blake3 import blake3

from swarmcache.directories.logic.reuse import is_same_file
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.values.ids import VersionId

SITE_UID = 0
# For so long, nodes accept the permit of another. A new ACL or mode changes the id of the pack.
PERMIT_AGE_MAX_S = 24 * 3600.0

_READABLE_BY_ALL = 0o444


def is_shareable(entry: Entry) -> bool:
    """Whether a permit covers an entry of a user's snapshot.

    A file behind a link has no inode number if it is on another file system.
    """
    return entry.packed and bool(entry.inode or not entry.source)


def may_share(ours: Entry, our_root: bytes, site: Entry, site_root: bytes) -> bool:
    """Whether a file of a site copy may stand for an entry that a permit covers."""
    if not is_shareable(ours) or not is_same_file(ours, site):
        return False
    if ours.real_path(our_root) != site.real_path(site_root):
        return False

    # Without an inode number, the owner of a directory could imitate a private file in it.
    return bool(site.inode) or site.mode & _READABLE_BY_ALL == _READABLE_BY_ALL


def permit_key(pack_ids: Sequence[VersionId]) -> bytes:
    """The key under which the tracker coordinates the check of these packs.

    The ids include the uid. The key of a scan begins with a path, so it is never the same.
    """
    return blake3(msgspec.msgpack.encode(("permit", *pack_ids))).digest()


def encode_permit(key: bytes, are_readable: Sequence[bool]) -> bytes:
    """A permit: its key, and one byte for each pack."""
    return key + bytes(are_readable)


def permitted(permit: bytes, key: bytes, indexes: Sequence[int]) -> set[int]:
    """Decode a permit into the indexes of the segments whose files the user may read.

    ``indexes``: the segments whose packs make up ``key``, in order. A permit that does not match
    the key permits nothing.
    """
    verdicts = permit.removeprefix(key)
    if not permit.startswith(key) or len(verdicts) != len(indexes):
        return set()
    return {index for index, is_readable in zip(indexes, verdicts, strict=True) if is_readable}
