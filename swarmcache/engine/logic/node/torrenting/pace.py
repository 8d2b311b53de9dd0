"""The measured speed of a download's partners, and how much to request from each at once.

``spans.py`` and ``pipelines.py`` have the formulas for a span's length and a pipeline's depth.
"""

from __future__ import annotations

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.pipelines import pipeline_depth
from swarmcache.engine.logic.node.torrenting.spans import (
    LONG_SPAN_MAX_BYTES,
    SPAN_MAX_BYTES,
    SPAN_MAX_S,
    PeerRates,
    smooth,
    span_bytes,
    span_length,
)

# A peer is slow if it takes this many times longer than the average.
SLOW_FACTOR = 2.0


class Pace:
    """The pace of one download.

    ``of_packs``: it is a group of packs. ``peer_rates``: None for any group, whose spans must fit
    one buffer.
    """

    def __init__(
        self, layout: ChunkLayout, peer_rates: PeerRates | None, *, of_packs: bool
    ) -> None:
        self.request_s = 0.0  # a pipeline's smoothed time per request, or 0
        self.service_s = 0.0  # the same per chunk
        self.span_length = 1  # the chunks of a span from a peer whose rate is unknown
        self.buffer_max_bytes = SPAN_MAX_BYTES
        self._long_span_bytes = 0  # from a peer that is fast enough
        self._peer_rates = peer_rates
        self._layout = layout
        self._of_packs = of_packs
        self._partners_most = 0  # the peak, since complete partners leave

    @property
    def span_max_bytes(self) -> int:
        """No span of several chunks may be longer."""
        return max(self.buffer_max_bytes, self._long_span_bytes)

    @property
    def buffer_bytes(self) -> int:
        """The receive buffer that a new pipeline may need."""
        chunk_bytes = self._layout.chunk_size_bytes
        longest = max(self.span_length, span_length(self._long_span_bytes, chunk_bytes))
        section_bytes = min(longest * chunk_bytes, self.buffer_max_bytes)
        return min(max(section_bytes, chunk_bytes), self._layout.size_bytes)

    def count_partners(self, partners: int) -> None:
        """The download has this many partners now."""
        self._partners_most = max(self._partners_most, partners)

    def set_rate(self, bytes_per_s: float, downloads: int, buffer_max_bytes: int) -> None:
        """Size the following spans for the rate at which this node receives.

        Its other ``downloads`` count as further work of this size. For a long span they count
        twice: they also keep the links busy while the next node waits for its end.
        """
        work_bytes = self._layout.size_bytes * downloads
        self.buffer_max_bytes = buffer_max_bytes
        size_bytes = span_bytes(bytes_per_s, work_bytes, self._partners_most, buffer_max_bytes)
        if self._of_packs:
            size_bytes += size_bytes // 2  # packs vary in size, and a span that is too long is cut
        self.span_length = span_length(size_bytes, self._layout.chunk_size_bytes)

        if self._peer_rates is not None:
            self._long_span_bytes = span_bytes(
                bytes_per_s, work_bytes * downloads, self._partners_most, LONG_SPAN_MAX_BYTES
            )

    def requested(self, node: str, count: int, now_s: float) -> None:
        """A span of ``count`` chunks is being requested from ``node``."""
        if self._peer_rates is not None and count > self.span_length:
            self._peer_rates.rely_on(node, now_s)

    def is_long(self, first: int, count: int) -> bool:
        """Whether the span of these chunks has several sections."""
        return count > 1 and self._layout.span_bytes(first, count) > self.buffer_max_bytes

    def measure(
        self,
        node: str,
        count: int,
        size_bytes: int,
        request_s: float,
        receive_s: float,
        now_s: float,
    ) -> None:
        """Update the averages after a span of ``count`` chunks has arrived from ``node``."""
        if self._peer_rates is not None:
            self._peer_rates.measure(node, size_bytes, request_s, receive_s, now_s)
        self.request_s = smooth(self.request_s, request_s)
        self.service_s = smooth(self.service_s, request_s / count)

    def measure_peer(
        self, peer: PeerView, count: int, request_s: float, turnaround_s: float
    ) -> bool:
        """Update the speed and the pipeline depth of the peer that has delivered that span.

        Returns whether it is worth asking again: it is trusted and not slow.
        """
        peer.service_s = smooth(peer.service_s, request_s / count)
        if not peer.source or peer.service_s >= SLOW_FACTOR * self.service_s:
            self.stop_pipelining(peer)
            return False

        peer.turnaround_s = smooth(peer.turnaround_s, turnaround_s / count)
        peer.depth = pipeline_depth(peer.turnaround_s, peer.service_s)
        return True

    def measure_cut(self, peer: PeerView, count: int, request_s: float) -> None:
        """Update the speed of a peer that has delivered ``count`` chunks of a span that was cut."""
        peer.service_s = smooth(peer.service_s, request_s / count)

    def forget_rate(self, node: str) -> None:
        """A request to this peer has failed or was cut, so its rate is no longer known."""
        if self._peer_rates is not None:
            self._peer_rates.forget(node)

    def stop_pipelining(self, peer: PeerView) -> None:
        """Send this peer one request at a time, until it delivers at the usual speed."""
        peer.depth = 1

    def span_length_of(self, peer: PeerView) -> int:
        """The most chunks to request from this peer at once.

        A slow peer gets shorter spans. One that has failed may have missed a span's deadline.

        A short span takes longer per chunk, so a peer that was unlucky once would keep looking
        slow. So it may also take its share of ``SPAN_MAX_S``, which is less in a large torrent.
        """
        count = self._usual_length_of(peer) if not peer.failures else 1
        if count > 1 and peer.service_s:
            usual_s = count * self.service_s
            allowed_s = max(SLOW_FACTOR * usual_s, SPAN_MAX_S / self._partners_most**2)
            count = min(count, int(min(allowed_s, SPAN_MAX_S) / peer.service_s))
        return max(count, 1)

    def _usual_length_of(self, peer: PeerView) -> int:
        """The chunks of a long span, as far as the peer is fast enough for one."""
        if self._peer_rates is None:
            return self.span_length
        in_time_bytes = self._peer_rates.long_span_bytes(peer.address.node)
        size_bytes = min(self._long_span_bytes, in_time_bytes)
        return max(span_length(size_bytes, self._layout.chunk_size_bytes), self.span_length)
