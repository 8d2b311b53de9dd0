"""The entries that a scan leaves out. The client's scanner and the daemon must agree on them."""

from __future__ import annotations

from swarmcache.directories.logic.layout import is_among_packages
from swarmcache.values.globs import Globs


def is_unneeded(globs: Globs, root: bytes, name: bytes) -> bool:
    """Whether the globs leave an entry out of a copy, so that it becomes a link to the original.

    A Python package with such a link cannot be mounted whole, and many packages have a ``data`` or
    ``logs`` directory. So inside installed packages, only an absolute glob counts.
    """
    if not globs.match(root, name):
        return False

    path = root + b"/" + name
    return globs.match_path(path) or not is_among_packages(path)
