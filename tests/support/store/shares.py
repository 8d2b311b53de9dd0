"""A cache that several users fill. They differ only in their names."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.layout.user_tree import User
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES, UserLimits
from tests.support.disk_helpers import CHUNK_BYTES, a_file, fill
from tests.support.store.eviction import FILE_BYTES, SIZE_BYTES

ANN, BEN, CY = (User(os.geteuid(), name) for name in ("ann", "ben", "cy"))


class Node:
    """A cache in which every copy is young, and idle after ``idle_s``."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self._stack = root, stack

    def open(self, files: int, *, limit: int | None = None, idle_s=0.0, disks=1) -> None:
        """``files`` and ``limit``: the room of each disk, and of a user on it."""
        self._stack.close()
        self.cache = Cache(
            [
                CacheDir(
                    self.root / str(disk),
                    min_free=lambda _: 0,
                    max_usage=lambda _: files * FILE_BYTES + UNCOUNTED_MAX_BYTES,
                    min_age_s=3600.0,
                    users=UserLimits(limit and (lambda _: limit * FILE_BYTES), idle_s),
                )
                for disk in range(disks)
            ]
        )
        self._stack.callback(self.cache.close)

    def get(self, user: User, *numbers: int, link: bool = True) -> list[Path]:
        paths = []
        for number in numbers:
            version, data = file(number)
            if self.cache.lookup(version, user) is None:
                partial = self.cache.begin(version, CHUNK_BYTES, user.name)
                fill(partial, data).publish([user] if link else [])
            paths.append(Path(self.cache.user_path(version, user)))
        return paths

    def cached(self) -> list[int]:
        entries = (entry for page in self.cache.entries(b"/nfs/f") for entry in page)
        return sorted(int(os.path.basename(entry.replica.path)) for entry in entries)


def file(number: int) -> tuple[FileVersion, bytes]:
    return a_file(SIZE_BYTES, b"/nfs/f/%d" % number, number)
