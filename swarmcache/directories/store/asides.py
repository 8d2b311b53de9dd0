"""Keeps track of the hidden paths through which directories are swapped into and out of copies.

A directory is replaced by an atomic exchange. Its replacement is prepared *aside*, below a hidden
path of the copy's user. The old directory ends up there, and is removed a little later.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from swarmcache.directories.records.record import Record
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.values.locations import ASIDE_PREFIX

# A path lookup that was within a directory when that was replaced goes on in the old one, so the
# old one stays this long. It takes microseconds, unless its process is waiting for a CPU.
REPLACED_KEPT_S = 3.0


class Asides:
    """The paths aside on one disk. Thread-safe."""

    def __init__(self) -> None:
        # Below each ``aside_path`` that may exist: the paths that a job may still be looking at,
        # with the monotonic time since which they are out of its way; None until they are.
        self._since_s: dict[tuple[User, bytes], dict[bytes, float | None]] = {}
        self._lock = threading.Lock()

    @contextmanager
    def new(self, record: Record) -> Iterator[bytes]:
        """Yield an unused path aside. What is left there becomes ``due``."""
        top = aside_path(record)
        aside = top + b"/" + secrets.token_hex(8).encode()
        with self._lock:
            paths = self._since_s.setdefault((record.user, top), {})
            paths[aside] = None
        try:
            yield aside
        finally:
            with self._lock:
                paths[aside] = time.monotonic()

    def expect(self, record: Record) -> None:
        """Add a copy to ``tops``, since an earlier daemon may have left something aside for it."""
        with self._lock:
            self._since_s.setdefault((record.user, aside_path(record)), {})

    def tops(self) -> list[tuple[User, bytes]]:
        """The directories in which paths may be ``due``. Does not block."""
        return list(self._since_s)

    def due(self, files: UserFiles, top: bytes) -> list[bytes]:
        """The paths in one of the ``tops`` that may be removed now. Raises OSError."""
        found = [path for path, _ in files.walk(top, lambda _: False)]
        with self._lock:
            paths = self._since_s.get((files.user, top), {})
            for path, since_s in list(paths.items()):
                if since_s is not None and time.monotonic() >= since_s + REPLACED_KEPT_S:
                    del paths[path]
            return [path for path in found if path not in paths]

    def remove_if_unused(self, files: UserFiles, top: bytes) -> None:
        """Remove one of the ``tops``, unless it has paths that are not due yet. Raises OSError."""
        with self._lock:  # so that no new path is being made in it
            if not self._since_s.get((files.user, top)):
                files.rmdir(top)
                self._since_s.pop((files.user, top), None)


def aside_path(record: Record) -> bytes:
    """The hidden directory, within the user's, for what is swapped into or out of a copy."""
    return f"/{ASIDE_PREFIX}{record.directory_id.hex()[:32]}".encode()
