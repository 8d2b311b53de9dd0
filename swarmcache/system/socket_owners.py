"""Who is behind a UNIX socket, and whether a client may trust that user.

Imported on every cache hit: see ``engine/client/local_socket.py``.
"""

from __future__ import annotations

import os
import stat
from _socket import SO_PEERCRED, SOL_SOCKET, socket

from swarmcache.errors import DaemonUnavailable
from swarmcache.values.locations import SYSTEM_SOCKET

OVERFLOW_UID = "/proc/sys/kernel/overflowuid"
_UCRED_BYTES = 12  # three C integers: pid, uid and gid


def uid_behind(sock: socket) -> int:
    """Return the uid of a UNIX socket's peer or, if it is listening, of its creator.

    Raises OSError.
    """
    return process_behind(sock)[1]


def process_behind(sock: socket) -> tuple[int, int]:
    """Like ``uid_behind``, but return (pid, uid). The pid is 0 outside this PID namespace."""
    credentials = sock.getsockopt(SOL_SOCKET, SO_PEERCRED, _UCRED_BYTES)
    pid, uid, _ = memoryview(credentials).cast("i")
    return pid, uid


def check_directory(path: bytes, directory: os.stat_result, client_uid: int) -> None:
    """Raise DaemonUnavailable if another user could replace the socket in this directory."""
    what = f"the directory of {os.fsdecode(path)}"
    check_owner(what, directory.st_uid, path, client_uid)
    if directory.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise DaemonUnavailable(f"{what} may be written by others")


def check_owner(what: str, uid: int, path: bytes, client_uid: int) -> None:
    """Raise DaemonUnavailable unless the socket at ``path`` may belong to this owner."""
    if uid not in (0, client_uid) and not _is_unmapped_root(uid, path):
        raise DaemonUnavailable(f"{what} belongs to user {uid}, who is neither you nor root")


def _is_unmapped_root(uid: int, path: bytes) -> bool:
    """Whether ``uid`` is the host's root, seen from a user namespace that does not map it.

    All unmapped users appear as the overflow uid, so the path decides: only root can listen on the
    system socket.
    """
    if path != os.fsencode(SYSTEM_SOCKET):
        return False
    try:
        with open("/proc/self/uid_map", "rb") as known, open(OVERFLOW_UID, "rb") as unknown:
            root_known = any(line.split()[1] == b"0" for line in known)
            return not root_known and uid == int(unknown.read())
    except OSError:  # no /proc
        return False
