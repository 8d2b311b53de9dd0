"""In-memory record of the replicas and user paths that were recently served or are held.

Invariant: a replica that is being evicted is not served, and eviction does not begin on one that
was just served or is held. ``note_used`` and ``leave`` are mutually exclusive across threads, and
neither waits for the disk. The same holds for a path that is being relinked.
"""

from __future__ import annotations

import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from swarmcache.errors import SourceChanged
from swarmcache.values.ids import CopyId, VersionId

# Paths whose newest version is remembered: more than are requested between one request's stat of
# the source and its cache lookup.
PATHS_MAX = 4096


class Uses:
    """Last-use times not yet in the index, holds, and the replicas being evicted."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._used_s: dict[VersionId, float] = {}
        self._held: Counter[CopyId] = Counter()
        self._leaving: set[VersionId] = set()

    def note_used(self, version_id: VersionId, now_s: float) -> bool:
        """Record that the replica is served now. False if it is being evicted."""
        with self._lock:
            if version_id in self._leaving:
                return False
            self._used_s[version_id] = now_s
            return True

    def used_s(self, version_id: VersionId) -> float:
        """The last use that is not yet in the index; 0 if there is none."""
        with self._lock:
            return self._used_s.get(version_id, 0.0)

    def forget(self, version_id: VersionId) -> None:
        """Discard the unflushed last-use time."""
        with self._lock:
            self._used_s.pop(version_id, None)

    def hold(self, copy_id: CopyId) -> None:
        """Protect a file version, cached or not, from eviction until ``release``."""
        with self._lock:
            self._held[copy_id] += 1

    def release(self, copy_id: CopyId) -> None:
        with self._lock:
            assert self._held[copy_id] > 0, "released more often than held"
            self._held[copy_id] -= 1
            if not self._held[copy_id]:
                del self._held[copy_id]

    def held(self, copy_id: CopyId) -> bool:
        with self._lock:
            return copy_id in self._held

    def holds(self, copy_id: CopyId) -> int:
        with self._lock:
            return self._held[copy_id]

    def held_count(self) -> int:
        with self._lock:
            return len(self._held)

    def all_held(self) -> list[CopyId]:
        """The file versions that are held, cached or not."""
        with self._lock:
            return list(self._held)

    def leave(self, version_id: VersionId, newest_s: float) -> bool:
        """Stop serving a replica until ``left``. False if it is held or used after ``newest_s``."""
        with self._lock:
            if version_id in self._held or self._used_s.get(version_id, 0.0) > newest_s:
                return False
            self._leaving.add(version_id)
            return True

    def leaving(self, version_id: VersionId) -> bool:
        with self._lock:
            return version_id in self._leaving

    def left(self, version_id: VersionId) -> None:
        """End ``leave``, whether the replica was removed or spared."""
        with self._lock:
            self._leaving.discard(version_id)

    def flush(self, write: Callable[[Mapping[VersionId, float]], None]) -> None:
        """Pass the times to ``write``, which stores them in the index. If it raises, they are kept.

        At every moment each time is here or in the index.
        """
        with self._lock:
            noted = dict(self._used_s)
        if not noted:
            return
        write(noted)
        with self._lock:
            for version_id, used_s in noted.items():
                if self._used_s.get(version_id) == used_s:
                    del self._used_s[version_id]


class PathUses:
    """The version of its source for which each user path was last returned.

    All versions share one path. If two requests see different versions, the one that saw the source
    first may reach the path last; it must not replace the newer link.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._latest: OrderedDict[bytes, tuple[float, VersionId]] = OrderedDict()
        self._changing: set[bytes] = set()

    def note(self, path: bytes, version_id: VersionId, seen_s: float) -> bool:
        """Record that the path is returned for the version seen at ``seen_s``.

        False if a different version was seen later, or the path is being relinked.
        """
        with self._lock:
            return self._record_if_latest(path, version_id, seen_s) and path not in self._changing

    @contextmanager
    def changing(self, path: bytes, version_id: VersionId, seen_s: float) -> Iterator[None]:
        """Relink the path to this version inside the block. Callers serialise these blocks.

        Raises SourceChanged if another request has seen a different version later.
        """
        with self._lock:
            if not self._record_if_latest(path, version_id, seen_s):
                raise SourceChanged("the source changed meanwhile")
            self._changing.add(path)
        try:
            yield
        finally:
            with self._lock:
                self._changing.remove(path)

    def _record_if_latest(self, path: bytes, version_id: VersionId, seen_s: float) -> bool:
        """Record the version unless a request saw the source later. Return whether it is newest."""
        if path in self._latest:
            latest_seen_s, latest_version_id = self._latest[path]
            if latest_seen_s > seen_s:
                return latest_version_id == version_id

        self._latest[path] = (seen_s, version_id)
        self._latest.move_to_end(path)
        if len(self._latest) > PATHS_MAX:
            self._latest.popitem(last=False)
        return True
