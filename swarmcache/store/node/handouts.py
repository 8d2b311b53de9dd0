"""The requests of jobs that have not yet claimed their copies.

Example: one task of an array starts with ``get /data/x`` just as another ends with ``rm /data/x``.
Either the ``rm`` sees the request and leaves the copy, or the request waits and finds no copy.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from swarmcache.engine.logic.claims import Job
from swarmcache.values.paths import overlap


class Handouts:
    """Which sources the jobs of this node are getting. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._requests: dict[object, tuple[Job, Collection[bytes]]] = {}
        self._removing: list[tuple[int, bytes]] = []  # the uid and the source of each file

    @contextmanager
    def getting(self, job: Job | None, sources: Collection[bytes]) -> Iterator[None]:
        """Let the block look up the copies of these sources, and claim them.

        Only a request for a file that is being removed waits. A directory is busy during its
        removal, so no lookup finds it.
        """
        request = object()
        with self._changed:
            while job and any(uid == job.uid and path in sources for uid, path in self._removing):
                self._changed.wait()
            self.begin(request, job, sources)
        try:
            yield
        finally:
            self.end(request)

    def begin(self, request: object, job: Job | None, sources: Collection[bytes]) -> None:
        """Record a request that waits for a download, until ``end``. Does not block."""
        if job is not None:
            with self._changed:
                self._requests[request] = job, sources

    def end(self, request: object) -> None:
        with self._changed:
            self._requests.pop(request, None)

    @contextmanager
    def removing(self, uid: int, source: bytes) -> Iterator[None]:
        """Delay a user's new requests for a file until the block has kept or removed its copy."""
        with self._changed:
            self._removing.append((uid, source))
        try:
            yield
        finally:
            with self._changed:
                self._removing.remove((uid, source))
                self._changed.notify_all()

    def jobs_at(self, source: bytes) -> set[Job]:
        """The jobs that are getting a source, or something above or below it."""
        with self._changed:
            requests = list(self._requests.values())
        return {job for job, paths in requests if any(overlap(source, path) for path in paths)}
