"""Path digests, which let a node match paths without the paths crossing the network.

A node that is asked about everything at or below a path compares the digest with those of its own
files and their parent directories.
"""

from __future__ import annotations

import os
from collections.abc import Collection

from blake3 import blake3

# The size of the per-directory cache. Files arrive in version id order, without locality.
DIRECTORIES_MAX = 1 << 16


def path_digest(path: bytes) -> bytes:
    """The 32-byte digest of an absolute path without symbolic links."""
    return blake3(path.rstrip(b"/")).digest()


class PathMatcher:
    """Matches files at or below any of the given paths. An empty set matches every file."""

    def __init__(self, digests: Collection[bytes]) -> None:
        self._digests = frozenset(digests)
        self._below: dict[bytes, bool] = {}

    def matches(self, path: bytes) -> bool:
        if not self._digests or path_digest(path) in self._digests:
            return True
        return self._inside(os.path.dirname(path))

    def _inside(self, directory: bytes) -> bool:
        """Whether a directory is at or below one of the paths. The answers are cached."""
        known = self._below.get(directory)
        if known is None:
            known = path_digest(directory) in self._digests
            if not known and directory.rstrip(b"/"):
                known = self._inside(os.path.dirname(directory))
            if len(self._below) >= DIRECTORIES_MAX:
                self._below.clear()
            self._below[directory] = known
        return known
