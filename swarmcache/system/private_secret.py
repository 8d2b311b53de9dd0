"""A random secret in a directory that only its user can enter, both made on first use.

Several processes may make them at once, also on a file server. Every function raises
DirectoryUnusable or OSError.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from swarmcache.errors import DirectoryUnusable
from swarmcache.system.files.descriptors import closing_fd

SECRET_BYTES = 32
_SECRET = "secret"  # noqa: S105 (a file name)
LEFTOVER = re.compile(rf"{_SECRET}\.[0-9a-f]{{16}}")  # of a process that was killed
# Pauses between attempts to open. After EEXIST, a file system's client may still cache ENOENT.
_HIDDEN_PAUSES_S = (0.0, 0.1, 0.4, 1.5, 3.0)


def read_secret(root: str) -> bytes:
    """The secret in the directory ``root``. The first caller creates it."""
    with private_directory(root) as directory:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        fd = _open_or_create(
            lambda: os.open(_SECRET, flags, dir_fd=directory), lambda: _create_secret(directory)
        )
    with closing_fd(fd):
        _check_private(fd, f"{root}/{_SECRET}")
        secret = os.read(fd, SECRET_BYTES + 1)
    if len(secret) != SECRET_BYTES:
        raise DirectoryUnusable(f"{root}/{_SECRET} is corrupt", remedy="remove it")
    return secret


def _create_secret(directory: int) -> None:
    """Write a secret under a temporary name, and link it into place unless one exists."""
    name = f"{_SECRET}.{os.urandom(8).hex()}"
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
    try:
        with open(fd, "wb") as file:
            file.write(os.urandom(SECRET_BYTES))
            file.flush()
            os.fsync(fd)
        os.link(name, _SECRET, src_dir_fd=directory, dst_dir_fd=directory)
    finally:
        with suppress(OSError):
            os.unlink(name, dir_fd=directory)


@contextmanager
def private_directory(path: str) -> Iterator[int]:
    """Open a directory, which is created if necessary."""

    def create() -> None:
        with suppress(FileExistsError):
            os.makedirs(os.path.dirname(path), 0o700)
        os.mkdir(path, 0o700)

    fd = _open_or_create(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), create)
    with closing_fd(fd):
        _check_private(fd, path)
        yield fd


def _open_or_create(open_it: Callable[[], int], create: Callable[[], None]) -> int:
    """Open a file or directory, creating it if needed. Others may create it concurrently."""
    for pause_s in _HIDDEN_PAUSES_S:
        time.sleep(pause_s)
        with suppress(FileNotFoundError):
            return open_it()
        try:
            create()
        except FileExistsError:
            continue
        except OSError:
            with suppress(FileNotFoundError):  # sshfs has no EEXIST
                return open_it()
            raise
        break
    return open_it()


def _check_private(fd: int, path: str) -> None:
    status = os.fstat(fd)
    if status.st_uid != os.geteuid():
        raise DirectoryUnusable(f"{path} belongs to uid {status.st_uid}", remedy="remove it")
    if status.st_mode & 0o077:
        raise DirectoryUnusable(
            f"{path} has mode {stat.S_IMODE(status.st_mode):04o}, so it is open to other users",
            remedy="remove it",
        )
