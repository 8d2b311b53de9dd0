"""The outstanding requests of one download, and the number of pipelines that may carry them.

A request is for a span of chunks (``spans.py``), is named by the first of them, and succeeds or
fails as a whole, unless it is cut. It travels on a pipeline (``pipelines.py``).

A *retry* is a request to a peer whose last one failed, and will probably time out too. So that it
does not delay the other peers, they get one more pipeline meanwhile.

Invariant: requested spans do not overlap, and every request is on one pipeline.
"""

from __future__ import annotations

import math
from collections import Counter

from msgspec import Struct

from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.pipelines import Pipeline


class Span(Struct):
    """Consecutive chunks that are requested together."""

    first: int
    count: int
    chunks: int  # the same as a mask
    asked: dict[str, tuple[float, Pipeline]]  # for each peer with a request: since when, and where
    is_begun: bool = False  # a request that was cut has delivered its first chunks

    def request_s(self, node: str, now_s: float) -> float:
        """The mean time per request on this peer's pipeline, while this one was outstanding."""
        since_s, pipeline = self.asked[node]
        return pipeline.service_s(self.first, now_s - since_s)


class Window:
    """The spans that one download has in flight, and their pipelines."""

    def __init__(self, size: int, peers: dict[str, PeerView]) -> None:
        self.size = size  # the most pipelines without a retry: a peer's number of upload slots
        self.spans: dict[int, Span] = {}  # by first chunk
        self.pipelines: dict[int, Pipeline] = {}  # by number
        self.retried = 0  # the mask of the chunks in flight that were requested in a retry
        self._peers = peers
        self._share = size  # beside the node's other downloads
        self._is_exempt = False  # from sharing

    @property
    def has_room(self) -> bool:
        """Whether another pipeline may begin."""
        return len(self.pipelines) < self.size + bool(self.retried)

    @property
    def is_within_share(self) -> bool:
        """Whether another pipeline may begin for chunks that are not in flight yet."""
        return len(self.pipelines) < self._share + bool(self.retried)

    @property
    def is_starving(self) -> bool:
        """Whether the download has no pipeline, or is more than one short of its share."""
        return len(self.pipelines) < max(self._share - 1, 1)

    def pipelines_to(self, node: str) -> int:
        """How many pipelines lead to this node, which need not be a partner any more."""
        return sum([pipeline.node == node for pipeline in self.pipelines.values()])

    def share(self, other_pipelines: int, other_downloads: int) -> None:
        """Limit the pipelines to an equal share of the window, or to what the others leave of it.

        Peers have one window of upload slots each, so in a crowd further pipelines would be
        refused. With a window of four, a download gets three if one other has one, and two if that
        has four.
        """
        equal_share = math.ceil(self.size / (other_downloads + 1))
        unused = self.size - other_pipelines
        self._share = self.size if self._is_exempt else max(equal_share, unused)

    def stop_sharing(self) -> None:
        """Take the whole window at each ``share`` from now on, because a request has failed.

        More peers may be gone, and they must not be tried one by one.
        """
        self._is_exempt = True

    def begin(
        self, span: Span, peer: PeerView, now_s: float, pipeline: Pipeline | None
    ) -> Pipeline:
        """Add a request to ``pipeline`` or to a new one, and return that."""
        node = peer.address.node
        if pipeline is None:
            number = 0
            while number in self.pipelines:
                number += 1
            pipeline = self.pipelines[number] = Pipeline(node, number)
            peer.pipelines += 1

        self.spans[span.first] = span
        span.asked[node] = (now_s, pipeline)
        pipeline.requests[span.first] = len(pipeline.requests) + 1
        if peer.error:
            self.retried |= span.chunks
        return pipeline

    def end(self, first: int, node: str, now_s: float) -> int:
        """Remove a request, if it exists. Returns the chunks that are no longer in flight."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return 0

        _, pipeline = span.asked.pop(node)
        pipeline.free_since_s = now_s
        pipeline.is_late = False
        del pipeline.requests[first]
        if not pipeline.requests:
            del self.pipelines[pipeline.number]
            if node in self._peers:
                self._peers[node].pipelines -= 1

        if span.asked:
            return 0
        del self.spans[first]
        self.retried &= ~span.chunks
        return span.chunks

    def has_hedge_on(self, number: int) -> bool:
        """Whether a pipeline repeats a request that is still outstanding."""
        pipeline = self.pipelines.get(number)
        if pipeline is None:
            return False

        asked_first = (next(iter(self.spans[first].asked)) for first in pipeline.requests)
        return any(node != pipeline.node for node in asked_first)

    def mark_late(self, first: int, node: str) -> None:
        """A request, if it is still outstanding, has waited long for its peer."""
        span = self.spans.get(first)
        if span is not None and node in span.asked:
            _, pipeline = span.asked[node]
            pipeline.is_late = True

    def elapsed_s(self, first: int, node: str, now_s: float) -> float:
        """For how long a request has been outstanding; 0 if it is not."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return 0.0
        since_s, _ = span.asked[node]
        return now_s - since_s

    def is_pipelined(self, first: int, node: str) -> bool:
        """Whether a request shares its pipeline with others."""
        span = self.spans.get(first)
        if span is None or node not in span.asked:
            return False
        _, pipeline = span.asked[node]
        return len(pipeline.requests) > 1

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

        used = Counter(
            pipeline for span in self.spans.values() for _, pipeline in span.asked.values()
        )
        requests = {pipeline: len(pipeline.requests) for pipeline in self.pipelines.values()}
        assert used == requests, "a pipeline's requests are miscounted"
        for node, peer in self._peers.items():
            assert peer.pipelines == self.pipelines_to(node), "a partner's pipelines are miscounted"
