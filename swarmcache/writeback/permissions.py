"""Gives the copy of a file its mode, group and ACL.

Invariant: no user but its owner can do more with the copy than with the replaced file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable

from swarmcache.writeback.acl import Acl, read_acl, remove_inherited_acl
from swarmcache.writeback.target import Place

_FREE_BITS = stat.S_IRUSR | stat.S_IXUSR  # the owner may gain these
_READ_BY_ALL = 0o444


class Permissions:
    """Those of one copy, which is open as ``fd``. ``note`` is told what could not be kept."""

    def __init__(self, place: Place, fd: int, note: Callable[[str], None]) -> None:
        self._place = place
        self._fd = fd
        self._note = note

    def apply(self, mode: int) -> None:
        """Apply the source's ``mode``, as far as the replaced entry allows. Raises OSError."""
        status = os.fstat(self._fd)
        if former := self._place.former:
            self._replace_file(mode, status, former)
            return

        if linked := self._place.behind_link():
            has_acl = read_acl(os.path.realpath(self._place.path)) is not None
            is_for_same_users = linked.st_gid == status.st_gid and not has_acl
            mode &= stat.S_IRWXU | (linked.st_mode if is_for_same_users else _for_any_group(linked))
        self._set_mode(mode & 0o777)

    def _replace_file(self, mode: int, status: os.stat_result, former: os.stat_result) -> None:
        """Keep the group of the replaced file, and its ACL if that is the user's or inherited.

        Another user could have created the destination to give themselves access to the copy. So
        their group can read only what the source gives to all, and their own ACL is dropped.
        """
        is_own = former.st_uid == status.st_uid
        has_other_group = former.st_gid != status.st_gid
        mask = _replacing(mode, former) >> 3
        if has_other_group and not is_own:
            mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        mode = _replacing(mode, former)
        closed_mode = mode & (stat.S_IRWXU | _for_any_group(former))
        keeps_group = not has_other_group or self._set_group(former.st_gid)

        try:
            acl = read_acl(self._place.path)
            if acl is None:
                remove_inherited_acl(self._fd)
        except OSError as error:
            self._note(f"the ACL of the replaced file could not be read: {error.strerror}")
            self._set_mode(closed_mode)
            return

        if acl is None:
            self._set_mode(mode if keeps_group else closed_mode)
        elif is_own and keeps_group:
            self._set_acl(acl, mode, closed_mode)
        elif acl.is_inherited_by(self._fd):
            of_all = closed_mode & acl.group_rights
            group, others = (mode >> 3, mode) if keeps_group else (of_all, of_all)
            self._set_acl(acl.limited(mask, group, others), mode, closed_mode)
        else:
            if not is_own:
                self._note("the ACL was not kept: the replaced file belonged to another user")
            self._set_mode(closed_mode)

    def _set_group(self, gid: int) -> bool:
        try:
            os.fchown(self._fd, -1, gid)
        except OSError as error:
            self._note(f"the group could not be kept: {error.strerror}")
            return False
        return True

    def _set_acl(self, acl: Acl, mode: int, closed_mode: int) -> None:
        self._set_mode(closed_mode)
        try:
            acl.apply(self._fd, mode)
        except OSError as error:
            self._note(f"the ACL could not be kept: {error.strerror}")

    def _set_mode(self, mode: int) -> None:
        if mode != os.fstat(self._fd).st_mode & 0o777:
            try:
                os.fchmod(self._fd, mode)
            except OSError as error:
                self._note(f"the mode could not be kept: {error.strerror}")


def _replacing(mode: int, former: os.stat_result) -> int:
    """The bits of a source's mode that the replaced file allows.

    Those who can still read keep their right to write, or their next ``cp`` would be refused.
    """
    allowed = mode & (_FREE_BITS | former.st_mode & 0o777)
    return allowed | former.st_mode & (allowed & _READ_BY_ALL) >> 1


def _for_any_group(former: os.stat_result) -> int:
    """The bits for group and others that give no user more than this file, whatever the group."""
    of_all = former.st_mode & former.st_mode >> 3 & stat.S_IRWXO
    return of_all << 3 | of_all
