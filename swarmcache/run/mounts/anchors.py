"""Keeps installers from moving or removing those parts of an environment that have no mount.

An installer that replaces a package fails at a mounted file, and does not undo its other steps.
pip may have renamed a directory, uv removed an empty file, and micromamba a library's links. An
*anchor* is such an entry mounted onto itself: it is the original, but cannot be renamed or removed.

A ``rename`` into an anchored directory fails with EXDEV, whereas ``mv`` works.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress

from swarmcache.directories.logic.layout import is_among_packages
from swarmcache.engine.wire.snapshot import Kind
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.mounts.tree import Tree

_MOVED_BEFORE_PACKAGES = (b"/etc/", b"/include/")  # pip proceeds in alphabetical order
_WITH_LINKS = (b"/bin", b"/lib")
_LINK_MOUNTS_KERNEL_MIN = [5, 7]  # older ones are unreliable with a mount on a symbolic link


def anchors_in(tree: Tree, singles: Collection[Mount]) -> set[bytes]:
    """The entries to anchor, given the singly mounted files of a tree."""
    environments = tree.layout.environments
    starts = tuple(top + name for top in environments for name in _MOVED_BEFORE_PACKAGES)
    points = {mount.point for mount in singles}
    parents = set(map(os.path.dirname, points))
    anchors = {path for path in parents if path.startswith(starts) or is_among_packages(path)}
    anchors |= parents & tree.layout.packages  # the tree's root may be one

    links: set[bytes] = set()
    for path, entry in tree.entries_of_open_packages():
        is_link = entry.kind is Kind.SYMLINK or entry.source
        (links if is_link else anchors).add(path)
    anchors -= points

    if _can_mount_links():
        copies = {mount.copy for mount in singles}
        for directory in parents & {top + name for top in environments for name in _WITH_LINKS}:
            names = _links_to(copies, tree.copy_of(directory))
            links.update({os.path.join(directory, name) for name in names} - points)
        anchors |= links
    return anchors


def _links_to(files: set[bytes], directory: bytes) -> list[bytes]:
    """The names of the symbolic links in ``directory`` that lead to one of ``files``."""
    with suppress(OSError), os.scandir(directory) as entries:
        links = (entry for entry in entries if entry.is_symlink())
        return [link.name for link in links if os.path.realpath(link) in files]
    return []


def _can_mount_links() -> bool:
    version = [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]]
    return version >= _LINK_MOUNTS_KERNEL_MIN
