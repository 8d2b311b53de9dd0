"""A group (see ``core/groups.py``) on the disk: stores its files, and serves them as chunks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from swarmcache.chunks import Manifest, SmallFile
from swarmcache.core.groups import MEMBER_CHUNK_BYTES, GroupLayout
from swarmcache.storage.downloads.file_batch import FileBatch
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.layout.chunk_sources import ChunkSource


@dataclass(slots=True)
class GroupFiles:
    """The files of a group, and the digest of each chunk whose files are replicas."""

    member_ids: Sequence[bytes]
    layout: GroupLayout
    digests: dict[int, bytes] = field(default_factory=dict)

    @classmethod
    def of_replicas(
        cls, member_ids: Sequence[bytes], manifest_of: Callable[[bytes], Manifest | None]
    ) -> GroupFiles | None:
        """None if a file is gone, or was stored with a chunk size that gives other digests."""
        sizes_bytes, of_members = [], {}
        for index, member_id in enumerate(member_ids):
            manifest = manifest_of(member_id)
            if manifest is None or not manifest.digests:
                return None
            size_bytes, chunk_size_bytes = (
                manifest.layout.size_bytes,
                manifest.layout.chunk_size_bytes,
            )
            if min(size_bytes, chunk_size_bytes) != min(size_bytes, MEMBER_CHUNK_BYTES):
                return None
            sizes_bytes.append(size_bytes)
            of_members[index] = b"".join(manifest.digests)
        layout = GroupLayout.of(sizes_bytes)
        chunks = range(layout.chunk_count)
        return cls(member_ids, layout, {each: layout.digest(each, of_members) for each in chunks})


class GroupWriter:
    """Stores each chunk of a group once, into space that ``batches`` have reserved. Thread-safe."""

    def __init__(self, files: GroupFiles, batches: Sequence[FileBatch], user: User) -> None:
        self._files = files
        self._batches = batches
        self._user = user
        self._storing: set[int] = set()
        self._changed = threading.Condition()

    def store(self, digests: Mapping[int, bytes], members: Mapping[int, SmallFile]) -> list[bytes]:
        """Store verified chunks, given their digests and their files by index.

        Returns the files that are new. Raises NoSpace, LocalError.
        """
        files = self._files
        with self._changed:  # a chunk may be read and received at the same time
            self._changed.wait_for(lambda: self._storing.isdisjoint(digests))
            new = {chunk: digests[chunk] for chunk in digests if chunk not in files.digests}
            self._storing.update(new)
        try:
            stored = [members[index] for chunk in new for index in files.layout.members(chunk)]
            for batch in self._batches:
                batch.install(stored, [self._user])
            files.digests.update(new)
        finally:
            with self._changed:
                self._storing.difference_update(new)
                self._changed.notify_all()
        return [each.version_id for each in stored]

    def close(self) -> None:
        """Release the unused space."""
        for batch in self._batches:
            batch.close()


class GroupSource(ChunkSource):
    """Opens each file when its chunk is first asked for. Calls ``on_missing`` if one is gone."""

    def __init__(
        self,
        files: GroupFiles,
        open_replica: Callable[[bytes], ChunkSource | None],
        on_missing: Callable[[], None],
    ) -> None:
        super().__init__(None, files.layout, self._open_chunk)
        self._files = files
        self._open_replica = open_replica
        self._on_missing = on_missing
        self._opened: dict[int, ChunkSource] = {}

    def extent(self, offset_bytes: int) -> tuple[int, int, int]:
        layout = self._files.layout
        index = layout.member_at(offset_bytes)
        return self._opened[index].extent(offset_bytes - layout.offsets[index])

    def close(self) -> None:
        while self._opened:
            self._opened.popitem()[1].close()

    def _open_chunk(self, chunk: int) -> bool:
        if chunk not in self._files.digests:
            return False
        for index in self._files.layout.members(chunk):
            member_id = self._files.member_ids[index]
            source = self._opened.get(index) or self._open_replica(member_id)
            if source is not None:
                self._opened[index] = source
            if source is None or not all(map(source.has, range(source.layout.chunk_count))):
                self._on_missing()
                return False
        return True
