"""Tells whether the copy of an earlier state would show a job two versions of a directory.

A subdirectory that is mounted whole shows the copy's earlier state. In the other directories, which
are *open*, the job sees the current listing, and the current version of each file that has changed.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial

from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.run.mounts.tree import Tree
from swarmcache.system.copies import is_alike
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.values.globs import Globs
from swarmcache.values.paths import parent_of

_AT_FDCWD = -100


def would_mix_versions(tree: Tree, left_out: Globs, *, is_portion: bool = False) -> bool:
    """Whether a part is mounted whole, while the rest has changed since the scan.

    The matches of ``left_out`` do not count. The snapshot of a portion does not describe the rest.
    """
    visible = list(tree.top.visible())
    if not any(directory.whole for directory in visible):
        return False
    if is_portion:
        return True

    def counts(path: bytes) -> bool:
        name = path[len(tree.root) + 1 :]
        return not (is_transient(os.path.basename(name)) or left_out.match(tree.root, name))

    entries = {path: entry for path, entry in tree.entries_outside_wholes() if counts(path)}
    scanned: dict[bytes, set[bytes]] = {each.path: set() for each in visible if not each.whole}
    for path in entries:
        scanned[parent_of(path)].add(path)

    # The listings come first, since NFS refreshes the attributes of their entries with them.
    checks: list[list[Callable[[], bool]]] = [
        [partial(_has_paths, directory, paths, counts) for directory, paths in scanned.items()],
        [partial(_is_unchanged, tree, path, entry) for path, entry in entries.items()],
        [partial(_is_like_copy, path, copy) for path, copy in tree.outside_files()],
    ]
    try:
        return not all(all(side_by_side(lambda check: check(), some)) for some in checks)
    except OSError:
        return True


def _has_paths(directory: bytes, paths: set[bytes], counts: Callable[[bytes], bool]) -> bool:
    """Compare a listing. A directory's mtime would also tell of entries that do not count."""
    refresh_attributes(directory, _AT_FDCWD)
    listed = (directory + b"/" + name for name in os.listdir(directory))
    return set(filter(counts, listed)) == paths


def _is_unchanged(tree: Tree, path: bytes, entry: Entry) -> bool:
    """Compare an entry with its original, without what is below it. Raises OSError."""
    if entry.source and os.path.realpath(path) != entry.source:
        return False

    match entry.kind:
        case Kind.FILE:
            status = os.stat(path)
            return (status.st_size, status.st_mtime_ns) == (entry.size_bytes, entry.mtime_ns)
        case Kind.HARD_LINK:
            return _is_like_copy(path, tree.copy_of(path))
        case Kind.SYMLINK:
            return os.lstat(path).st_mtime_ns == entry.mtime_ns
        case Kind.DIRECTORY:
            return os.path.isdir(path)
        case Kind.ORIGINAL:  # the scan has noted nothing of it
            return True


def _is_like_copy(path: bytes, copy: bytes) -> bool:
    return is_alike(os.stat(copy), os.stat(path))
