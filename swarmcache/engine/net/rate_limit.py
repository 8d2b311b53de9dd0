"""A bandwidth limit shared by threads."""

from __future__ import annotations

import threading
import time

BURSTS_PER_S = 10  # limited transfers are split into about this many bursts per second
BURST_MIN_BYTES = 4096


class RateLimit:
    """Paces threads to a total of ``bytes_per_s``; None means unlimited."""

    def __init__(self, bytes_per_s: float | None) -> None:
        assert bytes_per_s is None or bytes_per_s > 0, "a rate is positive, or None for no limit"
        self._bytes_per_s = bytes_per_s
        self._free_at_s = 0.0
        self._lock = threading.Lock()
        self._stopped = threading.Event()

    def burst_bytes(self, size_bytes: int) -> int:
        """How many of these bytes to transfer at a time for an even pace."""
        if self._bytes_per_s is None:
            return size_bytes
        return min(size_bytes, max(int(self._bytes_per_s / BURSTS_PER_S), BURST_MIN_BYTES))

    def wait_for(self, size_bytes: int) -> None:
        """Sleep until this many bytes may be transferred (FIFO), or until ``stop``."""
        if self._bytes_per_s is None:
            return
        with self._lock:
            now_s = time.monotonic()
            start_s = max(self._free_at_s, now_s)
            self._free_at_s = start_s + size_bytes / self._bytes_per_s
        if start_s > now_s:
            self._stopped.wait(start_s - now_s)

    def stop(self) -> None:
        """Wake all sleeping threads and disable the limit."""
        self._stopped.set()
