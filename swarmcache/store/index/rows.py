"""What the cache index says about a replica.

A replica has one of three trust levels:

* DOUBTFUL: unverified. The daemon was changing its links or name and may have crashed midway.
* WRITTEN: complete and verified, but possibly only in the page cache.
* DURABLE: fsync has succeeded.

After a restart WRITTEN counts as DOUBTFUL, because a reboot or a remount may have lost the page
cache.
"""

from __future__ import annotations

import os
from enum import IntEnum

from msgspec import Struct

from swarmcache.engine.layout.user_tree import User
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.ids import CopyId, VersionId

USERS_MAX = 16  # users listed per file; each of their paths has up to 4 kB


class Trust(IntEnum):
    """How far a replica can be trusted; see the module docstring."""

    DOUBTFUL = 0
    WRITTEN = 1
    DURABLE = 2


class Replica(Struct, frozen=True):
    """One row: a complete copy of a file version.

    ``path``: the real path of the source. ``stored_bytes``: the disk space of the copy. ``stamp``:
    the object's stat data, unless the row is DOUBTFUL. Times are seconds since the epoch.
    ``verified_s``: when all chunks last matched their digests; 0 for never.
    """

    version_id: VersionId
    path: bytes
    chunk_size_bytes: int
    stored_bytes: int
    trust: Trust
    stamp: Stamp
    created_s: float
    last_used_s: float
    verified_s: float

    @property
    def trusted(self) -> bool:
        """Whether the copy may be served without being hashed again."""
        return self.trust > Trust.DOUBTFUL


class ListedReplica(Struct, frozen=True):
    """One replica in a listing, with the users who have links and the uids that pinned it.

    At most ``USERS_MAX`` of each are listed. ``CacheListing`` sets ``root``, the cache directory,
    and ``outdated``.
    """

    replica: Replica
    links: tuple[User, ...]
    pinned_by: tuple[int, ...]
    root: bytes = b""
    outdated: bool = False

    @property
    def copies(self) -> list[bytes]:
        """The paths of the copies, one per user."""
        users = (os.fsencode(user.name) for user in self.links)
        return [b"/".join((self.root, user)) + self.replica.path for user in users]


class Occupant(Struct):
    """A replica as far as it takes room."""

    version_id: VersionId
    stored_bytes: int
    inode: int
    created_s: float
    last_used_s: float
    is_marked: bool  # as claimed
    is_pinned: bool
    names: str  # of the users who are charged for it, joined by slashes

    @property
    def users(self) -> list[str]:
        return self.names.split("/")


class Surveyed(Struct, frozen=True):
    """One replica or cached directory in a survey of all. ``path``: real path of the source."""

    version_id: CopyId
    path: bytes
    size_bytes: int
    last_used_s: float
    pinned: bool
