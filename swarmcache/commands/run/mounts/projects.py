"""Applies the rule for projects on a node: what is left out of the copy, and of the mounts."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, cached_property

from swarmcache.base.globs import Globs
from swarmcache.base.paths import is_within, with_ancestors
from swarmcache.commands.run.mounts.recent_work import RecentWork, directories_first
from swarmcache.commands.run.mounts.sources import Sources
from swarmcache.commands.run.mounts.tree import Tree
from swarmcache.core.directories.snapshot import Kind
from swarmcache.core.run.mount_policy import Project
from swarmcache.protocol.run import Options


class Projects:
    """The projects among the directories that a job mounts."""

    def __init__(self, options: Options, all_sources: Callable[[], Sources]) -> None:
        self._options = options
        self._all_sources = cache(all_sources)
        self._recent_work: set[bytes] = set()
        # With a glob for the logs of an array, its tasks leave out the same, and can share a scan.
        self._logs = Globs(map(_with_any_number, filter(os.path.isabs, options.logs)))

    @cached_property
    def _named(self) -> set[bytes]:
        return self._all_sources().real_paths()

    def unneeded(self, root: bytes) -> list[bytes]:
        """Globs of what need not be copied of a directory."""
        if not self._options.is_project(root):
            return []

        named = self._named_in(root)
        above_named = {parent for path in named for parent in with_ancestors(path)}
        paths = [
            path
            for top in self._found_by_coordinator(root)
            if not self._logs.match_path(top)
            for path in _around(top, named, above_named)
        ]
        paths += sorted(self._all_sources().aliases)  # their targets are inputs of their own
        return [*self._logs.globs, *map(glob.escape, paths)]

    def project_of(self, tree: Tree) -> Project:
        if not self._options.is_project(tree.root):
            return Project()

        mtimes_ns = (
            (path, entry.mtime_ns)
            for path, entry in tree.entries()
            if entry.kind is not Kind.SYMLINK
        )
        search = RecentWork(self._options.working_directory)
        recent_work = search.in_snapshot(tree.root, mtimes_ns, tree.layout)
        recent_work.update(self._found_by_coordinator(tree.root))

        self._recent_work |= recent_work
        return Project(recent_work, self._named_in(tree.root))

    def left_out(self) -> list[bytes]:
        """The recent work that is worth naming to the user, directories first."""
        if not self._recent_work:
            return []

        unnamed = self._recent_work - self._named - self._all_sources().aliases
        paths = [path for path in unnamed if not self._logs.match_path(path)]
        return sorted(paths, key=directories_first)

    def _named_in(self, root: bytes) -> set[bytes]:
        """The paths in a project with their own ``--mount``, unless they are projects too."""
        inside = (path for path in self._named if is_within(path, root))
        return {path for path in inside if not self._options.is_project(path)}

    def _found_by_coordinator(self, root: bytes) -> list[bytes]:
        return [path for path in self._options.recent_work if os.path.dirname(path) == root]


def _around(path: bytes, named: set[bytes], above_named: set[bytes]) -> Iterator[bytes]:
    """The largest parts of an entry that contain none of the named paths."""
    if path not in above_named:
        yield path
    elif path not in named:
        with suppress(OSError):
            for name in sorted(os.listdir(path)):
                yield from _around(path + b"/" + name, named, above_named)


def _with_any_number(path: bytes) -> bytes:
    """A glob that turns ``slurm-12_3.out`` into ``slurm-[0-9]*_[0-9]*.out``."""
    directory, name = os.path.split(glob.escape(path))
    return os.path.join(directory, re.sub(rb"\d+", b"[0-9]*", name))
