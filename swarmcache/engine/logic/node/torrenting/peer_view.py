"""What a download knows of one partner."""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarmcache.engine.wire.control import NodeAddress

ALL = -1  # the mask of all chunks


@dataclass(slots=True)
class PeerView:
    """A download's view of one partner. Each group of fields names the class that keeps it."""

    # Download
    address: NodeAddress
    near: bool = False  # it is in this node's rack
    was_full: bool = False  # it had no free upload slot when it was added

    # Availability
    mask: int = 0  # the chunks that it has announced
    complete: bool = False  # it has said that it has all chunks
    source: bool = True  # chunks may be requested from it, because it is not distrusted

    # Window
    pipelines: int = 0  # how many of the download's pipelines lead to it

    # Backoffs
    choked: bool = False  # it has refused the last request, and reported no free slot since
    delays: bool = False  # it has reported a delay, and neither a chunk nor a free slot since
    lead_when_choked: int = 0  # how many of the missing chunks it had when it refused
    busy_backoff_s: float = 0.0  # the current backoff after a refusal; 0 once it delivers
    failures: int = 0  # how often in a row its requests have failed
    not_before_s: float = 0.0  # when its backoff ends
    responsive: bool = False  # it replied to the last request that ended
    error: str = ""  # why its requests are failing; empty if they are not
    failing_since_s: float = 0.0  # when the first of those requests was sent

    # Pace
    depth: int = 1  # the most requests in one pipeline
    service_s: float = 0.0  # a pipeline's smoothed time per chunk, or 0
    turnaround_s: float = 0.0  # smoothed too, and per chunk; see ``pipelines.py``

    # Announcements
    announced: int = 0  # the chunks that were announced to it
    allotted: int = ALL  # the chunks of which it hears before the other partners in its rack
    waiting_since_s: float = math.inf  # since when there are chunks to announce to it

    @property
    def is_busy(self) -> bool:
        """Since its last chunk it has refused a request or reported a delay."""
        return self.choked or self.delays or self.busy_backoff_s > 0

    @property
    def is_untried(self) -> bool:
        """It has had no request."""
        return not (self.pipelines or self.responsive or self.error)
