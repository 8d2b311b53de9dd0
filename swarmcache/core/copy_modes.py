"""Decides the permission bits of a copy.

Invariant: the owner can read every copy, and none is setuid, setgid or sticky.
"""

from __future__ import annotations

from dataclasses import dataclass

UNKNOWN = 0  # as the mode of a source
_READ_BY_OWNER = 0o400
_WRITE_BY_OWNER = 0o200
_EXECUTE_BY_OWNER = 0o100
_READ_BY_ALL = 0o444
_WRITE_BY_ALL = 0o222
_EXECUTE_BY_ALL = 0o111


def source_mode(st_mode: int) -> int:
    """The bits of a source that a copy can have; never ``UNKNOWN``."""
    return st_mode & 0o777 | _READ_BY_OWNER


@dataclass(frozen=True, slots=True)
class CopyModes:
    """The modes in one cache.

    By default all users share one read-only file of the daemon's, so it is readable by all and
    their directories keep others out. The cache of a job has one user. There a copy can be
    ``like_source``, so that ``cp`` of it makes nothing public, and ``editable`` by its owner.
    """

    like_source: bool = False
    editable: bool = False

    def of(self, executable: bool | None, source_mode: int = UNKNOWN) -> int:
        """The mode of a new copy."""
        if self._follows(source_mode):
            mode = source_mode | _READ_BY_OWNER | (_EXECUTE_BY_OWNER if executable else 0)
        else:
            mode = _READ_BY_ALL | (_EXECUTE_BY_ALL if executable else 0)

        if self.editable:
            return mode | _WRITE_BY_OWNER
        return mode & ~_WRITE_BY_ALL

    def of_earlier_copies(self, executable: bool, source_mode: int) -> set[int]:
        """The modes that an unchanged copy may have, if other jobs have kept the cache."""
        modes = {self.of(executable, source_mode), self.of(executable)}
        return modes | {mode & ~_WRITE_BY_ALL for mode in modes}

    def is_right(self, st_mode: int, executable: bool | None, source_mode: int) -> bool:
        """Whether a copy needs no ``chmod``. ``executable`` is None if that is unknown."""
        if self._follows(source_mode):
            return st_mode & 0o7777 == self.of(executable, source_mode)
        return executable is None or executable == bool(st_mode & _EXECUTE_BY_OWNER)

    def _follows(self, source_mode: int) -> bool:
        """Whether a copy takes its mode from its source."""
        return self.like_source and source_mode != UNKNOWN


OWN_MODES = CopyModes(like_source=True, editable=True)  # of a copy that one user has and may edit
