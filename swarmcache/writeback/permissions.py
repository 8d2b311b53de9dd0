"""Gives the copy of a file its mode, group and access control list (ACL).

Invariant: no user but its owner can do more with the copy than with the replaced file.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections.abc import Callable

from msgspec import Struct

from swarmcache.writeback.target import Place
from swarmcache.writeback.temp_files import ENOTSUPP

_FREE_BITS = stat.S_IRUSR | stat.S_IXUSR  # the owner may gain these
_READ_BY_ALL = 0o444
POSIX = "system.posix_acl_access"
NFS4 = "system.nfs4_acl"
_NO_ACL = (errno.ENODATA, errno.ENOENT, errno.ENOSYS, errno.EOPNOTSUPP, ENOTSUPP)
_MODE_PRINCIPALS = (b"OWNER@", b"GROUP@", b"EVERYONE@")
_POSIX_HEADER_BYTES = 4
_POSIX_ENTRY = struct.Struct("<HHI")  # tag, rights, id
_NAMED_USER, _OWNING_GROUP, _NAMED_GROUP, _MASK, _OTHERS = 0x02, 0x04, 0x08, 0x10, 0x20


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
                _remove_inherited_acl(self._fd)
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


class Acl(Struct, frozen=True):
    """One that says more than the mode bits. POSIX and NFSv4 ACLs are extended attributes."""

    attribute: str
    value: bytes

    def apply(self, fd: int, mode: int) -> None:
        """Set the ACL, with the owner's permissions of ``mode`` if it is POSIX. Raises OSError.

        The other mode bits come from the ACL: its mask is stored in the group bits, and many NFSv4
        servers discard the ACL on ``chmod``.
        """
        os.setxattr(fd, self.attribute, self.value)
        if self.attribute == POSIX:
            os.fchmod(fd, mode & 0o700 | os.fstat(fd).st_mode & 0o077)

    def is_inherited_by(self, fd: int) -> bool:
        """Whether a new file has the same POSIX entries for named users and groups."""
        if self.attribute != POSIX:
            return False
        try:
            inherited = Acl(POSIX, os.getxattr(fd, POSIX))
        except OSError:
            return False
        return inherited._named_entries() == self._named_entries()

    @property
    def group_rights(self) -> int:
        """What a POSIX ACL gives to the file's own group, before the mask."""
        return next(rights for tag, rights, _ in self._entries() if tag == _OWNING_GROUP)

    def limited(self, mask: int, group: int, others: int) -> Acl:
        """A POSIX ACL with at most these rights in its mask, for its own group, and for others."""
        limits = {_MASK: mask, _OWNING_GROUP: group, _OTHERS: others}
        entries = (
            _POSIX_ENTRY.pack(tag, rights & limits.get(tag, rights), whose)
            for tag, rights, whose in self._entries()
        )
        return Acl(POSIX, self.value[:_POSIX_HEADER_BYTES] + b"".join(entries))

    def _entries(self) -> list[tuple[int, int, int]]:
        return list(_POSIX_ENTRY.iter_unpack(self.value[_POSIX_HEADER_BYTES:]))

    def _named_entries(self) -> set[tuple[int, int, int]]:
        return {entry for entry in self._entries() if entry[0] in (_NAMED_USER, _NAMED_GROUP)}


def read_acl(path: bytes) -> Acl | None:
    """Return the ACL of a file, or None if it has only mode bits. Raises OSError."""
    for attribute in (POSIX, NFS4):
        try:
            value = os.getxattr(path, attribute, follow_symlinks=False)
        except OSError as error:
            if error.errno not in _NO_ACL:
                raise
        else:
            if attribute == POSIX or names_principals(value):
                return Acl(attribute, value)
    return None


def _remove_inherited_acl(fd: int) -> None:
    """Remove the POSIX ACL that a new file has got from its directory, if any. Raises OSError."""
    try:
        os.getxattr(fd, POSIX)  # usually cached, while a removal always goes to the server
    except OSError as error:
        if error.errno in _NO_ACL:
            return
        raise
    os.removexattr(fd, POSIX)


def names_principals(nfs4_acl: bytes) -> bool:
    """Whether an NFSv4 ACL names a user or group. Servers show plain mode bits as an ACL too.

    The XDR format (RFC 7530, 6.2.1) is a count, then for each entry its type, flags, access mask
    and a length-prefixed name that is padded to four bytes.
    """
    offset = 4
    while offset + 16 <= len(nfs4_acl):
        (length,) = struct.unpack_from(">I", nfs4_acl, offset + 12)
        if nfs4_acl[offset + 16 : offset + 16 + length] not in _MODE_PRINCIPALS:
            return True
        offset += 16 + length + -length % 4
    return False
