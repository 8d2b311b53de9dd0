"""A layer: a directory that mirrors a cached copy with symbolic links, and overrides some files.

Only the directories that contain an override are real; everything else is one link into the copy.
The layer is inside the copy, so the two are kept, pinned and evicted together. Each call brings it
up to date in place, so its path is stable and an interrupted update is completed by the next one.
"""

from __future__ import annotations

import errno
import fcntl
import glob
import os
import shutil
import stat
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from io import BufferedWriter
from typing import Self

from msgspec import Struct

from swarmcache.engine.wire.layers import BASE_NAME, LAYER_NAME
from swarmcache.system.lazy_imports import IMPORTING

# Added to the mtime of a derived file, so that Python does not take the original's bytecode for it.
MTIME_OFFSET_NS = 2_000_000_000
_AT_FDCWD = -100  # of fcntl.h; the paths are absolute
_BLOCK_BYTES = 4096
_BYTECODE = b"__pycache__"
_LOCK = b".swarmcache-lock"
_TEMPORARY = b".swarmcache-new"

STALL_S = 5.0  # the default of ``get.stall``

LOCK_POLL_S = 0.02


class Link(Struct, frozen=True):
    target: bytes


class Text(Struct, frozen=True):
    content: bytes


class Derived(Struct, frozen=True):
    """A file computed from the one at ``path``. It is computed again when that file changes.

    ``revision``: a new one makes a stored file outdated, after a change to ``convert``.
    """

    path: bytes
    convert: Callable[[bytes], bytes] = bytes
    revision: bytes = b""


Override = Link | Text | Derived


class Layer:
    """The planned content of the layer of ``copy``. Names are relative to the layer's ``path``.

    The layer is in the directory ``top``, and the environment is ``within`` that.
    """

    def __init__(self, top: bytes, within: bytes = b"") -> None:
        self.copy = os.path.join(top, within) if within else top
        self.path = os.path.join(top, LAYER_NAME)
        self._within = within
        # For each real directory of the layer: its overrides by name. None is a subdirectory.
        self._directories: dict[bytes, dict[bytes, Override | None]] = {b"": {}}

    def programs(self) -> set[bytes]:
        """The names in the copy's ``bin``. Raises OSError."""
        with suppress(FileNotFoundError):
            return set(os.listdir(os.path.join(self.copy, b"bin")))
        return set()

    def override(self, name: bytes, entry: Override | None) -> None:
        """Replace or add an entry. None stands for a real directory."""
        parent, base = os.path.split(name)
        if parent not in self._directories:
            self.override(parent, None)
        self._directories[parent][base] = entry
        if entry is None:
            self._directories.setdefault(name, {})
        elif name.endswith(b".py"):  # Python would overwrite the bytecode in the copy
            self.override(os.path.join(parent, _BYTECODE), None)

    def write(self) -> None:
        """Create or update the layer. Raises OSError."""
        with suppress(FileExistsError):
            os.mkdir(self.path, 0o700)
        _make_accessible(self.path)
        if not stat.S_ISDIR(os.lstat(self.path).st_mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), self.path)
        while True:  # all tasks of a job call this at once
            with suppress(_LockLost), _StealableLock(os.path.join(self.path, _LOCK)) as lock:
                try:
                    return self._write_directory(b"", self.path, lock)
                except OSError:
                    lock.advance()  # its successor has removed what this one was writing
                    raise

    def _write_directory(self, name: bytes, directory: bytes, lock: _StealableLock) -> None:
        """Bring the layer's directory ``name`` up to date, with all below it.

        ``directory`` is its path, which has a temporary name in it while the directory is new.
        """
        lock.advance()
        wanted = {**self._mirror(name), **self._directories.get(name, {})}
        _make_accessible(directory)
        present = set(os.listdir(directory))
        if os.path.basename(name) == _BYTECODE:  # Python maintains what is there
            wanted = {base: entry for base, entry in wanted.items() if base not in present}
            present = set()

        temporary = os.path.join(directory, _TEMPORARY + os.urandom(4).hex().encode())
        for base, entry in wanted.items():
            path = os.path.join(directory, base)
            # A real directory mirrors as well as a link does, and a job's lookup may be within it.
            stays_real = (
                base not in self._directories.get(name, ())
                and _is_current(path, None)
                and _is_current(os.path.join(self.copy, name, base), None)
            )
            if stays_real or _is_current(path, entry):
                if stays_real or entry is None:
                    self._write_directory(os.path.join(name, base), path, lock)
                continue

            _make(temporary, entry)
            if entry is None:
                self._write_directory(os.path.join(name, base), temporary, lock)
            lock.advance()
            _replace(path, temporary)

        # A running job may use a base Python that this call could not cache.
        for base in present - wanted.keys() - {_BYTECODE, _LOCK, BASE_NAME}:
            lock.advance()
            remove(os.path.join(directory, base))

    def _mirror(self, name: bytes) -> dict[bytes, Link]:
        """The links that stand for the entries of one directory of the copy."""
        # Relative, because most file systems store a short target in the inode.
        to_copy = os.path.join(b"../" * (name.count(b"/") + 2 if name else 1), self._within, name)
        links = {}
        with suppress(FileNotFoundError), os.scandir(os.path.join(self.copy, name)) as entries:
            for entry in entries:
                target = os.path.join(to_copy, entry.name)
                if entry.is_symlink():  # a link within the copy must lead to the override
                    text = os.readlink(entry.path)
                    if not os.path.normpath(os.path.join(name, text)).startswith(b".."):
                        target = text
                links[entry.name] = Link(target)
        links.pop(LAYER_NAME, None)
        return links


def _is_current(path: bytes, entry: Override | None) -> bool:
    """Whether a path already is what ``entry`` describes. None describes a real directory."""
    try:
        found = os.lstat(path)
    except FileNotFoundError:
        return False
    match entry:
        case None:
            return stat.S_ISDIR(found.st_mode)
        case Link():
            return stat.S_ISLNK(found.st_mode) and os.readlink(path) == entry.target
        case Text():
            return _is_file(found, 0) and read(path) == entry.content
        case Derived():
            original = os.stat(entry.path)
            mtime_ns = _derived_mtime_ns(entry, original)
            return _is_file(found, original.st_mode) and found.st_mtime_ns == mtime_ns


def _is_file(found: os.stat_result, mode: int) -> bool:
    """Whether its owner can read a file, and can execute it exactly if ``mode`` allows that."""
    wanted = stat.S_IRUSR | mode & stat.S_IXUSR
    return stat.S_ISREG(found.st_mode) and found.st_mode & (stat.S_IRUSR | stat.S_IXUSR) == wanted


def _make_accessible(directory: bytes) -> None:
    """Undo a job's ``chmod`` of a directory."""
    mode = os.lstat(directory).st_mode
    if stat.S_ISDIR(mode) and mode & stat.S_IRWXU != stat.S_IRWXU:
        os.chmod(directory, stat.S_IMODE(mode) | stat.S_IRWXU)


def _derived_mtime_ns(entry: Derived, original: os.stat_result) -> int:
    """The mtime that marks a derived file as current.

    It depends on the inode and size, because an installer may give all versions one mtime, and on
    the boot, because a power failure may have lost the content.
    """
    mark = zlib.crc32(
        b"%d %d %s" % (original.st_ino, original.st_size, _boot_id()) + entry.revision
    )
    return original.st_mtime_ns + MTIME_OFFSET_NS + mark


@cache
def _boot_id() -> bytes:
    return read(b"/proc/sys/kernel/random/boot_id")


def _make(temporary: bytes, entry: Override | None) -> None:
    match entry:
        case None:
            os.mkdir(temporary)
        case Link():
            os.symlink(entry.target, temporary)
        case Text():
            _create(temporary, entry.content, 0o644)
        case Derived():
            original = os.stat(entry.path)
            _derive(temporary, entry, 0o644 | original.st_mode & 0o111)
            os.utime(temporary, ns=(original.st_atime_ns, _derived_mtime_ns(entry, original)))


def _replace(path: bytes, temporary: bytes) -> None:
    """Replace an entry atomically, even if only one of the two is a directory."""
    try:
        os.rename(temporary, path)
    except (IsADirectoryError, NotADirectoryError):
        with IMPORTING:
            from swarmcache.system.files.disk_calls import exchange

        exchange((temporary, _AT_FDCWD), (path, _AT_FDCWD))
        remove(temporary)


def _create(path: bytes, content: bytes, mode: int) -> None:
    with _new_file(path, mode) as file:
        file.write(content)


def _derive(path: bytes, entry: Derived, mode: int) -> None:
    """Create a derived file. Where the disk has reflinks, it shares the unchanged blocks."""
    with open(entry.path, "rb") as source, _new_file(path, mode) as file:
        original = source.read()
        content = entry.convert(original)
        if len(content) != len(original) or not _reflink(source.fileno(), file.fileno()):
            file.write(content)
            return

        for start in range(0, len(content), _BLOCK_BYTES):
            block = content[start : start + _BLOCK_BYTES]
            if not original.startswith(block, start):
                file.seek(start)
                file.write(block)


def _reflink(from_fd: int, to_fd: int) -> bool:
    with IMPORTING:
        from swarmcache.system.files.disk_calls import clone

    with suppress(OSError):  # ZFS refuses a file that it has not written out yet
        return clone(to_fd, from_fd)
    return False


def _new_file(path: bytes, mode: int) -> BufferedWriter:
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")


def remove(path: bytes) -> None:
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    except IsADirectoryError:
        shutil.rmtree(path)


def read(path: bytes, size_bytes: int = -1) -> bytes:
    with open(path, "rb") as file:
        return file.read(size_bytes)


class _LockLost(Exception):
    """Another process has taken over."""


class _StealableLock:
    """A lock among the processes of a user that passes on if its holder is suspended.

    A waiter replaces the file once its holder has not called ``advance`` for a while. Methods raise
    OSError.
    """

    def __init__(self, path: bytes) -> None:
        self._path = path
        self._fd = -1

    def __enter__(self) -> Self:
        while True:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            try:
                if self._wait():
                    return self
            except BaseException:
                os.close(self._fd)
                raise
            os.close(self._fd)

    def __exit__(self, *_: object) -> None:
        try:
            if os.fstat(self._fd).st_nlink:
                os.unlink(self._path)
        finally:
            os.close(self._fd)

    def _wait(self) -> bool:
        """Wait for the lock on the open file, and remove the file if its holder stalls.

        Returns False if the file has been removed, so that the caller must open a new one.
        """
        mtime_ns, advanced_s = None, 0.0
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return bool(os.fstat(self._fd).st_nlink)
            status = os.fstat(self._fd)
            if not status.st_nlink:
                return False
            if status.st_mtime_ns != mtime_ns:
                mtime_ns, advanced_s = status.st_mtime_ns, time.monotonic()
            elif time.monotonic() > advanced_s + STALL_S:
                with suppress(FileNotFoundError):
                    os.unlink(self._path)
                return False
            time.sleep(LOCK_POLL_S)

    def advance(self) -> None:
        """Show the waiters that the holder is alive, before each change. Raises _LockLost."""
        if not os.fstat(self._fd).st_nlink:
            raise _LockLost
        os.utime(self._fd)


def in_libraries(prefix: bytes, *patterns: bytes) -> list[bytes]:
    """The names that match below an environment's ``lib`` and ``lib64``, relative to ``prefix``.

    ``lib64`` is usually a link to ``lib``, and is then left out. On RHEL and SUSE, virtualenv makes
    it a directory, which holds the compiled packages.
    """
    is_link = os.path.islink(os.path.join(prefix, b"lib64"))
    libraries = [b"lib"] if is_link else [b"lib", b"lib64"]
    return [
        name
        for library in libraries
        for pattern in patterns
        for name in glob.glob(os.path.join(library, pattern), root_dir=prefix)
    ]
