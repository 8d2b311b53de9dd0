"""Decides what ``run --mount`` does with each entry of a directory. Pure logic.

A file that stays the original is only slower, whereas one that is wrongly mounted can cost a job
its results. So in doubt an entry stays the original. All paths are absolute.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from swarmcache.core.directories.recency import with_ancestors

RECENT_DAYS = 30
GIT = b".git"

_LOCK_SUFFIXES = (b"/lock.mdb", b"/LOCK", b".lck")
_JOURNAL_SUFFIXES = (b"-wal", b"-journal", b"-shm")  # of SQLite
_PACKAGE_DIRECTORIES = (b"/site-packages", b"/dist-packages")
# Several packages share each of these directories, although it may have files.
_SHARED_BY_PACKAGES = (b"/__pycache__", b"/azure", b"/backports", b"/google", b"/sphinxcontrib")

# A directory is of such a kind if it has all the names of one set.
_PYTHON_ENVIRONMENT = ({b"pyvenv.cfg"}, {b"conda-meta"})
_CONTAINER_ROOT = ({b".singularity.d"}, {b"dev", b"etc", b"proc", b"usr"})
_R_PACKAGE = {b"DESCRIPTION", b"Meta"}
_MARKERS = _R_PACKAGE.union(*_PYTHON_ENVIRONMENT, *_CONTAINER_ROOT)


class Verdict(Enum):
    """What the job sees at a path."""

    ORIGINAL = auto()  # with everything below it
    RECENT_WORK = auto()  # the original, but entries below it have verdicts of their own
    ONE_MOUNT = auto()  # the copy of the directory as a whole, or else nothing of it
    COPY = auto()  # mounted singly, or with its directory if that is crowded


class Candidate(NamedTuple):
    """An entry that could be mounted."""

    path: bytes
    is_empty_file: bool = False
    is_excluded: bool = False  # it matches ``--exclude`` or ``--writable``, or is the job's log


@dataclass
class Layout:
    """The entries of a directory tree that have a special role."""

    environments: set[bytes] = field(default_factory=set)  # container roots included
    container_roots: set[bytes] = field(default_factory=set)
    packages: set[bytes] = field(default_factory=set)
    open_databases: set[bytes] = field(default_factory=set)  # with their journals

    def is_software(self, path: bytes) -> bool:
        """Whether a path is in an environment or an installed package."""
        return _is_in_any(path, self.environments) or _is_in_any(path, self.packages)


@dataclass(frozen=True)
class Project:
    """A mounted directory that contains the working directory. By default there is none."""

    recent_work: AbstractSet[bytes] = frozenset()  # its top-level entries with recent changes
    named: AbstractSet[bytes] = frozenset()  # the paths in it with a ``--mount`` of their own


def decide(entry: Candidate, layout: Layout, project: Project) -> Verdict:
    """The verdict on an entry whose parent is not ``ORIGINAL``. The first matching rule wins."""
    path = entry.path
    if entry.is_excluded or path.endswith(b"/" + GIT):
        return Verdict.ORIGINAL

    # Every container image has stale locks, and cannot be started with a mount inside it.
    is_lock = path.endswith(_LOCK_SUFFIXES) or (entry.is_empty_file and path.endswith(b".lock"))
    if (is_lock or path in layout.open_databases) and not _is_in_any(path, layout.container_roots):
        return Verdict.ORIGINAL

    # An installer can rename a directory with mounted files, but not a mount point.
    if path in layout.packages or path in layout.container_roots:
        return Verdict.ONE_MOUNT

    if not _is_in_any(path, project.recent_work):
        return Verdict.COPY
    if _is_in_any(path, project.named) or layout.is_software(path):
        return Verdict.COPY
    return Verdict.RECENT_WORK


def is_environment(names: AbstractSet[bytes]) -> bool:
    """Whether a directory with these names is a Python environment or a container's root."""
    return any(markers <= names for markers in (*_PYTHON_ENVIRONMENT, *_CONTAINER_ROOT))


def is_among_packages(path: bytes) -> bool:
    """Whether a path is below a directory into which Python packages are installed."""
    return any(directory + b"/" in path for directory in _PACKAGE_DIRECTORIES)


def layout_of(entries: Iterable[tuple[bytes, bool]]) -> Layout:
    """Find the roles in a tree, given each path in sorted order and whether it is a directory."""
    layout = Layout()
    markers: dict[bytes, set[bytes]] = defaultdict(set)
    have_files: set[bytes] = set()
    stems: list[bytes] = []  # the files with whose path the current one begins

    for path, is_directory in entries:
        parent, _, name = path.rpartition(b"/")
        if name in _MARKERS:
            markers[parent].add(name)
        if is_directory:
            continue

        have_files.add(parent)
        while stems and not path.startswith(stems[-1]):
            stems.pop()
        if path.endswith(_JOURNAL_SUFFIXES) and path.rpartition(b"-")[0] in stems:
            layout.open_databases |= {path, path.rpartition(b"-")[0]}
        stems.append(path)

    layout.packages = _python_packages(have_files)
    for directory, names in markers.items():
        if is_environment(names):
            layout.environments.add(directory)
        if any(wanted <= names for wanted in _CONTAINER_ROOT):
            layout.container_roots.add(directory)
        if names >= _R_PACKAGE:
            layout.packages.add(directory)
    return layout


def _python_packages(have_files: set[bytes]) -> set[bytes]:
    """The outermost directories with files below ``site-packages``.

    One without files is a namespace such as ``zope``, which must take new packages.
    """
    packages: set[bytes] = set()
    for directory in sorted(filter(is_among_packages, have_files)):
        if not (directory.endswith(_SHARED_BY_PACKAGES) or _is_in_any(directory, packages)):
            packages.add(directory)
    return packages


def _is_in_any(path: bytes, directories: AbstractSet[bytes]) -> bool:
    return bool(directories) and not directories.isdisjoint(with_ancestors(path))
