"""The outstanding requests of one download, and the number of streams that may carry them.

A request is for a span of chunks (``spans.py``), is named by the first of them, and succeeds or
fails as a whole. It travels on a stream (``streams.py``).

A *retry* is a request to a peer whose last one failed, and will probably time out too. So that it
does not delay the other peers, they get one more stream meanwhile.

Invariant: requested spans do not overlap, and every request is on one stream.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass

from swarmcache.core.node.torrenting.peer_view import PeerView
from swarmcache.core.node.torrenting.streams import Stream


@dataclass(slots=True)
class Span:
    """``count`` chunks from ``first`` on, whose mask is ``chunks``.

    ``asked``: for each peer that has a request for them, since when and on which stream.
    """

    first: int
    count: int
    chunks: int
    asked: dict[str, tuple[float, Stream]]

    def request_s(self, node: str, now_s: float) -> float:
        """The mean time per request on this peer's stream, while this one was outstanding."""
        since_s, stream = self.asked[node]
        return stream.service_s(self.first, now_s - since_s)


class Window:
    """The ``spans`` in flight, by first chunk, and their ``streams``, by number.

    ``size``: the most streams without a retry, equal to a peer's number of upload slots.
    ``retried``: the mask of the chunks in flight that were requested in a retry.
    """

    def __init__(self, size: int, peers: dict[str, PeerView]) -> None:
        self.size = size
        self.spans: dict[int, Span] = {}
        self.streams: dict[int, Stream] = {}
        self.retried = 0
        self._peers = peers
        self._share = size  # beside the node's other downloads
        self._is_exempt = False  # from sharing

    @property
    def has_room(self) -> bool:
        """Whether another stream may begin."""
        return len(self.streams) < self.size + bool(self.retried)

    @property
    def is_within_share(self) -> bool:
        """Whether another stream may begin for chunks that are not in flight yet."""
        return len(self.streams) < self._share + bool(self.retried)

    @property
    def is_starving(self) -> bool:
        """Whether the download has no stream, or is more than one short of its share."""
        return len(self.streams) < max(self._share - 1, 1)

    def streams_to(self, node: str) -> int:
        """How many streams lead to this node, which need not be a partner any more."""
        return sum([stream.node == node for stream in self.streams.values()])

    def share(self, other_streams: int, other_downloads: int) -> None:
        """Limit the streams to an equal share of the window, or to what the others leave of it.

        Peers have one window of upload slots each, so in a crowd further streams would be refused.
        """
        equal_share = math.ceil(self.size / (other_downloads + 1))
        unused = self.size - other_streams
        self._share = self.size if self._is_exempt else max(equal_share, unused)

    def stop_sharing(self) -> None:
        """Take the whole window at each ``share`` from now on, because a request has failed.

        More peers may be gone, and they must not be tried one by one.
        """
        self._is_exempt = True

    def begin(self, span: Span, peer: PeerView, now_s: float, stream: Stream | None) -> Stream:
        """Add a request to ``stream`` or to a new one, and return that."""
        node = peer.address.node
        if stream is None:
            number = 0
            while number in self.streams:
                number += 1
            stream = self.streams[number] = Stream(node, number)
            peer.streams += 1

        self.spans[span.first] = span
        span.asked[node] = (now_s, stream)
        stream.requests[span.first] = len(stream.requests) + 1
        if peer.error:
            self.retried |= span.chunks
        return stream

    def end(self, first: int, node: str, now_s: float) -> int:
        """Remove a request, if it exists. Returns the chunks that are no longer in flight."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return 0

        _, stream = span.asked.pop(node)
        stream.free_since_s = now_s
        del stream.requests[first]
        if not stream.requests:
            del self.streams[stream.number]
            if node in self._peers:
                self._peers[node].streams -= 1

        if span.asked:
            return 0
        del self.spans[first]
        self.retried &= ~span.chunks
        return span.chunks

    def elapsed_s(self, first: int, node: str, now_s: float) -> float:
        """For how long a request has been outstanding; 0 if it is not."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return 0.0
        since_s, _ = span.asked[node]
        return now_s - since_s

    def is_pipelined(self, first: int, node: str) -> bool:
        """Whether a request shares its stream with others."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return False
        _, stream = span.asked[node]
        return len(stream.requests) > 1

    def requested(self) -> int:
        """The mask of the chunks of all outstanding requests."""
        return sum([span.chunks for span in self.spans.values()])

    def check(self) -> None:
        """Assert the invariant."""
        requested = 0
        for span in self.spans.values():
            assert span.asked, "a span has no request"
            assert not requested & span.chunks, "two spans overlap"
            requested |= span.chunks
        assert not self.retried & ~requested, "a retry has no request"

        used = Counter(stream for span in self.spans.values() for _, stream in span.asked.values())
        requests = {stream: len(stream.requests) for stream in self.streams.values()}
        assert used == requests, "a stream's requests are miscounted"
        for node, peer in self._peers.items():
            assert peer.streams == self.streams_to(node), "a partner's streams are miscounted"
