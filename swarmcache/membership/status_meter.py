"""Measures the status that a node gossips: free space, load, disk health and a hash of its
replicas."""

from __future__ import annotations

import time
from collections.abc import Callable

from swarmcache.disk import Cache
from swarmcache.errors import LocalError
from swarmcache.membership.logic.gossip.records import DIGEST_BYTES, DiskHealth, NodeStatus

# The minimum interval between scans of all replicas. A million take 1 s.
SLOW_S = 60.0
# A disk counts as full if evicting all that may go would leave less than this share of max_usage.
FULL_PART = 0.01
FULL_BYTES = 1 << 20  # or less than this, however small max_usage is


class StatusMeter:
    """Makes the ``NodeStatus`` of this node.

    The callbacks return the current transfer counts, and whether this is the acting tracker.
    """

    def __init__(
        self,
        cache: Cache,
        uploads: Callable[[], int],
        downloads: Callable[[], int],
        is_acting: Callable[[], bool],
    ) -> None:
        self._cache = cache
        self._uploads = uploads
        self._downloads = downloads
        self._is_acting = is_acting
        self._scanned_s = -SLOW_S
        self._scanned_totals = (-1, -1)
        self._pinned_bytes = 0
        self._attainable_bytes = 0
        self._held_digest = bytes(DIGEST_BYTES)

    def measure(self) -> NodeStatus:
        """Return the current status. Call it in a thread, never concurrently."""
        try:
            directories = self._cache.directories()
            if all(directory.lost for directory in directories):
                return self._failing()
            disk = self._cache.status()
            self._scan_replicas((disk.file_count, disk.used_bytes))
        except LocalError:  # logged by the code that uses the disk
            return self._failing()

        limits = (directory.account.limits for directory in self._cache.disks.all)
        max_bytes = sum(limit.max_usage(disk.capacity_bytes) for limit in limits)
        least_bytes = max(FULL_BYTES, FULL_PART * min(max_bytes, disk.capacity_bytes))
        full = self._attainable_bytes < least_bytes
        return NodeStatus(
            free_bytes=disk.free_bytes,
            used_bytes=disk.used_bytes,
            pinned_bytes=self._pinned_bytes,
            uploads=self._uploads(),
            downloads=self._downloads(),
            disk=DiskHealth.FULL if full else DiskHealth.OK,
            held_digest=self._held_digest,
            is_acting=self._is_acting(),
        )

    def _failing(self) -> NodeStatus:
        return NodeStatus(disk=DiskHealth.SICK, is_acting=self._is_acting())

    def _scan_replicas(self, seen: tuple[int, int]) -> None:
        """Refresh the figures that need a scan of the index, at most every ``SLOW_S``.

        ``seen``: the file count and the used bytes. The hash of the replicas, an XOR of their ids,
        is recomputed only if these have changed. Raises LocalError.
        """
        now_s = time.monotonic()
        if now_s < self._scanned_s + SLOW_S and self._scanned_totals[0] >= 0:
            return
        self._scanned_s = now_s
        self._pinned_bytes = self._cache.pinned_bytes()
        self._attainable_bytes = self._cache.room([])[1]
        if seen == self._scanned_totals:
            return
        self._scanned_totals = seen
        held = 0
        for version_id in self._cache.replicas():
            held ^= int.from_bytes(version_id[:DIGEST_BYTES], "big")
        self._held_digest = held.to_bytes(DIGEST_BYTES, "big")
