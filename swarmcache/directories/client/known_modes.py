"""The modes that an earlier scan has found for the files of a tree, with their ACLs applied.

Reading an ACL costs a file server one call for each file, where the rest of a scan costs one for
each hundred. A new ACL changes the ctime, so that of an unchanged file need not be read again.
"""

from __future__ import annotations

import threading

from swarmcache.engine.wire.snapshot import Kind, decode_segment, split_segments
from swarmcache.system.logic.copy_modes import NO_ID, source_mode

Marks = tuple[int, int, int, int]  # as ``Entry.marks``


class KnownModes:
    """Thread-safe. The snapshot is decoded on first use, since most trees never need it."""

    def __init__(self, snapshot: bytes) -> None:
        """``snapshot``: that of the earlier scan; empty if there is none."""
        self._snapshot = snapshot
        self._lock = threading.Lock()
        self._modes: dict[int, int] | None = None  # by the hash of the marks, to save memory

    def mode_of(self, marks: Marks, st_mode: int) -> int | None:
        """The mode for the copy of a file; None if the file is new or has changed."""
        if self._modes is None:
            self._load()
        assert self._modes is not None
        mode = self._modes.get(hash(marks))
        # A server with whole seconds may have kept the ctime through a chmod.
        return None if mode is None or mode & ~source_mode(st_mode) else mode

    def _load(self) -> None:
        with self._lock:
            if self._modes is None:
                self._modes = {
                    hash(entry.marks): entry.mode
                    for segment in (split_segments(self._snapshot) if self._snapshot else ())
                    for entry in decode_segment(segment)
                    # A scan that recorded no group has not applied the ACL either.
                    if entry.kind is Kind.FILE and entry.inode and entry.group != NO_ID
                }
