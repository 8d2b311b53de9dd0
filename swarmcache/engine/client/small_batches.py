"""Batches of small files that their callers have requested one by one.

A file costs a tenth as much in a batch. But the batch is only an optimisation: whatever it does not
answer, its caller requests alone, and that request explains any failure. The daemon replies to a
batch as a whole, so the files that it need not fetch *leave* a slow one, and all leave one that has
*stalled*: an ``open`` hangs, or the daemon is silent.

A batch goes on when files leave it, and their own requests wait for its downloads. Cancelling those
would discard the reads under way, and a slow server would have to send the same bytes again.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.exchanges import Exchanges
from swarmcache.engine.client.files.messages import Exchange, LookUp
from swarmcache.engine.client.request import Request, SiblingCheck
from swarmcache.engine.logic.size_classes import size_class

# The longest that a file waits for the others, unless it is downloaded together with them.
PATIENCE_S = 1.0
# A read that hangs delays such files by ``HUNG_S`` (``logic/node/leases.py``). A shorter timeout
# than this might pass because of another caller's file.
TIMEOUT_MIN_S = 30.0
# A caller with a timeout gives a batch this share of it, and keeps the rest for its own request.
TIMEOUT_SHARE = 0.5
FILE_MAX_BYTES = 4 << 20  # a larger file takes longer to copy than its own request does

Outcomes = dict[int, Answer | None]  # by index; None for a file that has left


def has_time_for_batch(timeout_s: float | None) -> bool:
    """Whether a caller with this timeout can afford a batch that stalls."""
    return timeout_s is None or timeout_s >= TIMEOUT_MIN_S


class SmallBatch(Exchanges):
    """``Exchanges`` that makes lookups of small files, and no single request."""

    def __init__(self, request: Request) -> None:
        super().__init__(request.connections, request.paths)
        self.use_full_batches()
        self._heard_s = self._began_s = time.monotonic()
        self._left: list[int] = []
        # Without paths, because no call can rely on another one to renew its namesakes.
        self._siblings = SiblingCheck(request.replace(paths=[]))

    @property
    def advanced_s(self) -> float:
        """When its slowest part last showed a sign of life, by ``time.monotonic``. Thread-safe."""
        running = list(self.in_flight.look_ups.values())
        return min((look_up.advanced_s for look_up in running), default=self._heard_s)

    def outcomes(self) -> Generator[Outcomes, None, None]:
        """Yield the outcomes as they become known. The first one for each file counts."""
        try:
            while True:
                has_started = self.start()
                left, self._left = self._left, []
                yield dict.fromkeys(left)
                yield self._take_checked()
                if has_started:
                    continue
                if self.done:
                    return
                self.receive(self.poll_timeout_s())
        finally:
            self.close()

    def _take_checked(self) -> Outcomes:
        """Remove the answers so far, and check the siblings of their copies."""
        answers, self._answers = self._answers, {}
        checked = zip(answers, self._siblings.run(answers.values()), strict=True)
        return {index: answer if answer.cached else None for index, answer in checked}

    def _look_up(self, look_up: LookUp) -> None:
        """Make one lookup for each size class, so that small files do not wait for larger ones."""
        by_class: dict[int, list[Exchange]] = defaultdict(list)
        for exchange in look_up.files:
            if exchange.source.size_bytes <= FILE_MAX_BYTES:
                by_class[size_class(exchange.source.size_bytes)].append(exchange)
            else:
                self._ask(exchange)

        for _, files in sorted(by_class.items()):
            super()._look_up(LookUp(files))

    def _receive_found(self, look_up: LookUp) -> None:
        self._heard_s = time.monotonic()
        super()._receive_found(look_up)
        if look_up.connection is not None and time.monotonic() >= self._began_s + PATIENCE_S:
            files = enumerate(look_up.files)
            self._left += [each.index for place, each in files if place not in look_up.awaited]

    def _ask(self, exchange: Exchange) -> None:
        """Let a file leave, in place of a single request."""
        self._left.append(exchange.index)
        self._sources.answered.append(exchange.source)

    def _note_fallback(self, asked: bytes, reason_code: str) -> None:
        """Count nothing, since the file's own request decides on that."""
