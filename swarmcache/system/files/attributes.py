"""Reads the rights of originals, and sets the attributes of copies (``logic/copy_modes.py``)."""

from __future__ import annotations

import errno
import os
import stat
import struct
from functools import cache

from swarmcache.system.logic.copy_modes import (
    NO_ID,
    Account,
    CopyAttributes,
    Rights,
    source_mode,
    without_group,
)

ACL_NAME = "system.posix_acl_access"
# From linux/posix_acl_xattr.h and linux/posix_acl.h: a version, then tag, permissions and id.
ACL_HEADER = struct.pack("<I", 2)
ACL_ENTRY = struct.Struct("<HHI")
USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_USUAL_OVERFLOW_GID = 65534
# The group is not the caller's, is unknown in its user namespace, or has used up its quota.
_GROUP_REFUSED = (errno.EPERM, errno.EINVAL, errno.EDQUOT)


def own_account() -> Account:
    """The user and groups of this process."""
    return Account(os.geteuid(), frozenset([os.getegid(), *os.getgroups()]))


def may_hide_acl(st_mode: int) -> bool:
    """Whether the group has more rights than others, which may be only the mask of an ACL."""
    return bool(st_mode >> 3 & ~st_mode & stat.S_IRWXO)


def rights_of(st_mode: int, st_gid: int, original: int | bytes) -> Rights:
    """The rights of an original, given as a descriptor or a path. Raises OSError.

    Reading an ACL may cost the file server a call, so it is done only if ``may_hide_acl``.
    """
    acl = read_acl(original) if may_hide_acl(st_mode) else None
    return Rights(source_mode(_within_acl(st_mode, acl) if acl else st_mode), known_group(st_gid))


def known_group(st_gid: int) -> int:
    """A gid, or ``NO_ID`` for the one that stands for all that a user namespace lacks."""
    return NO_ID if st_gid == _overflow_gid() else st_gid


@cache
def _overflow_gid() -> int:
    try:
        with open("/proc/sys/kernel/overflowgid", "rb") as file:
            return int(file.read())
    except OSError:  # a container may hide it
        return _USUAL_OVERFLOW_GID


def read_acl(file: int | bytes, name: str = ACL_NAME) -> bytes | None:
    """The POSIX ACL of a file, in the kernel's format; None if it has none. Raises OSError."""
    try:
        return os.getxattr(file, name)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return None
        raise


def _within_acl(st_mode: int, acl: bytes) -> int:
    """A mode that gives the group only its own entry, and admits no reader whom an entry denies."""
    for tag, permissions, _ in ACL_ENTRY.iter_unpack(acl[len(ACL_HEADER) :]):
        withheld = ~permissions & stat.S_IRWXO
        denies = bool(withheld & stat.S_IROTH)
        if tag == GROUP_OBJ or (tag == USER and denies):
            st_mode &= ~(withheld << 3)
        if tag in (USER, GROUP) and denies:
            st_mode &= ~withheld
    return st_mode


def set_attributes(fd: int, wanted: CopyAttributes) -> None:
    """Give an open file or directory its attributes. Raises OSError."""
    status, mode = os.fstat(fd), wanted.mode
    if wanted.group not in (NO_ID, status.st_gid):
        try:
            os.fchown(fd, NO_ID, wanted.group)
        except OSError as error:
            if error.errno not in _GROUP_REFUSED:
                raise
            mode = without_group(mode)

    if stat.S_IMODE(status.st_mode) != mode:
        os.fchmod(fd, mode)
    if wanted.owner not in (NO_ID, status.st_uid):
        os.fchown(fd, wanted.owner, NO_ID)
