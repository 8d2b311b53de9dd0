"""Seeding: offering complete replicas to the partners that want them.

A replica has no state here until such a partner connects. Then its manifest is loaded once, and
all chunks are announced to every partner.

A torrent may use another chunk size than the replica, if the setting has changed. Peers would then
find every chunk corrupt and distrust this node, so it leaves that torrent.

Invariant: a seed has at least one partner; once the digests are loaded, all chunks have been
announced to each partner, and its torrent uses the replica's chunk size.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec import Struct, field

from swarmcache.chunks import full_mask
from swarmcache.engine.logic.node.events import CheckCopy, LoadManifest, NodeEffect, SendToPeer
from swarmcache.engine.wire.control import HAVE_CHUNKS_MAX, Gone, Have
from swarmcache.values.ids import Digest, VersionId

# A replica that peers report as corrupt is verified at most once in this interval. At most
# ``CHECKED_MAX`` such replicas are remembered.
CHECK_AGAIN_S = 3600.0
CHECKED_MAX = 1024


class Seed(Struct):
    """A replica that is being offered."""

    digests: Sequence[Digest] | None = None  # None until the manifest is loaded
    chunk_size_bytes: int = 0
    # The interested partners, each with its torrent's chunk size, or 0 if that is unknown.
    nodes: dict[str, int] = field(default_factory=dict)

    def has_chunk_size(self, wanted_bytes: int) -> bool:
        """Whether the replica has this chunk size; 0 matches any."""
        return wanted_bytes in (0, self.chunk_size_bytes)


class Seeds:
    """All seeds of one node. Only connected partners appear here."""

    def __init__(self) -> None:
        self._seeds: dict[VersionId, Seed] = {}
        self._checked_s: dict[VersionId, float] = {}  # the last verification after a report

    def version_ids(self) -> list[VersionId]:
        """The file versions of all seeds."""
        return list(self._seeds)

    def nodes(self, version_id: VersionId) -> list[str]:
        """The partners of a seed; empty if there is no such seed."""
        seed = self._seeds.get(version_id)
        return sorted(seed.nodes) if seed is not None else []

    def held(self, version_id: VersionId) -> int:
        """Mask of the chunks on offer: all, once the digests are loaded."""
        seed = self._seeds.get(version_id)
        return full_mask(len(seed.digests)) if seed is not None and seed.digests else 0

    # --- starting seeds ---------------------------------------------------------------------------

    def serve(
        self,
        version_id: VersionId,
        node: str,
        digests: Sequence[Digest],
        chunk_size_bytes: int,
        effects: list[NodeEffect],
    ) -> None:
        """Keep serving a finished download to an incomplete partner that has had all
        announcements."""
        seed = self._seeds.setdefault(version_id, Seed(digests, chunk_size_bytes))
        seed.nodes[node] = chunk_size_bytes
        effects.append(SendToPeer(node, Have(version_id, [], b"", complete=True)))

    def greet(
        self, version_id: VersionId, node: str, wanted_bytes: int, effects: list[NodeEffect]
    ) -> bool:
        """Offer a replica to a partner. False if the chunk sizes differ and the seed must end."""
        seed = self._seeds.get(version_id)
        if seed is None:
            self._seeds[version_id] = Seed(nodes={node: wanted_bytes})
            effects.append(LoadManifest(version_id))
            return True
        seed.nodes[node] = wanted_bytes
        return seed.digests is None or self._offer(node, version_id, seed, effects)

    def loaded(
        self,
        version_id: VersionId,
        digests: Sequence[Digest],
        chunk_size_bytes: int,
        effects: list[NodeEffect],
    ) -> bool:
        """Offer the loaded digests. False if the seed must end: the replica is gone, or the chunk
        sizes differ."""
        seed = self._seeds.get(version_id)
        if seed is None:
            return True
        if not digests:
            return False
        seed.digests = digests
        seed.chunk_size_bytes = chunk_size_bytes
        return all(self._offer(node, version_id, seed, effects) for node in sorted(seed.nodes))

    def verify(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Verify a replica that peers report as corrupt. Rate-limited, because peers that distrust
        this node repeat the report in every torrent."""
        if now_s < self._checked_s.get(version_id, -math.inf) + CHECK_AGAIN_S:
            return
        if len(self._checked_s) >= CHECKED_MAX:
            del self._checked_s[next(iter(self._checked_s))]
        self._checked_s[version_id] = now_s
        effects.append(CheckCopy(version_id))

    # --- ending seeds -----------------------------------------------------------------------------

    def part(self, version_id: VersionId, node: str) -> None:
        """Remove a partner. The seed ends with its last one."""
        seed = self._seeds.get(version_id)
        if seed is not None:
            seed.nodes.pop(node, None)
            if not seed.nodes:
                del self._seeds[version_id]

    def send_gone(self, version_id: VersionId, effects: list[NodeEffect]) -> None:
        """Send ``Gone`` to the seed's partners. Otherwise they would still consider this node
        complete and announce nothing to it."""
        effects.extend(SendToPeer(node, Gone(version_id)) for node in self.nodes(version_id))

    def check(self) -> None:
        """Assert the invariant."""
        for seed in self._seeds.values():
            assert seed.nodes, "a seed without partners"
            for wanted_bytes in seed.nodes.values():
                right = seed.digests is None or seed.has_chunk_size(wanted_bytes)
                assert right, "offered to a torrent with another chunk size"

    # --- internals --------------------------------------------------------------------------------

    def _offer(
        self, node: str, version_id: VersionId, seed: Seed, effects: list[NodeEffect]
    ) -> bool:
        """Announce all chunks to a partner. False if its torrent uses another chunk size."""
        if not seed.has_chunk_size(seed.nodes[node]):
            self.send_gone(version_id, effects)
            return False
        digests, chunk_size_bytes = seed.digests, seed.chunk_size_bytes
        assert digests is not None, "offered before it was loaded"
        for start in range(0, len(digests), HAVE_CHUNKS_MAX):
            part = digests[start : start + HAVE_CHUNKS_MAX]
            chunks = list(range(start, start + len(part)))
            last = start + len(part) == len(digests)
            have = Have(version_id, chunks, b"".join(part), last, chunk_size_bytes)
            effects.append(SendToPeer(node, have))
        return True
