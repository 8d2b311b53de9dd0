"""When a node stops waiting for busy peers, and reads from the file server instead.

A peer is *busy* if it answers and does not send: it refuses requests, or reports a delay. Reading
its chunks again loads the file server, and helps only a node whose link is idle. So a download
*bypasses* its busy peers only while the node receives from no peer at all.

A holder whose disk hangs stays busy for ever, and a small file must not wait for the end of an
unrelated large one. So after a longer time, only the download's own partners count.

With the default ``get.stall``, a node that gets only busy answers bypasses its peers after 2 s, or
after 5 s if a partner is downloading the file too. While the node receives another file from other
peers, the download waits 10 s.
"""

from __future__ import annotations

import math

from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.queueing import ANSWER_GAP_MAX_S

# How much longer a download waits if a partner is downloading the file too. What the busy peer
# sends to others then spreads, and the tracker introduces a further partner each second.
CROWD_FACTOR = 2.5
# How much longer a download waits while the node receives from other peers than its partners.
UNRELATED_FACTOR = 5


class BusyPeers:
    """What one node has lately got from its peers: bytes, or only answers."""

    def __init__(self) -> None:
        self._received_at_s: dict[str, float] = {}  # by peer
        # The first and the last busy answer since the node has received bytes.
        self._first_answer_s = math.inf
        self._last_answer_s = -math.inf

    def received(self, node: str, now_s: float) -> None:
        """Bytes have arrived from this peer."""
        self._received_at_s[node] = now_s
        self._last_answer_s = -math.inf

    def answered(self, fetching: Fetching, now_s: float) -> None:
        """A peer of this download has refused a request, or reported a delay."""
        if now_s > self._last_answer_s + ANSWER_GAP_MAX_S:
            self._first_answer_s = now_s
        self._last_answer_s = now_s

        fetching.queueing.peer_was_busy(now_s)
        if self._gets_nothing(fetching):  # or each file of a list would wait again
            fetching.reports.skip_reachability_timeout(now_s)

    def to_bypass(self, fetching: Fetching) -> list[str]:
        """The busy peers whose chunks this download should now read from the file server."""
        assert fetching.download is not None, "peers before space is reserved"
        peers = fetching.download.peers
        received_s = [self._received_at_s.get(node, -math.inf) for node in peers]
        queueing = fetching.queueing
        unserved_s = queueing.queued_at_s - max([queueing.busy_since_s, *received_s])
        is_left_out = unserved_s >= UNRELATED_FACTOR * fetching.reports.unreachable_after_s

        if is_left_out or self._gets_nothing(fetching):
            return [node for node, peer in peers.items() if peer.is_busy]
        return []

    def _gets_nothing(self, fetching: Fetching) -> bool:
        """Whether the node has had only busy answers for as long as this download waits."""
        waited_s = self._last_answer_s - self._first_answer_s
        download = fetching.download
        assert download is not None, "peers before space is reserved"
        patience_s = fetching.reports.unreachable_after_s
        if waited_s < patience_s:
            return False

        has_only_holders = download.availability.all_complete()
        return has_only_holders or waited_s >= CROWD_FACTOR * patience_s
