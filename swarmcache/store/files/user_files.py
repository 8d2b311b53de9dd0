"""File operations in one user's directory of the cache, safe for a daemon that runs as root.

The user can create, rename and mount things there at any time. So no symbolic link is followed and
no mount point is crossed, data is written only to a file that this module has just created, and
removal descends only into directories that are the user's or that the daemon made for the user.

Paths are absolute source paths, which are taken relative to ``<cache.dir>/<user>``.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from itertools import chain, compress
from typing import Self

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.engine.layout.user_tree import User, UserTree
from swarmcache.engine.wire.snapshot import Entry, PackedFile
from swarmcache.store.files.cache_root import CacheRoot
from swarmcache.system import procfs
from swarmcache.system.confined import UNREACHABLE, link_descriptor, open_within, status_within
from swarmcache.system.files.attributes import own_account, set_attributes
from swarmcache.system.files.descriptors import Ignoring, closing_fd
from swarmcache.system.files.directory_identity import birth_of
from swarmcache.system.files.disk_calls import (
    OPEN_DIRECTORY,
    exchange,
    links_nameless_files_slowly,
    unlink_if_there,
)
from swarmcache.system.files.read_ahead import Extent, read_ahead
from swarmcache.system.logic.copy_modes import Account, CopyAttributes, CopyModes, Rights
from swarmcache.system.workers.operations import FILE, create, read_copies, request_copies
from swarmcache.system.workers.pool import file_workers
from swarmcache.values.paths import with_ancestors

log = logging.getLogger(__name__)

_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
# Why a name is not removed: the user has refilled, replaced, mounted on or protected it.
_NOT_REMOVED = (
    *UNREACHABLE,
    errno.EBUSY,
    errno.EEXIST,
    errno.EISDIR,
    errno.ENOTEMPTY,
    errno.EPERM,
)

AttributesOf = Callable[[Entry], CopyAttributes]


class UserFiles:
    """Reads and changes the files of one user.

    A context manager for one thread; it keeps the last directory open. Methods raise OSError, and
    those that create something CacheDirUnusable as well.
    """

    def __init__(
        self,
        root: CacheRoot,
        tree: UserTree,
        user: User,
        *,
        chmod: bool = True,
        modes: CopyModes | None = None,
    ) -> None:
        """``chmod``: if false, ``make_removable`` does nothing."""
        self.modes = modes or CopyModes(own_account())
        self._root = root
        self._chmod = chmod
        self._tree = tree
        self.user = user
        self._name = os.fsencode(user.name)
        self._daemon_uid = os.geteuid()
        self._open: tuple[bytes, int, bool] | None = None  # path, descriptor, prepared for writing
        self._has_named_protected = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def _close(self) -> None:
        if self._open is not None:
            os.close(self._open[1])
            self._open = None

    def directory(self, path: bytes, *, make: bool = False) -> int:
        """Open a directory, or with ``make`` create it; the fd is valid until the next call."""
        if self._open is None or self._open[0] != path or (make and not self._open[2]):
            self._close()
            if make:
                fd = self._tree.open_directory(self.user, path)
            else:
                fd = open_within(self._name + path, OPEN_DIRECTORY, self._root.fd)
            self._open = (path, fd, make)
        return self._open[1]

    def _locate(self, path: bytes, *, make: bool = False) -> tuple[bytes, int]:
        """The last component of a path, and a descriptor of its parent directory."""
        parent, _, name = path.rpartition(b"/")
        return name, self.directory(parent, make=make)

    # --- reading ------------------------------------------------------------------------------

    def status(self, path: bytes) -> os.stat_result | None:
        """The ``lstat`` of a path; None if nothing can be reached there."""
        try:
            return status_within(*self._locate(path))
        except OSError as error:
            if error.errno not in UNREACHABLE:
                raise
            return None

    def statuses(self, top: bytes, entries: Iterable[Entry]) -> list[os.stat_result | None]:
        """The ``status`` of each of these entries below a directory."""
        examine: Callable[..., os.stat_result] = os.lstat if self._has_no_mounts else status_within
        found: list[os.stat_result | None] = []
        opened, fd = None, -1
        for entry in entries:
            parent, _, name = entry.name.rpartition(b"/")
            try:
                if parent != opened:
                    opened = None
                    fd, opened = self.directory(top + b"/" + parent if parent else top), parent
                found.append(examine(name, dir_fd=fd))
            except OSError as error:
                if error.errno not in UNREACHABLE:
                    raise
                found.append(None)
        return found

    @cached_property
    def _has_no_mounts(self) -> bool:
        """Whether ``lstat``, which is one system call instead of three, would enter no mount.

        Other users are not trusted: one could mount something after this look, to hang the daemon.
        """
        if self.user.uid not in (0, self._daemon_uid):
            return False
        below = self._tree.directory(self.user) + b"/"
        with suppress(OSError):
            points = (procfs.unescaped(mount.point) for mount in procfs.read_mountinfo())
            return not any(point.startswith(below) for point in points)
        return False

    def birth(self, directory: bytes) -> int:
        """``birth_of`` a directory; 0 if there is none."""
        with Ignoring(*UNREACHABLE):
            return birth_of(self.directory(directory))
        return 0

    def link_text(self, path: bytes) -> bytes | None:
        with Ignoring(errno.EINVAL, *UNREACHABLE):
            name, parent_fd = self._locate(path)
            return os.readlink(name, dir_fd=parent_fd)
        return None

    @contextmanager
    def opened(self, path: bytes) -> Iterator[int]:
        """Open a regular file for reading."""
        name, parent_fd = self._locate(path)
        with closing_fd(open_within(name, FILE, parent_fd)) as fd:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise FileNotFoundError(errno.ENOENT, "not a regular file")
            yield fd

    def read(self, path: bytes, size_bytes: int) -> bytes | None:
        """The start of a regular file; None if there is none or the disk cannot read it."""
        with (
            Ignoring(errno.EIO, errno.ENXIO, errno.EAGAIN, *UNREACHABLE),
            self.opened(path) as fd,
        ):
            return os.pread(fd, size_bytes, 0)
        return None

    def read_entry(self, top: bytes, entry: Entry, size_bytes: int) -> bytes | None:
        """``read`` for an entry below a directory, even if a parent's copy has put a link there."""
        data = self.read(path := top + b"/" + entry.name, size_bytes)
        if data is None and entry.source and any(map(self.link_text, with_ancestors(path))):
            return self.read(entry.source, size_bytes)
        return data

    def read_into(self, top: bytes, buffer: memoryview, files: list[PackedFile]) -> bool:
        """Read entries below a directory to their offsets; False if one is missing or too short."""
        items = [(entry.name, offset, entry.size_bytes) for offset, entry in files]
        were_read = [False] * len(files)
        with Ignoring(*UNREACHABLE):
            directory_fd = self.directory(top)
            _read_ahead(directory_fd, items)
            slices = file_workers().run(read_copies, directory_fd, items, buffer=buffer)
            were_read = list(chain.from_iterable(slices))

        for (offset, entry), was_read in zip(files, were_read, strict=True):
            if not was_read:  # it may be behind a link
                content = self.read_entry(top, entry, entry.size_bytes)
                if content is None or len(content) < entry.size_bytes:
                    return False
                buffer[offset : offset + entry.size_bytes] = content
        return True

    def is_copy(self, status: os.stat_result | None, entry: Entry) -> bool:
        """Whether this is a file with the entry's size and mtime, and a copy's mode and owner."""
        if status is None or not self.modes.may_be_of_copy(status.st_mode, entry.executable):
            return False
        if status.st_uid not in (self._daemon_uid, self.user.uid):
            return False
        return status.st_size == entry.size_bytes and has_mtime(status.st_mtime_ns, entry.mtime_ns)

    def attributes_for(self, reader: Account) -> AttributesOf:
        """A quick function that gives the attributes of a read-only file for this reader."""

        @cache
        def attributes_of(
            mode: int, group: int, own_program: bool, executable: bool
        ) -> CopyAttributes:
            rights = Rights(mode, group, own_program)
            return self.modes.of_file(rights, executable, self.modes.owner_for(rights, reader))

        return lambda file: attributes_of(file.mode, file.group, file.own_program, file.executable)

    def names(self, directory: bytes) -> set[bytes]:
        """The names in a directory; none if ``walk`` would not enter it."""
        self.make_removable(directory)
        with Ignoring(*UNREACHABLE):
            fd = self.directory(directory)
            if self._tree.is_for(self.user, fd) and (names := os.listdir(fd)):
                # Encode all names in one call.
                return set(os.fsencode("/".join(names)).split(b"/"))
        return set()

    def walk(self, top: bytes, descend: Callable[[bytes], bool]) -> Iterator[tuple[bytes, bool]]:
        """Yield the paths below a directory, and whether each is a directory; parents first."""
        pending = [top]
        while pending:
            directory = pending.pop()
            found: list[tuple[bytes, bool]] = []
            self.make_removable(directory)
            with Ignoring(*UNREACHABLE):
                fd = self.directory(directory)
                if self._tree.is_for(self.user, fd):
                    with os.scandir(fd) as entries:
                        found = [
                            (os.fsencode(entry.name), entry.is_dir(follow_symlinks=False))
                            for entry in entries
                        ]
            found.sort()
            for name, is_directory in found:
                path = directory + b"/" + name
                if is_directory and descend(path):
                    pending.append(path)
                yield path, is_directory

    # --- writing ------------------------------------------------------------------------------

    def create(
        self, top: bytes, pack: memoryview, files: list[PackedFile], attributes_of: AttributesOf
    ) -> set[bytes]:
        """Write files of a pack without a name, and then link them. It needs no lock or rename.

        Returns the names of the files that were created. A file is skipped if its name exists, and
        all are if the file system cannot do this quickly. Most of the time of a new copy is spent
        here.
        """
        if links_nameless_files_slowly(self._root.fd):
            return set()

        by_parent: dict[bytes, list[PackedFile]] = defaultdict(list)
        for file in files:
            by_parent[file[1].name.rpartition(b"/")[0]].append(file)

        created: set[bytes] = set()
        for parent, siblings in by_parent.items():
            parent_fd = self.directory(top + b"/" + parent if parent else top, make=True)
            prefix_bytes = len(parent) + bool(parent)
            outcomes = _create_in(parent_fd, prefix_bytes, pack, siblings, attributes_of)
            created.update(compress([entry.name for _, entry in siblings], outcomes))
        return created

    def link_open_file(self, fd: int, path: bytes) -> bool:
        """Give an open file a further name; False if that name exists."""
        name, parent_fd = self._locate(path, make=True)
        with suppress(FileExistsError):
            link_descriptor(fd, name, parent_fd)
            return True
        return False

    @contextmanager
    def new_file(
        self, entry: Entry, fill: Callable[[int], None], attributes: CopyAttributes
    ) -> Iterator[str]:
        """A complete file under a scratch name, for ``rename``. ``fill`` writes its content."""
        with self._scratch() as scratch:
            with closing_fd(os.open(scratch, _CREATE, 0o400, dir_fd=self._root.partial_fd)) as fd:
                fill(fd)
                os.utime(fd, ns=(time.time_ns(), entry.mtime_ns))
                set_attributes(fd, attributes)
            yield scratch

    @contextmanager
    def new_symlink(self, text: bytes, mtime_ns: int = 0) -> Iterator[str]:
        """Yield the scratch name of a new symbolic link, for ``rename``."""
        with self._scratch() as scratch:
            fd = self._root.partial_fd
            os.symlink(text, scratch, dir_fd=fd)
            if mtime_ns:
                os.utime(scratch, ns=(mtime_ns, mtime_ns), dir_fd=fd, follow_symlinks=False)
            yield scratch

    @contextmanager
    def new_hard_link(self, target: bytes) -> Iterator[str]:
        """Yield the scratch name of a new hard link to ``target``, for ``rename``."""
        with self._scratch() as scratch:
            name, parent_fd = self._locate(target)
            fd = self._root.partial_fd
            os.link(name, scratch, src_dir_fd=parent_fd, dst_dir_fd=fd, follow_symlinks=False)
            yield scratch

    @contextmanager
    def new_link_to(self, fd: int) -> Iterator[str]:
        """``new_hard_link`` for an open file."""
        with self._scratch() as scratch:
            link_descriptor(fd, scratch, self._root.partial_fd)
            yield scratch

    @contextmanager
    def _scratch(self) -> Iterator[str]:
        """An unused name among the partial files."""
        scratch = f"tree-{secrets.token_hex(8)}"
        try:
            yield scratch
        finally:
            unlink_if_there(scratch, self._root.partial_fd)

    def rename(self, scratch: str, path: bytes) -> None:
        """Put a new file or link at a path, in place of anything but a directory."""
        name, parent_fd = self._locate(path, make=True)
        os.rename(scratch, name, src_dir_fd=self._root.partial_fd, dst_dir_fd=parent_fd)

    def exchange(self, first: bytes, second: bytes) -> None:
        """Swap what is at two paths."""
        self.make_removable(second)  # its ".." changes
        name, parent_fd = self._locate(first)
        with closing_fd(open_within(b".", OPEN_DIRECTORY, parent_fd)) as first_fd, self:
            exchange((name, first_fd), self._locate(second, make=True))

    def move(self, path: bytes, to: bytes) -> bool:
        """Rename an entry; False if that is not possible, or needs room on a full disk."""
        self.make_removable(path)  # its ".." changes
        with Ignoring(errno.ENOSPC, errno.EDQUOT, errno.EMLINK, *_NOT_REMOVED):
            name, parent_fd = self._locate(path)
            with closing_fd(open_within(b".", OPEN_DIRECTORY, parent_fd)) as from_fd, self:
                new_name, to_fd = self._locate(to, make=True)
                os.rename(name, new_name, src_dir_fd=from_fd, dst_dir_fd=to_fd)
                return True
        return False

    def removing(
        self,
        top: bytes,
        unlink: Callable[[bytes], object],
        stays: Callable[[bytes], bool] = lambda _: False,
        descend: Callable[[bytes], bool] = lambda _: True,
    ) -> Iterator[bool]:
        """Remove a file or a tree step by step. Each step yields whether it removed a directory.

        ``unlink`` removes one file or link, with whatever bookkeeping the caller needs. A directory
        that ``stays`` is still entered, unless ``descend`` refuses it.
        """
        top_is_directory = is_directory(self.status(top))
        if top_is_directory and not descend(top):
            return

        directories = []
        for path, is_a_directory in chain([(top, top_is_directory)], self.walk(top, descend)):
            if stays(path):
                yield False
            elif is_a_directory:
                directories.append(path)
            else:
                unlink(path)
                yield False
        yield from map(self.rmdir, reversed(directories))

    def unlink(self, path: bytes) -> bool:
        """Remove anything but a directory; whether it was removed."""
        return self._remove(os.unlink, path)

    def rmdir(self, path: bytes) -> bool:
        """Remove a directory if it is empty; whether it was removed."""
        return self._remove(os.rmdir, path)

    def _remove(self, remove: Callable[..., None], path: bytes) -> bool:
        try:
            name, parent_fd = self._locate(path)
            try:
                remove(name, dir_fd=parent_fd)
            except PermissionError:
                self.make_removable(path.rpartition(b"/")[0])
                remove(name, dir_fd=self._locate(path)[1])
        except OSError as error:
            if error.errno not in _NOT_REMOVED:
                raise
            if error.errno == errno.EPERM and not self._has_named_protected:
                self._has_named_protected = True  # a copy may have millions of them
                shown = os.fsdecode(self._tree.path(self.user, path))
                log.warning("skipping %r and any further protected file: %s", shown, error.strerror)
            return False

        self._root.removed_files += 1
        return True

    def make_removable(self, path: bytes) -> None:
        """Undo a job's ``chmod`` of a directory, which stops a daemon that is not root."""
        if self._daemon_uid == 0 or not (path and self._chmod):
            return
        with suppress(OSError):
            name, parent_fd = self._locate(path)
            status = status_within(name, parent_fd)
            closed = status.st_mode & stat.S_IRWXU != stat.S_IRWXU
            if is_directory(status) and status.st_uid == self._daemon_uid and closed:
                os.chmod(name, status.st_mode | stat.S_IRWXU, dir_fd=parent_fd)


def _create_in(
    parent_fd: int,
    prefix_bytes: int,
    pack: memoryview,
    files: list[PackedFile],
    attributes_of: AttributesOf,
) -> list[bool]:
    """``create`` for files in one directory, whose name has ``prefix_bytes`` with its slash."""
    start, end = files[0][0], files[-1][0] + files[-1][1].size_bytes
    items = []
    for offset, entry in files:
        attributes = tuple(attributes_of(entry))
        name = entry.name[prefix_bytes:]
        items.append((name, offset - start, entry.size_bytes, entry.mtime_ns, attributes))

    slices = file_workers().run(create, parent_fd, items, buffer=pack[start:end])
    return list(chain.from_iterable(slices))


def is_writable(status: os.stat_result | None) -> bool:
    """Whether this is a regular file that its owner may write."""
    return status is not None and stat.S_ISREG(status.st_mode) and bool(status.st_mode & 0o200)


def is_directory(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISDIR(status.st_mode)


def _read_ahead(directory_fd: int, files: list[tuple[bytes, int, int]]) -> None:
    """``read_ahead`` for the items of ``read_copies``, in a file worker if they are up."""

    @contextmanager
    def opened(file: tuple[bytes, int, int]) -> Iterator[Extent]:
        path, _, size_bytes = file
        with closing_fd(open_within(path, FILE, directory_fd)) as fd:
            yield fd, 0, size_bytes

    def request_all(step_bytes: int) -> None:
        list(file_workers().run(request_copies, directory_fd, files, step_bytes))

    read_ahead(files, opened, request_all)
