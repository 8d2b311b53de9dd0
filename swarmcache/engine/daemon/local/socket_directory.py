"""Applies the clients' rule for the socket's directory on the daemon's side.

A daemon in a directory that clients distrust would look healthy while every job falls back.
"""

from __future__ import annotations

import os
import shlex
import stat
from pathlib import Path

from swarmcache.errors import DaemonUnavailable, DirectoryUnusable
from swarmcache.system.socket_owners import check_directory


def check_socket_directory(path: Path) -> None:
    """Raise DirectoryUnusable if no client would trust this user's daemon at ``path``; OSError."""
    status = os.stat(path.parent)
    own_uid = os.geteuid()
    try:
        # Root's daemon serves all users, including the directory's owner.
        check_directory(os.fsencode(path), status, own_uid or status.st_uid)
    except DaemonUnavailable as error:
        remedy = "name a socket in a directory of its own in daemon.socket"
        if status.st_uid == own_uid and not status.st_mode & stat.S_ISVTX:  # not one like /tmp
            remedy = f"run chmod go-w {shlex.quote(str(path.parent))}, or {remedy}"
        raise DirectoryUnusable(
            f"{error}, so clients would not trust the daemon", remedy=remedy
        ) from error
