"""Finds out whether a copy was read from a mounted bucket, for a job that sees no daemon's log.

Imported by each ``get`` that reads from a file server, so its imports are light.
"""

from __future__ import annotations

import os

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.names import absolute
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.file_servers import BUCKET_MOUNTS, traffic_warning


class BucketMountCheck:
    """Gives one warning at most, for the first answer that was read from such a mount."""

    def __init__(self) -> None:
        self._types: dict[bytes, str] | None = None  # by mount point, with a final slash

    def warning(self, answer: Answer) -> str:
        """The warning for this answer, or an empty string."""
        if not answer.from_file_server_bytes:
            return ""
        if self._types is None:
            self._types = _bucket_mounts()

        asked = os.fsencode(answer.asked)
        for point, fs_type in self._types.items():
            # Resolving a path calls its file server, so the names must first suggest this mount.
            is_named = point in answer.copy_path + b"/" or absolute(asked).startswith(point)
            if is_named and (os.path.realpath(asked) + b"/").startswith(point):
                self._types = {}
                return traffic_warning(os.fsdecode(point[:-1]), fs_type)
        return ""


def _bucket_mounts() -> dict[bytes, str]:
    try:
        with open("/proc/self/mountinfo", "rb") as file:
            table = file.read()
    except OSError:
        return {}
    if not any(fs_type.encode() in table for fs_type in BUCKET_MOUNTS):
        return {}

    with IMPORTING:
        from swarmcache.system.procfs import parse_mountinfo, unescaped

    types = {unescaped(it.point) + b"/": os.fsdecode(it.fs_type) for it in parse_mountinfo(table)}
    return {point: fs_type for point, fs_type in types.items() if fs_type in BUCKET_MOUNTS}
