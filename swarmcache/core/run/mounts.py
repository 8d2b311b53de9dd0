"""Chooses which directories of ``run --mount`` are mounted whole. Pure logic.

A directory that is mounted whole takes no new files. So files are mounted singly as far as that is
affordable: each costs a lookup at the file server, and a line in the job's mount table.

Invariant: no chosen directory is blocked, or lies inside another.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

BUDGET = 3000  # mounts for one directory input
MOUNTS_MAX = 20_000  # for a job; a container's binds multiply them, and Linux allows 100,000


@dataclass(slots=True)
class Directory:
    """``files``: those directly in it. ``links``: the symbolic links at any depth.

    ``blocked``: neither it nor its parents can be mounted whole.
    """

    path: bytes
    files: int = 0
    links: int = 0
    blocked: bool = False
    children: list[Directory] = field(default_factory=list)
    whole: bool = False
    mounts: int = 0

    def visible(self) -> Iterator[Directory]:
        """This directory and those below, except for the ones inside a whole one."""
        yield self
        for child in () if self.whole else self.children:
            yield from child.visible()


def choose(directory: Directory, budget: int = BUDGET, *, is_top: bool = True) -> None:
    """Set ``whole`` on the deepest directories that bring the mounts within the budget.

    A directory stays real if its large subdirectories suffice for that. The top, where jobs put
    their results, gives up small ones too.
    """
    for child in directory.children:
        choose(child, budget, is_top=False)
    directory.blocked |= any(child.blocked for child in directory.children)
    least = 1 if is_top or directory.blocked else budget // 3
    directory.mounts = directory.files + fit(directory.children, budget - directory.files, least)
    if directory.mounts > budget and not directory.blocked:
        directory.whole, directory.mounts = True, 1


def fit(directories: Sequence[Directory], budget: int, least: int = 1) -> int:
    """Make whole the largest with more than ``least`` mounts, until all fit. Returns the mounts."""
    mounts = sum(each.mounts for each in directories)
    for each in sorted(directories, key=lambda each: (-each.mounts, each.path)):
        if mounts > budget and each.mounts > least and not each.blocked:
            mounts -= each.mounts - 1
            each.whole, each.mounts = True, 1
    return mounts
