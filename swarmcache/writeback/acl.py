"""Reads the access control list (ACL) of a file that ``cp`` replaces, and applies it to the copy.

POSIX and NFSv4 ACLs are both extended attributes.
"""

from __future__ import annotations

import errno
import os
import struct
from dataclasses import dataclass

from swarmcache.writeback.temp_files import ENOTSUPP

POSIX = "system.posix_acl_access"
NFS4 = "system.nfs4_acl"
_NO_ACL = (errno.ENODATA, errno.ENOENT, errno.ENOSYS, errno.EOPNOTSUPP, ENOTSUPP)
_MODE_PRINCIPALS = (b"OWNER@", b"GROUP@", b"EVERYONE@")
_POSIX_HEADER_BYTES = 4
_POSIX_ENTRY = struct.Struct("<HHI")  # tag, rights, id
_NAMED_USER, _OWNING_GROUP, _NAMED_GROUP, _MASK, _OTHERS = 0x02, 0x04, 0x08, 0x10, 0x20


@dataclass(frozen=True, slots=True)
class Acl:
    """An ACL that says more than the mode bits do."""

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


def remove_inherited_acl(fd: int) -> None:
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
