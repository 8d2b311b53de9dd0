"""Keeps installers from moving the parts of an environment that are outside of packages.

An installer that replaces a package stops at the first mount, and does not undo all earlier steps.
pip may have renamed a directory of headers, and micromamba removed a library's links. An *anchor*
is such an entry mounted onto itself: it is the original, but cannot be renamed or removed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress

from swarmcache.commands.run.mounts.tree import Tree
from swarmcache.core.directories.layout import is_among_packages
from swarmcache.protocol.run import Mount

_MOVED_BEFORE_PACKAGES = (b"/etc/", b"/include/")  # pip proceeds in alphabetical order
_WITH_LINKS = (b"/bin", b"/lib")
_LINK_MOUNTS_KERNEL_MIN = [5, 7]  # older ones are unreliable with a mount on a symbolic link


def anchors_in(tree: Tree, singles: Collection[Mount]) -> set[bytes]:
    """The directories and symbolic links to anchor, given the singly mounted files of a tree."""
    environments = tree.layout.environments
    starts = tuple(top + name for top in environments for name in _MOVED_BEFORE_PACKAGES)
    parents = {os.path.dirname(mount.point) for mount in singles}
    anchors = {path for path in parents if path.startswith(starts) or is_among_packages(path)}

    if _can_mount_links():
        copies = {mount.copy for mount in singles}
        for directory in parents & {top + name for top in environments for name in _WITH_LINKS}:
            names = _links_to(copies, tree.copy_of(directory))
            anchors.update(os.path.join(directory, name) for name in names)
    return anchors.difference(mount.point for mount in singles)


def _links_to(files: set[bytes], directory: bytes) -> list[bytes]:
    """The names of the symbolic links in ``directory`` that lead to one of ``files``."""
    with suppress(OSError), os.scandir(directory) as entries:
        links = (entry for entry in entries if entry.is_symlink())
        return [link.name for link in links if os.path.realpath(link) in files]
    return []


def _can_mount_links() -> bool:
    version = [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]]
    return version >= _LINK_MOUNTS_KERNEL_MIN
