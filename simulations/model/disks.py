"""A simulated cache disk: file versions, their chunks and the free space.

Content is symbolic: a chunk is a digest, and ``content_digest`` is the correct one.

Space for a whole file is reserved before its first chunk. The production policy
(``swarmcache.store.logic.eviction``) chooses victims among replicas that are published, not held,
not pinned and old enough. Simplifications: only held files count as in use, a disk has one cache
directory, and the file system has no overhead.

A process crash loses nothing that was written. After a power cut, a replica that was not yet
durable is a partial file with some of its chunks.

Invariant: the file versions take at most ``capacity_bytes``, and no held or pinned replica is
evicted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.groups import BaseGroup, GroupLayout
from swarmcache.store.logic.eviction import (
    Candidate,
    Policy,
    choose_victims,
    replicas_elsewhere_first,
)
from swarmcache.values.ids import Digest, VersionId


class NoSpace(Exception):
    """Eviction cannot free enough space for a file."""


@dataclass(slots=True)
class Replica:
    """One file version on a disk, as symbolic digests by chunk.

    ``active``: it is being downloaded. ``settled``: the state machine knows that it is published.
    ``corrupt``: mask of chunks that changed on disk after they were written. ``holds``: clients
    that hold it. ``uses``: how often it was returned to a client.
    """

    layout: ChunkLayout
    digests: dict[int, Digest]
    published: bool = False
    active: bool = False
    settled: bool = False
    durable: bool = False
    pinned: bool = False
    holds: int = 0
    uses: int = 0
    last_used_s: float = 0.0
    corrupt: int = 0

    @property
    def complete(self) -> bool:
        """Whether every chunk is present, correct or not."""
        return len(self.digests) == self.layout.chunk_count


@dataclass(slots=True)
class GroupOnDisk:
    """A group that a daemon downloads or serves. It takes no space of its own.

    ``chunks``: those that have arrived. ``reserved``: the partial files of a download.
    """

    group: BaseGroup
    chunks: set[int]
    reserved: dict[VersionId, Replica] = field(default_factory=dict)

    @property
    def layout(self) -> GroupLayout:
        return self.group.layout

    def members(self, chunk: int) -> list[VersionId]:
        return [self.group.member_ids[index] for index in self.layout.members(chunk)]

    def is_complete(self, member: int) -> bool:
        return self.chunks.issuperset(self.layout.chunks_of(member))


class Disk:
    """One node's disk. The cache may use ``capacity_bytes`` of it."""

    __slots__ = ("capacity_bytes", "groups", "min_age_s", "policy", "replicas", "used_bytes")

    def __init__(
        self,
        capacity_bytes: float = math.inf,
        min_age_s: float = 0.0,
        policy: Policy = replicas_elsewhere_first,
    ) -> None:
        self.capacity_bytes = capacity_bytes
        self.min_age_s = min_age_s
        self.policy = policy
        self.replicas: dict[VersionId, Replica] = {}
        self.groups: dict[VersionId, GroupOnDisk] = {}
        self.used_bytes = 0

    def layout(self, version_id: VersionId) -> ChunkLayout:
        """That of a replica, a partial file or a group."""
        return (self.replicas.get(version_id) or self.groups[version_id]).layout

    def digest(self, version_id: VersionId, chunk: int) -> Digest | None:
        """The digest of what a peer would be sent for a chunk; None if it is absent."""
        if (replica := self.replicas.get(version_id)) is not None:
            return replica.digests.get(chunk)
        if (group := self.groups.get(version_id)) is None or chunk not in group.chunks:
            return None
        right = content_digest(version_id, group.layout, chunk)
        if not group.is_complete(group.layout.members(chunk)[0]):
            return right  # from memory
        members = [self.replicas.get(each) for each in group.members(chunk)]
        if not all(each is not None and each.published for each in members):
            return None
        return corrupted(right) if any(each and each.corrupt for each in members) else right

    def victims(
        self, size_bytes: int, now_s: float, elsewhere: Mapping[VersionId, int]
    ) -> list[VersionId]:
        """The replicas to evict so that a file of this size fits. Raises NoSpace.

        ``elsewhere``: how many other nodes hold each replica, where known.
        """
        for version_id, replica in list(self.replicas.items()):
            if self.used_bytes + size_bytes <= self.capacity_bytes:
                return []
            if not replica.published and not replica.active:
                self.remove(version_id)  # left by an earlier attempt
        missing_bytes = self.used_bytes + size_bytes - self.capacity_bytes
        if missing_bytes <= 0:
            return []
        candidates = [
            Candidate(
                version_id,
                replica.layout.size_bytes,
                replica.last_used_s,
                elsewhere.get(version_id, 0),
            )
            for version_id, replica in self.replicas.items()
            if self.is_evictable(replica, now_s)
        ]
        victims = choose_victims(candidates, math.ceil(missing_bytes), now_s, self.policy)
        freed_bytes = sum(victim.freed_bytes for victim in victims)
        if freed_bytes < missing_bytes and victims:
            raise AssertionError("the victims do not free enough space")
        if not victims:
            raise NoSpace(f"{size_bytes} bytes are wanted, {missing_bytes:.0f} of them missing")
        for victim in victims:
            spare = freed_bytes - victim.freed_bytes >= missing_bytes
            assert not spare, "a victim was evicted needlessly"
        return [VersionId(victim.copy_id) for victim in victims]

    def lacks(self, size_bytes: int) -> bool:
        """Whether a file of this size needs an eviction."""
        return self.used_bytes + size_bytes > self.capacity_bytes

    def is_evictable(self, replica: Replica, now_s: float) -> bool:
        old = replica.last_used_s + self.min_age_s <= now_s
        return replica.published and replica.settled and old and self.is_unused(replica)

    @staticmethod
    def is_unused(replica: Replica) -> bool:
        """Whether the replica is neither held nor pinned."""
        return not replica.holds and not replica.pinned

    def evict(self, version_id: VersionId) -> None:
        assert self.is_unused(self.replicas[version_id]), "evicted a file that is held or pinned"
        self.remove(version_id)

    def begin(self, version_id: VersionId, layout: ChunkLayout) -> dict[int, Digest]:
        """Reserve space. Returns the digests of the chunks that an earlier attempt left."""
        former = self.replicas.get(version_id)
        if former is not None and former.layout == layout and not former.published:
            former.active = True
            return dict(former.digests)
        self.remove(version_id)
        self.replicas[version_id] = Replica(layout, {}, active=True)
        self.used_bytes += layout.size_bytes
        return {}

    def remove(self, version_id: VersionId) -> None:
        """Remove a replica or partial file, if present."""
        replica = self.replicas.pop(version_id, None)
        if replica is not None:
            self.used_bytes -= replica.layout.size_bytes

    def published(self) -> list[VersionId]:
        """The ids of the published file versions."""
        return [version_id for version_id, each in self.replicas.items() if each.published]

    def invalidate(self, version_id: VersionId, kept: Iterable[int]) -> None:
        """Turn a replica back into a partial file with the correct chunks among ``kept``."""
        replica = self.replicas[version_id]
        right = {
            chunk: content_digest(version_id, replica.layout, chunk)
            for chunk in kept
            if replica.digests.get(chunk) == content_digest(version_id, replica.layout, chunk)
        }
        self.replicas[version_id] = Replica(replica.layout, right, pinned=replica.pinned)

    def check(self) -> None:
        """Assert that ``used_bytes`` matches the replicas."""
        total = sum(replica.layout.size_bytes for replica in self.replicas.values())
        assert total == self.used_bytes, "used_bytes does not match the replicas"


@lru_cache(maxsize=16)
def content_digests(version_id: VersionId, layout: ChunkLayout) -> tuple[Digest, ...]:
    """The correct digests of all chunks of a file, in order."""
    return tuple(content_digest(version_id, layout, each) for each in range(layout.chunk_count))


def content_digest(version_id: VersionId, layout: ChunkLayout, chunk: int) -> Digest:
    """The correct 32-byte symbolic digest of a chunk: its file version, offset and length."""
    offset = layout.offset_bytes(chunk).to_bytes(8, "little")
    return Digest(version_id[:16] + offset + layout.length_bytes(chunk).to_bytes(8, "little"))


def corrupted(digest: Digest) -> Digest:
    """The symbolic digest of the same content with a flipped bit."""
    return Digest(bytes([digest[0] ^ 1]) + digest[1:])
