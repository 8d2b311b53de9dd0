"""The running transfers, with the progress that their members report in heartbeats."""

from __future__ import annotations

import heapq
from itertools import count

from swarmcache.engine.logic.tracker.torrents import Torrent
from swarmcache.engine.logic.tracker.view import TrackerView
from swarmcache.tools.logic.document import Transfer
from swarmcache.values.file_servers import metric_label
from swarmcache.values.ids import VersionId

TRANSFERS_MAX = 6  # each costs a pass over its members
PERCENTS_MAX = 64  # the columns that fit a narrow screen


class Transfers:
    """Describes the transfers by number: a version id would let a viewer confirm a guessed path."""

    def __init__(self) -> None:
        self._numbers: dict[VersionId, int] = {}
        self._next_number = count(1)

    def describe(self, view: TrackerView) -> list[Transfer]:
        """The transfers that move the most bytes, in the order in which they were first shown."""
        self._numbers = {key: n for key, n in self._numbers.items() if view.torrents.get(key)}
        transfers = []
        for torrent in heapq.nlargest(TRANSFERS_MAX, view.torrents, key=_volume_bytes):
            if torrent.version_id not in self._numbers:
                self._numbers[torrent.version_id] = next(self._next_number)
            transfers.append(_describe(self._numbers[torrent.version_id], torrent, view))
        return sorted(transfers, key=lambda transfer: transfer.number)


def _volume_bytes(torrent: Torrent) -> int:
    return torrent.layout.size_bytes * len(torrent.members)


def _describe(number: int, torrent: Torrent, view: TrackerView) -> Transfer:
    nodes, version_id = view.nodes, torrent.version_id
    reported = (
        100 if member.complete else nodes[name].percent_of(version_id)
        for name, member in torrent.members.items()
    )
    percents = sorted([percent for percent in reported if percent is not None], reverse=True)
    return Transfer(
        number=number,
        file_server=metric_label(torrent.file_server),
        size_bytes=torrent.layout.size_bytes,
        waits_for_slot=_waits_for_slot(torrent, view),
        nodes=len(torrent.members),
        complete=len(torrent.members) - torrent.downloading,
        unreported=len(torrent.members) - len(percents),
        percents=_quantiles(percents),
        done_percent=sum(percents) // len(percents) if percents else None,
    )


def _waits_for_slot(torrent: Torrent, view: TrackerView) -> bool:
    """Whether it needs a slot, and other transfers hold them all."""
    if not torrent.needs_slot:
        return False
    ledger = view.servers[torrent.file_server].ledger
    return not ledger.free and all(
        lease.ticket != torrent.version_id for lease in ledger.leases.values()
    )


def _quantiles(values: list[int]) -> list[int]:
    """At most ``PERCENTS_MAX`` evenly spaced values, with the first and the last."""
    if len(values) <= PERCENTS_MAX:
        return values
    last = len(values) - 1
    return [values[last * index // (PERCENTS_MAX - 1)] for index in range(PERCENTS_MAX)]
