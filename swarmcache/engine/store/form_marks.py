"""The marks that say in which *form* a cache directory is stored: the number of its migrations.

    <cache.dir>/.swarmcache/form-N.begun    migration N may have changed something
    <cache.dir>/.swarmcache/form-N          it has ended

They are empty files, so a crash cannot leave one half written.
"""

from __future__ import annotations

import os
import re

from swarmcache.errors import CacheDirUnusable
from swarmcache.system.files.durability import Durability

FORM = 1  # what this release stores
_MARK = re.compile(r"form-([0-9]+)(?:\.begun)?")
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC


def of_later_release(path: str, number: str) -> CacheDirUnusable:
    """The refusal of a path that a later release has stored. ``number`` is the evidence."""
    return CacheDirUnusable(
        f"a later release of swarmcache has written {path} ({number})",
        remedy="use that release, or empty the cache directory, or name another one",
    )


class FormMarks:
    """The marks of one cache directory. Methods raise OSError."""

    def __init__(self, own_fd: int, own_path: str, durability: Durability) -> None:
        """Read the marks in ``.swarmcache``. Raises CacheDirUnusable for a later form."""
        self._fd = own_fd
        self._durability = durability
        self._names = os.listdir(own_fd)

        marks = filter(None, map(_MARK.fullmatch, self._names))
        form = max((int(mark[1]) for mark in marks), default=0)
        if form > FORM:
            raise of_later_release(own_path, f"form {form}, and this one knows {FORM}")

    def pending(self) -> list[int]:
        """The numbers of the migrations that have not ended, in order."""
        return [number for number in range(1, FORM + 1) if f"form-{number}" not in self._names]

    def begin(self, number: int) -> None:
        os.close(os.open(f"form-{number}.begun", _CREATE, 0o600, dir_fd=self._fd))
        self._durability.sync(self._fd)

    def end(self, number: int) -> None:
        """Not synced, since a migration can be repeated."""
        name = f"form-{number}"
        os.rename(f"{name}.begun", name, src_dir_fd=self._fd, dst_dir_fd=self._fd)
