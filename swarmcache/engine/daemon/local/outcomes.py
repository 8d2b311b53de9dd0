"""Counts how the ``get`` requests of local clients end, and how long they take.

A fallback is counted by the side that decides it. The daemon counts its final answers here, and a
client reports with ``FellBack`` what it decides itself. An answer is not final if the client goes
on with another request, which is then the one that counts.

Invariant: a path that a job gets as the original is counted at most once.
"""

from __future__ import annotations

import logging
import threading
from bisect import bisect_left
from collections.abc import Callable
from itertools import accumulate

from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.logic.node.events import FallbacksCounted, NodeEvent
from swarmcache.engine.wire.directories import Done, Fallback, Open
from swarmcache.engine.wire.local import (
    Answer,
    AnyRequest,
    Cached,
    FellBack,
    Found,
    Get,
    LookUp,
    Original,
)
from swarmcache.engine.wire.status import Histogram
from swarmcache.errors import LocalProtocolMismatch

log = logging.getLogger(__name__)

# From a hit to a terabyte. Every bound adds three time series per node.
BOUNDS_S = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 30.0, 120.0, 600.0, 3600.0)
HIT, MISS, FALLBACK = OUTCOMES = ("hit", "miss", "fallback")


def is_counted(request: Get | LookUp | Open) -> bool:
    """Whether a request belongs in the statistics of hits and fallbacks.

    A directory counts as a whole, without the requests for its large files. The requests that
    ``locate`` and ``prefetch`` make for a snapshot do not count.
    """
    if isinstance(request, Open):
        return request.for_job or not request.listing
    return request.tree is None


class Outcomes:
    """Histograms of the durations of hits, misses and fallbacks.

    All methods are thread-safe. ``submit`` passes an event to the state machine.
    """

    def __init__(self, submit: Callable[[NodeEvent], None]) -> None:
        self._submit = submit
        self._refused_users: set[str] = set()
        self._lock = threading.Lock()
        self._counts = {outcome: [0] * (len(BOUNDS_S) + 1) for outcome in OUTCOMES}
        self._sums_s = dict.fromkeys(OUTCOMES, 0.0)

    def answered(self, request: AnyRequest, answer: Answer, elapsed_s: float) -> None:
        """Count a request on the local socket, whose last answer is about to be sent."""
        if not (isinstance(request, Get | LookUp) and is_counted(request)):
            return

        if isinstance(request, Get):
            if isinstance(answer, Cached):
                self._observe(HIT if answer.hit else MISS, elapsed_s)
            # A plain ``get`` follows a failed hold.
            elif isinstance(answer, Original) and not (answer.retry or request.hold is not None):
                self._fell_back(answer.reason_code, elapsed_s)
        elif isinstance(answer, Found):  # a ``get`` follows for each missing file
            found = len(answer.paths) - answer.paths.count(None)
            self._observe(HIT, elapsed_s, found - len(answer.fetched))
            self._observe(MISS, elapsed_s, len(answer.fetched))

    def answered_directory(self, request: Open, answer: Done | Fallback, elapsed_s: float) -> None:
        """Count a request for a directory by its final answer."""
        if not is_counted(request):
            return

        if isinstance(answer, Done):
            self._observe(HIT if answer.hit else MISS, elapsed_s)
            return

        is_in_cache = answer.per_file or answer.original
        client_goes_on = is_in_cache or request.selection or answer.left_out_bytes
        if not client_goes_on:
            self._fell_back(answer.reason_code, elapsed_s)

    def reported(self, connection: LocalConnection, report: FellBack, _fds: list[int]) -> None:
        """Count the fallbacks that a client has decided itself and reports with ``FellBack``."""
        if connection.is_counted:
            self._submit(FallbacksCounted(report.counts))

    def refused(self, user: str, mismatch: LocalProtocolMismatch) -> None:
        """Count a client with another protocol number, and log its user once.

        Such a client cannot report its fallbacks, and may not tell its user either.
        """
        self._submit(FallbacksCounted({mismatch.reason_code: 1}))
        if user not in self._refused_users:
            self._refused_users.add(user)
            log.warning("refusing a client of %s: %s", user, mismatch)

    def durations(self) -> dict[str, Histogram]:
        """The durations since the daemon started, by outcome."""
        with self._lock:
            return {
                outcome: {
                    "bounds_s": list(BOUNDS_S),
                    "counts": list(accumulate(counts)),
                    "sum_s": round(self._sums_s[outcome], 6),
                }
                for outcome, counts in self._counts.items()
            }

    def _fell_back(self, reason_code: str, elapsed_s: float) -> None:
        self._observe(FALLBACK, elapsed_s)
        self._submit(FallbacksCounted({reason_code: 1}))

    def _observe(self, outcome: str, elapsed_s: float, count: int = 1) -> None:
        with self._lock:
            self._counts[outcome][bisect_left(BOUNDS_S, elapsed_s)] += count
            self._sums_s[outcome] += elapsed_s * count
