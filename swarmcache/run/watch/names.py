"""The file server calls of ``logic/name_watch.py``. Use them outside the job's namespace."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.run.logic.name_watch import Compared, Cover, Examined, Stamp
from swarmcache.system.files.stale_names import listed_inodes

_GONE = (FileNotFoundError, NotADirectoryError)
_NO_INODE = -1


def examine(parents: Iterable[bytes]) -> Examined:
    """Get the stamp of each directory.

    The calls need not overlap: the kernel usually has the answers, and no job waits for them.
    """
    stamps: dict[bytes, Stamp] = {}
    for parent in parents:
        try:
            status = os.stat(parent or b"/")
            stamps[parent] = (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        except _GONE:
            stamps[parent] = (_NO_INODE, 0, 0)
        except OSError:
            continue
    return Examined(stamps)


class CoveredInodes:
    """The inode below each mount. It is looked up once, since the mount keeps it in place."""

    def __init__(self) -> None:
        self._inodes: dict[Cover, int] = {}

    def keep_only(self, covers: Iterable[Cover]) -> None:
        """Forget the other mounts, whose ids the kernel uses again."""
        self._inodes = {cover: self._inodes[cover] for cover in covers if cover in self._inodes}

    def compare(self, covers: Mapping[bytes, Collection[Cover]]) -> Compared:
        """Find the covers whose parents list another inode for their names."""
        stale: dict[bytes, list[Cover]] = {}
        denied: list[bytes] = []

        def compare_in(parent: bytes) -> None:
            try:
                stale[parent] = self._stale_in(parent, covers[parent])
            except _GONE:
                stale[parent] = list(covers[parent])
            except PermissionError:
                denied.append(parent)
            except OSError:
                return  # the next round tries again

        side_by_side(compare_in, covers)
        return Compared(stale, denied)

    def _stale_in(self, parent: bytes, covers: Collection[Cover]) -> list[Cover]:
        listed = listed_inodes(parent or b"/")
        return [cover for cover in covers if listed.get(cover.name) != self._inode_of(cover)]

    def _inode_of(self, cover: Cover) -> int:
        if cover not in self._inodes:
            try:
                self._inodes[cover] = os.lstat(cover.point).st_ino
            except _GONE:
                return _NO_INODE
        return self._inodes[cover]
