"""The one scan of /proc: what processes have open, mapped, mounted or named.

It shows only the processes that this one may inspect (all, for root), and only as they were a
moment ago. A ``stat`` there can block forever on a hung file server, so only descriptors on the
mounts of the given file systems are examined; of all others only the text of the link is read.

Descriptors and mappings are most of the cost. A process cannot change them without running, so
scans share what they have read of a process for as long as none of its threads has run.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
import time
from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct

from swarmcache.system import procfs

log = logging.getLogger(__name__)

# EINVAL: the mountinfo of a zombie process. ENAMETOOLONG: a root directory that is very deep.
_GONE = (errno.ENOENT, errno.ESRCH, errno.EINVAL, errno.EACCES, errno.EPERM, errno.ENAMETOOLONG)

# How long the paths of a process that has not run are reused; others may rename its open files.
AT_REST_MAX_S = 60.0

FileId = tuple[int, int]  # device and inode
FileSystem = bytes  # major:minor as in mountinfo; on Btrfs it differs from st_dev


class Mount(NamedTuple):
    """``root`` is the directory of the file system that is mounted at ``point``; "/" is ``b""``."""

    mount_id: int
    point: bytes
    root: bytes


@dataclass
class Scan:
    """Paths are as each process sees them. ``mounts``: in every mount namespace and chroot."""

    mounts: set[Mount] = field(default_factory=set)
    opened: set[FileId] = field(default_factory=set)
    mapped: set[FileId] = field(default_factory=set)  # on any file system
    paths: set[bytes] = field(default_factory=set)  # open, mapped, root and working directories
    words: set[bytes] = field(default_factory=set)  # arguments and environment variables
    # A process for each path and word, and for the inode of each open or mapped file.
    pids: dict[bytes | int, int] = field(default_factory=dict)
    cpu_s: float = field(default=0.0, compare=False)  # what it has cost its thread


class _Files(Struct, frozen=True):
    """What a process has open or mapped.

    ``mark``: its ``procfs.rest_mark`` from before the reading, which changes when the process runs.
    """

    mark: list[bytes] | None
    read_s: float
    paths: set[bytes]
    mapped: set[FileId]


_at_rest: dict[str, _Files] = {}  # by process


def scan_processes(
    file_systems: Set[FileSystem],
    *,
    but: int | None = None,
    identify: bool = False,
    naming: bytes | None = None,
) -> Scan:
    """Scan all processes except ``but``. Raises OSError.

    ``identify``: fill in ``opened``. ``naming``: collect the ``words`` that contain this.
    """
    began_s = procfs.thread_cpu_s()
    pids = [pid for pid in procfs.process_ids() if pid != but and not procfs.is_hidden(pid)]
    processes = [f"/proc/{pid}" for pid in pids]
    scan = _scan_roots(processes, file_systems)
    mount_ids = {mount.mount_id for mount in scan.mounts}

    def examine(pid: int) -> Scan:
        return _scan_process(f"/proc/{pid}", mount_ids if identify else None, naming)

    pids.reverse()  # a parent's id then mostly replaces its children's
    for pid, found in zip(pids, procfs.examine_each(examine, pids), strict=True):
        scan.opened |= found.opened
        scan.mapped |= found.mapped
        scan.paths |= found.paths
        scan.words |= found.words

        inodes = (inode for _, inode in found.opened | found.mapped)
        used = inodes if identify else found.paths | found.words
        scan.pids.update(dict.fromkeys(used, pid))
    for process in _at_rest.copy().keys() - set(processes):
        _at_rest.pop(process, None)
    scan.cpu_s = procfs.thread_cpu_s() - began_s
    return scan


def _scan_process(process: str, mount_ids: Set[int] | None, naming: bytes | None) -> Scan:
    """With ``mount_ids``, identify the files that are open there. Raises OSError."""
    scan = Scan()
    with _gone_or_hidden():
        if mount_ids is None:
            scan.paths.add(os.readlink(f"{process}/cwd".encode()))
        else:
            scan.opened.update(_open_files(process, mount_ids))
    with _gone_or_hidden():
        files = _files_of(process, descriptors=mount_ids is None)
        scan.paths |= files.paths
        scan.mapped |= files.mapped
        if naming is not None:
            scan.words.update(word for word in procfs.words_of(process) if naming in word)
    return scan


def scan_mounts(file_systems: Set[FileSystem]) -> set[Mount]:
    """Only the ``mounts`` of a scan, which cost little. Raises OSError."""
    return _scan_roots([f"/proc/{pid}" for pid in procfs.process_ids()], file_systems).mounts


def _scan_roots(processes: list[str], file_systems: Set[FileSystem]) -> Scan:
    """A scan with the root directories and the mounts of these processes."""
    scan = Scan()
    views: set[tuple[str, bytes]] = set()
    for process in processes:
        with _gone_or_hidden():
            view = os.readlink(f"{process}/ns/mnt"), os.readlink(f"{process}/root".encode())
            scan.paths.add(view[1])
            # Kernel threads of Linux 7 have an empty table, also under "/".
            if view not in views and (mounts := mounts_of(process, file_systems, view[1])):
                views.add(view)
                scan.mounts.update(mounts)
    return scan


def _files_of(process: str, *, descriptors: bool) -> _Files:
    """Read what a process has open or mapped, or reuse the result if it has not run since.

    Without ``descriptors``, the result may have only the mappings. Raises OSError.
    """
    mark, now_s = procfs.rest_mark(process), time.monotonic()
    known = _at_rest.get(process)
    if known is not None and known.mark == mark and now_s < known.read_s + AT_REST_MAX_S:
        return known
    files, whole = _Files(mark, now_s, set(), set()), False
    with _gone_or_hidden():
        if descriptors:
            files.paths.update(path for _, path in procfs.descriptors_of(process))
            whole = True
    try:
        for file_id, path in procfs.mapped_files(process):
            files.mapped.add(file_id)
            files.paths.add(path)
    except TimeoutError:  # the process is stuck; its descriptors still count
        whole = False
    if mark is not None and whole:
        _at_rest[process] = files
    return files


def mounts_of(process: str, file_systems: Set[FileSystem], chroot: bytes = b"") -> list[Mount]:
    """The mounts of these file systems that a process sees. Raises OSError."""
    return [
        Mount(
            mount.mount_id,
            (chroot.rstrip(b"/") + procfs.unescaped(mount.point)).rstrip(b"/"),
            procfs.unescaped(mount.root).rstrip(b"/"),
        )
        for mount in procfs.read_mountinfo(process)
        if mount.device in file_systems
    ]


def _open_files(process: str, mount_ids: Set[int]) -> Iterator[FileId]:
    """Yield the device and inode of the regular files that a process has open on these mounts."""
    for name in os.listdir(f"{process}/fd"):
        try:
            if procfs.mount_id_of(name, process) not in mount_ids:
                continue
            status = os.stat(f"{process}/fd/{name}")
        except OSError as error:
            # Closed, hidden, or on a failing disk. That disk is not the cache's, since the caller
            # has just examined its files.
            log.debug("cannot see what %s/fd/%s is: %s", process, name, error)
            continue
        if stat.S_ISREG(status.st_mode):
            yield status.st_dev, status.st_ino


@contextmanager
def _gone_or_hidden() -> Iterator[None]:
    """Ignore processes that have exited or that this one may not inspect."""
    try:
        yield
    except OSError as error:
        if error.errno not in _GONE:
            raise
