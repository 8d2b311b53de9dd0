"""Collects the mounts of a job's files and directories, within the job's limit.

A *tree* is the copy of one directory input. Each directory in it is mounted *whole*, or its files
are mounted singly. A tree is *unsettled* until ``settle`` has fitted it into the limit, by mounting
more of it whole. If there is room, ``settle`` also *opens* directories: it mounts their files
singly after all, so that the job can create files there.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial

from msgspec import Struct, field

from swarmcache.directories.logic.layout import Layout, is_among_packages, is_in_any
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.snapshot import Kind
from swarmcache.run.logic.hub_records import closed_among, is_store, repository_of
from swarmcache.run.logic.mount_policy import Candidate, Project, Treatment, decide
from swarmcache.run.logic.mounts import (
    BUDGET,
    MOUNTS_MAX,
    MOUNTS_WITH_SHARDS_MAX,
    Directory,
    fit,
    open_all,
    open_one,
)
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.mounts.copy_check import is_noexec, needs_exec
from swarmcache.run.mounts.tree import Tree, file_mount
from swarmcache.values.paths import with_ancestors

_MOVED_BEFORE_PACKAGES = (b"/etc/", b"/include/")  # pip proceeds in alphabetical order
_WITH_LINKS = (b"/bin", b"/lib")
_LINK_MOUNTS_KERNEL_MIN = [5, 7]  # older ones are unreliable with a mount on a symbolic link


class Table:
    """Which copy is mounted where. ``earlier_points``: those of the job's earlier rounds."""

    def __init__(self, earlier_points: Collection[bytes] = ()) -> None:
        self._earlier_points = set(earlier_points)
        self.roots: list[bytes] = []  # of all added trees
        # Entries that are mounted onto themselves, so that no installer can move them.
        self.anchors: set[bytes] = set()
        self.packages: set[bytes] = set()
        self.findings = Findings()
        self._repositories: set[bytes] = set()  # of the Hub, whose records are in the trees
        self._crowded_data: dict[bytes, Directory] = {}  # by real path
        self._mounts: dict[bytes, Mount] = {}  # by mount point
        self._trees: dict[bytes, Tree] = {}  # by mount point: the one that has the copy
        self._unsettled: list[Tree] = []
        self._libraries: set[Tree] = set()

    def mounts(self) -> list[Mount]:
        """All mounts, starting with those that save the file server most.

        The records of a Hub repository stay originals if the job can add a commit to it.
        """
        closed = self.closed_repositories()

        def is_wanted(mount: Mount) -> bool:
            repository = repository_of(mount.point)
            return not repository or repository in closed

        wanted = filter(is_wanted, self._mounts.values())
        return sorted(wanted, key=lambda it: (not it.is_whole, _is_in_store(it), -it.size_bytes))

    def limit(self) -> int:
        """How many mounts the job may have. A Hub cache alone must not make containers fail."""
        points = self._earlier_points - self._mounts.keys()
        others = len(points) + sum(not _is_in_store(mount) for mount in self._mounts.values())
        return min(MOUNTS_MAX, max(MOUNTS_WITH_SHARDS_MAX, others + BUDGET))

    def wholes_by_tree(self) -> dict[Tree, list[Mount]]:
        """The whole mounts that the job does not have yet."""
        by_tree = defaultdict(list)
        for point, mount in self._mounts.items():
            if mount.is_whole and point not in self._earlier_points:
                by_tree[self._trees[point]].append(mount)
        return by_tree

    def drop(self, mounts: Iterable[Mount]) -> None:
        """Leave the job the originals at the points of these mounts."""
        for mount in mounts:
            del self._mounts[mount.point]

    def closed_repositories(self) -> set[bytes]:
        """The Hub repositories that cannot take a new commit, since a part is mounted whole."""
        wholes = [mount for mount in self._mounts.values() if mount.is_whole]
        paths = [path for mount in wholes for path in (mount.point, mount.source)]
        return closed_among(self._repositories, paths)

    def pattern_to_open(self, point: bytes) -> bytes:
        """The argument of a further ``--mount`` that opens a directory; empty if none would.

        It has the path within the input, so that the files behind a link are not mounted twice.
        """
        directory = self._crowded_data.get(point)
        if directory is None or len(self._mounts) + directory.further_mounts_if_open() > MOUNTS_MAX:
            return b""
        return directory.path + b"/*"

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
        if decide(candidate, Layout(), Project()) is not Treatment.COPY:
            return

        if is_noexec(copy) and needs_exec(copy):
            self.findings.has_noexec_programs = True
        else:
            self._mounts[path] = mount
            self._note_repositories([path])

    def _note_repositories(self, paths: Iterable[bytes]) -> None:
        self._repositories.update(filter(None, map(repository_of, paths)))

    def add_tree(self, tree: Tree, *, is_library: bool) -> None:
        """Add a tree whose whole directories have been chosen. It needs ``settle``."""
        self._unsettled.append(tree)
        self.roots.append(tree.root)
        if is_library:
            self._libraries.add(tree)

    def remove_tree(self, tree: Tree) -> None:
        """Take back an unsettled tree."""
        self._unsettled.remove(tree)
        self.roots.remove(tree.root)
        self._libraries.discard(tree)

    def fit(self) -> list[Tree]:
        """Mount as much more whole as the job's limit requires. Returns the unsettled trees."""
        room = MOUNTS_MAX - len(self._mounts)
        room -= fit([tree.top for tree in self._unsettled], room)
        packages = (package for tree in self._unsettled for package in tree.packages())
        fit([package for package in packages if package.has_own_budget], room)
        return list(self._unsettled)

    def settle(self, opened: Collection[bytes]) -> list[bytes]:
        """Enter the mounts of the added trees. Returns further directories to cache and add.

        ``opened``: the real paths of the directories that the user wants open.
        """
        self.fit()
        self._open(opened)

        further: set[bytes] = set()
        for tree in self._unsettled:
            self._note_findings(tree)
            further.update(self._enter(tree))
        self._unsettled.clear()
        return sorted(further.difference(self.roots))

    def _note_findings(self, tree: Tree) -> None:
        self.findings.has_noexec_programs |= bool(tree.noexec_programs)
        self.findings.databases.update(tree.databases)
        self._note_repositories(tree.directory_paths())
        if tree.is_emptied():
            self.findings.emptied.add(tree.root)

    def _open(self, opened: Collection[bytes]) -> None:
        """Open the trees of shards, then these directories and those above, within the limits."""
        # The copies arrive in any order, but all nodes must open the same.
        trees = sorted(self._unsettled, key=lambda tree: tree.root)
        planned = self._count_entered() + sum(tree.top.planned_mounts() for tree in trees)

        for tree in trees:
            further = tree.top.mounts_if_all_open() - tree.top.planned_mounts()
            if planned + further <= MOUNTS_WITH_SHARDS_MAX and self._has_closed_shards(tree):
                open_all(tree.top)
                planned += further

        wanted = {above for path in opened for above in with_ancestors(path)}
        for tree in trees if wanted else ():
            for directory in tree.top.visible():  # it goes on into a directory that is opened
                is_crowded = directory.whole and not directory.one_mount
                if not (is_crowded and tree.real_path_of(directory) in wanted):
                    continue

                if planned + directory.further_mounts_if_open() <= MOUNTS_MAX:
                    open_one(directory, MOUNTS_MAX - planned)
                    planned += directory.mounts - 1

    def _count_entered(self) -> int:
        """The job's mounts so far. An input that is requested again counts only once."""
        roots = set(self.roots)
        others = (point for point in self._earlier_points if not is_in_any(point, roots))
        return len(self._mounts.keys() | others)

    def _has_closed_shards(self, tree: Tree) -> bool:
        """Whether a tree is mostly shards, and the user could write where it is mounted whole."""
        if tree.layout.environments or tree in self._libraries:
            return False

        crowded = [tree.real_path_of(directory) for directory in tree.top.crowded()]
        if not crowded or tree.count_small_files() > BUDGET:
            return False
        return any(side_by_side(partial(os.access, mode=os.W_OK), crowded))

    def _enter(self, tree: Tree) -> list[bytes]:
        """Enter the mounts of a tree, and return the directories that need their own copy."""
        wholes: list[Directory] = []
        further: list[bytes] = []
        for directory in tree.top.visible():
            real_path = tree.real_path_of(directory)
            if not directory.whole:
                if directory.one_mount:
                    self.findings.unmountable.append(real_path)
            elif real_path != directory.path and directory.has_links:
                # It lies behind a link, and its relative links would be wrong at its real path.
                further.append(real_path)
            else:
                wholes.append(directory)
                if not (directory.one_mount or tree in self._libraries):
                    self.findings.crowded.add(real_path)
                    if not tree.layout.is_software(directory.path):
                        self.findings.crowded_data.add(real_path)
                        self._crowded_data[real_path] = directory

        singles = list(tree.single_mounts())
        self.anchors |= _anchors_in(tree, singles).difference(each.path for each in wholes)
        self.packages |= tree.layout.packages
        for mount in (*singles, *tree.whole_mounts(wholes)):
            self._mounts[mount.point] = mount
            self._trees[mount.point] = tree
        return further


def _is_in_store(mount: Mount) -> bool:
    """Whether it is a file of a Hub cache, whose directory stays open at any size."""
    return is_store(os.path.dirname(mount.point))


class Findings(Struct):
    """What the user may have to be told. All paths are those of originals."""

    # Directories that are mounted whole, although the job may want to write there.
    crowded: set[bytes] = field(default_factory=set)
    # Those of them that are not software.
    crowded_data: set[bytes] = field(default_factory=set)
    # Directories that must be one mount, and cannot.
    unmountable: list[bytes] = field(default_factory=list)
    # Directories that stay originals, since the job has got no tree of its own for them; by cause.
    without_tree: dict[str, list[bytes]] = field(default_factory=dict)
    # The roots of which exclusions have left nothing.
    emptied: set[bytes] = field(default_factory=set)
    # Databases that stay originals, because each has a journal.
    databases: set[bytes] = field(default_factory=set)
    has_noexec_programs: bool = False


def _anchors_in(tree: Tree, singles: Collection[Mount]) -> set[bytes]:
    """The entries to anchor, given the singly mounted files of a tree.

    An installer that replaces a package fails at a mounted file, and does not undo its other steps.
    pip may have renamed a directory, uv removed an empty file, and micromamba a library's links. An
    *anchor* is such an entry mounted onto itself: it is the original, but cannot be renamed or
    removed. A ``rename`` into an anchored directory fails with EXDEV, whereas ``mv`` works.
    """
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
