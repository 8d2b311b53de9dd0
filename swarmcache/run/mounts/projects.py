"""Leaves the user's recent work in a project out of a node's copy and mounts.

A *project* is a mounted directory that contains the job's working directory. Its *recent work* is
the top-level entries in which the user has recently changed something. The job is likely to write
there, so they stay on the file server, except for *named* paths, which have their own ``--mount``.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, cached_property

from swarmcache.engine.wire.snapshot import Kind
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.mount_policy import Project
from swarmcache.run.logic.protocol import Options
from swarmcache.run.mounts.recent_work import RecentWork, directories_first
from swarmcache.run.mounts.sources import Sources
from swarmcache.run.mounts.tree import Tree
from swarmcache.values.globs import Globs
from swarmcache.values.paths import is_within, with_ancestors


class Projects:
    """The projects among the directories that a job mounts."""

    def __init__(self, options: Options, all_sources: Callable[[], Sources]) -> None:
        self._options = options
        self._all_sources = cache(all_sources)
        self._recent_work: set[bytes] = set()

        # The logs of an array's tasks differ in their numbers. With one glob for them, all tasks
        # leave out the same paths, and can share a scan.
        self.logs = Globs(_with_any_number(log) for log in options.logs if os.path.isabs(log))

    @cached_property
    def _named(self) -> set[bytes]:
        """The real paths of everything that the job mounts."""
        return self._all_sources().real_paths()

    def unneeded(self, root: bytes) -> list[bytes]:
        """Globs for the paths in a project that need no copy: logs, recent work and aliases."""
        if not self._options.is_project(root):
            return []

        named = self._named_in(root)
        leading_to_named = {parent for path in named for parent in with_ancestors(path)}
        paths: list[bytes] = []
        for recent_entry in self._found_by_coordinator(root):
            if not self.logs.match_path(recent_entry):
                paths += _unnamed_parts(recent_entry, named, leading_to_named)

        # An alias is a link by which a directory was named. Its target is an input of its own.
        paths += sorted(self._all_sources().aliases)
        return [*self.logs.globs, *map(glob.escape, paths)]

    def project_of(self, tree: Tree) -> Project:
        """Find the recent work in a directory's snapshot, and remember it for ``left_out``."""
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

    def left_out(self, exclusions: Exclusions) -> list[bytes]:
        """The recent work that the user may have wanted to cache, directories first."""
        if not self._recent_work:
            return []

        unnamed = self._recent_work - self._named - self._all_sources().aliases
        paths = [path for path in unnamed if not self.logs.match_path(path)]
        paths = [path for path in paths if not exclusions.excludes(*os.path.split(path))]
        return sorted(paths, key=directories_first)

    def _named_in(self, root: bytes) -> set[bytes]:
        """The paths in a project with their own ``--mount``, unless they are projects too."""
        inside = (path for path in self._named if is_within(path, root))
        return {path for path in inside if not self._options.is_project(path)}

    def _found_by_coordinator(self, root: bytes) -> list[bytes]:
        """The project's recent work that the coordinator has found before the copy."""
        return [path for path in self._options.recent_work if os.path.dirname(path) == root]


def _unnamed_parts(path: bytes, named: set[bytes], leading_to_named: set[bytes]) -> Iterator[bytes]:
    """The largest parts of an entry that contain none of the named paths."""
    if path not in leading_to_named:
        yield path
    elif path not in named:
        with suppress(OSError):
            for name in sorted(os.listdir(path)):
                yield from _unnamed_parts(path + b"/" + name, named, leading_to_named)


def _with_any_number(path: bytes) -> bytes:
    """A glob that turns ``slurm-12_3.out`` into ``slurm-[0-9]*_[0-9]*.out``."""
    directory, name = os.path.split(glob.escape(path))
    return os.path.join(directory, re.sub(rb"\d+", b"[0-9]*", name))
