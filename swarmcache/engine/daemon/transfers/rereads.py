"""Caches a source whose ctime keeps changing, by reading it again and comparing.

Backups by hard link, and some file servers on every read, change the ctime and nothing else. No
read of such a file version ever completes, and the attributes cannot show whether the content
changed as well. So the node reads the file under a random version id without checking the ctime.
The result counts only if it equals a copy that was complete before this read began: an older copy,
or the previous read. No other node or later request can derive the id, so an unconfirmed read is
never handed out.
"""

from __future__ import annotations

import os
import time
from collections import OrderedDict
from contextlib import suppress
from dataclasses import replace

from msgspec import Struct, field

from swarmcache.chunks import FileVersion, origin_with_identity
from swarmcache.disk import Cache
from swarmcache.engine.daemon.transfers.local_chunks import Predecessors
from swarmcache.values.ids import Digest

# Rereads are not shared between nodes, so they begin only when this many versions of a file have
# failed, which is at the client's last attempt.
FAILED_VERSIONS_MIN = 3
REREADS_MAX = 3  # per request
FILES_MAX = 1024


class Reread(Struct, frozen=True):
    """One read of a whole file. ``earlier_roots``: checksums of the copies that preceded it."""

    version: FileVersion
    began_s: float
    earlier_roots: frozenset[Digest]

    @classmethod
    def prepare(cls, cache: Cache, fd: int, version: FileVersion) -> Reread:
        """A new reread of the open source. May block. Raises LocalError."""
        roots = frozenset(each.root for each in Predecessors(cache, version).manifests.values())
        began_s = time.monotonic()
        with suppress(OSError):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # bypass the page cache
        origin = origin_with_identity(version.home, version.owner_uid, os.urandom(16).hex(), None)
        return cls(replace(version, origin=origin), began_s, roots)

    def is_confirmed(self, cache: Cache) -> bool:
        """Whether the finished read equals an earlier copy. Raises LocalError."""
        manifest = cache.manifest(self.version.version_id)
        return manifest is not None and manifest.root in self.earlier_roots


class History(Struct):
    """The versions of one file that changed while they were read, and its latest reread."""

    failed: set[bytes] = field(default_factory=set)
    latest: Reread | None = None

    def note_failure(self, version: FileVersion) -> bool:
        """Count a version that changed during its read; whether to reread the file now."""
        if len(self.failed) < FAILED_VERSIONS_MIN:
            self.failed.add(version.version_id)
        return len(self.failed) >= FAILED_VERSIONS_MIN


class Histories:
    """The ``History`` of the files that changed most recently, by path, owner, size and mtime."""

    def __init__(self) -> None:
        self._files: OrderedDict[FileVersion, History] = OrderedDict()

    def of(self, version: FileVersion) -> History:
        key = version.without_identity
        history = self._files.setdefault(key, History())
        self._files.move_to_end(key)
        if len(self._files) > FILES_MAX:
            self._files.popitem(last=False)
        return history
