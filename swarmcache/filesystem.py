"""The fsspec file system ``swarmcache://``: reads through ``get`` and writes through ``cp``.

Listings and all other metadata operations go to the file server. This is not a subclass of
``LocalFileSystem``, because dask and others open the paths of such a subclass directly.

Every access to a file server is a ``call`` (see ``client/calls.py``). Its ``TimedOut`` is no
``OSError``, which ``walk``, ``glob`` and ``isdir`` would take for a missing path.
"""

from __future__ import annotations

import errno
import io
import os
import shutil
import stat
import tempfile
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import IO, Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import isfilelike, stringify_path

from swarmcache.api import Client
from swarmcache.client import open_files
from swarmcache.client.calls import TimedOut, call
from swarmcache.client.exchanges import Answer
from swarmcache.client.source import is_directory
from swarmcache.client.timeouts import originals
from swarmcache.errors import CopyFailed

_LOCAL = LocalFileSystem()
_READ_BYTES = 1 << 20  # of an original, per call
_Result = TypeVar("_Result")


class SwarmcacheFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The paths of this node, cached. Instances can be pickled.

    ``socket_path``, ``config_file``: see ``Client``. ``strict``: see ``Client.get``.
    ``auto_mkdir``: create the parent directories of a file that is written. ``timeout_s`` limits
    each ``get`` and ``cp``, and each other access to a file server, which raises SwarmcacheError.
    """

    protocol = "swarmcache"
    root_marker = "/"

    def __init__(
        self,
        socket_path: str | None = None,
        config_file: str | None = None,
        timeout_s: float | None = None,
        strict: bool = False,
        auto_mkdir: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.client = Client(socket_path, config_file)
        self.auto_mkdir = auto_mkdir
        self._timeout_s = timeout_s
        self._strict = strict

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        return (
            make_path_posix(stringify_path(path).removeprefix("swarmcache://")).rstrip("/") or "/"
        )

    def _in_time(self, function: Callable[..., _Result], path: str, *args: Any) -> _Result:
        """Return ``function(path, *args)``. Raises TimedOut."""
        path = self._strip_protocol(path)
        return call(lambda _: function(path, *args), [os.fsencode(path)], self._timeout_s)

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **_: Any) -> Any:
        path = self._strip_protocol(path)
        if mode == "rb":
            return self._read(path)
        self._in_time(self._check_destination, path, mode)
        return _Upload(self, path, mode, autocommit)

    def _read(self, path: str) -> IO[bytes]:
        asked = os.fsencode(path)

        def get(_: object) -> Answer:
            if is_directory(asked):  # ``get`` would cache all of it
                raise IsADirectoryError(f"{path!r} is a directory")
            return self.client.get(path, self._timeout_s)

        try:
            answer = call(get, [asked], self._timeout_s)
        except TimedOut as error:
            (answer,) = originals(self.client.connections, [asked], error)
        if self._strict and answer.usable:  # otherwise ``open`` raises what fsspec expects
            answer.check()
        if answer.cached:
            return open(answer.path, "rb")
        if self._timeout_s is None:
            return call(lambda _: open(answer.path, "rb"), [asked])
        # The ``get`` may have used up the timeout, so the open has only a call's time of grace.
        original = call(lambda _: _Original(answer.path, self._timeout_s), [asked], 0.0)
        return io.BufferedReader(original, _READ_BYTES)

    def _check_destination(self, path: str, mode: str) -> None:
        parent = os.path.dirname(path)
        if self.auto_mkdir:
            os.makedirs(parent, exist_ok=True)
        os.stat(parent)  # fail now rather than when the file is closed
        if "x" in mode and os.path.lexists(path):
            raise FileExistsError(path)
        if os.path.isdir(path):
            raise IsADirectoryError(f"{path!r} is a directory")

    def get_file(self, rpath: str, lpath: Any, **_: Any) -> None:
        rpath = self._strip_protocol(rpath)
        if self._in_time(os.path.isdir, rpath):
            os.makedirs(lpath, exist_ok=True)
            return
        with self._read(rpath) as source:
            if isfilelike(lpath):
                shutil.copyfileobj(source, lpath)
                return
            os.makedirs(os.path.dirname(os.path.abspath(lpath)), exist_ok=True)
            if isinstance(getattr(source, "raw", None), _Original):
                self._in_time(_check_distinct, rpath, lpath)
                with open(lpath, "wb") as destination:
                    shutil.copyfileobj(source, destination)
            else:
                shutil.copyfile(source.name, lpath)

    def put_file(self, lpath: str, rpath: str, mode: str = "overwrite", **_: Any) -> None:
        rpath = self._strip_protocol(rpath)
        source = call(lambda _: os.stat(lpath), [os.fsencode(lpath)], self._timeout_s)
        if stat.S_ISDIR(source.st_mode):
            self.makedirs(rpath, exist_ok=True)
            return
        if mode == "create" and self._in_time(os.path.lexists, rpath):
            raise FileExistsError(rpath)
        self.makedirs(os.path.dirname(rpath), exist_ok=True)
        self.client.cp(lpath, rpath, timeout_s=self._timeout_s)

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        path1, path2 = self._strip_protocol([path1, path2])
        if self._in_time(os.path.isdir, path1):
            self.makedirs(path2, exist_ok=True)
            return
        self.makedirs(os.path.dirname(path2), exist_ok=True)
        with self._read(path1) as source, self._open(path2, "wb") as destination:
            shutil.copyfileobj(source, destination)

    def ls(self, path: str, detail: bool = False, **_: Any) -> Any:
        return self._in_time(_LOCAL.ls, path, detail)

    def info(self, path: str, **_: Any) -> Any:
        return self._in_time(_LOCAL.info, path)

    # The inherited versions of these two answer False after any exception.
    def exists(self, path: str, **_: Any) -> bool:
        return bool(self._in_time(_LOCAL.exists, path))

    def isfile(self, path: str) -> bool:
        return self._in_time(os.path.isfile, path)

    def created(self, path: str) -> datetime:
        return self._in_time(_LOCAL.created, path)  # type: ignore[no-any-return]

    def modified(self, path: str) -> datetime:
        return self._in_time(_LOCAL.modified, path)  # type: ignore[no-any-return]

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        self._in_time(_LOCAL.mkdir, path, create_parents)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self._in_time(_LOCAL.makedirs, path, exist_ok)

    def rmdir(self, path: str) -> None:
        self._in_time(os.rmdir, path)

    def rm_file(self, path: str) -> None:
        self._in_time(os.remove, path)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        for each in reversed(self.expand_path(path, maxdepth=maxdepth)):
            self._in_time(_LOCAL.rm, each, recursive)

    def mv(self, path1: str, path2: str, **_: Any) -> None:
        paths = self._strip_protocol([path1, path2])
        call(lambda _: _LOCAL.mv(*paths), list(map(os.fsencode, paths)), self._timeout_s)


def _check_distinct(source: str, destination: Any) -> None:
    if os.path.exists(destination) and os.path.samefile(source, destination):
        raise shutil.SameFileError(f"{source!r} and {destination!r} are the same file")


class _Original(io.RawIOBase):
    """A source that is not cached. Each read, and the close, has the timeout."""

    def __init__(self, path: str, timeout_s: float | None) -> None:
        self.name = path
        self._timeout_s = timeout_s
        self._offset = 0
        self._fd = -1  # for ``close``, which also follows a failed open
        self._fd = open_files.track(os.open(path, os.O_RDONLY))

    def _in_time(self, function: Callable[..., _Result], *args: int) -> _Result:
        fd = self._fd
        return call(lambda _: function(fd, *args), [os.fsencode(self.name)], self._timeout_s)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence != os.SEEK_SET:
            offset += self._offset if whence == os.SEEK_CUR else self._in_time(os.fstat).st_size
        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._offset = offset
        return offset

    def _read(self, size_bytes: int) -> bytes:
        """An abandoned read changes neither the offset nor a buffer of the caller."""
        data = self._in_time(os.pread, min(size_bytes, _READ_BYTES), self._offset)
        self._offset += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read(_READ_BYTES), b""))

    def close(self) -> None:
        if not self.closed and self._fd >= 0:
            with suppress(TimedOut):  # no data is lost
                self._in_time(open_files.close)
        super().close()


class _Upload:
    """A local temporary file that replaces ``path`` when it is closed, or at the end of a
    transaction. It is discarded if its ``with`` block raises an exception."""

    def __init__(self, fs: SwarmcacheFileSystem, path: str, mode: str, autocommit: bool) -> None:
        self.fs = fs
        self.path = path
        self._autocommit = autocommit
        self._directory = tempfile.TemporaryDirectory(prefix="swarmcache-")
        self._name = os.path.join(self._directory.name, "upload")
        if "r" in mode or ("a" in mode and fs.exists(path)):
            fs.get_file(path, self._name)
        self._file = open(self._name, mode)  # noqa: SIM115 (closed by ``close``)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_file"), name)

    def __iter__(self) -> Any:
        return iter(self._file)

    def __enter__(self) -> _Upload:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.close()
        else:
            self.discard()

    def close(self) -> None:
        if not self._file.closed:
            self._file.close()
            if self._autocommit:
                self.commit()

    def commit(self) -> None:
        """Raises CopyFailed, in which case the destination is unchanged."""
        try:
            self._file.close()
            with suppress(OSError):  # the file is new, or else ``cp`` reports the cause
                os.chmod(self._name, stat.S_IMODE(self.fs._in_time(os.stat, self.path).st_mode))
            self.fs.client.cp(self._name, self.path, timeout_s=self.fs._timeout_s)
        except TimedOut as error:
            raise CopyFailed(f"{self.path!r} was not written: {error}") from error
        finally:
            self._directory.cleanup()

    def discard(self) -> None:
        self._file.close()
        self._directory.cleanup()

    def __del__(self) -> None:
        """Like a file object, an upload that was never closed keeps its data."""
        if "_file" in self.__dict__:
            self.close()
