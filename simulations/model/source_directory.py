"""A directory of small files on the simulated file server. Its snapshots are real ones."""

from __future__ import annotations

from bisect import bisect_left

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.revision import Revised, Revision
from swarmcache.core.directories.snapshot import (
    MAGIC,
    DirectorySource,
    Entry,
    Kind,
    Segment,
    Snapshot,
    encode_segment,
)
from swarmcache.errors import SourceChanged
from swarmcache.protocol.directories import EntryUnreadable

FILES_PER_PACK = 4
SOURCE = DirectorySource(b"/export/directory", 1000)


class SourceDirectory:
    """A file's mtime counts its changes. ``unreadable``: only a careful scan notices these."""

    def __init__(self, packs: int, file_bytes: int) -> None:
        self.names = [b"%08d" % number for number in range(packs * FILES_PER_PACK)]
        self.size_bytes = len(self.names) * file_bytes
        self.unreadable: set[bytes] = set()
        self._file_bytes = file_bytes
        self._changed_s: dict[bytes, list[float]] = {name: [] for name in self.names}
        # Shared by all nodes, which saves time and memory.
        self._snapshots: dict[bytes, Snapshot] = {}
        self._versions: dict[bytes, FileVersion] = {}

    def change(self, name: bytes, now_s: float) -> None:
        self._changed_s[name].append(now_s)

    def scan(self, *, careful: bool) -> Snapshot:
        entries = [
            Entry(name, Kind.ORIGINAL, target=b"denied")
            if careful and name in self.unreadable
            else Entry(name, Kind.FILE, self._file_bytes, len(self._changed_s[name]))
            for name in self.names
        ]
        starts = range(0, len(entries), FILES_PER_PACK)
        segments = [encode_segment(entries[start : start + FILES_PER_PACK]) for start in starts]
        snapshot = Snapshot(MAGIC + b"".join(len(s).to_bytes(4, "little") + s for s in segments))
        return self._snapshots.setdefault(snapshot.digest, snapshot)

    def load(self, digest: bytes, revision: Revision) -> Revised:
        snapshot = self._snapshots[digest]
        if revision.previous is None and not revision.originals:
            return Revised(snapshot, snapshot, {})
        return revision.apply(snapshot.data, digest)

    def pack_version(self, segment: Segment) -> FileVersion:
        if segment.pack_digest not in self._versions:
            self._versions[segment.pack_digest] = SOURCE.pack_version(segment)
        return self._versions[segment.pack_digest]

    def read_error(self, entry: Entry) -> SourceChanged | None:
        """Why a read of this file, which has just ended, does not count."""
        if entry.name in self.unreadable:
            return EntryUnreadable("denied")
        changed = entry.mtime_ns != len(self._changed_s[entry.name])
        return SourceChanged("a file changed after the scan") if changed else None

    def is_as_recent(self, snapshot: Snapshot, oldest_s: float) -> bool:
        """Whether a snapshot has all changes that were made before this time."""
        return not any(self._changed_s.values()) or all(
            entry.mtime_ns >= bisect_left(self._changed_s[entry.name], oldest_s)
            for entry in snapshot.entries()
            if entry.packed
        )
