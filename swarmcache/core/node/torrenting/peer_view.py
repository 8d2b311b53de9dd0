"""What a download knows of one partner."""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarmcache.protocol.control import NodeAddress

ALL = -1  # the mask of all chunks


@dataclass(slots=True)
class PeerView:
    """A download's view of one partner. Each group of fields is kept by one part of the download.

    * ``near``: it is in this node's rack. ``was_full``: it had no free upload slot when added.
      ``spans``: it serves spans, which daemons up to 0.3.0 do not.
    * ``mask``: the chunks that it has announced. ``complete``: it has all. ``source``: it is not
      distrusted.
    * ``streams``: the streams to it.
    * ``choked``: it has refused the last request, and has not reported a free slot since.
      ``lead_when_choked``: the missing chunks that it had then. ``busy_backoff_s``: the current
      backoff from a busy peer; 0 once it delivers. ``responsive``: it replied to the last request
      that ended. ``error``: why requests have been failing since ``failing_since_s``; empty if they
      are not. ``delays``: it has reported a delay, and neither a chunk nor a free slot since.
    * ``depth``: the most requests on one stream. ``service_s``: a stream's smoothed time per chunk.
      ``turnaround_s``: smoothed too; see ``streams.py``.
    * ``announced``: the chunks announced to it. ``allotted``: the chunks that are announced to it
      without delay; the peers of another rack share them round-robin. ``waiting_since_s``: since
      when there are chunks to announce to it.
    """

    # Download
    address: NodeAddress
    near: bool = False
    was_full: bool = False
    spans: bool = False

    # Availability
    mask: int = 0
    complete: bool = False
    source: bool = True

    # Window
    streams: int = 0

    # Backoffs
    choked: bool = False
    delays: bool = False
    lead_when_choked: int = 0
    busy_backoff_s: float = 0.0
    failures: int = 0
    not_before_s: float = 0.0
    responsive: bool = False
    error: str = ""
    failing_since_s: float = 0.0

    # Pace
    depth: int = 1
    service_s: float = 0.0
    turnaround_s: float = 0.0

    # Announcements
    announced: int = 0
    allotted: int = ALL
    waiting_since_s: float = math.inf

    @property
    def is_busy(self) -> bool:
        """Since its last chunk it has refused a request or reported a delay."""
        return self.choked or self.delays or self.busy_backoff_s > 0

    @property
    def is_untried(self) -> bool:
        """It has had no request."""
        return not (self.streams or self.responsive or self.error)
