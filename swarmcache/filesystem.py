"""The fsspec file system ``swarmcache://``: reads through ``get`` and writes through ``cp``.

Listings and all other metadata operations go to the file server. This is not a subclass of
``LocalFileSystem``, because dask and others open the paths of such a subclass directly.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from datetime import datetime
from typing import IO, Any

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import isfilelike, stringify_path

from swarmcache.api import Client
from swarmcache.client.calls import TimedOut, call
from swarmcache.client.exchanges import Answer
from swarmcache.client.source import is_directory
from swarmcache.client.timeouts import originals

_LOCAL = LocalFileSystem()


class SwarmcacheFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The paths of this node, cached. Instances can be pickled.

    ``socket_path``, ``config_file``: see ``Client``. ``timeout_s``, ``strict``: see ``Client.get``.
    ``auto_mkdir``: create the parent directories of a file that is written.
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

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **_: Any) -> Any:
        path = self._strip_protocol(path)
        if mode == "rb":
            return self._read(path)
        self._prepare_parent(path)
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
        return open(answer.path, "rb")

    def _prepare_parent(self, path: str) -> None:
        parent = os.path.dirname(path)
        if self.auto_mkdir:
            os.makedirs(parent, exist_ok=True)
        os.stat(parent)  # fail now rather than when the file is closed

    def get_file(self, rpath: str, lpath: Any, **_: Any) -> None:
        rpath = self._strip_protocol(rpath)
        if os.path.isdir(rpath):
            os.makedirs(lpath, exist_ok=True)
            return
        with self._read(rpath) as source:
            if isfilelike(lpath):
                shutil.copyfileobj(source, lpath)
            else:
                os.makedirs(os.path.dirname(os.path.abspath(lpath)), exist_ok=True)
                shutil.copyfile(source.name, lpath)

    def put_file(self, lpath: str, rpath: str, mode: str = "overwrite", **_: Any) -> None:
        rpath = self._strip_protocol(rpath)
        if os.path.isdir(lpath):
            os.makedirs(rpath, exist_ok=True)
            return
        if mode == "create" and os.path.lexists(rpath):
            raise FileExistsError(rpath)
        os.stat(lpath)
        os.makedirs(os.path.dirname(rpath), exist_ok=True)
        self.client.cp(lpath, rpath)

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        path1, path2 = self._strip_protocol([path1, path2])
        if os.path.isdir(path1):
            os.makedirs(path2, exist_ok=True)
            return
        os.makedirs(os.path.dirname(path2), exist_ok=True)
        with self._read(path1) as source, self._open(path2, "wb") as destination:
            shutil.copyfileobj(source, destination)

    def ls(self, path: str, detail: bool = False, **_: Any) -> Any:
        return _LOCAL.ls(self._strip_protocol(path), detail)

    def info(self, path: str, **_: Any) -> Any:
        return _LOCAL.info(self._strip_protocol(path))

    def created(self, path: str) -> datetime:
        return _LOCAL.created(self._strip_protocol(path))  # type: ignore[no-any-return]

    def modified(self, path: str) -> datetime:
        return _LOCAL.modified(self._strip_protocol(path))  # type: ignore[no-any-return]

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        _LOCAL.mkdir(self._strip_protocol(path), create_parents)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        os.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        os.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        os.remove(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        for each in reversed(self.expand_path(path, maxdepth=maxdepth)):
            _LOCAL.rm(each, recursive)

    def mv(self, path1: str, path2: str, **_: Any) -> None:
        _LOCAL.mv(*self._strip_protocol([path1, path2]))


class _Upload:
    """A local temporary file that replaces ``path`` when it is closed, or at the end of a
    transaction. It is discarded if its ``with`` block raises an exception."""

    def __init__(self, fs: SwarmcacheFileSystem, path: str, mode: str, autocommit: bool) -> None:
        if "x" in mode and os.path.lexists(path):
            raise FileExistsError(path)
        if os.path.isdir(path):
            raise IsADirectoryError(f"{path!r} is a directory")
        self.fs = fs
        self.path = path
        self._autocommit = autocommit
        self._directory = tempfile.TemporaryDirectory(prefix="swarmcache-")
        self._name = os.path.join(self._directory.name, "upload")
        if "r" in mode or ("a" in mode and os.path.exists(path)):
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
            if os.path.exists(self.path):
                shutil.copymode(self.path, self._name)
            self.fs.client.cp(self._name, self.path)
        finally:
            self._directory.cleanup()

    def discard(self) -> None:
        self._file.close()
        self._directory.cleanup()

    def __del__(self) -> None:
        """Like a file object, an upload that was never closed keeps its data."""
        if "_file" in self.__dict__:
            self.close()
