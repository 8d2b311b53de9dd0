"""Open files whose chunks are served to peers, and an LRU cache of open replicas.

A replica is opened on the first request and stays open while it is among the ``REPLICAS_MAX`` most
recently requested, because a downloading peer asks for hundreds of chunks.

Invariant: a chunk source keeps its file open until ``close``, even if the file is removed.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable

from msgspec import Struct

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.layout.object_files import ObjectFiles
from swarmcache.system.files.disk_calls import SharedFile
from swarmcache.values.ids import VersionId

REPLICAS_MAX = 64  # the default limit is 1024 file descriptors


class ChunkSource:
    """The chunks of a complete or partial file, open for reading until ``close``.

    ``fd`` stays valid even if the file is removed. Call ``has`` before every read: a partial file
    gains chunks, and loses them all when it is discarded.
    """

    def __init__(
        self, file: SharedFile | None, layout: ChunkLayout, has: Callable[[int], bool]
    ) -> None:
        """Takes over one reference to ``file``."""
        self._file = file
        self.on_closed: Callable[[], object] | None = None
        self.fd = -1 if file is None else file.fd
        self.layout = layout
        self.has = has

    def extent(self, offset_bytes: int) -> tuple[int, int, int]:
        """Locate a byte on the disk: (descriptor, offset in that file, bytes that follow there).

        The source must have the chunk of that byte (``has``).
        """
        return self.fd, offset_bytes, self.layout.size_bytes - offset_bytes

    def close(self) -> None:
        """Release the file and call ``on_closed``. A second call does nothing."""
        file, self._file = self._file, None
        if file is not None:
            file.release()
        on_closed, self.on_closed = self.on_closed, None
        if on_closed is not None:
            on_closed()


class BufferedSource(ChunkSource):
    """A source that may have chunks in memory: try ``view`` first, and then ``extent``."""

    def view(self, offset_bytes: int) -> memoryview | None:
        """The bytes in memory from an offset on; None if the chunk there is not in memory.

        The source must have that chunk (``has``).
        """
        raise NotImplementedError


class MemorySource(BufferedSource):
    """A single chunk that is in memory. It has no file descriptor."""

    def __init__(self, data: memoryview, layout: ChunkLayout) -> None:
        super().__init__(None, layout, lambda chunk: chunk == 0)
        self.data = data

    def view(self, offset_bytes: int) -> memoryview:
        return self.data[offset_bytes:]


class _Kept(Struct):
    """A replica that is open for peers. ``good`` turns false when it is found corrupt."""

    file: SharedFile
    layout: ChunkLayout
    good: bool = True

    def has(self, chunk: int) -> bool:
        return self.good and 0 <= chunk < self.layout.chunk_count


class OpenReplicas:
    """The replicas of one cache directory that are open for peers. Thread-safe."""

    def __init__(self, objects: ObjectFiles) -> None:
        self._objects = objects
        self._lock = threading.Lock()
        self._kept: OrderedDict[VersionId, _Kept] = OrderedDict()

    def open(self, version_id: VersionId, layout: ChunkLayout) -> ChunkSource:
        """The chunks of a replica; the caller closes it. Raises OSError."""
        with self._lock:
            kept = self._kept.get(version_id)
            if kept is None:
                file = SharedFile(self._objects.open(version_id))
                kept = self._kept[version_id] = _Kept(file, layout)
                if len(self._kept) > REPLICAS_MAX:
                    self._kept.popitem(last=False)[1].file.release()
            self._kept.move_to_end(version_id)
            kept.file.retain()
            return ChunkSource(kept.file, kept.layout, kept.has)

    def withhold(self, version_id: VersionId) -> None:
        """Stop serving a corrupt replica, also through chunk sources that are already open."""
        with self._lock:
            kept = self._kept.get(version_id)
            if kept is not None:
                kept.good = False

    def uncache(self, version_id: VersionId) -> None:
        """Drop a replica from this cache. Uploads in progress continue."""
        with self._lock:
            kept = self._kept.pop(version_id, None)
        if kept is not None:
            kept.file.release()

    def uncache_unused(self) -> None:
        """Drop the replicas that no chunk source has open."""
        with self._lock:
            unused = [version_id for version_id, kept in self._kept.items() if not kept.file.shared]
            files = [self._kept.pop(version_id).file for version_id in unused]
        for file in files:
            file.release()

    def uncache_all(self) -> None:
        with self._lock:
            for kept in self._kept.values():
                kept.file.release()
            self._kept.clear()
