"""When a download tells the tracker of chunks that it cannot get, and what it last said.

The tracker then leases those chunks to this node, although a peer has them. ``torrents.py`` finds
the unreachable and busy peers, and sends the reports that name them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from swarmcache.engine.logic import waits

# A stalled download reports the chunks that it cannot get to the tracker at this interval.
REPORT_MISSING_S = 1.0
# A peer is unreachable once connections or chunk requests have failed for this long, or for this
# fraction of ``stall_s`` if that is shorter: the rest must suffice to get a lease and read a chunk.
UNREACHABLE_AFTER_MAX_S = 2.0
UNREACHABLE_AFTER_FRACTION = 0.4
# For this multiple of that time after a chunk, a download expects the peers that it has not tried
# to work. So the peer that replaces a failed one has time to reply.
UNTRIED_FACTOR = 1.5
REACHABILITY_INTERVAL_S = 0.5


def unreachable_after_s(stall_s: float) -> float:
    """How long a peer must have been failing to count as unreachable."""
    most_s = UNREACHABLE_AFTER_MAX_S * waits.patience(stall_s)
    return min(most_s, UNREACHABLE_AFTER_FRACTION * stall_s)


@dataclass(slots=True)
class Reports:
    """The timers and the content of one download's reports."""

    unreachable_after_s: float  # how long a peer must fail to count as unreachable
    named: Sequence[str] = ()  # the peers that were last named as unreachable or busy
    bypasses: bool = False  # all ``named`` peers are merely busy
    _missing_sent_at_s: float = 0.0  # when a report of missing chunks was last due
    _reachability_due_s: float = 0.0  # when to look for unreachable peers
    _reachability_checked: bool = False  # the download has looked for them at least once
    _delivered_at_s: float = -math.inf  # when the last chunk came from a peer

    def due_s(self, progress_at_s: float) -> float:
        """When the next report or check is due, unless an event comes first."""
        return min(self._missing_due_s(progress_at_s), self._reachability_due_s)

    # --- chunks that no partner offers ----------------------------------------------------------

    def take_missing_report(self, progress_at_s: float, now_s: float) -> bool:
        """Whether it is time to report the missing chunks. Schedules the next report."""
        if now_s < self._missing_due_s(progress_at_s):
            return False
        self._missing_sent_at_s = now_s
        return True

    def _missing_due_s(self, progress_at_s: float) -> float:
        return max(progress_at_s, self._missing_sent_at_s) + REPORT_MISSING_S

    # --- peers that do not deliver --------------------------------------------------------------

    def postpone_reachability_check(self, now_s: float) -> None:
        """The download is about to join its torrent, or a peer is delivering."""
        self._reachability_due_s = now_s + self.unreachable_after_s

    def skip_reachability_timeout(self, now_s: float) -> None:
        """Earlier downloads have found its partners unreachable or busy: check that now.

        Only once, since the tracker may answer a report with another introduction.
        """
        if not self._reachability_checked:
            self._reachability_due_s = now_s

    def take_reachability_check(self, now_s: float) -> bool:
        """Whether it is time to look for unreachable peers. Schedules the next check."""
        if now_s < self._reachability_due_s:
            return False
        interval_s = min(REACHABILITY_INTERVAL_S, self.unreachable_after_s / 4)
        self._reachability_checked = True
        self._reachability_due_s = now_s + interval_s
        return True

    def chunk_delivered(self, now_s: float) -> None:
        self._delivered_at_s = now_s

    def trusts_untried_peers(self, now_s: float) -> bool:
        """Whether to expect that untried peers work: a recent chunk rules out a local firewall."""
        return now_s < self._delivered_at_s + UNTRIED_FACTOR * self.unreachable_after_s

    def sent(self, named: Sequence[str], *, bypasses: bool) -> None:
        """A report has named these peers. It replaces the last one."""
        self.named = named
        self.bypasses = bypasses

    def withdrawn(self) -> None:
        """The tracker has been told that no chunk is stranded."""
        self.sent((), bypasses=False)
