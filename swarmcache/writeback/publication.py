"""Renames the staged entries of ``cp -r`` into place, in an order that is safe to interrupt.

A *marker* is a file or link that declares other files complete, such as a checkpoint's ``latest``.
It must not appear before its data, not even after a crash.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from swarmcache.engine.client.calls.names import Names
from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES
from swarmcache.writeback.target import Predecessors
from swarmcache.writeback.temp_files import open_directory, sync_directory

_RANKS = {stat.S_IFDIR: 0, stat.S_IFREG: 1, stat.S_IFLNK: 2}


def publication_key(status: os.stat_result, newest_ns: int = 0) -> tuple[int, int, int]:
    """Sorts entries so that a marker follows the data that it points to.

    Directories come first and links last. Files go oldest first, which is the order in which their
    writer finished them. Of two with the same mtime, the smaller is more likely the marker.
    ``newest_ns``: the latest mtime below a directory.
    """
    rank = _RANKS[stat.S_IFMT(status.st_mode)]
    return rank, max(status.st_mtime_ns, newest_ns), -status.st_size


class Publication:
    """The renames of one command. They are durable after ``sync``. Methods raise OSError.

    ``on_new_mtime`` gets the staged path and the status of a file that needed a later mtime,
    because another process has put one of the same size and mtime there.

    ``skips`` is given for ``--update``. It gets the staged path of each file or link and its
    target, and returns whether that target stays. No file then needs a later mtime.
    """

    def __init__(
        self,
        on_new_mtime: Callable[[bytes, os.stat_result], None],
        on_progress: Callable[[], None],
        skips: Callable[[bytes, bytes], bool] | None = None,
    ) -> None:
        self._skips = skips
        self._on_new_mtime = on_new_mtime
        self._on_progress = on_progress
        self._unsynced: dict[bytes, None] = {}  # directories
        self._has_unsynced_data = False

    def publish(
        self,
        staged: bytes,
        target: bytes,
        ours: os.stat_result,
        *,
        is_newest: bool = False,
        keeps_mtime: bool = False,
    ) -> None:
        """Rename a staged file, link or directory, whose status is ``ours``, to ``target``.

        A link or small file could be a marker, so the data before it is made durable first. The
        file that ``is_newest`` could be one at any size, and follows all earlier renames.
        """
        if stat.S_ISDIR(ours.st_mode):
            self._publish_directory(staged, target, ours)
            return
        is_data = ours.st_size > MARKER_MAX_BYTES
        if is_newest or (self._has_unsynced_data and not is_data):
            self.sync()

        if self._skips:
            if self._skips(staged, target):
                self._on_progress()
                return
        elif stat.S_ISREG(ours.st_mode) and not keeps_mtime and _avoid_clash(staged, target, ours):
            self._on_new_mtime(staged, os.lstat(staged))
        os.rename(staged, target)
        self._note(target, is_data=is_data or is_newest)

    def sync(self) -> None:
        """Make the renames so far durable."""
        for_each(self._sync_directory, list(self._unsynced))
        self._has_unsynced_data = False

    def _sync_directory(self, directory: bytes) -> None:
        del self._unsynced[directory]
        sync(directory)
        self._on_progress()

    def _note(self, target: bytes, *, is_data: bool) -> None:
        """Record a new name, whose directory must be synced."""
        self._unsynced[os.path.dirname(target) or b"."] = None
        self._has_unsynced_data |= is_data
        self._on_progress()

    def _publish_directory(self, staged: bytes, target: bytes, ours: os.stat_result) -> None:
        """Rename a staged directory into place, or else publish its entries one by one.

        Another process may have created the target meanwhile, as each rank of a job may.
        """
        Names().enter(os.path.dirname(target))
        if not os.path.lexists(target):  # a rename would replace an empty one that may be in use
            with suppress(OSError):  # it is there now, or the file system renames no directories
                os.rename(staged, target)
                self._note(target, is_data=True)
                return
        try:
            os.mkdir(target, stat.S_IMODE(ours.st_mode))
        except OSError:
            if not is_real_directory(target, Names()):
                raise
        self._note(target, is_data=True)

        Names().enter(target)
        statuses = self._statuses_in(staged)
        keys = {name: publication_key(status) for name, status in statuses.items()}
        newest = newest_file(keys)
        for name in sorted(keys, key=keys.__getitem__):
            paths = os.path.join(staged, name), os.path.join(target, name)
            self.publish(*paths, statuses[name], is_newest=name == newest)
        self._has_unsynced_data = True

    def _statuses_in(self, directory: bytes) -> dict[bytes, os.stat_result]:
        def examine(name: bytes) -> tuple[bytes, os.stat_result]:
            self._on_progress()
            return name, os.lstat(os.path.join(directory, name))

        names = []
        with os.scandir(directory) as entries:
            for entry in entries:
                names.append(entry.name)
                self._on_progress()
        return dict(side_by_side(examine, names))


def newest_file(keys: dict[bytes, tuple[int, int, int]]) -> bytes | None:
    """Of entries with their ``publication_key``, the regular file that is published last."""
    files = (name for name in reversed(keys) if keys[name][0] == _RANKS[stat.S_IFREG])
    return max(files, key=keys.__getitem__, default=None)


def is_real_directory(path: bytes, names: Names) -> bool:
    """Whether the file server has a directory there, and not a link to one."""
    try:
        return stat.S_ISDIR(names.lstat(path).st_mode)
    except OSError:
        return False


def _avoid_clash(staged: bytes, target: bytes, ours: os.stat_result) -> bool:
    """Give a staged file a later mtime if caches could mistake it for the file at ``target``.

    Returns whether the mtime was changed.
    """
    predecessors = Predecessors()
    with suppress(FileNotFoundError):
        if stat.S_ISREG((there := os.lstat(target)).st_mode):
            predecessors.add(there, ours)
    if not predecessors.may_share(ours.st_mtime_ns):
        return False
    try:
        os.utime(staged, ns=(ours.st_atime_ns, predecessors.later_than_all(ours.st_mtime_ns)))
    except OSError:  # the file system does not let us set times
        return False
    return True


def sync(directory: bytes) -> None:
    """Make the names in a directory durable, if it is listable. Raises OSError."""
    with suppress(PermissionError), open_directory(directory) as fd:
        sync_directory(fd)
