"""Expands the paths of ``--mount`` into the files and directories to cache."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress

from swarmcache.client.bundles import read_if_bundle
from swarmcache.client.environments.venvs import base_python, is_environment


class Sources:
    """``directories``: real paths. ``libraries``: those of base Pythons, each with the
    subdirectories that no venv needs."""

    def __init__(self) -> None:
        self.files: list[bytes] = []
        self.directories: list[bytes] = []
        self.libraries: dict[bytes, list[bytes]] = {}
        self.environments: list[bytes] = []

    def add(self, paths: Iterable[bytes]) -> None:
        """Raises SourceUnreadable."""
        for path in paths:
            for member in read_if_bundle(path, None) or [path]:
                if os.path.isdir(member):
                    self._add_directory(os.path.realpath(member))
                else:
                    self.files.append(member)

    def _add_directory(self, path: bytes) -> None:
        self.directories.append(path)
        for prefix in filter(is_environment, (path, path + b"/.venv")):
            self.environments.append(prefix)
            with suppress(OSError, ValueError):  # a broken venv fails as it does without mounts
                programs, libraries = base_python(prefix)
                self.files += programs
                for library, unneeded in libraries.items():
                    self.libraries[library] = self.libraries.get(library, unneeded) and unneeded

    def drop_nested(self) -> None:
        """Keep only the paths that are in no other."""
        tops = set(self.directories)

        def outermost(paths: Iterable[bytes]) -> list[bytes]:
            return [each for each in dict.fromkeys(paths) if tops.isdisjoint(parents_of(each))]

        self.files, self.directories = outermost(self.files), outermost(self.directories)
        kept = outermost(each for each in self.libraries if each not in tops)
        self.libraries = {each: self.libraries[each] for each in kept}


def matches_of(pattern: bytes) -> list[bytes]:
    """Its start may be the name of a directory that has special characters."""
    top = next((each for each in parents_of(pattern) if os.path.isdir(each)), b"")
    return sorted(glob.glob(glob.escape(top) + pattern[len(top) :], recursive=True))


def parents_of(path: bytes) -> Iterator[bytes]:
    """The nearest comes first. None is certain above "..", which may follow a link."""
    while path := path.rpartition(b"/")[0]:
        yield path
        if path.endswith(b"/.."):
            return
