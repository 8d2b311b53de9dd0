"""The *further requests* that a node keeps in flight at a bucket, beyond its windows. Pure logic.

One connection to an object store is much slower than a node's link, and the store takes hundreds.
So a node with ample memory sends more requests than it would to a file server.

Invariant: the further requests take at most ``MEMORY_SHARE`` of a process's memory limit. The
buffers of a copy that was interrupted are not counted, so the next copy can exceed that briefly.
"""

from __future__ import annotations

from swarmcache.engine.logic.token_pool import TokenPool

MEMORY_SHARE = 1 / 32
# With the window's 16, one object gets 64 requests. At 85 MB/s each, they fill 25 Gbit/s.
REQUESTS_MAX = 48
# Each also allows so many for small objects, so that a node has up to 128 of those. At 30 ms each,
# that stays below the 5,500 per second and prefix at which S3 throttles.
SMALL_PER_REQUEST = 2
# A piece of 8 MiB in the daemon, and the client's buffers for it and for the small objects.
REQUEST_BYTES = 16 << 20
# A permanent daemon may have more memory than its client, and send it all further requests. From
# this limit on, the client's buffers for those fit into its own share.
MEMORY_MIN_BYTES = 4 << 30
# A request that takes longer has queued: at the link, or at a store that limits its connections.
SLOW_S = 1.0
SLOW_KEPT_S = 30.0
# With so many slow ones, small objects get no further requests. Fewer are a store's usual outliers.
SLOW_SMALL_MAX = 16


def further_request_count(memory_limit_bytes: int) -> int:
    """How many further requests for long pieces a process with this limit can afford."""
    if memory_limit_bytes < MEMORY_MIN_BYTES:
        return 0
    return min(int(memory_limit_bytes * MEMORY_SHARE) // REQUEST_BYTES, REQUESTS_MAX)


class SlowRequests:
    """Counts the recent slow requests to one store, which show that it takes no more.

    Threads may share it: a lost update only delays the effect.
    """

    def __init__(self) -> None:
        self._ended_s: list[float] = []

    @property
    def count(self) -> int:
        return len(self._ended_s)

    def note(self, elapsed_s: float, now_s: float) -> None:
        """Account for a request that has ended."""
        recent_s = [ended_s for ended_s in self._ended_s if ended_s > now_s - SLOW_KEPT_S]
        if elapsed_s > SLOW_S:
            recent_s.append(now_s)
        self._ended_s = recent_s[-REQUESTS_MAX:]


class FurtherRequests:
    """The ``count`` further requests for long pieces, which all ranges of a node share.

    A request is taken until the buffer of its piece is free again. Thread-safe.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self._halves = TokenPool(2 * count)

    def take(self, count: float = 1, spared: int = 0) -> bool:
        """Take whole or half requests, or none if fewer than ``spared`` would stay."""
        return self._halves.take(int(2 * count), 2 * spared)

    def give_back(self, count: float = 1) -> None:
        self._halves.give_back(int(2 * count))
