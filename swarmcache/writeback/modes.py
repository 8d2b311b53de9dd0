"""The mode that ``cp`` gives to the result: that of the source or, in a cache, of its original.

The modes in a cache may differ from the originals' (see ``system/logic/copy_modes.py``): shared
files lack write permission, and a directory that only leads to copies is sticky and admits one
user.
"""

from __future__ import annotations

import os
import stat
import threading
from contextlib import suppress

from swarmcache.engine.client.names import is_too_long
from swarmcache.engine.wire.layers import without_layer
from swarmcache.system.copies import is_user_directory
from swarmcache.system.job_mounts import own_points
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.locations import OWN_DIRECTORY
from swarmcache.values.paths import with_ancestors
from swarmcache.values.views import behind_view

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.store.records.reader import RecordReader

PRIVATE = "only you can read it, because its source is a cached copy whose original is missing"
_HIDDEN = "only you can read it, because run --mount hides the mode of its original"
_WRITE_BY_ANY = 0o222  # which no shared copy has, whatever its original has


class Modes:
    """Chooses the modes for one ``cp``.

    Remembers which directories are in a cache, so that other sources cost no call per file.
    """

    def __init__(self) -> None:
        self._tops = {b"/": b""}  # the results of ``_top``
        self._readers: dict[bytes, RecordReader] = {}  # by the results of ``_top``
        self._reading = threading.Lock()  # a reader serves one thread at a time
        self._mounted = own_points()  # the original's mode for each mount point of ``run --mount``

    def of(self, real_path: bytes, status: os.stat_result) -> tuple[int, str]:
        """Return the mode for the copy of a file or directory, and a note or ""."""
        mode, is_directory = stat.S_IMODE(status.st_mode), stat.S_ISDIR(status.st_mode)
        if mounted := self._of_mounted(real_path, mode):
            return mounted

        top = self._top(real_path if is_directory else os.path.dirname(real_path))
        if not top:
            return mode, ""
        original = behind_view(real_path)[len(top) :] or b"/"
        is_sticky = is_directory and bool(mode & stat.S_ISVTX)
        if original.startswith(b"/" + os.fsencode(OWN_DIRECTORY)):  # such as an unpacked archive
            return 0o755 if is_sticky else mode, ""

        # A job may have closed the entry to others, or put a private file in its place.
        closed = sum(bits for bits in (stat.S_IRWXG, stat.S_IRWXO) if not mode & bits)
        allowed = 0o7777 if is_sticky else 0o7777 & ~closed
        if mounted := self._of_mounted(original, mode):  # its status would be that of a copy
            return mounted[0] & allowed, mounted[1]
        with suppress(OSError):
            original_status = os.stat(original)
            if stat.S_IFMT(original_status.st_mode) == stat.S_IFMT(status.st_mode):
                return original_status.st_mode & allowed, ""

        # The original is missing. If the entry is a copy of it, it may have been private.
        may_be_copy = is_sticky if is_directory else self._may_be_copy(top, real_path, status)
        if may_be_copy:
            return mode & stat.S_IRWXU | stat.S_IWUSR, PRIVATE
        return mode, ""

    def original_of(self, real_path: bytes) -> bytes:
        """The path that an entry of a cache stands for; empty for an entry outside the caches."""
        top = self._top(os.path.dirname(real_path))
        return behind_view(real_path)[len(top) :] if top else b""

    def real_original_of(self, real_path: bytes) -> bytes:
        """``original_of`` as a real path. An environment's layer stands for that environment."""
        original = self.original_of(real_path)
        return os.path.realpath(without_layer(original)) if original else b""

    def is_in_layer(self, real_path: bytes) -> bool:
        """Whether an entry is part of the layer that relocates the copy of an environment."""
        original = self.original_of(real_path)
        return without_layer(original) != original

    def is_of_job(self, real_path: bytes, status: os.stat_result) -> bool:
        """Whether a job has made or changed a file or link in a cache. In doubt it has."""
        top = self._top(os.path.dirname(real_path))
        with suppress(OSError):
            return self._is_unrecorded(top, real_path, status)
        return True

    def _of_mounted(self, path: bytes, mode: int) -> tuple[int, str] | None:
        """The result of ``of`` if ``run --mount`` hides the original at a path."""
        if path in self._mounted:
            return self._mounted[path], ""
        if self._mounted and any(above in self._mounted for above in with_ancestors(path)):
            return mode & stat.S_IRWXU | stat.S_IWUSR, _HIDDEN
        return None

    def _may_be_copy(self, top: bytes, path: bytes, status: os.stat_result) -> bool:
        """Whether a file in a cache may be a copy, even a renamed one, which no record lists."""
        if not status.st_mode & _WRITE_BY_ANY or status.st_uid != os.geteuid():
            return True

        with suppress(OSError):
            return not self._is_unrecorded(top, path, status)
        return True

    def _is_unrecorded(self, top: bytes, path: bytes, status: os.stat_result) -> bool:
        """Whether no record of its cache describes a file or link. Raises OSError."""
        with IMPORTING:
            from swarmcache.store.records.reader import RecordReader

        with self._reading:
            if top not in self._readers:
                self._readers[top] = RecordReader(top)
            return self._readers[top].is_of_job(path, status)

    def close(self) -> None:
        """Close the records of caches. ``of`` opens them again if it needs them."""
        while self._readers:
            self._readers.popitem()[1].close()

    def _top(self, directory: bytes) -> bytes:
        """The user's directory of the cache in which this one is; empty if it is in none."""
        if is_too_long(directory):
            return b""

        unknown = []
        while directory.startswith(b"/") and directory not in self._tops:
            unknown.append(directory)
            directory = os.path.dirname(directory)
        top = self._tops.get(directory, b"")
        # In the namespace of ``run --mount``, all other users have one uid, that of root too.
        root_uid = os.stat("/proc").st_uid if unknown and self._mounted else 0
        for path in reversed(unknown):
            top = self._tops[path] = top or (path if is_user_directory(path, root_uid) else b"")
        return top
