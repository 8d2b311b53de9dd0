"""How long the reads of one URL have failed. No I/O."""

from __future__ import annotations

import math
import threading

# A request is repeated for this long. An endpoint that is down cannot be told from a mistyped one,
# so this is shorter than the wait for a file server that hangs.
OUTAGE_MAX_S = 180.0


class Outage:
    """A series of failures without any data between them. Thread-safe.

    It outlasts single reads, because the daemon gives up a silent read after seconds, and asks for
    its range again.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._began_s = self._failed_s = -math.inf

    def note_data(self) -> None:
        with self._lock:
            self._failed_s = -math.inf

    def note_failure(self, now_s: float) -> float:
        """Return how long the outage has lasted.

        After a long pause, as while peers deliver, a failure begins a new one.
        """
        with self._lock:
            if now_s > self._failed_s + OUTAGE_MAX_S:
                self._began_s = now_s
            self._failed_s = now_s
            return now_s - self._began_s
