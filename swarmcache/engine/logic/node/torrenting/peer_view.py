"""What a download knows of one partner, and when it may ask that partner again."""

from __future__ import annotations

import heapq
import math

from msgspec import Struct

from swarmcache.engine.logic.node.torrenting.upload_slots import LAG_CHUNKS
from swarmcache.engine.logic.timers import backoff_s
from swarmcache.engine.wire.control import NodeAddress

ALL = -1  # the mask of all chunks
# Backoff from a busy peer. Its upload slots change hands as fast as chunks arrive, so the backoff
# starts at this many typical chunk times and doubles while the peer stays busy. A fixed time would
# be too long for fast links, and cause needless refusals on slow ones.
BUSY_FACTOR = 1.5
BUSY_BACKOFF_S = 0.01  # until the first chunk has arrived
BUSY_BACKOFF_MIN_S = 0.002
BUSY_BACKOFF_MAX_S = 0.15
FAILURE_BACKOFF_S = 1.0
FAILURE_BACKOFF_MAX_S = 30.0


class PeerView(Struct):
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


class Backoffs:
    """When a download may ask a peer again that was busy, or whose request failed.

    A busy peer *chokes* the download until it reports a free upload slot. Both kinds of peer are
    also left alone for a backoff, which doubles until the peer delivers.
    """

    def __init__(self) -> None:
        self._ends_s: list[float] = []  # a heap

    def replied(self, peer: PeerView) -> None:
        """A peer has replied to a request, with or without the chunks."""
        peer.responsive = True
        peer.error = ""

    def delivered(self, peer: PeerView) -> None:
        """A peer has delivered a span, so its next backoff is the shortest."""
        self.replied(peer)
        peer.failures = 0
        self.unchoke(peer)
        peer.busy_backoff_s = 0.0

    def choke(self, peer: PeerView, missing: int) -> None:
        """A peer has refused a request, while these chunks are missing."""
        self.replied(peer)
        peer.choked = True
        peer.lead_when_choked = (peer.mask & missing).bit_count()

    def unchoke(self, peer: PeerView) -> None:
        """A peer has a free upload slot again."""
        peer.choked = False
        peer.delays = False

    def end_wait(self, peer: PeerView) -> None:
        """This node has just freed an upload slot of a busy peer, so ask it without a backoff."""
        peer.choked = False
        peer.not_before_s = 0.0

    def delayed(self, peer: PeerView) -> None:
        """A peer reports that its responses are late."""
        peer.delays = True

    def wait_for_busy(self, peer: PeerView, request_s: float, now_s: float) -> None:
        """Back off from a busy peer. ``request_s``: how long a request takes, or 0."""
        usual_s = max(BUSY_FACTOR * request_s or BUSY_BACKOFF_S, BUSY_BACKOFF_MIN_S)
        peer.busy_backoff_s = min(max(2 * peer.busy_backoff_s, usual_s), BUSY_BACKOFF_MAX_S)
        self._back_off(peer, now_s + peer.busy_backoff_s)

    def failed(self, peer: PeerView, reason: str, elapsed_s: float, now_s: float) -> bool:
        """A request has failed after ``elapsed_s``. Returns whether a backoff begins."""
        if not peer.error:
            peer.failing_since_s = now_s - elapsed_s
        peer.responsive = False
        peer.choked = False
        peer.error = reason
        if peer.not_before_s > now_s:
            return False  # concurrent requests fail together, which counts as one failure

        peer.failures += 1
        wait_s = backoff_s(peer.failures, FAILURE_BACKOFF_S, FAILURE_BACKOFF_MAX_S)
        self._back_off(peer, now_s + wait_s)
        return True

    def wake_at_s(self, now_s: float) -> float:
        """When the next backoff ends; infinite if there is none."""
        ends_s = self._ends_s
        while ends_s and ends_s[0] <= now_s:
            heapq.heappop(ends_s)
        return ends_s[0] if ends_s else math.inf

    def _back_off(self, peer: PeerView, until_s: float) -> None:
        peer.not_before_s = until_s
        heapq.heappush(self._ends_s, until_s)


def has_fallen_behind(peer: PeerView, missing: int) -> bool:
    """Whether the lead of a peer that chokes has grown since it refused.

    A node that lags behind may take over a slot, but only by asking; see ``upload_slots.py``.
    """
    return (peer.mask & missing).bit_count() > peer.lead_when_choked + LAG_CHUNKS
