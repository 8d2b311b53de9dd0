"""Mounts copies over their originals, from inside the job's namespace.

Invariant: no copy is ever writable at the path of its original.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count, groupby

import msgspec
from msgspec.structs import replace

from swarmcache.directories.logic.layout import is_in_any
from swarmcache.run.logic.private_copies import duplicable, lacks_write
from swarmcache.run.logic.protocol import Mount, Serving
from swarmcache.run.mounts.copy_check import is_noexec, needs_exec
from swarmcache.run.mounts.namespace import Namespace
from swarmcache.run.reports import send
from swarmcache.run.system_calls import bind, make_read_only, unmount
from swarmcache.system.copies import is_alike
from swarmcache.system.files.attributes import own_account, rights_of, set_attributes
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.linux import O_PATH
from swarmcache.system.logic.copy_modes import CopyModes, Rights
from swarmcache.system.procfs import read_mountinfo, unescaped
from swarmcache.system.side_by_side import parallel_map
from swarmcache.values.paths import with_ancestors

_MOUNTS_PER_REPORT = 256
_SECRET_MAX_BYTES = 16 << 10
_READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
_DUPLICATES_DIRECTORY = b".swarmcache-duplicates"
_READ_BY_ALL = 0o444


class MountResults(msgspec.Struct):
    """What has become of the mounts. One that was not worth making is in no list."""

    mounted: list[Mount] = []  # with their real paths and the status of their originals
    changed: list[bytes] = []  # the original differs from the copy
    failed: list[tuple[bytes, int]] = []  # with the errno


class Mounter:
    """Makes one set of mounts."""

    def __init__(
        self,
        namespace: Namespace,
        earlier_points: Collection[bytes],
        is_written: Callable[[bytes], bool],
        packages: AbstractSet[bytes] = frozenset(),
    ) -> None:
        """``is_written`` tells whether the running job may have written at or below a path.

        Jobs do not pass on the files of installed ``packages``, so their modes do not matter.
        """
        self._namespace = namespace
        self._earlier_points = earlier_points
        self._is_written = is_written
        self._packages = packages
        self._whole_points: set[bytes] = set()
        self._read_only_views: dict[bytes, bytes] = {}  # by disk
        self._first_names: dict[bytes, bytes] = {}  # by real path; links give a file several names
        self._outcome = MountResults()

    def mount(self, mounts: Sequence[Mount], anchors: Collection[bytes] = ()) -> MountResults:
        """Make the mounts in a child process, so other threads must be idle. Raises OSError."""

        def inside() -> bytes:
            self._anchor(anchors)
            return msgspec.msgpack.encode(self._mount_all(mounts))

        reply = self._namespace.call_inside(inside)
        if not reply:  # the child was killed
            raise OSError(errno.EINTR, os.strerror(errno.EINTR))
        outcome = msgspec.msgpack.decode(reply, type=MountResults)
        _give_groups(mounts, outcome.mounted)
        return outcome

    def _anchor(self, paths: Collection[bytes]) -> None:
        """Mount entries onto themselves, parents first, unless that would hide earlier mounts."""
        above_mounts = {path for point in self._earlier_points for path in with_ancestors(point)}
        for _, level in groupby(sorted(set(paths) - above_mounts, key=_depth), _depth):
            parallel_map(_mount_onto_itself, level)
            send(Serving())

    def _mount_all(self, mounts: Sequence[Mount]) -> MountResults:
        files = [mount for mount in mounts if not mount.is_whole]
        wholes = [mount for mount in mounts if mount.is_whole]
        self._whole_points = {mount.point for mount in wholes}
        passed_on = [mount for mount in files if not is_in_any(mount.point, self._packages)]
        duplicates = _Duplicates(self._namespace.directory, passed_on)

        with ExitStack() as stack:
            for disk in {duplicates.disk, *(mount.disk for mount in mounts)}:
                self._read_only_views[disk] = stack.enter_context(self._read_only_view(disk))

            # The files come first, while their paths still lead through the original directories.
            self._in_parallel(partial(self._mount_file, duplicates), files)
            self._in_parallel(self._mount_whole, wholes)
        return self._outcome

    @contextmanager
    def _read_only_view(self, disk: bytes) -> Iterator[bytes]:
        """A read-only mount of a disk. What is mounted from there is read-only from the start."""
        view = os.fsencode(tempfile.mkdtemp(prefix=".swarmcache-", dir=self._namespace.directory))
        bind(disk, view)
        try:
            make_read_only(view)
            yield view
        finally:
            unmount(view)

    def _in_parallel(self, make: Callable[[Mount], None], mounts: Sequence[Mount]) -> None:
        """Call ``make`` for each mount side by side, noting failures and reporting progress."""
        finished = count()

        def attempt(mount: Mount) -> None:
            try:
                make(mount)
            except OSError as error:
                self._outcome.failed.append((mount.point, error.errno or errno.EIO))

            if next(finished) % _MOUNTS_PER_REPORT == 0:
                send(Serving())

        parallel_map(attempt, mounts)

    def _is_covered(self, point: bytes) -> bool:
        """Whether the job sees a copy at this real path without a further mount."""
        if point in self._earlier_points:
            return True
        parents = with_ancestors(os.path.dirname(point))
        return any(path in self._whole_points or path in self._earlier_points for path in parents)

    def _mount_file(self, duplicates: _Duplicates, mount: Mount) -> None:
        """Mount the copy of one file, unless the file should stay the original."""
        if self._is_written(mount.source):
            return

        with _opened(mount.point) as original:
            point = os.readlink(original)
            is_first_name = self._first_names.setdefault(point, mount.point) == mount.point
            if not is_first_name or self._is_covered(point):
                return

            status = os.stat(original)
            is_in_package = is_in_any(mount.point, self._packages)
            if _stays_original(point, status):
                if is_in_package:  # so that no installer can remove it
                    _mount_onto_itself(point)
                return

            copy_status = os.stat(mount.copy)
            if not is_alike(copy_status, status):
                self._outcome.changed.append(mount.point)
                return

            duplicate = None
            if lacks_write(copy_status.st_mode, status.st_mode):
                duplicate = duplicates.make(
                    mount, rights_of(status.st_mode, status.st_gid, original)
                )
            self._cover(original, replace(duplicate or mount, point=point), status)

    def _mount_whole(self, mount: Mount) -> None:
        """Mount the copy of a directory, and on top of it the entries that stay originals."""
        if self._is_covered(mount.point):
            return

        with _opened(mount.point) as original:
            if self._cover(original, mount, os.stat(original)):
                _mount_originals_back(original, mount)

    def _cover(self, original: bytes, mount: Mount, status: os.stat_result) -> bool:
        """Mount a copy, unless that would hide what the job has written. Returns whether it has."""
        if self._is_written(mount.source):
            self._outcome.changed.append(mount.point)
            return False

        copy = self._read_only_views[mount.disk] + mount.copy.removeprefix(mount.disk)
        bind(mount.overlay or copy, original)

        if self._is_written(mount.source):
            unmount(mount.point)
            self._outcome.changed.append(mount.point)
            return False

        mode = stat.S_IMODE(status.st_mode)
        self._outcome.mounted.append(
            replace(mount, mode=mode, size_bytes=status.st_size, mtime_ns=status.st_mtime_ns)
        )
        return True


def unmount_emptied(mounts: Sequence[Mount]) -> None:
    """Uncover the originals of removed copies, those of whole directories read-only.

    A job that has seen such a directory empty could otherwise mirror that state onto the original.
    Call it inside the namespace. Tries all mounts, and then raises the first OSError.
    """
    inner_points = _file_systems_in({mount.point for mount in mounts if mount.is_whole})

    errors = []
    for mount in mounts:
        with suppress(OSError):  # it has vanished
            unmount(mount.point)

        try:
            if mount.is_whole:
                _protect_original(mount, inner_points[mount.point])
        except FileNotFoundError:
            continue
        except OSError as error:
            errors.append(error)

    if errors:
        raise errors[0]


def _file_systems_in(directories: AbstractSet[bytes]) -> defaultdict[bytes, list[bytes]]:
    """The mount points below each of these directories."""
    found = defaultdict(list)
    for point in {unescaped(each.point) for each in read_mountinfo()}:
        for directory in directories & set(with_ancestors(os.path.dirname(point))):
            found[directory].append(point)
    return found


def _protect_original(mount: Mount, inner_points: list[bytes]) -> None:
    """Make a directory read-only, except for the entries that were writable on top of its copy."""
    with _opened(mount.point) as original:
        bind(original, original, recursive=True)
        make_read_only(mount.point)
        for point in inner_points:
            with suppress(OSError):  # it was on top of the copy, and has gone with that
                make_read_only(point)

        _mount_originals_back(original, mount)


def _mount_originals_back(original: bytes, mount: Mount) -> None:
    """Mount the entries of a covered directory that stay originals."""
    for name in mount.originals:
        with suppress(FileNotFoundError):
            bind(original + b"/" + name, mount.point + b"/" + name)


@contextmanager
def _opened(path: bytes, flags: int = 0) -> Iterator[bytes]:
    """A name for an original that needs no further lookup, and that no mount hides."""
    with closing_fd(os.open(path, O_PATH | flags)) as fd:
        yield b"/proc/self/fd/%d" % fd


def _mount_onto_itself(path: bytes) -> None:
    """Anchor an entry, unless that changes its inode number.

    BeeGFS gives the top of every mount the same one, so programs would take all anchors for one.
    """
    with suppress(OSError), _opened(path, os.O_NOFOLLOW) as entry:
        inode = os.stat(entry).st_ino
        bind(entry, entry)
        if os.lstat(path).st_ino != inode:
            unmount(path)


def _depth(path: bytes) -> int:
    return path.count(b"/")


def _stays_original(path: bytes, status: os.stat_result) -> bool:
    """Whether a file is empty, as a lock is, or small and more private than its directory."""
    if not status.st_size:
        return True
    if status.st_size > _SECRET_MAX_BYTES or status.st_mode & stat.S_IROTH:
        return False
    directory_mode = os.stat(os.path.dirname(path)).st_mode
    return bool(directory_mode & ~status.st_mode & _READ_BY_OTHERS)


class _Duplicates:
    """The duplicates (``logic/private_copies.py``) for one set of mounts. Thread-safe.

    They lie below ``disk`` at the paths of their sources, as copies do in a cache.
    """

    def __init__(self, job_directory: str, files: Sequence[Mount]) -> None:
        """``job_directory`` is private, and is removed when the job ends."""
        self.disk = os.path.join(os.fsencode(job_directory), _DUPLICATES_DIRECTORY)
        self._points = duplicable({mount.point: mount.size_bytes for mount in files})
        os.makedirs(self.disk, 0o700, exist_ok=True)

    def make(self, mount: Mount, original: Rights) -> Mount | None:
        """The mount of a new duplicate. None if there is no room for it."""
        if mount.point not in self._points:
            return None
        if is_noexec(self.disk) and needs_exec(mount.copy):
            return None

        duplicate = self.disk + mount.copy.removeprefix(mount.disk)
        try:
            _duplicate(mount.copy, duplicate, original)
        except OSError:
            return None
        return replace(mount, copy=duplicate, disk=self.disk)


def _give_groups(planned: Sequence[Mount], mounted: Sequence[Mount]) -> None:
    """Outside the namespace, give duplicates the groups of their copies, which no one inside can.

    Without its group, a duplicate has none of that group's rights.
    """
    copies = {mount.source: mount.copy for mount in planned}
    for mount in mounted:
        if os.path.basename(mount.disk) != _DUPLICATES_DIRECTORY:
            continue
        with suppress(OSError):
            copy = os.stat(copies[mount.source])
            if copy.st_gid in os.getgroups():
                writes = mount.mode & (copy.st_mode & _READ_BY_ALL) >> 1
                os.chown(mount.copy, -1, copy.st_gid)
                os.chmod(mount.copy, stat.S_IMODE(copy.st_mode) | writes)


def _duplicate(copy: bytes, duplicate: bytes, original: Rights) -> None:
    """Copy a cached file, with a mode like its original's. On OSError it leaves no new file."""
    os.makedirs(os.path.dirname(duplicate), 0o700, exist_ok=True)
    status = os.stat(copy)
    executable = bool(status.st_mode & stat.S_IXUSR)
    attributes = CopyModes(own_account(), editable=True).of_file(original, executable)

    with open(duplicate, "xb") as target:  # an existing one may be mounted
        try:
            with open(copy, "rb") as source:
                shutil.copyfileobj(source, target)
            target.flush()
            set_attributes(target.fileno(), attributes)
            os.utime(target.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
        except OSError:
            with suppress(OSError):
                os.unlink(duplicate)
            raise
