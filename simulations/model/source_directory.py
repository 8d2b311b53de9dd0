"""A directory on the simulated file server. Its snapshots are real ones."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.pack_groups import pack_group
from swarmcache.directories.logic.revision import Revised, Revision
from swarmcache.engine.logic.groups import PackGroup
from swarmcache.engine.wire.directories import EntryUnreadable
from swarmcache.engine.wire.snapshot import (
    MAGIC,
    DirectorySource,
    Entry,
    Kind,
    Segment,
    Snapshot,
    encode_segment,
    encode_snapshot,
)
from swarmcache.errors import SourceChanged
from swarmcache.values.ids import Digest

FILES_PER_PACK = 4
SOURCE = DirectorySource(b"/export/directory", 1000)


class SourceDirectory:
    """A file's mtime counts its changes. ``unreadable``: only a careful scan notices these.

    ``files_per_pack``: None for the production's content-defined segments.
    """

    def __init__(self, sizes_bytes: Sequence[int], files_per_pack: int | None = None) -> None:
        self.names = [b"%08d" % number for number in range(len(sizes_bytes))]
        self.size_bytes = sum(sizes_bytes)
        self.unreadable: set[bytes] = set()
        self._sizes_bytes = dict(zip(self.names, sizes_bytes, strict=True))
        self._files_per_pack = files_per_pack
        self._changed_s: dict[bytes, list[float]] = {name: [] for name in self.names}
        # Shared by all nodes, which saves time and memory.
        self._snapshots: dict[Digest, Snapshot] = {}
        self._versions: dict[Digest, FileVersion] = {}
        self._groups: dict[tuple[bytes, bool], PackGroup] = {}

    @classmethod
    def of_equal_packs(cls, packs: int, file_bytes: int) -> SourceDirectory:
        return cls([file_bytes] * packs * FILES_PER_PACK, FILES_PER_PACK)

    def change(self, name: bytes, now_s: float) -> None:
        self._changed_s[name].append(now_s)

    def scan(self, *, careful: bool) -> Snapshot:
        entries = [
            Entry(name, Kind.ORIGINAL, target=b"denied")
            if careful and name in self.unreadable
            else Entry(name, Kind.FILE, self._sizes_bytes[name], len(self._changed_s[name]))
            for name in self.names
        ]
        snapshot = Snapshot(self._encode(entries))
        return self._snapshots.setdefault(snapshot.digest, snapshot)

    def _encode(self, entries: list[Entry]) -> bytes:
        step = self._files_per_pack
        if step is None:
            return encode_snapshot(entries)
        starts = range(0, len(entries), step)
        segments = [encode_segment(entries[start : start + step]) for start in starts]
        return MAGIC + b"".join(len(data).to_bytes(4, "little") + data for data in segments)

    def load(self, digest: Digest, revision: Revision) -> Revised:
        snapshot = self._snapshots[digest]
        if revision.previous is None and not revision.originals:
            return Revised(snapshot, snapshot, {})
        return revision.apply(snapshot.data, digest)

    def pack_version(self, segment: Segment) -> FileVersion:
        if segment.pack_digest not in self._versions:
            self._versions[segment.pack_digest] = SOURCE.pack_version(segment)
        return self._versions[segment.pack_digest]

    def pack_group(self, segments: Sequence[Segment], *, split: bool) -> PackGroup:
        key = (b"".join(segment.pack_digest for segment in segments), split)
        if key not in self._groups:
            packs = [self.pack_version(segment) for segment in segments]
            self._groups[key] = pack_group(packs, segments, split=split)
        return self._groups[key]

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
