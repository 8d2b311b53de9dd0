"""Opens source files with the caller's rights, resolves their paths, and matches copies to them.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import errno
import os
import stat

from swarmcache.engine.client.answers import Answer, NoCopy
from swarmcache.engine.client.local_socket import Connections, reason_of
from swarmcache.engine.client.names import (
    Names,
    has_bucket_scheme,
    is_hub_name,
    is_too_long,
    is_url,
)
from swarmcache.engine.client.threads import (
    check_cancelled,
    current_names,
    enter_directories_of,
    side_by_side,
)
from swarmcache.errors import DaemonUnavailable, ReasonCode, SourceUnreadable
from swarmcache.system import open_files
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.system.linux import MAXSYMLINKS
from swarmcache.values.locations import VIEW_PREFIX

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Container

_READ = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY
HUB_NAME_REFUSED = "expected a path; hf:// names are for get, prefetch and run"
URL_REFUSED = (
    "URLs are not supported here: get and run --data take s3:// URLs, and other data must be"
    " on a shared file system"
)
LOST_SLASH = "this URL lacks a slash, which pathlib.Path drops: pass 's3://BUCKET/KEY' as a string"
LOCAL_PATH_WINS = "a local path has this name, and is used in place of the URL"


class MangledUrl(SourceUnreadable):
    """A name is an ``s3://`` URL that has lost a slash. Like the URL, it has no original path."""


class Source:
    """A source file that is open for reading, and its version."""

    def __init__(self, fd: int, real_path: bytes, found: os.stat_result, link: bytes) -> None:
        self.aliases: list[bytes] = []  # the ``alias_paths`` of a link that gets an alias
        self.changed_ns = found.st_ctime_ns
        self.fd = fd
        self.link = link  # the ``requested_path``, if that name is a symbolic link
        self.linked_ns = 0  # ctime of its copy, which changes when the daemon links it for a user
        self.real_path = real_path
        self.size_bytes = found.st_size
        self.status = found
        self.version = (real_path, found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns)

    def close(self) -> None:
        open_files.close(self.fd)


class Relayed(bytes):
    """The name of a source that has no descriptor, so that the client reads it for the daemon.

    Only the requests that support such a source give its name this type
    (``inputs/buckets/urls.py``).
    """

    def open(self) -> Source:
        """``open_source`` for this name."""
        raise NotImplementedError

    def is_same(self, source: Source) -> bool:
        """Whether an open source has the latest version that this name is known to have."""
        raise NotImplementedError

    def can_afford(self, count: int, daemon_requests: int) -> bool:
        """Whether there is ample room for so many more open sources of this kind, in this process
        and in a daemon that allows so many further requests."""
        raise NotImplementedError

    def note_change(self) -> None:
        """Learn that some node has found another version than the opened one."""
        raise NotImplementedError


class NoFile(Answer):
    """The answer for a directory that was requested as a file."""

    __slots__ = ()


class NotOpened:
    """A source that could not be opened, with the answer for it.

    ``lacks_fd``: too many files are open, so the original may still be usable.
    """

    def __init__(self, asked: bytes, error: SourceUnreadable) -> None:
        self.is_denied = is_denied(error)
        self.lacks_fd = lacks_descriptor(error)

        kind = NoFile if not self.lacks_fd and is_directory(asked) else Answer
        if isinstance(error, MangledUrl):
            kind = NoCopy
        self.answer = kind(asked, requested_path(asked), usable=self.lacks_fd, reason=str(error))
        if self.lacks_fd:
            self.answer.reason_code = ReasonCode.OVERLOADED


class OpenSources:
    """The open sources of one call. Its calls to the file server run side by side.

    ``real``: the paths that are real ones already. ``answered``: the sources to close together.
    """

    def __init__(self, names: Names, real: Container[bytes]) -> None:
        self.answered: list[Source] = []
        self._names = names
        self._real = real
        self._sources: set[Source] = set()

    def open_all(self, paths: list[bytes]) -> list[Source | NotOpened | None]:
        """Open sources side by side. Once descriptors have run out, the rest get None."""
        lacks_fd = False

        def open_one(asked: bytes) -> Source | NotOpened | None:
            nonlocal lacks_fd
            outcome = None if lacks_fd else self._open(asked)
            if isinstance(outcome, NotOpened) and outcome.lacks_fd:
                lacks_fd = True
            return outcome

        enter_directories_of(paths, self._names)
        outcomes = side_by_side(open_one, paths)
        if lacks_fd and not any(isinstance(outcome, Source) for outcome in outcomes):
            # Opening a link takes further descriptors, so the threads may have starved each other.
            return [self._open(paths[0]), *[None] * (len(paths) - 1)]
        return outcomes

    def _open(self, asked: bytes) -> Source | NotOpened:
        """Open a source, and remember it for ``close_all``. Thread-safe."""
        try:
            source = open_source(asked, real=asked in self._real, names=self._names)
        except SourceUnreadable as error:
            return NotOpened(asked, error)
        self._sources.add(source)
        return source

    def reopen(self, asked: bytes, former: Source) -> Source | NotOpened:
        """Open a source again, and if that succeeds, close the former one. Thread-safe."""
        outcome = self._open(asked)
        if isinstance(outcome, Source):
            self.close(former)
        return outcome

    def close(self, source: Source) -> None:
        """Close a source, which may wait for an NFSv4 or Lustre server. Thread-safe."""
        self._sources.remove(source)
        source.close()

    def close_answered(self) -> None:
        answered, self.answered = self.answered, []
        side_by_side(self.close, answered)

    def close_all(self) -> None:
        self.answered = list(self._sources)
        self.close_answered()


def open_source(asked: bytes, *, real: bool = False, names: Names | None = None) -> Source:
    """Open a regular file. ``real``: ``asked`` is a real path already. Raises SourceUnreadable.

    ``names``: those of the request, if that is not the current call.

    The type is checked first, because opening a device or a FIFO has side effects. The open is
    non-blocking, because the file may have become a FIFO since.
    """
    if isinstance(asked, Relayed):
        return asked.open()

    refuse_hub_name(asked)
    fds: list[int] = []
    try:
        check_cancelled()
        entry = (names or current_names()).lstat(asked)
        is_link = stat.S_ISLNK(entry.st_mode)
        _check_regular(os.stat(asked) if is_link else entry)
        try:
            _open_into(fds, asked, _READ | os.O_NONBLOCK)
        except BlockingIOError:  # another process has a kernel lease: wait for it to be broken
            _open_into(fds, asked, _READ)
        (fd,) = fds
        found = os.fstat(open_files.track(fd))
        _check_regular(found)
        os.set_blocking(fd, True)  # the daemon reads through this file descriptor
        real_path = asked if real else _real_path_of_open(fd, asked)
        link = (_path_of_link(asked) or real_path) if is_link else b""
        source = Source(fd, real_path, found, link)
        if link and link != real_path:
            with IMPORTING:
                from swarmcache.engine.client.files.link_names import alias_paths
            source.aliases = alias_paths(asked, link, fd)
        check_cancelled()
        return source
    except BaseException as error:
        for fd in fds:
            open_files.close(open_files.track(fd))
        if isinstance(error, FileNotFoundError) and is_unsupported_url(asked):
            raise SourceUnreadable(URL_REFUSED) from error
        if isinstance(error, FileNotFoundError) and is_mangled_url(asked):
            raise MangledUrl(LOST_SLASH) from error
        if isinstance(error, OSError | ValueError):
            raise SourceUnreadable(reason_of(error)) from error
        raise


def refuse_hub_name(asked: bytes) -> None:
    """Raise SourceUnreadable for an ``hf://`` name, in operations that do not resolve them."""
    if is_hub_name(asked):
        raise SourceUnreadable(HUB_NAME_REFUSED)


def is_bucket_url(asked: bytes) -> bool:
    """Whether a name is an ``s3://`` URL. A local path of that spelling wins."""
    return has_bucket_scheme(asked) and not os.path.lexists(asked)


def is_unsupported_url(asked: bytes) -> bool:
    """Whether a name is a URL, and not a path in a directory with a name such as ``s3:``."""
    if not is_url(asked) or is_hub_name(asked):
        return False
    return not os.path.lexists(asked.partition(b"/")[0])


def is_mangled_url(asked: bytes) -> bool:
    """Whether a name is what ``pathlib`` makes of an ``s3://`` URL, and is in no local ``s3:``."""
    has_one_slash = asked.startswith(b"s3:/") and not has_bucket_scheme(asked)
    return has_one_slash and not os.path.lexists(b"s3:")


def _open_into(fds: list[int], path: bytes, flags: int) -> None:
    """Open a file and append its descriptor to ``fds`` within one C call.

    After a plain ``os.open``, a signal handler that raises before the assignment would leak it.
    """
    fds.extend(map(os.open, [path], [flags]))


def lacks_descriptor(error: SourceUnreadable) -> bool:
    """Whether the open failed because too many files are open."""
    return getattr(error.__cause__, "errno", 0) in (errno.EMFILE, errno.ENFILE)


def is_denied(error: SourceUnreadable) -> bool:
    """Whether the open failed for lack of permission. sshfs gives EPERM for any other failure."""
    return getattr(error.__cause__, "errno", 0) == errno.EACCES


def give_up_copies(
    connections: Connections, denied: list[bytes], timeout_s: float | None
) -> DaemonUnavailable | None:
    """Remove the caller's copies of the sources that the caller may no longer read.

    Returns the error if the daemon is unavailable.
    """
    with IMPORTING:
        from swarmcache.engine.client.cache_client import remove_denied

    return remove_denied(connections, side_by_side(real_path_of, denied), timeout_s)


def is_same(asked: bytes, source: Source) -> bool:
    """Whether the path still leads to the file version that was opened."""
    if isinstance(asked, Relayed):
        return asked.is_same(source)
    try:
        found = os.stat(asked)
    except OSError:
        return False  # reopening it reports the cause
    return source.version[1:] == (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns)


def _real_path_of_open(fd: int, asked: bytes) -> bytes:
    """Return the real path of an open file according to the kernel. Raises OSError."""
    try:
        path = os.readlink(b"/proc/self/fd/%d" % fd)
    except FileNotFoundError:  # no /proc
        return os.path.realpath(asked)
    if path.startswith(b"/") and not path.endswith(b" (deleted)"):
        return path
    return os.path.realpath(asked)  # just deleted, or the name really ends like that


def _check_regular(found: os.stat_result) -> None:
    if not stat.S_ISREG(found.st_mode):
        kind = "a directory" if stat.S_ISDIR(found.st_mode) else "neither a file nor a directory"
        raise SourceUnreadable(f"is {kind}")


def is_directory(asked: bytes) -> bool:
    """``os.path.isdir``, as the file server sees it."""
    check_cancelled()
    if is_hub_name(asked):
        return False
    try:
        mode = current_names().lstat(asked).st_mode
    except (OSError, ValueError):
        return False
    return os.path.isdir(asked) if stat.S_ISLNK(mode) else stat.S_ISDIR(mode)


def directories_among(paths: list[bytes]) -> set[bytes]:
    """Those of the paths for which ``is_directory`` holds."""
    enter_directories_of(paths)
    found = side_by_side(is_directory, paths)
    return {path for path, is_one in zip(paths, found, strict=True) if is_one}


def lexists(asked: bytes) -> bool:
    """``os.path.lexists``, as the file server sees it."""
    current_names().enter(os.path.dirname(asked))
    return os.path.lexists(asked)


def real_path_of(asked: bytes) -> bytes:
    """Return the real path of a file that need not exist. An empty path stays empty."""
    if is_hub_name(asked) or is_too_long(asked):
        return asked
    current_names().revalidate(asked)
    try:
        return os.path.realpath(asked) if asked else asked
    except (OSError, ValueError):  # no current directory; a NUL in the name
        return asked


def is_below_renamed_directory(asked: bytes) -> bool:
    """Whether a path is relative, and the current directory is no longer at its absolute path.

    The kernel keeps the old name of a current directory that another NFS client has renamed.
    """
    if asked.startswith(b"/"):
        return False
    current = None
    try:
        current, name = os.stat(b"."), os.getcwdb()
        current_names().revalidate(name)
        return not os.path.samestat(current, os.stat(name))
    except OSError as error:
        return current is not None and isinstance(error, FileNotFoundError | NotADirectoryError)


def fallback_path(asked: bytes, resolved: bytes, reason_code: str) -> bytes:
    """Return the absolute path ``resolved``, unless it may lead to another file than ``asked``."""
    hangs = reason_code in (ReasonCode.TIMEOUT, ReasonCode.FILE_SERVER_HANGS)
    return asked if not hangs and is_below_renamed_directory(asked) else resolved


def link_target_of(asked: bytes) -> bytes:
    """``os.path.realpath``, but relative where an absolute path would lead elsewhere.

    Raises OSError.
    """
    if not is_below_renamed_directory(asked):
        return os.path.realpath(asked)
    for _ in range(MAXSYMLINKS):
        if not os.path.islink(asked):
            break
        asked = os.path.join(os.path.dirname(asked), os.readlink(asked))
    return asked


def requested_path(asked: bytes) -> bytes:
    """Return the absolute path with all symbolic links resolved, except a last one to a file.

    The path need not exist. Links such as ``/dev/stdin`` are resolved, because they lead elsewhere
    in each process.
    """
    if is_hub_name(asked) or is_too_long(asked):
        return asked
    try:
        if os.path.islink(asked) and not os.path.isdir(asked) and (link := _path_of_link(asked)):
            return link
        return os.path.realpath(asked) if asked else asked
    except (OSError, ValueError):  # no current directory; a NUL in the name
        return asked


def _path_of_link(link: bytes) -> bytes:
    """A link's name in its real directory; empty for one such as ``/dev/stdin``."""
    directory, name = os.path.split(link)
    try:
        directory = os.path.realpath(directory)
    except OSError:  # no current directory
        return b""
    is_per_process = directory == b"/dev" or directory.startswith(b"/proc/")
    return b"" if is_per_process else os.path.join(directory, name)


def check_copy(path: bytes, source: Source) -> str:
    """Return why this copy of ``source`` cannot be used, or an empty string."""
    try:
        found = os.stat(path)
    except OSError as error:
        return f"the copy cannot be reached: {reason_of(error)}"
    if not stat.S_ISREG(found.st_mode) or found.st_size != source.size_bytes:
        return "the copy does not have the size of the source"
    if not os.access(path, os.R_OK):
        return "you have no permission to read the copy"
    source.linked_ns = found.st_ctime_ns
    return ""


def is_alias_due_beside_index(copy: bytes, source: Source) -> bool:
    """Whether a source has an alias that is yet to be led to its copy, with an index beside it."""
    if not source.aliases:
        return False
    with IMPORTING:
        from swarmcache.engine.client.files.link_names import is_due_beside_index
    return is_due_beside_index(source.aliases, copy, copy.removesuffix(source.real_path))


def keep_requested_name(answer: Answer, source: Source) -> Answer:
    """Give the answer for a cached symbolic link the link's name: see ``link_names.py``."""
    if VIEW_PREFIX in source.real_path:  # the shared copy lacks the job's neighbours and edits
        return answer.at(requested_path(os.fsencode(answer.asked)))
    if not source.aliases:
        return answer

    link, copy = source.link, os.fsencode(answer)
    user_dir = copy.removesuffix(source.real_path)
    if user_dir == copy:
        return answer
    if link.startswith(user_dir + b"/"):  # the caller passed a path that ``get`` had printed
        return answer.at(link) if real_path_of(link) == real_path_of(copy) else answer
    try:
        with IMPORTING:
            from swarmcache.engine.client.files.link_names import make_alias
        alias, retargeted = make_alias(source.aliases, copy, user_dir)
    except OSError as error:  # for example, a container mounts the cache read-only
        answer.reason = f"cannot give the copy the name of the link: {reason_of(error)}"
        return answer
    answer.replaced |= retargeted
    return answer.at(alias)
