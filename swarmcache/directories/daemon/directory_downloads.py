"""The totals of the directories that are being cached, for ``status``.

A request counts its packs itself. Its large files are requests of their own, which report here.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from msgspec import Struct, field

from swarmcache.directories.logic.request import DirectoryRequest
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.wire.snapshot import Entry, is_of_a_directory


class Arrived(Struct):
    """Bytes of large files. Those that the node had before count only in ``done_bytes``."""

    done_bytes: int = 0
    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0


class ActiveRequest(Struct, eq=False):
    """One request. ``missing``: the sizes of the large files still to come, by real path."""

    root: bytes
    user: str
    request: DirectoryRequest
    missing: Counter[bytes] = field(default_factory=Counter)
    arrived: Arrived = field(default_factory=Arrived)

    def plan(self, large: Iterable[Entry]) -> None:
        """Start counting again, with these large files still to come."""
        self.missing, self.arrived = Counter(), Arrived()
        for entry in large:
            self.missing[entry.real_path(self.root)] += entry.size_bytes

    def count(self, path: bytes, from_peers_bytes: int = 0, from_server_bytes: int = 0) -> None:
        """Count a large file as arrived, if this request was waiting for it."""
        if path in self.missing:
            self.arrived.done_bytes += self.missing.pop(path)
            self.arrived.from_peers_bytes += from_peers_bytes
            self.arrived.from_file_server_bytes += from_server_bytes

    def includes(self, fetching: Fetching) -> bool:
        """Whether this is the download of its snapshot, or of one of its packs or large files."""
        version = fetching.version
        if self.user not in fetching.interest.users:
            return False
        if is_of_a_directory(version):
            return os.path.dirname(version.path) == self.root
        return version.path in self.missing


class DirectoryDownloads:
    """The running directory requests of a daemon. Used only in the event loop."""

    def __init__(self) -> None:
        self._running: dict[ActiveRequest, None] = {}

    @contextmanager
    def running(self, download: ActiveRequest) -> Iterator[None]:
        self._running[download] = None
        try:
            yield
        finally:
            del self._running[download]

    def count(self, path: bytes, from_peers_bytes: int, from_server_bytes: int) -> None:
        """Report a newly cached large file to all running requests."""
        for download in self._running:
            download.count(path, from_peers_bytes, from_server_bytes)

    def distinct(self) -> list[ActiveRequest]:
        """One request per user and directory: the one that reports the largest size.

        The tasks of a job all ask, but only one of them builds.
        """
        copying = (download for download in self._running if download.request.goal.copy)
        by_size = sorted(copying, key=lambda download: download.request.progress.size_bytes)
        found = {(download.root, download.user): download for download in by_size}
        return [found[key] for key in sorted(found)]
