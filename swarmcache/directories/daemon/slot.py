"""A slot of a file server that the daemon holds for its own calls, as a scanning client does."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Self

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    RequestGone,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.system.clock import now_s


class DaemonSlot:
    """Requests a slot on entry, keeps it renewed, and returns it on exit.

    Use it in the event loop; other threads may call ``is_valid``.
    """

    def __init__(
        self,
        context: Context,
        file_server: str,
        user: str,
        on_progress: Callable[[], None],
        *,
        is_needed: bool,
    ) -> None:
        """``on_progress`` is called after each call that ``note_progress`` reports, and while the
        slot is waited for. Unless it ``is_needed``, the slot is always valid."""
        self._context = context
        self._file_server = file_server
        self._user = user
        self._on_progress = on_progress
        self._until_s = -math.inf if is_needed else math.inf
        self._progress_s = now_s()
        self._renewed = asyncio.Event()
        self._waiters = 0
        self._request: int | None = None

    def __enter__(self) -> Self:
        if not self.is_valid():
            self._request = self._context.pending.add(self._on_reply)
            wanted = WriteWanted(self._request, self._file_server, self._user, scan=True)
            self._context.submit(wanted)
        return self

    def __exit__(self, *_: object) -> None:
        self._until_s = -math.inf
        if self._request is not None:
            self._context.pending.remove(self._request)
            self._context.submit(RequestGone(self._request))

    def is_valid(self) -> bool:
        """Whether a call to the file server may begin now."""
        return now_s() < self._until_s

    async def wait(self) -> None:
        """Return when the slot is valid."""
        self._waiters += 1
        try:
            while not self.is_valid():
                self._renewed.clear()
                await self._renewed.wait()
        finally:
            self._waiters -= 1

    def note_progress(self) -> None:
        """Record that the file server has answered.

        A slot without progress goes to another node.
        """
        self._progress_s = now_s()
        self._on_progress()

    def _on_reply(self, reply: AnswerSlot | AnswerNoSlot) -> None:
        """Take a grant or renewal, and wake the waiters. Waiting counts as progress."""
        if self._waiters:
            self.note_progress()

        if isinstance(reply, AnswerNoSlot):  # the tracker is unavailable
            self._until_s = math.inf
        else:
            self._until_s = reply.until_s or self._until_s
            self._context.submit(WriterAnswered(reply.request, now_s() - self._progress_s))
        self._renewed.set()
