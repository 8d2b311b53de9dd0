"""Finds which entries of a source directory a user has cached already.

A request can leave unneeded entries out of a copy, but not the entries that are cached.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection

from swarmcache.directories.logic.layout import is_unneeded
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.wire.snapshot import is_safe_name
from swarmcache.values.globs import Globs, has_wildcard


def globs_with_copy(files: UserFiles, root: bytes, globs: Collection[bytes]) -> set[bytes]:
    """The globs that match a cached entry below a source directory. Raises OSError."""
    # A glob that is a literal path takes one lookup. The others need a walk of the copy.
    paths = {glob for glob in globs if b"/" in glob and not has_wildcard(glob)}
    found = set()
    for path in paths:
        name = path.removeprefix(root + b"/")
        if is_safe_name(name) and _is_cached(files, os.path.join(root, name)):
            found.add(path)

    remaining = Globs(set(globs) - paths)
    if not remaining.globs:
        return found

    for path, _ in files.walk(root, descend=lambda _: True):
        name = path.removeprefix(root + b"/")
        if is_unneeded(remaining, root, name) and _is_cached(files, path):
            found |= {glob for glob in remaining.globs if Globs([glob]).match(root, name)}
            remaining = Globs(set(remaining.globs) - found)
    return found


def names_with_copy(files: UserFiles, root: bytes) -> set[bytes]:
    """The names of the cached entries below a source directory. Raises OSError."""
    return {
        path.removeprefix(root + b"/")
        for path, is_directory in files.walk(root, descend=lambda _: True)
        if is_directory or _is_cached(files, path)
    }


def _is_cached(files: UserFiles, path: bytes) -> bool:
    """Whether there is anything at a path but a link to the original."""
    status = files.status(path)
    if status is None:
        return False
    return not stat.S_ISLNK(status.st_mode) or files.link_text(path) != path
