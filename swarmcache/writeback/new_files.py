"""Creates the files that ``cp`` writes, and never returns one that was there before.

``O_EXCL`` ensures that, but on NFSv4 its OPEN is followed by a SETATTR, and often a DELEGRETURN,
all under the kernel's lock of the directory. If the server hangs between them, the process cannot
exit either: the killed call leaves a descriptor that ``open_files`` does not know.

So on NFSv4 only the first file of a directory gets ``O_EXCL``. A later one is opened without it,
and is accepted if it has the owner, mode, size and link count that the first had. Otherwise it is
removed and created with ``O_EXCL``: a server with inherited ACLs may give the two different modes.
"""

from __future__ import annotations

import errno
import os
import threading

from swarmcache.engine.client.calls.names import nfs_options
from swarmcache.system import open_files
from swarmcache.writeback.temp_files import CREATE

_MODE = 0o600


class NewFiles:
    """The files that one ``cp`` creates in one directory, from any thread.

    Their descriptors are tracked by ``open_files``. Methods raise OSError.
    """

    def __init__(self, device: int) -> None:
        self.random_names: set[str] = set()

        options = nfs_options(device) or []
        self._is_exclusive = not any(option.startswith(b"vers=4") for option in options)
        self._lock = threading.Lock()  # the kernel would create one file at a time anyway
        self._first: os.stat_result | None = None
        self._paths: dict[int, bytes] = {}  # of the staged files, by inode

    def create(self, path: str, directory_fd: int) -> int:
        """Create a private file under a temporary name, which the caller has chosen at random."""
        self.random_names.add(path)
        if self._is_exclusive:
            return _open(path, CREATE, directory_fd)

        with self._lock:
            fd, _ = self._create(path, directory_fd)
        return fd

    def create_staged(self, path: bytes) -> int:
        """Create a private file under its final name, in a staged directory.

        On a server that ignores case, that name may lead to a file that was staged earlier. This
        raises FileExistsError.
        """
        if self._is_exclusive:
            return _open(path, CREATE, None)

        with self._lock:
            fd, inode = self._create(path, None)
            if inode is not None:
                self._paths[inode] = path
        return fd

    def remove_staged(self, path: bytes) -> None:
        """Remove a file, after which a new one may get its inode number."""
        with self._lock:
            self._paths = {inode: known for inode, known in self._paths.items() if known != path}
            os.unlink(path)

    def _create(self, path: str | bytes, directory_fd: int | None) -> tuple[int, int | None]:
        """Return a new file's descriptor, and its inode if later files are compared with it."""
        if self._is_exclusive:
            return _open(path, CREATE, directory_fd), None

        if self._first is None:
            fd, self._first = _open_and_examine(path, CREATE, directory_fd)
            return fd, self._first.st_ino

        fd, status = _open_and_examine(path, CREATE & ~os.O_EXCL, directory_fd)
        is_staged_already = status.st_ino in self._paths
        if not is_staged_already and _traits(status) == _traits(self._first):
            return fd, status.st_ino

        open_files.close(fd)
        if is_staged_already:
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))

        os.unlink(path, dir_fd=directory_fd)
        self._is_exclusive = True
        return self._create(path, directory_fd)


def _open(path: str | bytes, flags: int, directory_fd: int | None) -> int:
    return open_files.track(os.open(path, flags, _MODE, dir_fd=directory_fd))


def _open_and_examine(
    path: str | bytes, flags: int, directory_fd: int | None
) -> tuple[int, os.stat_result]:
    fd = _open(path, flags, directory_fd)
    try:
        return fd, os.fstat(fd)
    except BaseException:
        open_files.close(fd)
        raise


def _traits(status: os.stat_result) -> tuple[int, int, int, int]:
    return status.st_uid, status.st_mode, status.st_size, status.st_nlink
