"""The code archive: one file with the code of all modules that ``run`` needs on a node.

Importing them from a file server takes thousands of operations. ``run/archiving/`` builds the
archive. List a module in its ``contents.py`` if ``run`` imports it inside a function. ``get`` and
the Python API use no archive, since a cache hit imports too little to gain from one.

* Only an installation on a file server has an archive. A local one must not come to depend on the
  home directory.
* The archive is valid while the times of the installation's directories are unchanged. Every
  installer creates or removes a ``.dist-info`` directory there, so one ``stat`` notices any
  upgrade. A file that is edited by hand goes unnoticed.
* A module keeps its path in the installation as ``__file__``, unlike with ``zipimport``. So
  tracebacks show source lines, and package data is found.
* Extension modules are archived too. A page fault reads little at a time, so they would be most of
  the remaining operations.
* The archive holds code, so it must be private: see ``docs/internals/security.md``.

Every process reads this file from the file server. So it is a single file that imports nothing of
swarmcache, and helper processes execute it by its path, without importing the packages around it.

The archive is a sequence of sections: a header, and the parts from ``TASK`` to ``DAEMON``. A
section has the length and the CRC-32 of its body, and then a value in ``marshal``'s format. The
last part is most of the file, and is compressed as a whole, which is smaller and decodes faster.
In the others each module is compressed, since a process imports only some.

Invariant: a module from the archive has the code and attributes that it would have without it.
"""

from __future__ import annotations

import marshal
import os
import select
import sys
import time
import zlib
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from types import CodeType, ModuleType
    from typing import NoReturn

    # By name: a module's file, and its compressed bytecode or machine code. An extension module
    # that works only at its own path has none.
    Modules = dict[str, tuple[str, bytes | None]]

IMPORTED_S = time.monotonic()  # before any wait for the archive

# The parts, by their number in the file. A process reads all up to the last one that it needs:
# ``TASK`` for the wrapper of ``srun``, each task and ``exec``; ``CLIENT`` for the coordinator;
# ``DAEMON`` for the agent, whose forks include the server and the fetcher.
# ``CODEC`` has the modules that decompress ``DAEMON``.
TASK, CLIENT, CODEC, DAEMON = 1, 2, 3, 4

# The outcomes of ``use``. Importing ``enum`` would load six more files.
IN_USE = "in use"
MISSING = "missing"  # or stale, corrupt or not private: building it helps
UNAVAILABLE = "unavailable"  # this installation has none, or the home directory hangs

SITE_DIRECTORY = __file__.rsplit("/", 3)[0]
# What an archive is for. The first number is the version of the format.
INSTALLATION = f"1 {sys.hexversion:x}{sys.abiflags} {sys.base_prefix} {SITE_DIRECTORY}"
FILE_NAME = f"{zlib.crc32(os.fsencode(INSTALLATION)):08x}.code"

ZSTD_MODULE = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"

BLOCK_BYTES = 1 << 18  # read or written between two signs of progress
_NUMBER_BYTES = 4
_PREFIX_BYTES = 2 * _NUMBER_BYTES
_O_TMPFILE = 0o20000000 | os.O_DIRECTORY  # as in linux.py, which this file cannot import

# The usual ones. An installation on another local file system has an archive that it does not need.
_LOCAL_FILE_SYSTEMS = b"btrfs erofs ext3 ext4 f2fs overlay rootfs squashfs tmpfs xfs zfs".split()


def use(last_part: int) -> str:
    """Have this process import from the archive if it can, and return the outcome.

    Call this before starting a thread.
    """
    try:
        if not _is_archivable():
            return UNAVAILABLE
        content = output_of(lambda: _read_checked(last_part))
    except OSError:
        return UNAVAILABLE
    if content is None:
        return MISSING

    modules: Modules = {}
    _header, *parts = _bodies(content)
    sys.meta_path.insert(0, _CodeArchiveFinder(modules))
    for number, part in enumerate(parts, TASK):
        encoded = zstd().decompress(part) if number == DAEMON else part
        modules |= marshal.loads(encoded)  # noqa: S302 (only this user can write the file)
    return IN_USE


def zstd() -> ModuleType:
    """The codec of the part ``DAEMON``."""
    return import_module(ZSTD_MODULE)


def is_in_use() -> bool:
    """Whether this process imports from the archive."""
    # By name, because a helper process has executed this file before it imports it.
    return any(type(finder).__name__ == _CodeArchiveFinder.__name__ for finder in sys.meta_path)


def _is_archivable() -> bool:
    """Whether this is a regular installation on a file server, run without ``-O``.

    The files of an editable installation change without an installer, so no stamp shows it.
    """
    is_installed = SITE_DIRECTORY.endswith(("/site-packages", "/dist-packages"))
    return is_installed and not sys.flags.optimize and is_on_file_server(SITE_DIRECTORY)


def is_on_file_server(path: str) -> bool:
    """Whether the path is on a file system that is not known to be local. Raises OSError."""
    device = os.stat(path).st_dev
    numbers = f"{os.major(device)}:{os.minor(device)}".encode()

    with open("/proc/self/mountinfo", "rb") as mounts:
        for line in mounts:
            fields = line.split()
            if fields[2] == numbers:
                kind = fields[fields.index(b"-") + 1]
                return kind not in _LOCAL_FILE_SYSTEMS
    return False  # btrfs and overlayfs give files a device that no mount has


# --- the file ------------------------------------------------------------------------------------


def directory_path() -> str:
    """Where the user's archives are. ``XDG_CACHE_HOME`` is often a node's own, or a job's."""
    return os.path.expanduser("~/.cache/swarmcache")


def open_private(path: str, directory_fd: int | None = None, flags: int = os.O_RDONLY) -> int:
    """Open a file or directory that only this user can write. Raises OSError."""
    fd = os.open(path, flags, dir_fd=directory_fd)
    status = os.fstat(fd)
    if status.st_uid != os.geteuid() or status.st_mode & 0o022:
        os.close(fd)
        raise PermissionError(f"another user can write {path}")
    return fd


def stamp_of(directory: str) -> tuple[int, int] | None:
    """The times that change when a package in the directory is installed, replaced or removed."""
    try:
        status = os.stat(directory)
    except FileNotFoundError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns


def section(body: bytes) -> bytes:
    """A section of the file, with this body."""
    return len(body).to_bytes(_NUMBER_BYTES) + zlib.crc32(body).to_bytes(_NUMBER_BYTES) + body


def _bodies(content: bytes) -> Iterator[memoryview]:
    """Yield the body of each section of a file that has been checked."""
    rest = memoryview(content)
    while rest:
        end = _PREFIX_BYTES + int.from_bytes(rest[:_NUMBER_BYTES])
        yield rest[_PREFIX_BYTES:end]
        rest = rest[end:]


def _read_checked(last_part: int) -> Iterator[bytes]:
    """In a child: yield the file up to the end of a part. Raises an exception if it is unusable."""
    directory_fd = open_private(directory_path())
    with open(open_private(FILE_NAME, directory_fd), "rb") as file:
        try:
            header = b"".join(_read_section(file.read))
            _check_current(header[_PREFIX_BYTES:])
            yield header

            for _ in range(last_part):
                yield from _read_section(file.read)
        except _Corrupt:
            # The process that builds archives does not read the last part, so it would not notice.
            os.unlink(FILE_NAME, dir_fd=directory_fd)
            raise


class _Corrupt(Exception):
    """A section is incomplete, or has the wrong checksum."""


class _Stale(Exception):
    """The archive is of another installation, or of an earlier state of this one."""


def _read_section(read: Callable[[int], bytes]) -> Iterator[bytes]:
    """Yield the next section in blocks. Raises _Corrupt, possibly after the last block."""
    prefix = read(_PREFIX_BYTES)
    yield prefix

    left_bytes, checksum = int.from_bytes(prefix[:_NUMBER_BYTES]), 0
    if not left_bytes:
        raise _Corrupt
    while block := read(min(left_bytes, BLOCK_BYTES)):
        left_bytes -= len(block)
        checksum = zlib.crc32(block, checksum)
        yield block

    if left_bytes or checksum != int.from_bytes(prefix[_NUMBER_BYTES:]):
        raise _Corrupt


def _check_current(header: bytes) -> None:
    """Raise _Stale unless the header describes this installation as it is now."""
    installation, stamps = marshal.loads(header)  # noqa: S302
    if installation != INSTALLATION:
        raise _Stale
    if any(stamp_of(directory) != stamp for directory, stamp in stamps.items()):
        raise _Stale


# --- a home directory that may hang ---------------------------------------------------------------

# The child is abandoned after twice this time without output. An automount takes less.
_SILENCE_MAX_MS = 1000
# The end of a complete output. The child's exit code is lost if the job ignores SIGCHLD.
_END_MARK = b"\0end of the child's output\0"
_PIPE_BYTES = 1 << 16
_INHERITED_FDS_MAX = 1024  # an old kernel closes them one by one
_SIGKILL = 9  # importing ``signal`` loads a dozen modules


def output_of(produce: Callable[[], Iterable[bytes]]) -> bytes | None:
    """Return all that ``produce`` yields in a child, or None if it raises an exception there.

    A thread would not do: a process with a second thread cannot enter a user namespace, and one
    that waits for FUSE delays ``exec``.

    Raises TimeoutError if the child is silent while the installation's file server answers, and
    OSError if there can be no child.
    """
    read_end, write_end = os.pipe()
    try:
        try:
            child = os.fork()
            if child == 0:
                _become_producer(produce, write_end)
        finally:
            os.close(write_end)

        try:
            output = _read_to_end(read_end)
        except BaseException:
            os.kill(child, _SIGKILL)  # without waiting, since it may be unable to exit
            raise
    finally:
        os.close(read_end)

    _reap(child)
    return output.removesuffix(_END_MARK) if output.endswith(_END_MARK) else None


def _become_producer(produce: Callable[[], Iterable[bytes]], write_end: int) -> NoReturn:
    try:
        # A hung child must not keep the job's pipes open.
        os.dup2(write_end, 0)
        os.closerange(1, _INHERITED_FDS_MAX)

        with open(0, "wb") as pipe:
            for block in produce():
                pipe.write(block)
                pipe.flush()
            pipe.write(_END_MARK)
    finally:
        os._exit(0)


def _read_to_end(read_end: int) -> bytes:
    """Read the child's whole output. Raises TimeoutError if the child hangs."""
    pipe = select.poll()
    pipe.register(read_end, select.POLLIN)

    blocks: list[bytes] = []
    while True:
        if not pipe.poll(_SILENCE_MAX_MS):
            os.close(os.open(__file__, os.O_RDONLY))  # waits for the end of a server's pause
            if not pipe.poll(_SILENCE_MAX_MS):
                raise TimeoutError("the child process hangs")

        block = os.read(read_end, _PIPE_BYTES)
        if not block:
            return b"".join(blocks)
        blocks.append(block)


def _reap(child: int) -> None:
    try:
        os.waitpid(child, 0)
    except ChildProcessError:  # SIGCHLD is ignored
        return


# --- importing -----------------------------------------------------------------------------------


def searched_directory(file: str) -> str:
    """The entry of ``sys.path``, or of a package's ``__path__``, in which a module is found."""
    directory = os.path.dirname(file)
    return os.path.dirname(directory) if _is_package(file) else directory


def _is_package(file: str) -> bool:
    return os.path.basename(file).startswith("__init__.")


class _CodeArchiveFinder:
    """Finds the archive's modules without a file operation, and leaves others to Python."""

    def __init__(self, modules: Modules) -> None:
        self._modules = modules

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if name not in self._modules:
            return None
        file, compressed = self._modules[name]
        if searched_directory(file) not in (sys.path if path is None else path):
            return None

        spec = ModuleSpec(name, _loader_for(name, file, compressed), origin=file)
        spec.has_location = True
        if _is_package(file):
            spec.submodule_search_locations = [os.path.dirname(file)]
        return spec


def _loader_for(
    name: str, file: str, compressed: bytes | None
) -> SourceFileLoader | ExtensionFileLoader:
    if compressed is None:
        return ExtensionFileLoader(name, file)
    if file.endswith(".py"):
        return _BytecodeLoader(name, file, compressed)
    return _MachineCodeLoader(name, file, compressed)


class _BytecodeLoader(SourceFileLoader):
    """Takes a module's code from the archive. Its source and data come from the installation."""

    def __init__(self, name: str, file: str, compressed: bytes) -> None:
        super().__init__(name, file)
        self._compressed = compressed

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = marshal.loads(zlib.decompress(self._compressed))  # noqa: S302
        return code


class _MachineCodeLoader(ExtensionFileLoader):
    """Loads an extension module from a file in memory, or else from the installation."""

    _loaded_count = 0

    def __init__(self, name: str, file: str, compressed: bytes) -> None:
        super().__init__(name, file)
        self._compressed = compressed

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        try:
            module = self._create_in_memory()
        except (OSError, ImportError):  # the node may forbid executing such a file
            return super().create_module(spec)
        module.__file__ = self.path
        return module

    def _create_in_memory(self) -> ModuleType:
        with open(_file_in_memory(self.name), "wb") as file:
            file.write(zlib.decompress(self._compressed))
            file.flush()

            # The dynamic linker takes equal paths for the same library, and descriptors are reused.
            _MachineCodeLoader._loaded_count += 1
            path = "/proc/self/fd" + "/" * _MachineCodeLoader._loaded_count + str(file.fileno())
            return super().create_module(ModuleSpec(self.name, self, origin=path))


def _file_in_memory(name: str) -> int:
    """Create a file that has no path. Raises OSError."""
    memfd_create: Callable[[str], int] | None = getattr(os, "memfd_create", None)
    if memfd_create is not None:  # conda's Python lacks it
        return memfd_create(name)
    return os.open("/dev/shm", _O_TMPFILE | os.O_RDWR, 0o700)  # noqa: S108
