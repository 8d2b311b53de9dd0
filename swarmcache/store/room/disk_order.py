"""Asks a node's disks what they would evict for a new copy, and has ``logic`` order them.

Nothing is evicted or reserved here, so the order is advice: the caller tries the disks one by one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol, TypeVar

from swarmcache.errors import DiskFailed, NoSpace
from swarmcache.store.logic.eviction import Candidate, Offer, order_offers
from swarmcache.store.room.space import Demand
from swarmcache.system.files.disk_gate import DiskGate
from swarmcache.values.ids import VersionId


class Forecaster(Protocol):
    """Predicts what one disk would evict. ``Evictor`` implements and describes the methods."""

    def oldest_replicas(self) -> list[tuple[float, VersionId]]: ...

    def ask_elsewhere(self, version_ids: Sequence[VersionId]) -> None: ...

    def victims_for(self, demand: Demand) -> list[Candidate]: ...


class EvictingDisk(Protocol):
    gate: DiskGate

    @property
    def evictor(self) -> Forecaster: ...


AnyDisk = TypeVar("AnyDisk", bound=EvictingDisk)


def eviction_order(
    demands: Mapping[AnyDisk, Demand], has_siblings: Callable[[AnyDisk], bool] = lambda _: False
) -> list[AnyDisk]:
    """The disks, starting with the one that should evict for its demand. Slow.

    One that fails or cannot make room comes last. Raises LocalError.
    """
    disks = list(demands)
    if len(disks) < 2:
        return disks

    _ask_elsewhere(disks)
    offers = []
    for disk in disks:
        offer = Offer(None)
        with suppress(DiskFailed, NoSpace), disk.gate.visit():
            offer = Offer(disk.evictor.victims_for(demands[disk]), has_siblings(disk))
        offers.append(offer)
    return [disks[index] for index in order_offers(offers, time.time())]


def _ask_elsewhere(disks: Sequence[EvictingDisk]) -> None:
    """Ask the tracker how many other nodes have the oldest replicas, in one query for all disks.

    Its reply is reused for some seconds. If it covered only the first disk, the replicas of the
    others would all seem to be the last ones, and would stay.
    """
    oldest: list[tuple[float, VersionId]] = []
    for disk in disks:
        with suppress(DiskFailed), disk.gate.visit():
            oldest += disk.evictor.oldest_replicas()
    if oldest:
        disks[0].evictor.ask_elsewhere([version_id for _, version_id in sorted(oldest)])
