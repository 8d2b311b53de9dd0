"""Decides whether a job's index is stale when the path of its file gets a copy.

In doubt the index stays, since a running job may have taken an hour to build it.
"""

from __future__ import annotations

from typing import NamedTuple


class Content(NamedTuple):
    """What is known of a file's bytes. Digests are comparable only for one chunk size."""

    size_bytes: int | None
    digest: bytes | None = None
    chunk_size_bytes: int = 0

    def differs_from(self, other: Content) -> bool:
        """Whether the bytes are known to differ."""
        if self.size_bytes is None or other.size_bytes is None:
            return False
        if self.size_bytes != other.size_bytes:
            return True
        if self.digest is None or other.digest is None:
            return False
        return self.chunk_size_bytes == other.chunk_size_bytes and self.digest != other.digest


UNKNOWN = Content(None)


class Arrival(NamedTuple):
    """The copy that a path is about to show. ``changed_ns``: the ctime of its original, or 0."""

    content: Content
    changed_ns: int


def is_stale(built_ns: int, former: Content | None, new: Arrival) -> bool:
    """Whether an index with this ctime must go. ``former``: what its file's path shows, if any."""
    if former is None:  # the copy was evicted or removed, so only the times are left
        return new.changed_ns > built_ns
    return former.differs_from(new.content)
