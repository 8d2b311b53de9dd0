"""Serves the chunks of a group of packs: from memory, or else from the files of a copy.

Invariant: a chunk that is read from a copy is sent only if it has its digest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from blake3 import blake3

from swarmcache.base.ids import Digest, VersionId
from swarmcache.core.group_layout import Fragment, GroupLayout
from swarmcache.core.node.torrenting.spans import SPAN_PACKS_MAX
from swarmcache.daemon.transfers.packs import PackTransfers
from swarmcache.storage.downloads.member_buffers import MemberBuffers
from swarmcache.storage.layout.chunk_sources import BufferedSource


@dataclass
class ServedPacks:
    """A group, complete or not. ``digests``: of the chunks that this node has."""

    pack_ids: Sequence[VersionId]
    layout: GroupLayout
    digests: dict[int, Digest] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.buffers = MemberBuffers(self.layout)


class PackGroupSource(BufferedSource):
    """Loads each chunk when it is asked for. Calls ``on_missing`` if its pack is gone.

    A span has at most ``SPAN_PACKS_MAX`` packs, so only the chunks of so many are kept.
    """

    def __init__(
        self, served: ServedPacks, packs: PackTransfers, on_missing: Callable[[], object]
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
