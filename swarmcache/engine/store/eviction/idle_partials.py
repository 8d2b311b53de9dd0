"""The partial files that eviction may take, whether their downloads are still open or not.

A partial file is *idle* unless it is held or pinned, or is an open file that has all its chunks.
Such a file is a copy that is being checked or published. ``min_age`` protects no partial file,
because no job has been given its path.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from swarmcache.engine.store.replicas.replica_store import ReplicaStore
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import VersionId


@dataclass(frozen=True, slots=True)
class IdlePartial:
    """An idle partial file. ``users``: the user who is charged for it, if any."""

    version_id: VersionId
    reserved_bytes: int
    last_used_s: float
    users: tuple[str, ...]


class IdlePartials:
    """Finds and removes the idle partial files of one cache directory. Methods raise LocalError."""

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._files = store.partials
        self._account = store.partials.account

    def oldest_first(self) -> list[IdlePartial]:
        """All idle partial files, by their last use."""
        found = filter(None, map(self.find, list(self._account.partials)))
        return sorted(found, key=lambda idle: idle.last_used_s)

    def find(self, version_id: VersionId) -> IdlePartial | None:
        """The partial file of a version, if it has one and that is idle."""
        reserved_bytes = self._account.partials.get(version_id)
        if reserved_bytes is None or self._is_protected(version_id):
            return None

        with disk_errors("stat a partial file"):
            written_s = self._files.written_s(version_id)
        last_used_s = min(written_s, time.time())  # a former copy has the mtime of its source
        requester = self._account.requesters.get(version_id)
        users = (requester,) if requester else ()
        return IdlePartial(version_id, reserved_bytes, last_used_s, users)

    def evict(self, version_id: VersionId) -> int | None:
        """Remove a partial file and end its download. Returns the bytes freed; None if it stays."""
        reserved_bytes = self._account.partials.get(version_id)
        if reserved_bytes is None or self._is_protected(version_id):
            return None

        if (partial := self._files.open.get(version_id)) is not None:
            # First, or the daemon would take the failure of the next write for a disk error.
            self._store.hooks.on_download_evicted(partial)
            if partial.discard_unless_busy():
                return reserved_bytes
        return reserved_bytes if self._files.remove_if_closed(version_id) else None

    def _is_protected(self, version_id: VersionId) -> bool:
        if self._store.uses.held(version_id):
            return True

        partial = self._files.open.get(version_id)
        if partial is not None and partial.is_whole:
            return True
        return bool(self._store.index.pinned_by(version_id))
