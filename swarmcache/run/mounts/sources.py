"""Expands the paths of ``--mount`` into the files and directories to cache."""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from swarmcache.chunks import sparse_data_bytes
from swarmcache.client.bundles import read_if_bundle
from swarmcache.client.environments.venvs import base_python, is_environment


class Sources:
    """The files and directories that some paths stand for. Directories have their real paths."""

    def __init__(self) -> None:
        self.files: list[bytes] = []
        self.sizes_bytes: dict[bytes, int] = {}  # of the files' data
        # Files compete for room in sets: those of one pattern, prefix or bundle, or else of one
        # directory, since the shell may have expanded a pattern.
        self.set_names: dict[bytes, bytes] = {}
        self.directories: list[bytes] = []
        self.aliases: set[bytes] = set()  # the links by which directories were named
        self.environments: list[bytes] = []
        # The libraries of base Pythons, each with the subdirectories that no venv needs.
        self.libraries: dict[bytes, list[bytes]] = {}

    def add(self, argument: bytes, paths: Iterable[bytes]) -> None:
        """Add the files, directories and bundles of a ``--mount``. Raises SourceUnreadable."""
        for path in paths:
            for member in read_if_bundle(path, None) or [path]:
                self._add(member, os.path.dirname(member) if member == argument else argument)

    def _add(self, path: bytes, set_name: bytes) -> None:
        size_bytes = 0
        with suppress(OSError, ValueError):  # the request reports it
            status = os.stat(path)
            if stat.S_ISDIR(status.st_mode):
                self._add_directory(path.rstrip(b"/") or path)
                return
            # Some file systems report no blocks at all, so that does not count as sparse.
            size_bytes = sparse_data_bytes(status) or status.st_size

        self.files.append(path)
        self.sizes_bytes[path] = size_bytes
        self.set_names[path] = set_name

    def _add_directory(self, named: bytes) -> None:
        if os.path.islink(named):
            self.aliases.add(_in_real_parent(named))

        path = os.path.realpath(named)
        self.directories.append(path)
        for prefix in filter(is_environment, (path, path + b"/.venv")):
            self.environments.append(prefix)
            with suppress(OSError, ValueError):  # a broken venv fails as it does without mounts
                self._add_base_python(prefix)

    def _add_base_python(self, venv: bytes) -> None:
        """Add the interpreter and the standard library that a venv is based on."""
        programs, libraries = base_python(venv)
        for program in programs:
            self._add(program, set_name=program)
        for library, unneeded in libraries.items():
            another_venv_needs_all = self.libraries.get(library) == []
            if not another_venv_needs_all:
                self.libraries[library] = unneeded

    def real_paths(self) -> set[bytes]:
        """All files and directories. A file that is a link has its own name and its target's."""
        paths = {*self.directories, *self.libraries}
        for file in self.files:
            paths |= {_in_real_parent(file), os.path.realpath(file)}
        return paths


def _in_real_parent(path: bytes) -> bytes:
    """A path with all links resolved, except for its last part."""
    parent, name = os.path.split(path)
    return os.path.join(os.path.realpath(parent), name)


def outermost(paths: Iterable[bytes], directories: Collection[bytes]) -> list[bytes]:
    """Those of the paths that are below none of the directories, each once."""
    tops = set(directories)
    return [path for path in dict.fromkeys(paths) if tops.isdisjoint(parents_of(path))]


def matches_of(pattern: bytes) -> list[bytes]:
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
