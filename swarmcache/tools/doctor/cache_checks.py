"""Checks of the cache directories: ownership, file system features, free space and leftovers.

Users control the contents of their directories. The scan therefore opens only directories, relative
to a file descriptor, and follows no symlinks.

An *object* is a replica's file in ``.swarmcache/objects``; users' copies are hard links to it.
"""

from __future__ import annotations

import errno
import os
import re
import sqlite3
import stat
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import quote

from swarmcache.engine.config import Config
from swarmcache.engine.daemon.sources.mounts import misplaced_cache
from swarmcache.engine.layout.user_tree import acl_for
from swarmcache.engine.wire.status import Document
from swarmcache.errors import CacheDirUnusable, LocalError, ReasonCode
from swarmcache.store.files.cache_root import check_places, open_cache_root
from swarmcache.store.index.rows import Trust
from swarmcache.store.records.charges import Charges
from swarmcache.store.records.table import RecordFiles, read_records
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.system.confined import status_within
from swarmcache.system.files.attributes import ACL_NAME
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, reserve
from swarmcache.system.files.in_use import UseCheck
from swarmcache.system.files.own_directory import check_ours
from swarmcache.tools.doctor.findings import Caution, Finding, Found, Note, error_finding, name_list
from swarmcache.tools.doctor.tree_walk import walk
from swarmcache.values.locations import KILLED_PREFIX, RESULTS_DIRECTORY
from swarmcache.values.units import rounded_size
from swarmcache.values.views import is_view_lock, view_of

# A running daemon has finished creating or publishing a partial file within this time.
INCOMPLETE_PAIR_MAX_S = 24 * 3600.0
_VERSION_ID = re.compile("[0-9a-f]{64}")


def check_directories(config: Config, status: Document | None, daemon_uid: int | None) -> Found:
    """Check every cache directory. ``status`` and ``daemon_uid`` are None if no daemon runs."""
    roots = [os.fspath(root) for root in config.cache.dirs]
    if status is not None:
        roots = [each["path"] for each in status["node"]["directories"] if not each["lost"]]
        if shortage := status["node"].get("shortage"):
            what = "; ".join(filter(None, [shortage["problem"], shortage["users"]]))
            # A limit for users that stops one of them does what it was set for.
            kind = Finding if ReasonCode.NO_SPACE in shortage["fallbacks"] else Caution
            yield kind(what, ", ".join(roots), shortage["remedy"])
    elif len(roots) > 1:
        try:
            check_places(config.cache.dirs)
        except LocalError as error:
            yield error_finding(error, ", ".join(roots))
    for root in roots:
        directory = _Directory(config, root, daemon_uid)
        try:
            yield from directory.examine(single=len(config.cache.dirs) == 1)
        except LocalError as error:
            yield error_finding(error, root)
        except OSError as error:
            yield Finding(f"disk error: {error.strerror}", root, "check the kernel log")


class _Directory:
    """The checks of one cache directory."""

    def __init__(self, config: Config, root: str, daemon_uid: int | None) -> None:
        self._config = config
        self._root = root
        self._own = root + "/.swarmcache"
        self._daemon_uid = daemon_uid
        self._running = daemon_uid is not None
        self._started_s = time.time()
        self._used_bytes = 0
        self._inodes: set[int] = set()  # of all objects

    def examine(self, *, single: bool) -> Found:
        """Run the checks.

        ``single``: it is the only cache directory. Raises LocalError, OSError.
        """
        if misplaced := misplaced_cache(os.path.realpath(self._root)):
            yield error_finding(misplaced, self._root)
        if single and not os.path.lexists(self._root):
            yield Note("the cache directory will be created when the daemon starts", self._root)
            return

        daemon_uid = self._daemon_uid
        if daemon_uid is None:
            daemon_uid = socket_owner(self._config.daemon.socket)
        if os.geteuid() not in (0, daemon_uid):
            yield Note("run this as root to check the cache directory", self._root)
            return
        exists = os.path.lexists(self._root)
        owner_uid = os.lstat(self._root).st_uid if exists else daemon_uid
        if not self._running and owner_uid != daemon_uid:
            yield Finding(
                f"it belongs to uid {owner_uid}, not to uid {daemon_uid}",
                self._root,
                "if the daemon runs as that user, run doctor as that user; if not, name another "
                "directory in cache.dir",
            )
            return

        _, root_fd = open_cache_root(self._root, make=False, daemon_uid=daemon_uid)
        try:
            own_fd = self._open_own(root_fd, daemon_uid)
            try:
                yield from self._features(own_fd)
            finally:
                os.close(own_fd)
            if os.path.exists(self._own + "/objects"):
                yield from self._partials()
                yield from self._objects()
                yield from self._foreign(root_fd)
            yield from self._space(root_fd)
        finally:
            os.close(root_fd)

    def _open_own(self, root_fd: int, daemon_uid: int) -> int:
        """Open ``.swarmcache``, or the cache directory if that is missing. Raises LocalError."""
        try:
            fd = os.open(".swarmcache", OPEN_DIRECTORY, dir_fd=root_fd)
        except FileNotFoundError:
            return os.dup(root_fd)
        except NotADirectoryError as error:
            raise CacheDirUnusable(f"{self._own} is not a directory", remedy="remove it") from error
        try:
            check_ours(fd, self._own, "cache.dir", forbidden=0o077, uid=daemon_uid)
        except LocalError:
            os.close(fd)
            raise
        return fd

    # File system features

    def _features(self, own_fd: int) -> Found:
        """Probe the file system's features in a temporary directory."""
        name = f"doctor-{os.urandom(8).hex()}"
        os.mkdir(name, 0o700, dir_fd=own_fd)
        scratch_fd = os.open(name, OPEN_DIRECTORY, dir_fd=own_fd)
        try:
            yield from self._probe(scratch_fd)
        finally:
            for each in os.listdir(scratch_fd):
                os.unlink(each, dir_fd=scratch_fd)
            os.close(scratch_fd)
            os.rmdir(name, dir_fd=own_fd)

    def _probe(self, scratch_fd: int) -> Found:
        """Test for hard links, fallocate, write leases and ACLs."""
        fd = os.open("file", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=scratch_fd)
        try:
            try:
                os.link("file", "link", src_dir_fd=scratch_fd, dst_dir_fd=scratch_fd)
            except OSError as error:
                yield Finding(
                    f"the file system has no hard links: {error.strerror}",
                    self._root,
                    "choose another cache.dir: copies are handed out as hard links",
                )
            if not reserve(fd, 1):
                yield Note("no fallocate: space is accounted for, not preallocated", self._root)
        finally:
            os.close(fd)
        if not UseCheck(scratch_fd).offers_leases():
            yield Note("no write leases: files in use are detected by scanning /proc", self._root)
        try:
            os.setxattr(scratch_fd, ACL_NAME, acl_for(os.geteuid() + 1))
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            if os.geteuid() == 0:
                yield Finding(
                    "the file system has no POSIX ACLs, so only root can be served",
                    self._root,
                    "mount it with ACLs, choose another cache.dir, or run a daemon per user",
                )

    def _space(self, root_fd: int) -> Found:
        """Report the disk's space. It runs last, since the other checks add up the cache's size."""
        disk = os.fstatvfs(root_fd)
        capacity_bytes = disk.f_blocks * disk.f_frsize
        free_bytes = disk.f_bavail * disk.f_frsize
        min_free_bytes = self._config.cache.min_free.resolve_bytes(capacity_bytes)
        max_usage_bytes = self._config.cache.max_usage.resolve_bytes(capacity_bytes)
        limit_bytes = min(max_usage_bytes, free_bytes + self._used_bytes - min_free_bytes)
        room_bytes = max(0, limit_bytes - UNCOUNTED_MAX_BYTES)
        shown = (
            f"{rounded_size(free_bytes)} free of {rounded_size(capacity_bytes)}, the cache takes"
            f" {rounded_size(self._used_bytes)}, cache.min_free is {rounded_size(min_free_bytes)},"
            f" cache.max_usage {rounded_size(max_usage_bytes)}; less"
            f" {rounded_size(UNCOUNTED_MAX_BYTES)} of headroom, that leaves"
            f" {rounded_size(room_bytes)} for all copies"
        )
        if free_bytes + self._used_bytes < min_free_bytes:
            yield Finding(
                f"other files leave no space for the cache: {shown}",
                self._root,
                "free space on that disk, or lower cache.min_free",
            )
        else:
            yield Note(shown, self._root)

    # Leftovers

    def _partials(self) -> Found:
        """Find partial files that cannot be resumed, since they lack a journal."""
        oldest_s = self._started_s - INCOMPLETE_PAIR_MAX_S
        names = dict(_entries(f"{self._own}/partial"))
        kept: set[str] = set()
        for name in names:
            if _VERSION_ID.fullmatch(name) and name + ".chunks" in names:
                kept |= {name, name + ".chunks"}
        # A running daemon may be in the middle of creating or publishing an incomplete pair. Use
        # ctime, because mtime may already be that of the source.
        stale = [
            name
            for name, status in names.items()
            if name not in kept and (not self._running or status.st_ctime < oldest_s)
        ]
        self._used_bytes += sum(512 * status.st_blocks for status in names.values())
        if stale:
            taken_bytes = sum(512 * names[name].st_blocks for name in stale)
            yield Finding(
                f"{len(stale)} partial files ({rounded_size(taken_bytes)}) that cannot be resumed",
                name_list(f"{self._own}/partial/{name}" for name in stale),
                "restart the daemon: it removes them",
            )

    def _objects(self) -> Found:
        """Compare the objects with the index, one object directory at a time.

        A running daemon locks the index; then the objects are only counted.
        """
        unlisted: list[str] = []
        absent: list[str] = []
        with ExitStack() as stack:
            index: sqlite3.Connection | None = None
            readable = not self._running
            for first_byte in range(256):
                # List objects first: a row is added before its object and deleted after it.
                on_disk = self._list_objects(first_byte)
                if not readable:
                    continue
                try:
                    if index is None:
                        index = _open_index(f"{self._own}/index.sqlite")
                        stack.callback(index.close)
                    trusts = _listed(index, first_byte)
                except sqlite3.Error as error:
                    readable = False
                    yield Finding(
                        f"the cache index cannot be read: {error}",
                        f"{self._own}/index.sqlite",
                        "restart the daemon: it rebuilds the index from the files",
                    )
                else:
                    unlisted += on_disk - trusts.keys()
                    absent += [n for n in trusts.keys() - on_disk if trusts[n] != Trust.DOUBTFUL]

        # Report only the differences that still exist after the scan.
        objects = f"{self._own}/objects"
        places = {name: f"{objects}/{name[:2]}/{name}" for name in (*unlisted, *absent)}
        for what, names, should_exist in (
            ("copies that the index does not list", unlisted, True),
            ("index rows whose copies are missing", absent, False),
        ):
            still = [each for each in names if os.path.exists(places[each]) == should_exist]
            if still:
                yield Finding(
                    f"{len(still)} {what}",
                    name_list(places[each] for each in still),
                    "restart the daemon: it compares the index with the disk",
                )

    def _list_objects(self, first_byte: int) -> set[str]:
        """The version ids in one directory of objects. Also notes their sizes and inodes."""
        names: set[str] = set()
        try:
            for name, status in _entries(f"{self._own}/objects/{first_byte:02x}"):
                self._used_bytes += 512 * status.st_blocks
                if _VERSION_ID.fullmatch(name):
                    names.add(name)
                    self._inodes.add(status.st_ino)
        except FileNotFoundError:
            pass  # no object has this prefix
        return names

    def _foreign(self, root_fd: int) -> Found:
        """Find users' own files, and links to deleted objects. Cached directories are skipped."""
        owner_uid = os.fstat(root_fd).st_uid
        foreign: list[str] = []
        gone: list[str] = []
        unseen: list[str] = []
        foreign_bytes = 0

        # Cached directories are counted by their records, and not walked.
        records = list(read_records(self._root))
        charges = Charges(os.fstatvfs(root_fd).f_frsize)
        for record in records:
            charges.expect(record, RecordFiles(root_fd).listing(record))
        charges.settle()
        self._used_bytes += sum(size.size_bytes for size in charges.of(records))
        cached_dirs = {record.user.name + os.fsdecode(record.root) for record in records}

        def note(error: OSError) -> None:
            if error.errno != errno.ENOENT:  # deleted during the scan
                unseen.append(os.path.normpath(os.path.join(self._root, str(error.filename))))

        for path, directories, names, fd in walk(".", note, root_fd):
            relative_path = path[2:]  # without "./"
            top, *within = relative_path.split("/")
            if (
                top == ".swarmcache"
                or within[:1] == [RESULTS_DIRECTORY]
                or view_of(os.fsencode(relative_path))  # the daemon removes it after its job
                or "".join(within[:1]).startswith(KILLED_PREFIX.decode())  # ``ls`` shows it
                or relative_path in cached_dirs
            ):
                directories.clear()
                continue
            for name in names:
                if not within and is_view_lock(os.fsencode(name)):
                    continue
                try:
                    status = status_within(os.fsencode(name), fd)
                except OSError as error:
                    if error.errno not in (errno.ENOENT, errno.EXDEV):
                        raise
                    continue  # deleted during the scan, or a mount point
                # The copy of a directory keeps the symlinks of its source.
                if status.st_ino in self._inodes or stat.S_ISLNK(status.st_mode):
                    continue
                place = os.path.join(self._root, relative_path, name)
                ours = status.st_uid == owner_uid and stat.S_ISREG(status.st_mode)
                if ours and status.st_mode & 0o222 == 0:
                    # A newer file may have been cached during the scan.
                    if status.st_ctime < self._started_s:
                        gone.append(place)
                else:
                    foreign.append(place)
                    foreign_bytes += 512 * status.st_blocks

        if unseen:
            yield Note("directories that could not be scanned", name_list(unseen))
        if foreign:
            what = f"{len(foreign)} files that users put there ({rounded_size(foreign_bytes)})"
            yield Note(f"{what}; they are left alone, and are not counted", name_list(foreign))
        if gone:
            yield Finding(
                f"{len(gone)} read-only files of the daemon's user that are not cached copies",
                name_list(gone),
                "remove them if they are not files of your own",
            )


def _entries(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the entries of a directory, skipping those deleted during the scan.

    Raises OSError. FileNotFoundError means that the directory itself is missing.
    """
    with os.scandir(directory) as entries:
        for entry in entries:
            try:
                status = entry.stat(follow_symlinks=False)
            except FileNotFoundError:
                continue
            yield entry.name, status


def socket_owner(socket_path: Path) -> int:
    """Return the daemon's uid: the owner of the socket, else of its directory, else this user."""
    for path in (socket_path, socket_path.parent):
        with suppress(OSError):
            return os.lstat(path).st_uid
    return os.geteuid()


def _open_index(path: str) -> sqlite3.Connection:
    """Open the index read-only. Raises sqlite3.Error."""
    # Without a WAL file, a read-only connection could not create the WAL index that it needs.
    how = "" if os.path.exists(path + "-wal") else "&immutable=1"
    return sqlite3.connect(f"file:{quote(path)}?mode=ro{how}", uri=True, timeout=10.0)


def _listed(index: sqlite3.Connection, first_byte: int) -> dict[str, int]:
    """Return the trust level of every replica whose version id starts with this byte."""
    above = bytes([first_byte + 1]) if first_byte < 255 else b"\xff" * 33
    rows = index.execute(
        "SELECT version_id, trust FROM replica WHERE version_id >= ? AND version_id < ?",
        (bytes([first_byte]), above),
    )
    return {version_id.hex(): trust for version_id, trust in rows}
