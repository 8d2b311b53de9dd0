"""The choice of the partner that gets a download's next pipeline. Sets of chunks are bit masks.

If racks are configured, each chunk should enter a rack once. Peers in other racks are asked only
for chunks that no partner in this rack has or is fetching (``rack_view.py``); these are the
rarest, so they come first.

A peer keeps a second pipeline only when all others have been tried, so most bytes come from the
fastest holder.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from swarmcache.engine.logic.node.torrenting.backoffs import has_fallen_behind
from swarmcache.engine.logic.node.torrenting.chunk_states import ChunkStates
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.rack_view import RackView
from swarmcache.engine.logic.node.torrenting.window import Window


class PeerPicker:
    """Picks among the ``peers`` of one download."""

    def __init__(
        self,
        peers: dict[str, PeerView],
        chunks: ChunkStates,
        window: Window,
        rack: RackView,
        rng: Random,
    ) -> None:
        self._peers = peers
        self._chunks = chunks
        self._window = window
        self._rack = rack
        self._rng = rng
        self._preferred: PeerView | None = None

    def prefer(self, peer: PeerView) -> None:
        """Try this peer first, once. It has just delivered, so it has a free upload slot; see
        ``upload_slots.py``."""
        self._preferred = peer

    def stop_preferring(self, peer: PeerView) -> None:
        """Undo ``prefer`` for a peer that must not be asked now."""
        if self._preferred is peer:
            self._preferred = None

    def pick(self, wanted: int, now_s: float) -> tuple[PeerView, int] | None:
        """The preferred peer or else the least loaded one, and the chunks that it may be asked for.

        A peer that was busy and has not delivered yet ranks below the others. An untried peer
        ranks above a preferred one that still has a pipeline.
        """
        elsewhere = self.wanted_elsewhere(wanted, now_s)
        peer, self._preferred = self._preferred, None
        if peer is not None and peer.pipelines:
            peer = self.untried(wanted, now_s) or peer
        if peer is None or not peer.mask & (wanted if peer.near else elsewhere):
            usable = self.usable(wanted, elsewhere, now_s)
            if not usable:
                return None
            peer = self._least_loaded(usable)
        return peer, wanted if peer.near else elsewhere

    def untried(self, wanted: int, now_s: float) -> PeerView | None:
        """A usable peer that has had no request yet, if there is one.

        The first holder to announce gets all pipelines. Without this it would keep them, however
        much faster another holder is.
        """
        if not any(peer.is_untried for peer in self._peers.values()):
            return None
        usable = self.usable(wanted, self.wanted_elsewhere(wanted, now_s), now_s)
        return next((peer for peer in usable if peer.is_untried), None)

    def wanted_elsewhere(self, wanted: int, now_s: float) -> int:
        """The wanted chunks that no partner in this rack has or is fetching."""
        if not self._rack.partners:
            return wanted
        here = self._rack.coming(now_s)
        for peer in self._peers.values():
            if peer.near and peer.source and not peer.failures:
                here |= peer.mask
        return wanted & ~here

    def usable(self, wanted: int, elsewhere: int, now_s: float) -> list[PeerView]:
        """The peers that can take a request now and have a wanted chunk. ``elsewhere``: the chunks
        wanted from other racks.

        A starving download asks busy peers again after their backoff, without being unchoked.
        """
        peers = self._peers.values()
        window, missing = self._window, self._chunks.missing
        may_retry = len(window.pipelines) < window.size
        is_starving = window.is_starving
        usable = [
            peer
            for peer in peers
            if peer.not_before_s <= now_s
            and (is_starving or not peer.choked or has_fallen_behind(peer, missing))
            and peer.source
            and peer.mask & (wanted if peer.near else elsewhere)
            and (may_retry or not peer.error)
        ]

        # One pipeline per peer, unless there are too few sources to fill the window that way.
        pipelines_max = 1
        if len(usable) < window.size:
            sources = sum([1 for peer in peers if peer.source and peer.mask])
            pipelines_max = -(-window.size // max(sources, 1))
        return [peer for peer in usable if peer.pipelines < pipelines_max]

    def fastest(self, peers: Iterable[PeerView], service_s: float) -> PeerView:
        """The peer that is expected to deliver first; ties are broken at random.

        ``service_s``: the usual time per chunk, or 0.
        """
        usual_s = service_s or 1.0
        random = self._rng.random
        return min(
            peers,
            key=lambda peer: (
                (peer.pipelines + 1) * (peer.service_s or usual_s) + 0.1 * usual_s * random()
            ),
        )

    def _least_loaded(self, peers: list[PeerView]) -> PeerView:
        """Peers in other racks come first, and ties are broken at random."""
        if self._rack.partners:
            peers = [peer for peer in peers if not peer.near] or peers
        random = self._rng.random
        loads = [
            peer.pipelines + (peer.was_full and not peer.service_s) + random() for peer in peers
        ]
        return peers[loads.index(min(loads))]
