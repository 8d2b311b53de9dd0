"""Tells whether the copy of an earlier state would show a job two versions of a directory.

A subdirectory that is mounted whole shows the copy's earlier state. In the other directories the
job sees the current listing, and the current version of each file that has changed.
"""

from __future__ import annotations

import os

from swarmcache.client.calls.threads import side_by_side
from swarmcache.client.files.transient import is_transient
from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.run.mounts.tree import Tree


def would_mix_versions(tree: Tree) -> bool:
    """Whether a part is mounted whole, while the rest has changed since the scan."""
    if tree.top.whole or not any(directory.whole for directory in tree.top.visible()):
        return False

    entries = dict(tree.entries_outside_wholes())
    top_names = {entry.name for entry in entries.values() if b"/" not in entry.name}
    try:
        # A snapshot has no mtime for its top.
        if top_names != {name for name in os.listdir(tree.root) if not is_transient(name)}:
            return True
        return any(side_by_side(lambda path: _has_changed(path, entries[path]), entries))
    except OSError:
        return True


def _has_changed(path: bytes, entry: Entry) -> bool:
    """Compare an entry with its original. Raises OSError."""
    if entry.kind not in (Kind.FILE, Kind.DIRECTORY):  # a new link changes its directory
        return False

    status = os.stat(path)
    if entry.kind is Kind.FILE and status.st_size != entry.size_bytes:
        return True
    return status.st_mtime_ns != entry.mtime_ns
