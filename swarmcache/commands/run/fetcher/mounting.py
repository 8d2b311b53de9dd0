"""Caches the paths of ``--mount``, and mounts the copies in the job's namespace."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress

from swarmcache.base.job_mounts import read_points
from swarmcache.base.procfs import read_mountinfo
from swarmcache.client.answers import Answer
from swarmcache.commands.run.fetcher import neighbours
from swarmcache.commands.run.fetcher.bytecode import lack_of_bytecode
from swarmcache.commands.run.mounts import namespace
from swarmcache.commands.run.mounts.mounter import Mounter
from swarmcache.commands.run.mounts.sources import Sources, matches_of
from swarmcache.commands.run.mounts.table import Table
from swarmcache.core.run.mounts import MOUNTS_MAX
from swarmcache.daemon.sources.mounts import MountTable, find_mount
from swarmcache.errors import SourceUnreadable

# Caches paths, except for these subdirectories.
Get = Callable[[list[bytes], list[bytes]], Iterable[Answer]]


class Mounting:
    """Call ``fetch``, and then ``mount`` once the other threads are idle, since it forks."""

    def __init__(self, table: Table, get: Get, warn: Callable[[str], None]) -> None:
        self._table, self._get, self._warn = table, get, warn
        self._sources = Sources()

    def fetch(self, paths: Sequence[bytes]) -> None:
        """Raises OSError, SwarmcacheError."""
        sources = self._sources
        for path in paths:
            found = [] if os.path.lexists(path) else neighbours.members_of(path) or matches_of(path)
            try:
                sources.add(found or [path])
            except SourceUnreadable as error:
                self._warn(f"{os.fsdecode(path)!r}: {error}")
        sources.drop_nested()
        if len(sources.files) > MOUNTS_MAX:
            self._warn(f"only the first {MOUNTS_MAX:,} files are mounted: name their directory")
        self._fetch([*sources.files[:MOUNTS_MAX], *sources.directories], [])
        for library, unneeded in sources.libraries.items():
            self._fetch([library], unneeded)
        while further := self._table.settle():
            self._fetch(further, [])
        if self._table.noexec:
            self._warn(
                "programs and libraries stay the originals, because the cache's disk is mounted"
                " noexec: name another with --cache-dir"
            )

    def _fetch(self, paths: list[bytes], unneeded: list[bytes]) -> None:
        for path, answer in zip(paths, self._get(paths, unneeded), strict=True):
            # An entry that is not cached simply stays the original.
            for complaint in Answer.complaints(answer):
                self._warn(complaint)
            if not answer.cached:
                continue
            if os.path.isdir(copy := os.path.realpath(answer.copy_path)):
                self._table.add_directory(copy, path, is_library=path in self._sources.libraries)
                for prefix in self._sources.environments:
                    is_inside = (prefix + b"/").startswith(path + b"/")
                    if is_inside and (text := lack_of_bytecode(copy + prefix[len(path) :], prefix)):
                        self._warn(text)
            elif not (_is_database(copy) and neighbours.journal_of(path)):
                self._table.add_file(copy, path)

    def mount(self, directory: bytes) -> None:
        """``directory``: the one with the namespace's record."""
        name = os.fsdecode(directory)
        try:
            namespace.call_inside(name, Mounter(self._table, name).run)
        except OSError as error:
            self._warn(f"cannot mount the copies: {error.strerror}; using the originals")
        _keep_automounts(read_points(name))


def _keep_automounts(points: Iterable[bytes]) -> None:
    """autofs unmounts a file system that no process outside uses, and the job's mounts with it."""
    with closing(MountTable()) as table:
        mounts = table.current()
    if any(each.fs_type == b"autofs" for each in read_mountinfo()):
        for point in {find_mount(mounts, each.rstrip(b"/")).point for each in points}:
            with suppress(OSError):
                os.set_inheritable(os.open(point, os.O_PATH), True)


def _is_database(path: bytes) -> bool:
    with open(path, "rb") as file:
        return file.read(13) == b"SQLite format"
