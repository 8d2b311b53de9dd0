"""Race-free detection of files that a process has open or mapped.

The kernel grants a write lease (``F_SETLEASE``) only on a file that no other descriptor or mapping
refers to, whether through another hard link, a passed descriptor or a mapping that outlived its
descriptor. A process that opens the file during the lease blocks until its release, and then has
the whole file, even if it was unlinked. So a file can be unlinked under a lease without a race.

Some file systems have no leases, and kernels before 5.3 refuse them on files with several names in
use, as all cached files are. The fallback scans /proc (``process_scan.py``).

A lease blocks other opens and fails non-blocking ones. That is not acceptable for a mere listing,
so ``OpenFiles`` always scans /proc.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress

from swarmcache.system.devices import device_number
from swarmcache.system.files.disk_calls import is_full, unlink_if_there
from swarmcache.system.files.leases import NOT_OFFERED, may_have_writer, take_lease
from swarmcache.system.files.process_scan import FileId, FileSystem, Scan, scan_processes
from swarmcache.system.procfs import mount_id_of, read_mountinfo

log = logging.getLogger(__name__)

SEEN_MAX_S = 1.0
FILES_MAX = 64  # files per check; each needs an open file descriptor
# O_NONBLOCK: do not wait for another process's lease. O_NOATIME: a check is not a use.
_ASK = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOATIME


class UseCheck:
    """Finds out which files of one file system are in use."""

    def __init__(self, scratch_fd: int) -> None:
        """``scratch_fd``: a writable directory in which to test leases. Raises OSError."""
        self._scratch_fd = scratch_fd
        self.file_system = file_system_of(scratch_fd)
        self._leases: bool | None = None  # not tried yet

    def offers_leases(self) -> bool:
        """Whether the answer of ``unused`` is free of races. Raises OSError."""
        if self._leases is None:
            try:
                self._leases = _try_lease(self._scratch_fd)
            except OSError as error:
                if not is_full(error):
                    raise
                return False  # no space for the test file; try again next time
            if not self._leases:
                log.info("the cache's file system has no leases; scanning /proc for open files")
        return self._leases

    @contextmanager
    def unused(self, names: Sequence[str], directory_fd: int) -> Iterator[set[str]]:
        """Yield those of at most ``FILES_MAX`` files that no process has open or mapped.

        With leases, no process can open them until the block ends. That includes this one, whose
        own descriptors also count as use. A missing file is not in use. Raises OSError.
        """
        assert len(names) <= FILES_MAX, "too many files at once"
        with ExitStack() as stack:
            if self.offers_leases():
                yield {name for name in names if _leased(stack, name, directory_fd)}
            else:
                yield self._unseen(names, directory_fd)

    def _unseen(self, names: Sequence[str], directory_fd: int) -> set[str]:
        """The names whose files a scan of /proc shows as neither open nor mapped."""
        files: dict[str, FileId] = {}
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(name, dir_fd=directory_fd, follow_symlinks=False)
                files[name] = (status.st_dev, status.st_ino)
        scan = scan_processes({self.file_system}, identify=True)
        seen = _seen_among(files.values(), scan, {self.file_system})
        return set(names) - {name for name, file in files.items() if file in seen}


def may_be_written(name: str | bytes, directory_fd: int | None = None) -> bool:
    """Whether a process has the file open or mapped for writing.

    Also False on a file system without leases. Raises OSError.
    """
    try:
        fd = os.open(name, _ASK, dir_fd=directory_fd)
    except (BlockingIOError, PermissionError):  # as in ``_leased``
        return True
    try:
        return may_have_writer(fd)
    finally:
        os.close(fd)


class OpenFiles:
    """The files that other processes have open or mapped, for listings. Thread-safe.

    The result is cached for ``SEEN_MAX_S``, so that a listing of a million files scans /proc only
    occasionally. A scan says nothing about a file that is newer than it: ext4 gives a new file the
    inode of one that was just deleted, which the scan may have seen open.
    """

    def __init__(self, file_systems: Iterable[FileSystem], *, scans_once: bool = False) -> None:
        """``file_systems``: the file systems whose files will be queried."""
        self.cpu_s = 0.0  # of the last scan
        self._scans_once = scans_once
        self._file_systems = frozenset(file_systems)
        self._lock = threading.Lock()
        self._seen = Scan()
        self._seen_s = -math.inf
        self._began_s = -math.inf  # on the wall clock, as the files' times are

    def among(self, created_s: Mapping[FileId, float]) -> set[FileId]:
        """Those of the files that are in use, as far as this process may see.

        ``created_s``: the files, each with the time of its creation. Raises OSError.
        """
        with self._lock:
            is_final = self._scans_once and self._seen_s > -math.inf
            if not is_final and time.monotonic() > self._seen_s + SEEN_MAX_S:
                self._scan()
            scan, began_s = self._seen, self._began_s

        older_files = (file for file in created_s if created_s[file] <= began_s)
        return _seen_among(older_files, scan, self._file_systems)

    def process_of(self, file: FileId) -> int | None:
        """A process that uses one of the files that ``among`` has returned."""
        return self._seen.pids.get(file[1])

    def _scan(self) -> None:
        began_s = time.time()
        self._seen = scan_processes(self._file_systems, but=os.getpid(), identify=True)
        self._began_s, self._seen_s = began_s, time.monotonic()
        self.cpu_s = self._seen.cpu_s


def _seen_among(files: Iterable[FileId], scan: Scan, file_systems: Set[FileSystem]) -> set[FileId]:
    """Those of some files of these file systems that a scan has found open or mapped.

    On Btrfs, a mapping has the device of the file system instead of that in ``stat``. On an overlay
    it may have that of a hidden layer, so there its inode alone counts.
    """
    mounts = (mount for mount in read_mountinfo() if mount.device in file_systems)
    has_overlay = any(mount.fs_type == b"overlay" for mount in mounts)
    inodes = {
        inode
        for device, inode in scan.mapped
        if has_overlay or _as_file_system(device) in file_systems
    }
    return {
        file for file in files if file in scan.opened or file in scan.mapped or file[1] in inodes
    }


def _as_file_system(device: int) -> FileSystem:
    return device_number(device).encode()


def _leased(stack: ExitStack, name: str, directory_fd: int) -> bool:
    """Whether the file is not open elsewhere; ``stack`` then holds a lease on it."""
    try:
        fd = os.open(name, _ASK, dir_fd=directory_fd)
    except FileNotFoundError:
        return True
    except (BlockingIOError, PermissionError):  # the latter: its owner was changed
        return False
    stack.callback(os.close, fd)  # releases the lease
    return take_lease(fd)


def _try_lease(directory_fd: int) -> bool:
    """Whether a lease is granted on a file that has two names in use."""
    name = f"lease-{secrets.token_hex(8)}"
    with ExitStack() as stack:
        fd = os.open(name, _ASK | os.O_CREAT | os.O_EXCL, 0o400, dir_fd=directory_fd)
        stack.callback(os.close, fd)
        stack.callback(unlink_if_there, name, directory_fd)
        try:
            os.link(name, name + ".link", src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
            stack.callback(unlink_if_there, name + ".link", directory_fd)
            os.stat(name + ".link", dir_fd=directory_fd)
            return take_lease(fd)
        except OSError as error:
            if error.errno in NOT_OFFERED:
                return False
            raise


def file_system_of(fd: int) -> FileSystem:
    """The file system of an open file. Raises OSError."""
    mounts = {each.mount_id: each.device for each in read_mountinfo()}
    try:
        return mounts[mount_id_of(fd)]
    except KeyError:  # lazily unmounted; st_dev is the same on most file systems
        return _as_file_system(os.fstat(fd).st_dev)
