"""Kernel leases, which tell without a race whether others have a file open.

The kernel signals a lease holder when an open is waiting. The default, SIGIO, would kill this
process, so SIGURG is requested, which is ignored by default. The signal is not needed, since leases
are held for a few milliseconds.
"""

from __future__ import annotations

import errno
import fcntl
import signal

NOT_OFFERED = (errno.EINVAL, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)


def take_lease(fd: int, kind: int = fcntl.F_WRLCK) -> bool:
    """Try to take a kernel lease, and return whether it was granted. Raises OSError.

    ``F_RDLCK`` is granted where others have the file open for reading only.
    """
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, kind)
    except (BlockingIOError, PermissionError):
        return False
    return True


def may_have_writer(fd: int) -> bool:
    """Whether a process has this read-only descriptor's file open or mapped for writing.

    True for another user's file, and False on a file system without leases. Raises OSError.
    """
    try:
        if not take_lease(fd, fcntl.F_RDLCK):
            return True
    except OSError as error:
        if error.errno in NOT_OFFERED:
            return False
        raise
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False
