"""What a download knows of one partner."""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarmcache.protocol.control import NodeAddress

ALL = -1  # the mask of all chunks


@dataclass(slots=True)
class PeerView:
    """A download's view of one partner.

    * ``mask``: the chunks that it has announced. ``complete``: it has all. ``spans``: it serves
      spans, which daemons up to 0.3.0 do not.
    * ``announced``: the chunks announced to it. ``turns``: the chunks that are announced to it
      without delay; the peers of another rack share them round-robin. ``waiting_since_s``: since
      when there are chunks to announce to it.
    * ``source``: it is not distrusted. ``near``: it is in this node's rack.
    * ``busy``: it had no free upload slot when it was added. ``busy_backoff_s``: the current
      backoff from a busy peer; 0 once it delivers. ``choked``: it has refused the last request, and
      has not reported a free slot since. ``lead_when_choked``: the missing chunks that it had then.
    * ``streams``: the streams to it, each with up to ``depth`` requests. ``service_s``: a stream's
      smoothed time per chunk. ``turnaround_s``: smoothed too; see ``streams.py``.
    * ``responsive``: it replied to the last request that ended. ``error``: why requests have been
      failing since ``failing_since_s``; empty if they are not.
    """

    address: NodeAddress
    mask: int = 0
    announced: int = 0
    waiting_since_s: float = math.inf
    complete: bool = False
    spans: bool = False
    source: bool = True
    busy: bool = False
    choked: bool = False
    lead_when_choked: int = 0
    streams: int = 0
    depth: int = 1
    turnaround_s: float = 0.0
    near: bool = False
    turns: int = ALL
    service_s: float = 0.0
    failures: int = 0
    busy_backoff_s: float = 0.0
    not_before_s: float = 0.0
    responsive: bool = False
    error: str = ""
    failing_since_s: float = 0.0

    def replied(self) -> None:
        """The peer has replied to a chunk request, with or without the chunk."""
        self.responsive = True
        self.error = ""
