"""Expands the arguments of ``--mount`` into the files and directories to cache.

A venv brings parts of its base Python with it.
"""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from msgspec import Struct

from swarmcache.chunks import sparse_data_bytes
from swarmcache.directories.client.root import FileSystemTypes
from swarmcache.engine.client.bundles import read_if_bundle
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.directories import UNNEEDED_MAX
from swarmcache.inputs.environments.venvs import base_python, is_environment
from swarmcache.run.originals import members_of
from swarmcache.system.files.mount_table import LOCAL_FILE_SYSTEMS

# The large directories of a standard library that few jobs read, largest first.
_RARELY_READ = (b"test", b"config-*", b"idlelib")


class Examined(Struct, frozen=True):
    """A path, with the attributes that were read from the file server.

    ``size_bytes``: the size of a file's data.
    """

    path: bytes
    is_directory: bool = False
    size_bytes: int = 0


def meant_by(argument: bytes) -> list[Examined]:
    """Examine the paths that a ``--mount`` names. A missing path may be a prefix or a pattern."""
    matches = []
    if not os.path.lexists(argument):
        matches = members_of(argument) or _matches_of(argument)
    return side_by_side(examine, matches or [argument])


def examine(path: bytes) -> Examined:
    try:
        status = os.stat(path)
    except (OSError, ValueError):  # the request reports it
        return Examined(path)

    if stat.S_ISDIR(status.st_mode):
        return Examined(path, is_directory=True)
    # Some file systems report no blocks at all, so that does not count as sparse.
    return Examined(path, size_bytes=sparse_data_bytes(status) or status.st_size)


class Sources:
    """The files and directories that some paths stand for. Directories have their real paths."""

    def __init__(self) -> None:
        self.files: list[bytes] = []
        self.sizes_bytes: dict[bytes, int] = {}  # of the files' data
        # Files compete for room in sets: those of one pattern, prefix or bundle, or else of one
        # directory, since the shell may have expanded a pattern.
        self.set_names: dict[bytes, bytes] = {}
        self.directories: list[bytes] = []
        self.by_argument: dict[bytes, list[bytes]] = {}  # the files and directories of each
        self.aliases: set[bytes] = set()  # the links by which directories were named
        self.environments: list[bytes] = []
        self.interpreters: set[bytes] = set()  # the programs of base Pythons, among the files
        # The libraries of base Pythons, each with the subdirectories that no venv needs.
        self.libraries: dict[bytes, list[bytes]] = {}

    def add(self, argument: bytes, matches: Iterable[Examined]) -> None:
        """Add the files, directories and bundles of a ``--mount``. Raises SourceUnreadable."""
        added = self.by_argument.setdefault(argument, [])
        for match in matches:
            listed = read_if_bundle(match.path, None)
            for member in side_by_side(examine, listed) if listed else [match]:
                is_named = member.path == argument
                set_name = os.path.dirname(argument) if is_named else argument
                added.append(self._add(member, set_name))

    def _add(self, source: Examined, set_name: bytes) -> bytes:
        """Add a file or directory, and return the path that it has here."""
        path, size_bytes = source.path, source.size_bytes
        if source.is_directory:
            with suppress(OSError, ValueError):  # the request reports it
                return self._add_directory(path.rstrip(b"/") or path)

        self.files.append(path)
        self.sizes_bytes[path] = size_bytes
        self.set_names[path] = set_name
        return path

    def _add_directory(self, named: bytes) -> bytes:
        if os.path.islink(named):
            self.aliases.add(_in_real_parent(named))

        path = os.path.realpath(named)
        self.directories.append(path)
        for prefix in filter(is_environment, (path, path + b"/.venv")):
            self.environments.append(prefix)
            with suppress(OSError, ValueError):  # a broken venv fails as it does without mounts
                self._add_base_python(prefix)
        return path

    def _add_base_python(self, venv: bytes) -> None:
        """Add the interpreter and the standard library that a venv is based on."""
        programs, libraries = parts_to_copy(venv)
        self.interpreters.update(programs)
        for program in programs:
            self._add(examine(program), set_name=program)
        for library, unneeded in libraries.items():
            another_venv_needs_all = self.libraries.get(library) == []
            if not another_venv_needs_all:
                self.libraries[library] = unneeded

    def real_paths(self) -> set[bytes]:
        """All files and directories. A file that is a link has its own name and its target's."""
        paths = {*self.directories, *self.libraries}
        paths.update(side_by_side(_in_real_parent, self.files))
        paths.update(side_by_side(os.path.realpath, self.files))
        return paths


def _in_real_parent(path: bytes) -> bytes:
    """A path with all links resolved, except for its last part."""
    parent, name = os.path.split(path)
    return os.path.join(os.path.realpath(parent), name)


def opened_by(arguments: Iterable[bytes]) -> set[bytes]:
    """The real path of each DIR for which an argument is ``DIR/*``."""
    directories = [os.path.dirname(each) for each in arguments if each.endswith(b"/*")]
    return set(side_by_side(os.path.realpath, directories))


def outermost(paths: Iterable[bytes], directories: Collection[bytes]) -> list[bytes]:
    """Those of the paths that are below none of the directories, each once."""
    tops = set(directories)
    return [path for path in dict.fromkeys(paths) if tops.isdisjoint(parents_of(path))]


def _matches_of(pattern: bytes) -> list[bytes]:
    """The paths that match a glob. An existing directory at its start is taken literally."""
    top = next(filter(os.path.isdir, parents_of(pattern)), b"")
    return sorted(glob.glob(glob.escape(top) + pattern.removeprefix(top), recursive=True))


def parents_of(path: bytes) -> Iterator[bytes]:
    """The directories above a path, nearest first. They end at "..", which may follow a link."""
    parent = path.rpartition(b"/")[0]
    while parent:
        yield parent
        if parent.endswith(b"/.."):
            return
        parent = parent.rpartition(b"/")[0]


def parts_to_copy(venv: bytes) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """The result of ``base_python``, without the parts that this node has on a disk of its own.

    That is a local file system other than the venv's, as for the links that a scan keeps. Each
    node decides for itself, since one node may export that disk. Raises OSError, ValueError.
    """
    programs, libraries = base_python(venv)
    venv_device = os.stat(venv).st_dev
    types = FileSystemTypes()

    def needs_copy(path: bytes) -> bool:
        device = os.stat(path).st_dev
        if device == venv_device:
            return True
        fs_type = types.of(device)  # empty for a Btrfs subvolume
        return bool(fs_type) and fs_type not in LOCAL_FILE_SYSTEMS

    def has_part_to_copy(library: bytes) -> bool:
        packages = set(glob.glob(b"py*/site-packages/", root_dir=library))  # they may be links
        needed = packages - {name + b"/" for name in libraries[library]}
        return any(needs_copy(os.path.join(library, name)) for name in (b"", *needed))

    copied_libraries = {path: libraries[path] for path in filter(has_part_to_copy, libraries)}
    return list(filter(needs_copy, programs)), copied_libraries


def left_out_of(library: bytes, unneeded: list[bytes]) -> list[bytes]:
    """The subdirectories that the copy of a library leaves out: ``unneeded``, and rarely read ones.

    A request can name only ``UNNEEDED_MAX``. So of a library with many versions of Python, the
    smallest are copied after all. A library without anything ``unneeded`` stays whole, because
    it then takes one mount, and otherwise one for each entry.
    """
    if not any(os.path.lexists(os.path.join(library, name)) for name in unneeded):
        return []

    versions = sorted(map(os.path.dirname, glob.glob(b"py*/os.py", root_dir=library)))
    patterns = [glob.escape(version) + b"/" + name for name in _RARELY_READ for version in versions]
    rarely_read = [name for each in patterns for name in sorted(glob.glob(each, root_dir=library))]
    return [*unneeded, *rarely_read][:UNNEEDED_MAX]
