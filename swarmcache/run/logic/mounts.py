"""Chooses which directories of ``run --mount`` are mounted whole. Pure logic.

A directory that is mounted whole takes no new files. So files are mounted singly as far as that is
affordable: each costs a lookup at the file server, and a line in the job's mount table.

Invariant: no chosen directory is blocked, or lies inside another.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct, field

from swarmcache.directories.logic.orders import OrderedDirectory

BUDGET = 3000  # mounts for one directory input
MOUNTS_MAX = 20_000  # for a job; a container's binds multiply them, and Linux allows 100,000
# Loaders write beside their *shards*, which are files of at least this size. A lookup costs little
# beside the read of such a file, so shards may exceed ``BUDGET``.
SHARD_MIN_BYTES = 1 << 20
MOUNTS_WITH_SHARDS_MAX = 10_000  # for a job. With 18,000 and four binds, Apptainer cannot start
NAMES_MEMORY_SHARE = 0.1
NAME_BYTES = 256  # a dentry of 192 bytes, and its place in the directory's index
_DIRECTORY_BYTES = 1024  # an inode
_INLINE_NAME_MAX_BYTES = 31  # a longer name is stored outside its dentry, in up to twice its size


class Directory(Struct):
    """A directory of a copy. ``choose`` passes ``blocked`` and ``has_links`` on to its parents."""

    path: bytes
    files: int = 0  # those directly in it that may be mounted
    children: list[Directory] = field(default_factory=list)
    blocked: bool = False  # it cannot be mounted whole
    has_links: bool = False
    one_mount: bool = False  # it is mounted whole or not at all
    has_own_budget: bool = False  # it has its own ``--mount``, or stays open as a package does

    # The results of ``choose``: whether it is mounted whole, and how many mounts it needs in all.
    whole: bool = False
    mounts: int = 0

    @property
    def has_singles(self) -> bool:
        """Whether it has files that are mounted singly, provided that it is visible."""
        return self.files > 0 and not (self.whole or self.one_mount)

    def visible(self) -> Iterator[Directory]:
        """This directory and those below, except for the ones inside a single mount."""
        yield self
        if not (self.whole or self.one_mount):
            for child in self.children:
                yield from child.visible()

    def divisible(self) -> Iterator[Directory]:
        """This directory and those below, except for the ones inside a ``one_mount``."""
        yield self
        if not self.one_mount:
            for child in self.children:
                yield from child.divisible()

    def crowded(self) -> list[Directory]:
        """The visible directories that are mounted whole only to save mounts."""
        return [each for each in self.visible() if each.whole and not each.one_mount]

    def planned_mounts(self) -> int:
        """All mounts at and below this directory, also those that have their own budget."""
        return sum(each.files if each.has_singles else each.whole for each in self.visible())

    def mounts_if_all_open(self) -> int:
        """``planned_mounts`` after ``open_all``."""
        return sum(each.whole if each.one_mount else each.files for each in self.divisible())

    def further_mounts_if_open(self) -> int:
        """The least number of further mounts with which this crowded directory takes new files."""
        return self.files + len(self.children) - 1


def choose(top: Directory, budget: int = BUDGET, packages: Sequence[Directory] = ()) -> None:
    """Set ``whole`` on the deepest directories that bring the mounts within the budget.

    The installed ``packages`` among them stay *open*, with their files mounted singly, as far as
    the budget allows. They never cause another directory to be mounted whole. So the others are
    chosen a second time, with one mount for each package that is not open, and none for the rest.

    A blocked package gets no mounts, so that the job can write to all of its files.
    """
    _choose(top, budget, is_top=True)
    if not packages:
        return

    open_paths = {directory.path for directory in top.visible() if not directory.whole}
    for package in packages:
        stays_open = package.path in open_paths and not package.blocked
        package.has_own_budget = stays_open
        package.one_mount |= not stays_open
    _choose(top, budget, is_top=True)


def _choose(directory: Directory, budget: int, *, is_top: bool) -> None:
    """Decide which directories of this subtree get one mount, to stay within ``budget`` mounts.

    A directory is not mounted whole if doing that to its large subdirectories suffices. At the top,
    where jobs put their results, small subdirectories are tried too.
    """
    for child in directory.children:
        _choose(child, budget, is_top=child.has_own_budget)
        directory.blocked |= child.blocked
        directory.has_links |= child.has_links

    if directory.one_mount:
        directory.whole = not directory.blocked
        directory.mounts = int(directory.whole)
        return

    least = 1 if is_top or directory.blocked else budget // 3
    counted = [child for child in directory.children if not child.has_own_budget]
    directory.mounts = directory.files + fit(counted, budget - directory.files, least)
    directory.whole = directory.mounts > budget and not directory.blocked
    if directory.whole:
        directory.mounts = 1


def fit(directories: Sequence[Directory], budget: int, least: int = 1) -> int:
    """Mark directories as whole, largest first, until their mounts fit the budget.

    Only those with more than ``least`` mounts qualify. Returns the number of mounts that remain.
    """
    mounts = sum(directory.mounts for directory in directories)
    for directory in sorted(directories, key=lambda directory: (-directory.mounts, directory.path)):
        if mounts > budget and directory.mounts > least and not directory.blocked:
            mounts -= directory.mounts - 1
            directory.whole = True
            directory.mounts = 1
    return mounts


def open_all(top: Directory) -> None:
    """Mount all files singly, except in the directories that must be one mount."""
    _choose(top, top.mounts_if_all_open(), is_top=True)


def open_one(directory: Directory, room: int) -> None:
    """Mount the files of a crowded directory singly, with at most ``room`` further mounts."""
    assert directory.further_mounts_if_open() <= room
    directory.whole = False

    for child in directory.children:
        _choose(child, BUDGET, is_top=child.has_own_budget)  # the parent's files have closed it
        child.mounts = child.planned_mounts()

    budget = min(BUDGET, room + 1 - directory.files)
    directory.mounts = directory.files + fit(directory.children, budget)


def names_fit_in_memory(
    directories: Iterable[OrderedDirectory], earlier_names: int, memory_bytes: int
) -> bool:
    """Whether a job can spare the memory for the names of an overlay over whole mounts.

    They are in a tmpfs, so they count against the job, and the kernel cannot reclaim them.
    ``earlier_names``: how many the job's other overlays have.
    """
    needed_bytes = earlier_names * NAME_BYTES
    for directory in directories:
        long_names = (name for name in directory.names if len(name) > _INLINE_NAME_MAX_BYTES)
        needed_bytes += _DIRECTORY_BYTES + len(directory.names) * NAME_BYTES
        needed_bytes += 2 * sum(map(len, long_names))
    return needed_bytes <= NAMES_MEMORY_SHARE * memory_bytes
