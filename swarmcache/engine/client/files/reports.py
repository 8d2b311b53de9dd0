"""What the check of siblings tells the daemon, and asks it (``cache_directory/siblings.py``)."""

from __future__ import annotations

import time
from itertools import islice

from swarmcache.engine.client.local_socket import SILENCE_MAX_S, Connections
from swarmcache.engine.client.threads import GRACE_S
from swarmcache.system.lazy_imports import IMPORTING

REPORTED_MAX = 256  # per request, whose line must have room for their inodes

# By the path of an entry that differs from its source: its inode, and the path of that source.
Differing = dict[bytes, tuple[int, bytes]]


class Reports:
    """The requests of one check. ``end_s``: the caller's deadline by ``time.monotonic``.

    Methods raise SwarmcacheError.
    """

    def __init__(self, connections: Connections, end_s: float) -> None:
        self.connections = connections
        self.end_s = end_s

    def send(self, differing: Differing, treatment: str) -> Differing:
        """Have the daemon apply a ``Treatment``, and return the entries that its replies name.

        "keep" only tells copies from a job's own files. "remove_unwanted" spares those that a job
        may read, and "remove" does not. "note" and "note_for_all" make other requests wait for
        their renewal. These return the copies that stay.
        """
        named: Differing = {}
        paths = iter(differing)
        while batch := list(islice(paths, REPORTED_MAX)):
            replies = self.ask(batch, [differing[path][0] for path in batch], treatment)
            named |= {path: differing[path] for path in replies if path in differing}
        return named

    def ask(self, paths: list[bytes], inodes: list[int], treatment: str) -> list[bytes]:
        """Send one ``Outdated``, and return the paths in its replies."""
        with IMPORTING:
            from swarmcache.engine.client.cache_client import ask
            from swarmcache.engine.wire.local import Outdated, Treatment

        request = Outdated(paths, inodes, Treatment(treatment))
        return [each.path for each in ask(self.connections, request, self._timeout_s())]

    def copies_starting_with(self, prefix: bytes) -> list[bytes]:
        with IMPORTING:
            from swarmcache.engine.client.cache_client import ask
            from swarmcache.engine.wire.local import Ls

        request = Ls([prefix], prefixes=True)
        return [each.path for each in ask(self.connections, request, self._timeout_s())]

    def _timeout_s(self) -> float:
        return max(0.0, min(self.end_s + GRACE_S - time.monotonic(), SILENCE_MAX_S))
