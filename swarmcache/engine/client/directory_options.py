"""The options of ``get`` for directories. A hit on a file may import this, so keep it light."""

from __future__ import annotations

import os

from swarmcache.system.clock import now_s
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterable

    from swarmcache.engine.wire.directories import Done, Open, Quota
    from swarmcache.errors import SwarmcacheError

WRITABLE_MAX = 64  # as in ``wire/directories.py``, which is slow to import


class DirectoryOptions:
    """The options of one call, which begins when this is created.

    ``max_stale_s``: accept the state that the source had so long before. ``writable``: globs of the
    files that get a private, writable copy. Raises ValueError, TypeError.
    """

    def __init__(
        self, max_stale_s: float | None = None, writable: Iterable[str | bytes] = ()
    ) -> None:
        if isinstance(writable, str | bytes):
            raise TypeError(f"writable: expected several patterns, got one: {writable!r}")
        if max_stale_s is not None and not max_stale_s >= 0:
            raise ValueError(f"max_stale_s must not be negative: {max_stale_s!r}")
        self.max_stale_s = max_stale_s
        self.trusts_site_list = max_stale_s is None  # the setting ``site.max_stale`` applies
        self.earlier_states: list[Done] = []  # collects the answers that rely on that setting
        self.writable = [os.fsencode(pattern) for pattern in writable]
        self.unneeded: list[bytes] = []  # globs of entries that are linked to instead of copied
        self.excluded: dict[bytes, list[bytes]] = {}  # further such globs, by requested path
        self.quota: Quota | None = None  # the room for each requested path, if a portion will do
        self.with_snapshot = False  # the answer for a directory has its snapshot
        self.began_s = now_s()
        # A daemon that has failed is not tried again during the call.
        self.daemon_fault: SwarmcacheError | None = None
        if len(self.writable) > WRITABLE_MAX:
            raise ValueError(f"writable: at most {WRITABLE_MAX} patterns are allowed")

    def note_answer(self, done: Done) -> None:
        """Remember the daemon's answer if ``site.max_stale`` has let it skip the scan."""
        if done.relies_on_site_list:
            self.earlier_states.append(done)

    def request(self, left_s: float | None, selection: bytes = b"") -> Open:
        """Build the message that opens a session for a directory with these options."""
        with IMPORTING:
            from swarmcache.engine.wire.directories import Open

        at_s = now_s()
        wait_s = None if left_s == float("inf") else left_s
        request = Open(
            at_s, at_s - self.began_s, self.max_stale_s, wait_s, self.writable, selection
        )
        request.unneeded = self.unneeded
        request.trusts_site_list = self.trusts_site_list
        return request
