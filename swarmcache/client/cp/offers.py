"""Offers the tiny files of several threads to the daemon in one request, as in a group commit."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass

from swarmcache.base.clock import now_s
from swarmcache.base.ids import Digest
from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.connection import reply_stream
from swarmcache.client.connection.local_socket import REPLY_MAX_BYTES, Connections
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.protocol.local import (
    OFFERS_MAX,
    OfferReplicas,
    decode_offer_answer,
    encode_request,
)


@dataclass(slots=True, eq=False)
class Offer:
    """An open copy and its open source. ``mtime_ns``: the copy's, when it was written."""

    digest: Digest
    mtime_ns: int
    file_fd: int
    source_fd: int
    is_kept: bool = False


class Offers:
    """The offers of one ``cp``. Those that arrive during a request make up the next one."""

    def __init__(self, connections: Connections, end_s: float) -> None:
        self._connections = connections
        self._end_s = end_s
        self._changed = threading.Condition()
        self._waiting: deque[Offer] = deque()
        self._sent: list[Offer] = []
        self._is_refused = False

    def make(self, offer: Offer) -> bool:
        """Wait for the reply to an offer, and return whether the daemon has made its replica."""
        batch = self._wait_for_batch(offer)
        if not batch:
            return offer.is_kept

        try:
            self.send(batch)
        finally:
            with self._changed:
                self._sent = []
                self._changed.notify_all()
        return offer.is_kept

    def _wait_for_batch(self, offer: Offer) -> list[Offer]:
        """The offers that this thread must send; none if another thread has sent its offer."""
        with self._changed:
            self._waiting.append(offer)
            while self._sent and (offer in self._waiting or offer in self._sent):
                self._changed.wait()
            if offer not in self._waiting:
                return []

            self._waiting.remove(offer)
            others = min(len(self._waiting), OFFERS_MAX - 1)
            self._sent = [offer, *(self._waiting.popleft() for _ in range(others))]
            return self._sent

    def send(self, batch: list[Offer]) -> None:
        """Make up to ``OFFERS_MAX`` offers in one request, and set their ``is_kept``."""
        check_cancelled()
        if self._is_refused:
            return

        request = encode_request(OfferReplicas([(each.digest, each.mtime_ns) for each in batch]))
        fds = [fd for each in batch for fd in (each.file_fd, each.source_fd)]
        timeout_s = max(0.0, self._end_s - now_s())
        try:
            for kept in reply_stream.ask(
                self._connections, request, decode_offer_answer, REPLY_MAX_BYTES, fds, timeout_s
            ):
                indexes = set(kept.indexes)
                for index, offer in enumerate(batch):
                    offer.is_kept = index in indexes
        except (DaemonUnavailable, DaemonRefused, BadMessage):
            self._is_refused = True  # the single offers report the cause
