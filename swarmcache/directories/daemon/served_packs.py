"""Serves packs, and the chunks of groups of them: from memory, or else from the files of a copy.

Invariant: a chunk that is read from a copy is sent only if it has its digest.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from blake3 import blake3

from swarmcache.chunks import FileVersion, Manifest
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.logic.groups import Fragment, GroupLayout, PackGroup
from swarmcache.engine.logic.node.torrenting.spans import SPAN_PACKS_MAX
from swarmcache.errors import LocalError
from swarmcache.store.directories.packs import Pack, PackSource, pack_layout, read_from_copy
from swarmcache.store.downloads.group_files import MemberBuffers
from swarmcache.store.files.chunk_sources import BufferedSource, ChunkSource
from swarmcache.store.records.record import UNHASHED
from swarmcache.values.ids import Digest, VersionId

log = logging.getLogger(__name__)


class LocalPacks:
    """The complete packs of this node, by their own ids."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._memory = context.packs

    async def load(self, version_id: VersionId) -> Pack | None:
        """The verified pack, if this node has it. Raises LocalError."""
        pack = self._memory.find(version_id)
        if pack is None and self._memory.is_in_a_copy(version_id):
            pack = await self._context.on_disk(self.assemble, version_id)
        return pack

    async def manifest(self, version_id: VersionId) -> Manifest | None:
        """The manifest of a pack; None if it cannot be served. An unhashed one is read for it."""
        manifest = self._memory.manifest(version_id)
        if manifest is None or UNHASHED not in manifest.digests:
            return manifest
        try:
            pack = await self._context.on_disk(self.assemble, version_id)
        except LocalError as error:
            log.error("cannot assemble a pack: %s", error)
            return None
        return None if pack is None else Manifest(pack.layout, (pack.digest,))

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        """Open a pack for serving, from memory or else assembled from a copy. Blocks.

        An assembled pack is then kept in memory.
        """
        if (pack := self._memory.find(version_id)) is not None:
            return PackSource(pack)
        promised, loop = self._memory.is_in_a_copy(version_id), self._context.loop
        source = self._context.cache.open_source(version_id)
        if isinstance(source, PackSource):
            loop.call_soon_threadsafe(self._memory.add, version_id, source.pack)
        elif source is None and promised:  # now, so that a waiting node gets a lease
            loop.call_soon_threadsafe(self._memory.dropped, version_id)
        return source

    def is_in_memory(self, version_id: VersionId) -> bool:
        return self._memory.find(version_id) is not None

    def assemble(self, version_id: VersionId) -> Pack | None:
        """The verified pack, from memory or from a copy. Blocks."""
        source = self.open_source(version_id)
        if source is not None:
            source.close()
        return source.pack if isinstance(source, PackSource) else None

    def read_unverified(self, version_id: VersionId, place: slice) -> memoryview | None:
        """Some whole files of a pack, from a copy. Blocks. Raises LocalError."""
        for disk in self._context.cache.trees.disks():
            found = disk.packs.find(version_id)
            if found is not None:
                cached, index = found
                with disk.visiting(cached.record.user, "read the files of a pack") as files:
                    return read_from_copy(cached, index, place, files)
        return None


@dataclass
class ServedPacks:
    """A group, complete or not. ``digests``: of the chunks that this node has.

    ``is_single``: it is one pack under its own id.
    """

    pack_ids: Sequence[VersionId]
    layout: GroupLayout
    digests: dict[int, Digest] = field(default_factory=dict)
    is_single: bool = False

    @classmethod
    def of(cls, version: FileVersion) -> ServedPacks:
        """The group to download for a group of packs or a single pack."""
        if isinstance(version, PackGroup):
            return cls(version.member_ids, version.layout)
        size_bytes, ends = version.size_bytes, (0, version.size_bytes)
        layout = GroupLayout(size_bytes, pack_layout(size_bytes).chunk_size_bytes, ends, ends)
        return cls([version.version_id], layout, is_single=True)

    buffers: MemberBuffers = field(init=False)

    def __post_init__(self) -> None:
        self.buffers = MemberBuffers(self.layout)


class PackGroupSource(BufferedSource):
    """Loads each chunk when it is asked for. Calls ``on_missing`` if its pack is gone.

    A span has at most ``SPAN_PACKS_MAX`` packs, so only the chunks of so many are kept.
    """

    def __init__(
        self, served: ServedPacks, packs: LocalPacks, on_missing: Callable[[], object]
    ) -> None:
        super().__init__(None, served.layout, self._load)
        self._served = served
        self._packs = packs
        self._on_missing = on_missing
        self._loaded: dict[int, dict[int, memoryview]] = {}  # by pack and chunk; oldest first

    def view(self, offset_bytes: int) -> memoryview:
        layout = self._served.layout
        member, chunk = layout.member_at(offset_bytes), layout.chunk_at(offset_bytes)
        if chunk not in self._loaded.get(member, ()) and not self._load(chunk):
            raise EOFError
        return self._loaded[member][chunk][offset_bytes - self.layout.offset_bytes(chunk) :]

    def close(self) -> None:
        self._loaded.clear()

    def _load(self, chunk: int) -> bool:
        """Bring a chunk into memory for ``view``; return whether it can be served."""
        if chunk not in self._served.digests:
            return False
        (fragment,) = self._served.layout.fragments(chunk)
        chunks = self._loaded[fragment.member] = self._loaded.pop(fragment.member, {})
        if len(self._loaded) > SPAN_PACKS_MAX:
            del self._loaded[next(iter(self._loaded))]

        data = self._served.buffers.find(fragment) or self._from_pack(fragment)
        if data is None:
            self._on_missing()
            return False
        chunks[chunk] = data
        return True

    def _from_pack(self, fragment: Fragment) -> memoryview | None:
        """The bytes of a fragment, from its complete pack; None if that is gone or has changed.

        If the pack has left the memory, a part of it is read from just the files that it covers.
        """
        pack_id = self._served.pack_ids[fragment.member]
        if not fragment.whole and not self._packs.is_in_memory(pack_id):
            part = self._packs.read_unverified(pack_id, fragment.in_member)
            if (
                part is not None
                and blake3(part).digest() == self._served.digests[fragment.chunks[0]]
            ):
                return part

        pack = self._packs.assemble(pack_id)  # which also withdraws a pack that has changed
        return None if pack is None else pack.data[fragment.in_member]
