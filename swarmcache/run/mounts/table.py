"""Collects the mounts of a job's files and directories, within the job's limit.

A *tree* is the copy of one directory input. Each directory in it is mounted *whole*, or its files
are mounted singly. A tree is *unsettled* until ``settle`` has fitted it into the limit, by mounting
more of it whole.
"""

from __future__ import annotations

from swarmcache.core.directories.layout import Layout
from swarmcache.core.run.mount_policy import Candidate, Project, Verdict, decide
from swarmcache.core.run.mounts import BUDGET, MOUNTS_MAX, Directory, fit
from swarmcache.protocol.run import Mount
from swarmcache.run.mounts.anchors import anchors_in
from swarmcache.run.mounts.copy_check import is_noexec, needs_exec
from swarmcache.run.mounts.tree import Tree, file_mount


class Table:
    """Which copy is mounted where."""

    def __init__(self) -> None:
        self.roots: list[bytes] = []  # of all added trees
        self.crowded: set[bytes] = set()  # mounted whole, although the job may want to write there
        self.data: set[bytes] = set()  # those of them that are not software
        self.exposing: set[bytes] = set()  # mounted whole, with private files that look public
        self.unmountable: list[bytes] = []  # they must be one mount, and cannot
        # Entries that are mounted onto themselves, so that no installer can move them.
        self.anchors: set[bytes] = set()
        self.packages: set[bytes] = set()
        self.has_noexec_programs = False
        self._mounts: dict[bytes, Mount] = {}  # by mount point
        self._unsettled: list[Tree] = []
        self._libraries: set[Tree] = set()

    def mounts(self) -> list[Mount]:
        """All mounts, starting with those that save the file server most."""
        return sorted(
            self._mounts.values(), key=lambda mount: (not mount.is_whole, -mount.size_bytes)
        )

    def mounts_left(self) -> int:
        """How many mounts a further tree may have.

        ``settle`` makes room for ``BUDGET`` at least.
        """
        planned = len(self._mounts) + sum(tree.top.mounts for tree in self._unsettled)
        return max(BUDGET, MOUNTS_MAX - planned)

    def add_file(self, path: bytes, copy: bytes) -> None:
        """Plan the mount of one file, unless the policy or a noexec disk forbids it."""
        mount = file_mount(path, copy)
        candidate = Candidate(path, is_empty_file=not mount.size_bytes)
        if decide(candidate, Layout(), Project()) is not Verdict.COPY:
            return

        if is_noexec(copy) and needs_exec(copy):
            self.has_noexec_programs = True
        else:
            self._mounts[path] = mount

    def add_tree(self, tree: Tree, *, is_library: bool) -> None:
        """Add a tree whose whole directories have been chosen. It needs ``settle``."""
        self._unsettled.append(tree)
        self.roots.append(tree.root)
        self.has_noexec_programs |= bool(tree.noexec_programs)
        if is_library:
            self._libraries.add(tree)

    def settle(self) -> list[bytes]:
        """Enter the mounts of the added trees. Returns further directories to cache and add."""
        room = MOUNTS_MAX - len(self._mounts)
        room -= fit([tree.top for tree in self._unsettled], room)
        packages = (package for tree in self._unsettled for package in tree.packages())
        fit([package for package in packages if package.has_own_budget], room)

        further: set[bytes] = set()
        for tree in self._unsettled:
            further.update(self._enter(tree))
        self._unsettled.clear()
        return sorted(further.difference(self.roots))

    def _enter(self, tree: Tree) -> list[bytes]:
        """Enter the mounts of a tree, and return the directories that need their own copy."""
        wholes: list[Directory] = []
        further: list[bytes] = []
        for directory in tree.top.visible():
            real_path = tree.real_path_of(directory)
            if not directory.whole:
                if directory.one_mount:
                    self.unmountable.append(real_path)
            elif real_path != directory.path and directory.has_links:
                # It lies behind a link, and its relative links would be wrong at its real path.
                further.append(real_path)
            else:
                wholes.append(directory)
                if not (directory.one_mount or tree in self._libraries):
                    self.crowded.add(real_path)
                    if not tree.layout.is_software(directory.path):
                        self.data.add(real_path)

        self.exposing |= tree.exposing(wholes)
        singles = list(tree.single_mounts())
        self.anchors |= anchors_in(tree, singles).difference(each.path for each in wholes)
        self.packages |= tree.layout.packages
        for mount in (*singles, *tree.whole_mounts(wholes)):
            self._mounts[mount.point] = mount
        return further
