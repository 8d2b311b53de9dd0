"""Finds the entries with a special role in a directory tree, such as environments and databases.

Scans, copies, mounts and portions treat these specially. All paths are absolute.

Programs open their lock files for writing, even if they only read the data. So there are two tests
for such files. A copy makes only the certain lock files writable, since each is then private and
has no checksum. A mount leaves out all that may be one, since that costs only speed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from msgspec import Struct, field

from swarmcache.values.globs import Globs
from swarmcache.values.paths import with_ancestors

JOURNAL_SUFFIXES = (b"-wal", b"-shm", b"-journal")  # of SQLite
_PACKAGE_DIRECTORIES = (b"/site-packages", b"/dist-packages")
# Several packages share each of these directories, although it may have files.
_SHARED_BY_PACKAGES = (b"/__pycache__", b"/azure", b"/backports", b"/google", b"/sphinxcontrib")

# A directory is of such a kind if it has all the names of one set.
_PYTHON_ENVIRONMENT = ({b"pyvenv.cfg"}, {b"conda-meta"})
_CONTAINER_ROOT = ({b".singularity.d"}, {b"dev", b"etc", b"proc", b"usr"})
_R_PACKAGE = {b"DESCRIPTION", b"Meta"}
_MARKERS = _R_PACKAGE.union(*_PYTHON_ENVIRONMENT, *_CONTAINER_ROOT)

LMDB_LOCK = b"lock.mdb"
LOCK_SUFFIX = b".lock"
_DATABASE_LOCK_ENDINGS = (b"/" + LMDB_LOCK, b"/LOCK", b".lck")
LOCK_ENDINGS = (*_DATABASE_LOCK_ENDINGS, LOCK_SUFFIX)  # of all paths that ``may_be_lock``


class Layout(Struct):
    """The entries of a directory tree that have a special role."""

    environments: set[bytes] = field(default_factory=set)  # container roots included
    container_roots: set[bytes] = field(default_factory=set)
    packages: set[bytes] = field(default_factory=set)
    open_databases: set[bytes] = field(default_factory=set)  # with their journals

    def is_software(self, path: bytes) -> bool:
        """Whether a path is in an environment or an installed package."""
        return is_in_any(path, self.environments) or is_in_any(path, self.packages)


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
        # A database is open if a journal lies beside it. In sorted order "x.db" precedes
        # "x.db-wal", so it is still on the stack when its journal comes.
        while stems and not path.startswith(stems[-1]):
            stems.pop()
        if path.endswith(JOURNAL_SUFFIXES) and path.rpartition(b"-")[0] in stems:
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
        if not (directory.endswith(_SHARED_BY_PACKAGES) or is_in_any(directory, packages)):
            packages.add(directory)
    return packages


def is_in_any(path: bytes, directories: AbstractSet[bytes]) -> bool:
    return bool(directories) and not directories.isdisjoint(with_ancestors(path))


def is_library_lock(name: bytes, *, is_empty: bool) -> bool:
    """Whether a file is the lock of a library such as ``datasets``.

    The lock files of package managers have the same suffix, but they have content.
    """
    return is_empty and name.endswith(LOCK_SUFFIX)


def may_be_lock(path: bytes, *, is_empty: bool) -> bool:
    """Whether an absolute path is named like the lock of a library or a database."""
    return path.endswith(_DATABASE_LOCK_ENDINGS) or is_library_lock(path, is_empty=is_empty)


def is_unneeded(globs: Globs, root: bytes, name: bytes) -> bool:
    """Whether the globs leave an entry out of a copy, so that it becomes a link to the original.

    A Python package with such a link cannot be mounted whole, and many packages have a ``data`` or
    ``logs`` directory. So inside installed packages, only an absolute glob counts.

    The client's scanner and the daemon must agree on these entries.
    """
    if not globs.match(root, name):
        return False

    path = root + b"/" + name
    return globs.match_path(path) or not is_among_packages(path)
