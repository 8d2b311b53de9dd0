"""The packs that a daemon has in memory. A pack is never written to the disk.

A pack has a reference count from before its download until it is unpacked. Then it stays briefly in
an LRU cache, so that it need not be assembled from the copy for peers that ask for it next.

Invariant: the tracker hears of each pack that leaves the memory while no copy serves it.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable

from swarmcache.chunks import Manifest
from swarmcache.disk import Cache
from swarmcache.engine.logic.node.events import NodeEvent, ReplicaDropped, ReplicasRecovered
from swarmcache.engine.wire.control import LOCATE_MAX
from swarmcache.store.directories.packs import Pack
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import timer_delay_s
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId

RECENT_MAX_BYTES = 32 << 20  # together with the held packs, which are the very latest
RECENT_MAX = 256
RECENT_S = 5.0


class PackMemory:
    """The packs that requests have references to, and the recently used ones, by version id.

    Use it in the event loop; ``find`` and ``is_in_a_copy`` are thread-safe.
    """

    def __init__(self, cache: Cache, submit: Callable[[NodeEvent], None]) -> None:
        self._cache = cache
        self._submit = submit
        self._packs: dict[VersionId, Pack] = {}
        self._holds: Counter[VersionId] = Counter()
        self._recent: OrderedDict[VersionId, float] = OrderedDict()  # since when; oldest first
        self._total_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def ids(self) -> list[VersionId]:
        return list(self._packs)

    def find(self, version_id: VersionId) -> Pack | None:
        return self._packs.get(version_id)

    def is_in_a_copy(self, version_id: VersionId) -> bool:
        """Whether the pack can be assembled, as far as is known. Does not block."""
        return any(disk.packs.serves(version_id) for disk in self._cache.trees.disks())

    def is_on_this_node(self, version_id: VersionId) -> bool:
        return version_id in self._packs or self.is_in_a_copy(version_id)

    def add(self, version_id: VersionId, pack: Pack) -> None:
        if version_id not in self._packs:
            self._packs[version_id] = pack
            self._total_bytes += len(pack.data)
            self._let_age(version_id)

    def manifest(self, version_id: VersionId) -> Manifest | None:
        """The manifest of a pack that is in memory or in a copy. Does not block."""
        pack = self.find(version_id)
        if pack is not None:
            return Manifest(pack.layout, (pack.digest,))
        in_copies = (disk.packs.manifest(version_id) for disk in self._cache.trees.disks())
        return next(filter(None, in_copies), None)

    def hold(self, version_id: VersionId) -> None:
        """Keep a pack, which may arrive later, until ``release``."""
        self._holds[version_id] += 1
        self._recent.pop(version_id, None)

    def release(self, version_id: VersionId) -> None:
        self._holds[version_id] -= 1
        if not self._holds[version_id]:
            del self._holds[version_id]
            self._let_age(version_id)

    def announce(self, version_ids: list[VersionId]) -> None:
        """Tell the tracker of packs that this node serves without having downloaded them."""
        for page in batches(version_ids, LOCATE_MAX):
            self._submit(ReplicasRecovered(list(page)))

    def dropped(self, version_id: VersionId) -> None:
        """Report a replica or pack as gone, unless a request or a copy still has it.

        A pack in the LRU cache also leaves the memory.
        """
        if self._recent.pop(version_id, None) is not None:
            self._total_bytes -= len(self._packs.pop(version_id).data)
        if not self.is_on_this_node(version_id):
            self._submit(ReplicaDropped(version_id))

    def drop_recent(self) -> None:
        """Empty the LRU cache."""
        for version_id in list(self._recent):
            self.dropped(version_id)

    def _let_age(self, version_id: VersionId) -> None:
        """Put a pack into the LRU cache, unless it has a reference or has not arrived."""
        if version_id in self._packs and version_id not in self._holds:
            self._recent[version_id] = now_s()
        self._expire()

    def _expire(self) -> None:
        """Drop the recent packs that are too old or exceed the limits, and set the timer."""
        while self._recent:
            version_id, since_s = next(iter(self._recent.items()))
            left_s = since_s + RECENT_S - now_s()
            fits = self._total_bytes <= RECENT_MAX_BYTES and len(self._recent) <= RECENT_MAX
            if fits and left_s > 0:
                if self._timer is None:  # one that is set is due no later
                    loop = asyncio.get_running_loop()
                    self._timer = loop.call_later(timer_delay_s(left_s), self._on_timer)
                return
            self.dropped(version_id)

    def _on_timer(self) -> None:
        self._timer = None
        self._expire()
