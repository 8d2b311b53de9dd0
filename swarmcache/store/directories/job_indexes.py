"""Recognises an index that a job has built from a former version of a cached file.

Example: samtools stores ``ref.fa.fai`` beside the copy of ``ref.fa``. Then the original changes,
and the next job gets the new version. samtools would trust the old index, and print wrong bases.

Only ``INDEX_SUFFIXES`` count. Any other file, such as ``last.pt.scores``, may be a job's result.

A later copy need not have other bytes: ``chmod`` or ``ln`` of the original makes a new version too,
and a build makes an alias again. So a path's content is remembered before such a replacement.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from typing import NamedTuple

from blake3 import blake3

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.system.files.server_stat import birth_ns
from swarmcache.values.locations import INDEX_SUFFIXES
from swarmcache.values.paths import is_below, parent_of

_LINKS_MAX = 8  # between a name and its copy; it ends a loop
REMEMBERED_MAX = 16_384  # paths, of about 500 bytes each; the oldest is forgotten first


class _Step(NamedTuple):
    """A symbolic link on the way from a name to its copy, or that copy."""

    disk: Registry
    path: bytes
    born_ns: int


class _Shown(NamedTuple):
    """A path has shown the content with this digest at least between these times."""

    digest: bytes
    since_ns: int
    until_ns: int


class JobIndexes:
    """Judges the indexes on all disks of a node. Paths are those of the sources.

    Thread-safe. Methods raise OSError and LocalError.
    """

    def __init__(self) -> None:
        self._shown: dict[tuple[User, bytes], _Shown] = {}
        self._lock = threading.Lock()

    def is_outdated(
        self, disk: Registry, files: UserFiles, path: bytes, status: os.stat_result
    ) -> bool:
        """Whether a job has added an index before its file had its present content."""
        file, suffix = os.path.splitext(path)
        if suffix not in INDEX_SUFFIXES:
            return False

        user, editor = files.user, disk.editor
        is_edited_copy = (user, path) in disk.replicas.copies or editor.is_link(files, path)
        if is_edited_copy or not editor.is_of_job(files, path, status):
            return False
        built_ns = status.st_ctime_ns
        return built_ns < self._since_ns(user, _steps_to_copy(disk, user, file), built_ns)

    def remember(self, disk: Registry, user: User, path: bytes) -> None:
        """Remember what a path shows, before it gets a copy or link that may show the same."""
        steps = _steps_to_copy(disk, user, path)
        if not steps or (digest := _digest_of(user, steps[-1])) is None:
            return

        shown = _Shown(digest, self._since_ns(user, steps), time.time_ns())
        with self._lock:
            self._shown.pop((user, path), None)
            self._shown[user, path] = shown
            if len(self._shown) > REMEMBERED_MAX:
                del self._shown[next(iter(self._shown))]

    def remember_if_alike(
        self, disk: Registry, user: User, path: bytes, size_bytes: int, mtime_ns: int
    ) -> None:
        """``remember`` a copy if the version that is to replace it has its size and mtime."""
        with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files:
            status = files.status(path)
        if status and status.st_size == size_bytes and has_mtime(status.st_mtime_ns, mtime_ns):
            self.remember(disk, user, path)

    def _since_ns(self, user: User, steps: list[_Step], built_ns: int = 0) -> int:
        """When the first step began to show its present content; 0 if there is none.

        What was remembered before ``built_ns`` says nothing about an index of that time.
        """
        since_ns = 0
        for step in steps:
            shown = self._shown.get((user, step.path))
            if shown and built_ns <= shown.until_ns and shown.digest == _digest_of(user, steps[-1]):
                return max(since_ns, shown.since_ns)
            since_ns = max(since_ns, step.born_ns)
        return since_ns


def _steps_to_copy(disk: Registry, user: User, path: bytes) -> list[_Step]:
    """The way from a path to its copy. Empty if it shows none, or one of unknown age."""
    steps = []
    for _ in range(_LINKS_MAX + 1):
        with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files:
            status = files.status(path)
            if status is None or disk.editor.is_of_job(files, path, status):
                return []
            born_ns = birth_ns(files.directory(parent_of(path)), os.path.basename(path))
            link_text = files.link_text(path)

        steps.append(_Step(disk, path, born_ns))
        if link_text is None:
            return steps if born_ns and stat.S_ISREG(status.st_mode) else []

        directory = disk.replicas.tree.path(user, parent_of(path))
        found = _located(disk, user, os.path.normpath(os.path.join(directory, link_text)))
        if found is None:
            return []
        disk, path = found
    return []


def _located(disk: Registry, user: User, target: bytes) -> tuple[Registry, bytes] | None:
    """The disk of a path in the user's part of the cache, and the path of its source."""
    for other in disk.holds.disks:
        top = other.replicas.tree.directory(user)
        if is_below(target, top):
            return other, target[len(top) :]
    return None


def _digest_of(user: User, copy: _Step) -> bytes | None:
    """A digest of a copy's content; None if that is unknown.

    A small file is hashed, since it may be a replica at one time and from a pack at another.
    """
    disk, path = copy.disk, copy.path
    with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files:
        if (status := files.status(path)) is None:
            return None
        if status.st_size <= PACKED_FILE_MAX_BYTES:
            content = files.read(path, status.st_size)
            return None if content is None else blake3(content).digest()

        version_id = disk.editor.linked_replica(files, path)
        found = disk.replicas.objects.manifest(version_id) if version_id else None
    return None if found is None else found[1].root
