"""The meeting place of the jobs that share a swarm: a private directory on the file server.

    ROOT/secret            random, and the same for all of the user's names
    ROOT/NAME@P.swarm/N    term N: a symbolic link whose text is its tracker's address, or "vacant"

Jobs that cannot exchange anything meet in different places: P is their network protocol number,
followed by ``@encrypted`` if they require encryption.

``core/sharing.py`` decides what to do with the terms. A symbolic link is created together with its
text in one exclusive operation, so there are no locks and no partial entries. Only the server can
answer that operation, and it makes the client discard what it has cached of that name.

Every function may hang, and raises DirectoryUnusable or OSError.

Invariant: a term is removed only if a higher one exists, or with a name that is long out of use.
"""

from __future__ import annotations

import errno
import os
import random
import re
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from swarmcache.base.locations import SHARE_NAME_PATTERN
from swarmcache.base.protocol_numbers import NETWORK_PROTOCOL
from swarmcache.core.sharing import VACANT, Term
from swarmcache.errors import DirectoryUnusable

NAME = re.compile(SHARE_NAME_PATTERN)
SECRET_BYTES = 32
# A name is removed this long after its last election. If it is still in use, its tracker puts the
# term back.
UNUSED_S = 7 * 24 * 3600.0
# How many other names are examined for each new one.
PRUNED_MAX = 16
_SUFFIX, _SECRET, _VACANT_TEXT = ".swarm", "secret", "vacant"
_NUMBER = re.compile(r"[1-9][0-9]{0,17}")
_LEFTOVER = re.compile(rf"{_SECRET}\.[0-9a-f]{{16}}")
# Pauses between attempts to open. After EEXIST, a file system's client may still cache ENOENT.
_HIDDEN_PAUSES_S = (0.0, 0.1, 0.4, 1.5, 3.0)


def read_secret(root: str) -> bytes:
    """The user's secret. The first job creates it."""
    with _private_directory(root) as directory:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        fd = _open_or_create(
            lambda: os.open(_SECRET, flags, dir_fd=directory), lambda: _create_secret(directory)
        )
    try:
        _check_private(fd, f"{root}/{_SECRET}")
        secret = os.read(fd, SECRET_BYTES + 1)
    finally:
        os.close(fd)
    if len(secret) != SECRET_BYTES:
        raise DirectoryUnusable(f"{root}/{_SECRET} is corrupt", remedy="remove it")
    return secret


class MeetingPlace:
    """The terms of one name."""

    def __init__(self, root: str, name: str, *, encrypted: bool = False) -> None:
        assert NAME.fullmatch(name), "the name was not checked"
        self.root = root
        stem = f"{root}/{name}@{NETWORK_PROTOCOL}"
        plain_path, encrypted_path = (f"{stem}{tag}{_SUFFIX}" for tag in ("", "@encrypted"))
        self.path = encrypted_path if encrypted else plain_path
        self._twin = plain_path if encrypted else encrypted_path

    def has_twin(self) -> bool:
        """Whether jobs have used this name with the other choice of encryption."""
        return os.path.lexists(self._twin)

    def latest(self) -> Term:
        """Read the term with the highest number; term 0 if there is none."""
        with _private_directory(self.path) as directory:
            return _read(max(_numbers(directory), default=0), directory)

    def bid(self, term: Term) -> Term:
        """Try to create a term, and return the latest one: ``term`` itself if this bid has won.

        Once the term exists, all but the highest are removed.
        """
        with _private_directory(self.path) as directory:
            try:
                os.symlink(term.tracker or _VACANT_TEXT, str(term.number), dir_fd=directory)
            except OSError as error:
                # The error proves nothing: sshfs has no EEXIST, and NFS may have sent the request
                # twice.
                found = _read(max([term.number, *_numbers(directory)]), directory)
                if found.tracker is None and not isinstance(error, FileExistsError):
                    raise
                if found != term:
                    return found

            *lower, highest = sorted({term.number, *_numbers(directory)})
            for number in lower:
                with suppress(OSError):
                    os.unlink(str(number), dir_fd=directory)
            return term if highest == term.number else _read(highest, directory)

    def prune(self) -> None:
        """Remove some of the names that are out of use. Call this once for each new name."""
        names = [n for n in os.listdir(self.root) if n.endswith(_SUFFIX) or _LEFTOVER.fullmatch(n)]
        for name in random.sample(names, min(len(names), PRUNED_MAX)):
            path = f"{self.root}/{name}"
            with suppress(OSError):
                status = os.lstat(path)
                if time.time() - status.st_mtime < UNUSED_S:
                    continue
                if stat.S_ISDIR(status.st_mode):
                    for number in _numbers(path):
                        os.unlink(f"{path}/{number}")
                    os.rmdir(path)
                elif _LEFTOVER.fullmatch(name):
                    os.unlink(path)


def _numbers(directory: int | str) -> list[int]:
    """The numbers of the terms in a directory."""
    return [int(name) for name in os.listdir(directory) if _NUMBER.fullmatch(name)]


def _read(number: int, directory: int) -> Term:
    """Read one term. Its tracker is None if the link has vanished or is not visible yet."""
    if not number:
        return Term(0, VACANT)
    try:
        text = os.readlink(str(number), dir_fd=directory)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return Term(number, None)
        if error.errno != errno.EINVAL:
            raise
        text = "not a link"  # like any invalid address, it counts as a tracker that is gone
    return Term(number, VACANT if text == _VACANT_TEXT else text)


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
def _private_directory(path: str) -> Iterator[int]:
    """Open a directory, which is created if necessary."""

    def create() -> None:
        with suppress(FileExistsError):
            os.makedirs(os.path.dirname(path), 0o700)
        os.mkdir(path, 0o700)

    fd = _open_or_create(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), create)
    try:
        _check_private(fd, path)
        yield fd
    finally:
        os.close(fd)


def _open_or_create(open_it: Callable[[], int], create: Callable[[], None]) -> int:
    """Open a file or directory, creating it if needed. Other jobs may create it concurrently."""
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
