"""Checks that the kernel's path for a client's descriptor means the same file to the daemon.

Any user can create a mount namespace and mount a directory of their own over another user's. The
kernel then reports the other user's path for their file, which must not be cached under that path.
"""

from __future__ import annotations

import os

from swarmcache.engine.daemon.credentials import Credentials, acting_as
from swarmcache.errors import SourceFailed, SourceUnreadable
from swarmcache.system.files.mount_table import Mount, find_mount
from swarmcache.system.procfs import mount_id_of

_NAME_FAULT = (
    "the daemon cannot resolve this path to the open file"
    " (it was deleted or renamed, or is mounted only in this job or container)"
)


def check_name(
    fd: int,
    path: bytes,
    status: os.stat_result,
    mounts: dict[bytes, Mount],
    client: Credentials | None = None,
) -> None:
    """Require that ``path`` leads to the open file in the daemon's mount namespace.

    The lookup is made as ``client``, since root may be squashed. If it is denied, a file opened on
    the daemon's own mount needs none. For a file from another mount namespace, the daemon repeats
    it with its own rights. Raises SourceUnreadable, SourceFailed.
    """
    if not path.startswith(b"/"):
        raise SourceUnreadable(_NAME_FAULT)
    with acting_as(client):
        seen = _look_up(path)
    if seen is None:
        same_mount = _mount_id(fd) == find_mount(mounts, path).mount_id
        if same_mount and not path.endswith(b" (deleted)"):
            return
        with acting_as(None):
            seen = _look_up(path)
    if seen is None or not os.path.samestat(seen, status):
        raise SourceUnreadable(_NAME_FAULT)


def access_denied(what: str) -> SourceFailed:
    """The error for a descriptor on which the daemon may not even call ``fstat``."""
    return SourceFailed(
        f"the file system denies the daemon access to {what}: "
        "if it is a private FUSE mount, mount it with -o allow_root or -o allow_other"
    )


def _look_up(path: bytes) -> os.stat_result | None:
    """The ``lstat`` of a path; None if permission is denied."""
    try:
        return os.stat(path, follow_symlinks=False)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise SourceUnreadable(_NAME_FAULT) from error
    except PermissionError:
        return None
    except OSError as error:
        raise SourceFailed(f"cannot stat the source: {error}") from error


def _mount_id(fd: int) -> int:
    """The mount that the descriptor was opened on."""
    try:
        return mount_id_of(fd)
    except OSError as error:
        raise SourceFailed(f"cannot stat the source: {error}") from error
