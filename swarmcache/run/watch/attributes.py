"""Gives the destinations of a copy tool the attributes that the job could not see or set.

In its user namespace, a job can give a file only its primary group, and no ACL. And a mounted copy
may have fewer rights than its original, which ``cp -a`` to the scratch space and back passes on.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.engine.wire.deliveries import Call
from swarmcache.system.files.attributes import ACL_NAME, read_acl

_ACL_NAMES = (ACL_NAME, "system.posix_acl_default")


class _Before(NamedTuple):
    """An original before a tool has run. ``shown_mode``: the one that the job has seen."""

    path: bytes
    group: int
    mode: int = 0
    shown_mode: int = 0
    acls: tuple[tuple[str, bytes], ...] = ()


class HiddenAttributes:
    """Those of the destinations of one call. It is false if there are none."""

    def __init__(self, call: Call, copies: Mapping[bytes, bytes], inside: bytes) -> None:
        """Call it before the tool runs. ``inside``: the root directory that the job sees.

        ``copies``: what the job has seen at each released point.
        """
        paths = [*call.hiding, *(it.destination for it in call.writes if it.destination in copies)]
        kept = side_by_side(lambda path: _hidden_of(path, copies.get(path, path)), paths)
        taken = side_by_side(lambda pair: _group_of(inside + pair[0], pair[1]), call.taking_groups)
        self._originals = list({each.path: each for each in (*taken, *kept) if each}.values())

    def __bool__(self) -> bool:
        return bool(self._originals)

    def restore(self) -> None:
        side_by_side(_restore, self._originals)


def _group_of(source: bytes, destination: bytes) -> _Before | None:
    with suppress(OSError):
        if (group := os.lstat(source).st_gid) in os.getgroups():
            return _Before(destination, group)
    return None


def _hidden_of(path: bytes, shown: bytes) -> _Before | None:
    with suppress(OSError):
        status = os.lstat(path)
        mode, shown_mode = stat.S_IMODE(status.st_mode), stat.S_IMODE(os.lstat(shown).st_mode)
        acls = () if stat.S_ISLNK(status.st_mode) else _acls_of(path)
        if status.st_gid != os.getegid() or shown_mode != mode or acls:
            return _Before(path, status.st_gid, mode, shown_mode, acls)
    return None


def _acls_of(path: bytes) -> tuple[tuple[str, bytes], ...]:
    """Raises OSError."""
    return tuple((name, acl) for name in _ACL_NAMES if (acl := read_acl(path, name)) is not None)


def _restore(before: _Before) -> None:
    """The group comes first, so that the primary group never has the original's rights."""
    with suppress(OSError):
        status = os.lstat(before.path)
        if status.st_gid == os.getegid() != before.group:
            os.chown(before.path, -1, before.group, follow_symlinks=False)

        if stat.S_ISLNK(status.st_mode) or stat.S_IMODE(status.st_mode) != before.shown_mode:
            return  # the job has chosen a mode
        if before.acls:  # they include the mode, whose group bits are only their mask
            for name, acl in set(before.acls).difference(_acls_of(before.path)):
                os.setxattr(before.path, name, acl)
        elif before.shown_mode != before.mode:
            os.chmod(before.path, before.mode)
