"""The outdated copies on one disk that await their renewal, or whose renewal has failed.

Example: a job has got ``graph`` and ``weights``, both change, and the new ``weights`` do not fit.
The old copies stay for that job. No job may get a new ``graph`` beside them, so a request for it
checks its siblings again. ``labels`` has not changed since, so it still fits them, and is a hit.
Where ctimes do not tell that, as after ``mv model.new model``, a note concerns all files beside it.

Invariant: a note counts only while the noted copy is at its path.
"""

from __future__ import annotations

import math
import os
from typing import NamedTuple

from swarmcache.engine.layout.user_tree import User
from swarmcache.store.files.user_files import UserFiles
from swarmcache.system.files.copy_times import made_ns
from swarmcache.values.paths import parent_of


class _Copy(NamedTuple):
    """Tells a copy from a later one at its path, which may get the same inode number."""

    inode: int
    made_ns: int


class _Note(NamedTuple):
    """It concerns the files whose sources have changed at ``since_ns`` or later."""

    copy: _Copy
    since_ns: float


class Unrenewed:
    """The notes, by the paths of the sources. It is false if there is none.

    Methods that take ``files`` need the lock of the replicas, and raise OSError.
    """

    def __init__(self) -> None:
        self._by_directory: dict[tuple[User, bytes], dict[bytes, _Note]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_directory)

    def has_notes_in(self, user: User, directory: bytes) -> bool:
        """A first test that needs neither the lock nor the disk."""
        return (user, directory) in self._by_directory

    def note(self, files: UserFiles, path: bytes, *, for_all: bool = False) -> None:
        """Note the copy at a path, whose renewal has begun or failed."""
        if (copy := _copy_at(files, path)) is not None:
            self._add(files.user, path, _Note(copy, 0 if for_all else copy.made_ns))

    def defer(self, files: UserFiles, path: bytes) -> None:
        """Note the copy at a path so that it stays while its new version is fetched.

        The note concerns no other file, since nothing new has come beside the copy yet.
        """
        if (copy := _copy_at(files, path)) is not None:
            self._add(files.user, path, _Note(copy, math.inf))

    def _add(self, user: User, path: bytes, note: _Note) -> None:
        """Of two notes of one copy, the one that concerns more files stays."""
        noted = self._by_directory.setdefault((user, parent_of(path)), {})
        earlier = noted.get(path)
        if earlier is None or earlier.copy != note.copy or note.since_ns < earlier.since_ns:
            noted[path] = note

    def is_noted(self, files: UserFiles, path: bytes) -> bool:
        """Whether the copy at a path is noted. Drops the note of one that has gone."""
        key = (files.user, parent_of(path))
        noted = self._by_directory.get(key, {})
        if path not in noted:
            return False
        if noted[path].copy == _copy_at(files, path):
            return True

        del noted[path]
        if not noted:
            del self._by_directory[key]
        return False

    def any_made_before(self, files: UserFiles, directory: bytes, changed_ns: int) -> bool:
        """Whether a noted copy in a directory was, or may have been, made before a change."""
        noted = self._by_directory.get((files.user, directory), {})
        earlier = [path for path, note in noted.items() if note.since_ns <= changed_ns]
        return any(self.is_noted(files, path) for path in earlier)


def _copy_at(files: UserFiles, path: bytes) -> _Copy | None:
    status = files.status(path)
    if status is None:
        return None
    return _Copy(status.st_ino, made_ns(files.directory(parent_of(path)), os.path.basename(path)))
