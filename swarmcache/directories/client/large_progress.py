"""Sums up the progress of a directory's large files, each of which is a request of its own.

The sums are corrected whenever a file reports, so reading them visits no finished file.
"""

from __future__ import annotations

import threading
from collections import Counter
from typing import NamedTuple

from swarmcache.engine.client.answers import Progress


class _Counts(NamedTuple):
    """What a file has last reported. Its ``Progress`` cannot be kept, because that changes."""

    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    recovered_bytes: int = 0
    peers: int = 0


class LargeProgress:
    """The progress of the large files of one directory, which are known by name. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: dict[bytes, _Counts] = {}
        self._from_peers_bytes = self._from_file_server_bytes = self._recovered_bytes = 0
        self._files_by_peers: Counter[int] = Counter()
        # The files that wait for the cache disk: its work so far, and the text that describes it.
        self._disk_work: dict[bytes, tuple[int, str]] = {}
        self._done: set[bytes] = set()

    def note(self, name: bytes, progress: Progress) -> None:
        """Count a file's report in place of its previous one."""
        new = _Counts(
            progress.from_peers_bytes,
            progress.from_file_server_bytes,
            progress.recovered_bytes,
            progress.peers,
        )
        with self._lock:
            if name in self._last:
                self._count(self._last[name], sign=-1)
            self._count(new, sign=1)
            self._last[name] = new

            if progress.disk_work_done:
                self._disk_work[name] = (progress.disk_work_done, progress.waiting_for)
            else:
                self._disk_work.pop(name, None)

    def _count(self, counts: _Counts, sign: int) -> None:
        self._from_peers_bytes += sign * counts.from_peers_bytes
        self._from_file_server_bytes += sign * counts.from_file_server_bytes
        self._recovered_bytes += sign * counts.recovered_bytes
        self._files_by_peers[counts.peers] += sign

    def note_done(self, name: bytes) -> None:
        """Count a file as complete. A further attempt of the request does not count it again."""
        with self._lock:
            self._done.add(name)

    def add_to(self, total: Progress) -> int:
        """Add the sums to a directory's progress, and return how many files are complete."""
        with self._lock:
            total.from_peers_bytes += self._from_peers_bytes
            total.from_file_server_bytes += self._from_file_server_bytes
            total.recovered_bytes += self._recovered_bytes

            peers = [count for count, files in self._files_by_peers.items() if files]
            total.peers = max([total.peers, *peers])

            for done, waiting_for in self._disk_work.values():
                total.disk_work_done += done
                total.waiting_for = total.waiting_for or waiting_for
            return len(self._done)
