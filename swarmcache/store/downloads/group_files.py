"""A group (``engine/logic/groups.py``) on the disk: stores its files, and serves them as chunks.

The files are the group's *members*. A ``Fragment`` is the part of one member within some of the
group's chunks. A member's *own* digests are those of its chunks as a single replica.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from swarmcache.chunks import Manifest, TinyFile
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.groups import (
    MEMBER_CHUNK_BYTES,
    Fragment,
    GroupLayout,
    digests_of_files,
    layout_of_files,
    own_digests_at,
)
from swarmcache.store.downloads.file_batch import FileBatch
from swarmcache.store.files.chunk_sources import BufferedSource, ChunkSource
from swarmcache.system.service.buffers import copy, own_buffer
from swarmcache.values.ids import Digest, VersionId


class HashedFragment(Struct, frozen=True):
    """Bytes of one file, with the concatenated digests of its own chunks in them."""

    fragment: Fragment
    data: memoryview
    own_digests: bytes


@dataclass
class GroupFiles:
    """The files of a group, and the digest of each chunk that is in replicas or ``buffers``."""

    member_ids: Sequence[VersionId]
    layout: GroupLayout
    digests: dict[int, Digest] = field(default_factory=dict)
    buffers: MemberBuffers = field(init=False)

    def __post_init__(self) -> None:
        self.buffers = MemberBuffers(self.layout)

    def digests_of(self, fragments: Sequence[HashedFragment]) -> dict[int, Digest]:
        return digests_of_files(
            self.layout, [(hashed.fragment, hashed.own_digests) for hashed in fragments]
        )

    @classmethod
    def of_replicas(
        cls, member_ids: Sequence[VersionId], manifest_of: Callable[[VersionId], Manifest | None]
    ) -> GroupFiles | None:
        """Describe a group whose files are all cached, from their manifests.

        None if a file is gone, or was stored with a chunk size that gives other digests.
        """
        sizes_bytes, own_digests = [], []
        for member_id in member_ids:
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
            own_digests.append(b"".join(manifest.digests))

        layout = layout_of_files(sizes_bytes)
        fragments = zip(layout.fragments(0, layout.chunk_count), own_digests, strict=True)
        return cls(member_ids, layout, digests_of_files(layout, fragments))


class GroupWriter:
    """Stores each file of a group once, into space that ``batches`` have reserved. Thread-safe."""

    def __init__(self, files: GroupFiles, batches: Sequence[FileBatch], user: User) -> None:
        self._files = files
        self._batches = batches
        self._user = user
        self._storing: set[int] = set()  # files, by index
        self._stored: set[int] = set()
        self._own_digests: dict[tuple[int, int], bytes] = {}  # by file and chunk
        self._read_bytes: Counter[int] = Counter()  # by file
        self._changed = threading.Condition()

    def store(
        self, digests: Mapping[int, Digest], fragments: Sequence[HashedFragment], *, read: bool
    ) -> dict[VersionId, int]:
        """Store verified chunks, given their digests and fragments. ``read``: from the source.

        Returns the files that they complete, each with its bytes that were read.
        Raises NoSpace, LocalError.
        """
        members = {hashed.fragment.member for hashed in fragments}
        with self._changed:  # a chunk may be read and received at the same time
            self._changed.wait_for(lambda: self._storing.isdisjoint(members))
            self._storing |= members
        try:
            complete = self._reassemble(fragments, read)
            for batch in self._batches if complete else ():
                batch.install(list(complete.values()), [self._user])

            self._files.digests.update(digests)
            self._stored.update(complete)
            for member in complete:
                self._files.buffers.release(member)
        finally:
            with self._changed:
                self._storing -= members
                self._changed.notify_all()
        return {file.version_id: self._read_bytes[member] for member, file in complete.items()}

    def _reassemble(self, fragments: Sequence[HashedFragment], read: bool) -> dict[int, TinyFile]:
        """The files that these fragments complete, by index."""
        layout = self._files.layout
        complete = {}
        for hashed in fragments:
            member = hashed.fragment.member
            if member in self._stored:
                continue
            for chunk, place in layout.cut(hashed.fragment).items():
                if read and (member, chunk) not in self._own_digests:
                    self._read_bytes[member] += place.stop - place.start
                self._own_digests[member, chunk] = own_digests_at(hashed.own_digests, place)

            data = self._files.buffers.put(hashed.fragment, hashed.data)
            if data is not None:
                own = [self._own_digests[member, chunk] for chunk in layout.chunks_of(member)]
                complete[member] = TinyFile(self._files.member_ids[member], b"".join(own), data)
        return complete

    def close(self) -> None:
        """Release the unused space and memory."""
        self._files.buffers.release_all()
        for batch in self._batches:
            batch.close()


class GroupSource(BufferedSource):
    """Serves the chunks of a group from its replicas and buffers.

    Opens each file when its chunk is first asked for. Calls ``on_missing`` if one is gone.
    """

    def __init__(
        self,
        files: GroupFiles,
        open_replica: Callable[[VersionId], ChunkSource | None],
        on_missing: Callable[[], None],
    ) -> None:
        super().__init__(None, files.layout, self._open_chunk)
        self._files = files
        self._open_replica = open_replica
        self._on_missing = on_missing
        self._opened: dict[int, ChunkSource] = {}
        self._parts: dict[int, memoryview] = {}  # of incomplete files, by chunk

    def view(self, offset_bytes: int) -> memoryview | None:
        """The bytes from an offset to the end of its chunk, if that chunk is in memory."""
        layout = self._files.layout
        chunk = layout.chunk_at(offset_bytes)
        part = self._parts.get(chunk)
        return None if part is None else part[offset_bytes - layout.offset_bytes(chunk) :]

    def extent(self, offset_bytes: int) -> tuple[int, int, int]:
        layout = self._files.layout
        index = layout.member_at(offset_bytes)
        return self._opened[index].extent(offset_bytes - layout.offsets[index])

    def close(self) -> None:
        self._parts.clear()
        while self._opened:
            self._opened.popitem()[1].close()

    def _open_chunk(self, chunk: int) -> bool:
        """Find the buffer or open the replicas that make up a chunk; whether it can be served."""
        if chunk not in self._files.digests:
            return False
        fragments = self._files.layout.fragments(chunk)
        part = self._files.buffers.find(fragments[0])
        if part is not None:
            self._parts[chunk] = part
            return True

        for fragment in fragments:
            index = fragment.member
            member_id = self._files.member_ids[index]
            source = self._opened.get(index) or self._open_replica(member_id)
            if source is not None:
                self._opened[index] = source
            if source is None or not all(map(source.has, range(source.layout.chunk_count))):
                self._on_missing()
                return False
        return True


class _Buffer(Struct):
    data: memoryview
    missing: set[int]  # chunks


class MemberBuffers:
    """Reassembles the files or packs of one group that arrive in several chunks. Thread-safe.

    A member stays in memory until it is complete, and its parts are served from there meanwhile.

    ``logic/node/torrenting/open_members.py`` limits how many there are.
    """

    def __init__(self, layout: GroupLayout) -> None:
        self._layout = layout
        self._lock = threading.Lock()
        self._buffers: dict[int, _Buffer] = {}

    def put(self, fragment: Fragment, data: memoryview) -> memoryview | None:
        """Add verified bytes, and return their member if it is complete. Raises OSError.

        A whole member is returned without a copy.
        """
        if fragment.whole:
            return data

        with self._lock:
            buffer = self._buffers.get(fragment.member)
            if buffer is None:
                empty = own_buffer(self._layout.member_bytes(fragment.member))
                buffer = _Buffer(empty, set(self._layout.chunks_of(fragment.member)))
                self._buffers[fragment.member] = buffer

            copy(data, buffer.data[fragment.in_member])
            buffer.missing.difference_update(fragment.chunks)
            return None if buffer.missing else buffer.data

    def find(self, fragment: Fragment) -> memoryview | None:
        """The bytes of a fragment, if they have been put and not released."""
        with self._lock:
            buffer = self._buffers.get(fragment.member)
            if buffer is None or not buffer.missing.isdisjoint(fragment.chunks):
                return None
            return buffer.data[fragment.in_member]

    def release(self, member: int) -> None:
        """Free the buffer of a member that is served from elsewhere now."""
        with self._lock:
            self._buffers.pop(member, None)

    def release_all(self) -> None:
        with self._lock:
            self._buffers.clear()
