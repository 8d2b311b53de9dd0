"""Creates the temporary files of ``cp``, and removes those that killed writers have abandoned.

    .swarmcache-cp-TAG-RANDOM       TAG: 12 hex digits that identify this host and boot
    .swarmcache-cp-TAG-RANDOM.d/    a staging directory of ``cp -r``; its lock file stands for it

A writer holds an flock on its file, so an unlocked file with this host's tag is abandoned. Not
every file system shares locks between hosts, so another host's file must also be old. Its age
counts from the ctime too, because the writer sets the source's mtime before it has finished.

Invariant: a file that may still be written is never removed.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import socket
import stat
import threading
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from itertools import islice

from blake3 import blake3
from msgspec import Struct

from swarmcache.engine.client.names import nfs_options
from swarmcache.system import open_files
from swarmcache.system.clock import boot_uuid
from swarmcache.system.confined import open_within, status_within
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, unlink_if_there
from swarmcache.values.locations import COPY_PREFIX

# A writer on another host is presumed dead after this long without a write.
ABANDONED_AFTER_S = 24 * 3600.0
# Directory entries scanned before a copy; a million would take seconds. ``swarmcache doctor
# --clean`` scans them all.
LISTED_MAX = 20_000
LOCKING_S = 1.0  # the time that the writer of an empty file is given to lock it
LOCK_NAME = f"{COPY_PREFIX}lock"
_STAGING = ".d"
_NAME = re.compile(re.escape(COPY_PREFIX) + r"[0-9a-f]{12}-[0-9a-f]{16}(\.d)?")
CREATE = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
LIST = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_LOOK = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
ENOTSUPP = 524  # the kernel's internal "not supported", which Cray DVS returns to programs
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, ENOTSUPP)
_NO_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOSYS, errno.EOPNOTSUPP, ENOTSUPP)
_MODE = 0o600


class LeftOver(Struct, frozen=True):
    """A temporary file or staging directory that was removed."""

    name: str
    size_bytes: int


@cache
def machine_tag() -> str:
    """Return 12 hex digits that identify this host and boot or, without /proc, this process."""
    return blake3(f"{socket.gethostname()} {boot_uuid()}".encode()).hexdigest()[:12]


def new_name() -> str:
    """Return a unique temporary name."""
    return f"{COPY_PREFIX}{machine_tag()}-{os.urandom(8).hex()}"  # ``secrets`` is slow to import


def _create(name: str, directory_fd: int) -> int:
    return os.open(name, CREATE, 0o600, dir_fd=directory_fd)


def make_beside(directory_fd: int, create: Callable[[str, int], int] = _create) -> tuple[int, str]:
    """Create and lock an empty private file; return its descriptor and name. Raises OSError."""
    while True:
        name = new_name()
        try:
            fd = create(name, directory_fd)
        except OSError:
            raise
        except BaseException:  # a signal handler ran just after the file was created
            unlink_if_there(name, directory_fd)
            raise
        try:
            _lock(fd)
            if _is_entry_for(name, directory_fd, fd):
                return fd, name
        except BaseException:
            open_files.close(open_files.track(fd))
            os.unlink(name, dir_fd=directory_fd)
            raise
        # Another process has removed it as abandoned before it was locked.
        open_files.close(open_files.track(fd))


def make_staging(directory: bytes, *, locked: bool) -> tuple[int, bytes]:
    """Create a private staging directory; return its lock file and its path. Raises OSError.

    Unless ``locked``, it has the tag of no host, so its age decides and the file may be closed.
    """
    while True:
        name = new_name() if locked else new_name().replace(machine_tag(), "0" * 12)
        path = os.path.join(directory, os.fsencode(name + _STAGING))
        lock_path = os.path.join(path, os.fsencode(LOCK_NAME))
        os.mkdir(path, 0o700)
        fd = -1
        try:
            fd = os.open(lock_path, CREATE, 0o600)
            _lock(fd)
            os.lstat(lock_path)
            return fd, path
        except BaseException as error:
            if fd >= 0:
                os.close(fd)
            with suppress(OSError):
                remove_staging(path)
            # Another process may have removed it as abandoned before it was locked.
            if (
                not isinstance(error, FileNotFoundError)
                and getattr(error, "errno", 0) != errno.ESTALE
            ):
                raise


def remove_staging(path: bytes, dir_fd: int | None = None) -> int:
    """Remove a staging directory, and return the size of its files. Raises OSError.

    It follows no link and crosses no mount point. The lock file goes last, so that the next process
    can finish an interrupted removal.
    """
    size_bytes = 0
    levels: list[tuple[int, bytes, list[bytes]]] = []  # descriptor, name and remaining entries
    last = os.fsencode(LOCK_NAME)

    def enter(fd: int, name: bytes) -> None:
        levels.append((fd, name, []))
        # The lock file sorts first, and the names are taken from the end.
        levels[-1][2].extend(sorted(map(os.fsencode, os.listdir(fd)), key=last.__ne__))

    try:
        enter(os.open(path, OPEN_DIRECTORY, dir_fd=dir_fd), path)
        while levels:
            fd, own_name, names = levels[-1]
            if not names:
                os.close(levels.pop()[0])
                os.rmdir(own_name, dir_fd=levels[-1][0] if levels else dir_fd)
                continue
            name = names.pop()
            status = status_within(name, fd)
            if stat.S_ISDIR(status.st_mode):
                enter(open_within(name, OPEN_DIRECTORY, fd), name)
            else:
                os.unlink(name, dir_fd=fd)
                size_bytes += status.st_size
    finally:
        for fd, _, _ in levels:
            os.close(fd)
    return size_bytes


@contextmanager
def open_directory(path: bytes) -> Iterator[int]:
    """Keep a directory open during the block.

    Raises OSError, also for a directory that is writable but not listable.
    """
    fd = os.open(path, LIST)
    try:
        yield fd
    finally:
        os.close(fd)


def sync_directory(fd: int) -> None:
    """Make a directory's names durable, where the file system can. Raises OSError."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise


def remove_own_left_over(
    directory_fd: int, ours: os.stat_result, in_use: Container[str] = ()
) -> list[str]:
    """Remove this user's abandoned temporary files from a directory, and return notes for the user.

    ``ours``: the status of a file that was just created there. Its mtime is the server's time.
    ``in_use``: the names that other threads of this copy have made.
    """
    notes: list[str] = []

    def note(error: OSError) -> None:
        if not isinstance(error, PermissionError):  # its writer is just setting its mode
            notes.append(f"cannot remove {error.filename}: {error.strerror}")

    try:
        names = [name for name in first_names(directory_fd) if name not in in_use]
    except OSError as error:
        return [f"cannot scan for abandoned temporary files: {error.strerror}"]
    removed = remove_left_over(directory_fd, names, ours.st_uid, ours.st_mtime, note)
    # An empty one may be new and not yet locked; its writer retries.
    found = [f"removed {each.name}, left by a killed copy" for each in removed if each.size_bytes]
    return notes + found


def first_names(directory_fd: int) -> list[str]:
    """List at most ``LISTED_MAX`` entries of a directory. Raises OSError.

    Call it once per descriptor: on sshfs a second listing is empty.
    """
    with os.scandir(directory_fd) as entries:
        return [entry.name for entry in islice(entries, LISTED_MAX)]


def remove_left_over(
    directory_fd: int,
    names: Iterable[str],
    owner_uid: int | None,
    now_s: float,
    onerror: Callable[[OSError], None],
) -> Iterator[LeftOver]:
    """Remove the abandoned temporary files among a directory's ``names``, and yield each.

    ``owner_uid``: only this user's files; None for all. ``now_s``: the file server's wall-clock
    time. ``onerror`` gets the error for a file that cannot be examined or removed, with
    ``filename`` set.
    """
    remove_file = partial(_remove_if_left, locked_by_s=time.monotonic() + LOCKING_S)
    for name in filter(_NAME.fullmatch, names):
        try:
            remove = _remove_staging_if_left if name.endswith(_STAGING) else remove_file
            removed = remove(name, directory_fd, owner_uid, now_s)
        except FileNotFoundError:
            continue  # gone meanwhile
        except OSError as error:
            error.filename = name
            onerror(error)
            continue
        if removed is not None:
            yield removed


def _remove_if_left(
    name: str, directory_fd: int, owner_uid: int | None, now_s: float, locked_by_s: float
) -> LeftOver | None:
    status = status_within(os.fsencode(name), directory_fd)
    if not stat.S_ISREG(status.st_mode) or owner_uid not in (None, status.st_uid):
        return None  # not created by cp, or another user's
    fd = open_within(os.fsencode(name), _LOOK, directory_fd)
    try:
        status = os.fstat(fd)
        if not status.st_size and name.startswith(COPY_PREFIX + machine_tag()):
            _let_writer_lock(fd, locked_by_s)
        if not _is_abandoned(name, fd, now_s) or not _is_entry_for(name, directory_fd, fd):
            return None
        os.unlink(name, dir_fd=directory_fd)
        return LeftOver(name, status.st_size)
    finally:
        os.close(fd)


def _let_writer_lock(fd: int, until_s: float) -> None:
    """If a file is unlocked, wait for a writer on this host that may be about to lock it.

    Linux's NFSv4 client retries two lock requests forever if one process removes a file that it has
    locked under a delegation, while the request of another is on its way to the server.
    """
    if _is_locked(fd) is False:
        fcntl.flock(fd, fcntl.LOCK_UN)
        time.sleep(max(0.0, until_s - time.monotonic()))


def _remove_staging_if_left(
    name: str, directory_fd: int, owner_uid: int | None, now_s: float
) -> LeftOver | None:
    status = status_within(os.fsencode(name), directory_fd)
    if not stat.S_ISDIR(status.st_mode) or owner_uid not in (None, status.st_uid):
        return None
    with ExitStack() as stack:
        try:
            fd = open_within(os.fsencode(f"{name}/{LOCK_NAME}"), _LOOK, directory_fd)
        except FileNotFoundError:  # not created by cp, or its writer has only begun or ended
            with suppress(OSError):
                os.rmdir(name, dir_fd=directory_fd)
            return None
        stack.callback(os.close, fd)
        if os.fstat(fd).st_uid != status.st_uid or not _is_abandoned(name, fd, now_s):
            return None
        # A writer that was only presumed dead must not publish what is left of a directory.
        doomed = new_name() + _STAGING
        os.rename(name, doomed, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
    return LeftOver(name, remove_staging(os.fsencode(doomed), directory_fd))


def _is_abandoned(name: str, fd: int, now_s: float) -> bool:
    """Whether the writer is gone: its file is unlocked, and either of this host or old."""
    status, locked = os.fstat(fd), _is_locked(fd)
    if locked is False and name.startswith(COPY_PREFIX + machine_tag()):
        return True
    return not locked and now_s >= max(status.st_mtime, status.st_ctime) + ABANDONED_AFTER_S


def _lock(fd: int) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise


def _is_locked(fd: int) -> bool | None:
    """Whether a writer has locked the file; None if the file system has no locks."""
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        return None
    return False


def _is_entry_for(name: str, directory_fd: int, fd: int) -> bool:
    """Whether a name in the directory still leads to the open file ``fd``."""
    try:
        there = os.stat(name, dir_fd=directory_fd, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return os.path.samestat(there, os.fstat(fd))


class NewFiles:
    """The files that one ``cp`` creates in one directory, from any thread.

    No method returns a file that was there before. ``O_EXCL`` ensures that, but on NFSv4 its OPEN
    is followed by a SETATTR, and often a DELEGRETURN, all under the kernel's lock of the directory.
    If the server hangs between them, the process cannot exit either: the killed call leaves a
    descriptor that ``open_files`` does not know.

    So on NFSv4 only the first file of a directory gets ``O_EXCL``. A later one is opened without
    it, and is accepted if it has the owner, mode, size and link count that the first had. Otherwise
    it is removed and created with ``O_EXCL``: a server with inherited ACLs may give the two
    different modes.

    The descriptors are tracked by ``open_files``. Methods raise OSError.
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
