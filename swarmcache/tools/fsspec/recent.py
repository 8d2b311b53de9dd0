"""The latest answers of the daemon, for programs that open one file once for each range.

Each read still opens the source and compares it, and the copy too (``files/signatures.py`` of the
client). Only the request is saved, which costs several times as much.
"""

from __future__ import annotations

import io
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.signatures import (
    Signature,
    signature_of_file,
    signature_of_source,
)
from swarmcache.engine.client.files.source import open_source
from swarmcache.errors import SourceUnreadable

KEPT_S = 1.0  # then the daemon is asked again, which counts as a use of the copy
PATHS_MAX = 1024


class _Known(NamedTuple):
    """A copy, with its stat signature and the one that its source had before the request."""

    path: str
    signature: Signature
    source_signature: Signature


class RecentCopies:
    """The copies of the paths that one file system has read last. Thread-safe.

    The methods touch the file server, so they must run in a call.
    """

    def __init__(self) -> None:
        self._by_path: dict[str, tuple[float, _Known | None]] = {}  # with the time; oldest first

    def get(self, path: str, ask: Callable[[], Answer]) -> Answer:
        """Ask the daemon. Only a path that is read repeatedly is worth the further open."""
        asked_s = time.monotonic()
        source_signature = _signature_at(path) if self._by_path.pop(path, None) else None
        answer = ask()

        known = None
        if source_signature and answer.cached:
            with suppress(OSError):
                known = _Known(answer.path, signature_of_file(os.stat(answer)), source_signature)
        self._by_path[path] = (asked_s, known)
        if len(self._by_path) > 2 * PATHS_MAX:
            self._by_path = dict(list(self._by_path.items())[-PATHS_MAX:])
        return answer

    def open(self, path: str) -> tuple[io.FileIO, int] | None:
        """The open copy and its size, unless it or its source has changed since the last answer."""
        asked_s, known = self._by_path.get(path, (0.0, None))
        if known is None or time.monotonic() >= asked_s + KEPT_S:
            return None
        if _signature_at(path) != known.source_signature:
            return None

        try:
            file = io.FileIO(known.path)
        except OSError:
            return None
        status = os.fstat(file.fileno())
        if signature_of_file(status) == known.signature:
            return file, status.st_size
        file.close()
        return None


def _signature_at(path: str) -> Signature | None:
    """The present signature of a source; None if it is no readable file."""
    try:
        source = open_source(os.fsencode(path))
    except SourceUnreadable:
        return None
    source.close()
    return signature_of_source(source)
