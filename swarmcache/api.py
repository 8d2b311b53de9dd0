"""The Python API: ``swarmcache.Client``, and functions that use a shared client.

    import swarmcache

    path = swarmcache.get("/nfs/corpus/train.hdf")

The shared client finds the daemon as ``swarmcache get`` does. The functions are thread-safe and
work in forked children.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Iterable

# A later import of these two could outlast a timeout.
from swarmcache.engine.client import by_mount, parallel_parts  # noqa: F401
from swarmcache.engine.client import daemon_client as client
from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.daemon_client import AnyPath
from swarmcache.engine.client.files.source import HUB_NAME_REFUSED, real_path_of
from swarmcache.engine.client.holds import Hold
from swarmcache.engine.client.names import is_hub_name
from swarmcache.engine.client.request import Request, originals
from swarmcache.engine.client.threads import TimedOut, call
from swarmcache.errors import CopyFailed, NotCached, SourceUnreadable
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.system.open_files import close_before_exit

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable

    from swarmcache.engine.client.streaming import FileStream
    from swarmcache.locating.client import FileLocations
    from swarmcache.writeback.copy import CopyProgress


class Client(client.BaseClient):
    """A client of this node's daemon: ``BaseClient`` plus the rarer operations."""

    def cp(
        self,
        source: AnyPath,
        destination: AnyPath,
        on_progress: Callable[[CopyProgress], None] | None = None,
        *,
        register: bool = True,
        timeout_s: float | None = None,
        update: bool = False,
    ) -> str:
        """Copy a file or directory to a file server, as ``cp -r`` does; return its new path.

        ``destination`` is that path, or a directory that receives the source under its own name.
        ``update``: skip each file whose destination is newer, or has the same mtime and size.
        ``register``: cache files above 256 KiB here, and renew your copies of smaller ones.
        ``timeout_s``: fail if the copy takes longer, also if the file server hangs. An exception in
        ``on_progress`` cancels the copy. Raises CopyFailed, in which case no file has been
        replaced, unless the message names a special file that was left out, or the final rename. If
        a system call has failed, ``__cause__`` has its ``errno``.
        """
        with IMPORTING:
            from swarmcache.writeback.copy import copy_files

        for name in filter(is_hub_name, map(os.fsencode, (source, destination))):
            raise CopyFailed(f"{os.fsdecode(name)!r}: {HUB_NAME_REFUSED}")
        targets: list[bytes] = []
        outcomes = copy_files(
            self,
            [os.fsencode(source)],
            os.fsencode(destination),
            bundle=False,
            recursive=True,
            update=update,
            register=register,
            timeout_s=timeout_s,
            on_progress=on_progress,
            on_target=targets.append,
        )
        if failed := [outcome for outcome in outcomes if outcome.error]:
            first = f"{os.fsdecode(failed[0].source)!r} was not copied: {failed[0].error}"
            more = f" (and {len(failed) - 1} more)" if failed[1:] else ""
            code = failed[0].errno
            raise CopyFailed(first + more) from OSError(code, os.strerror(code)) if code else None
        return os.fsdecode(targets[0])

    def env(
        self,
        path: AnyPath,
        timeout_s: float | None = None,
        on_progress: Callable[[Progress], None] | None = None,
        *,
        strict: bool = False,
        max_stale_s: float | None = None,
    ) -> Answer:
        """Cache a venv, uv or conda environment, and return a path from which it runs locally.

        The arguments and the fallback to the original path are those of ``get``. ``path`` may be an
        archive of an environment. That has no fallback, so a failure raises as in ``extract``.
        """
        asked, is_archive = os.fsencode(path), False
        if is_hub_name(asked):
            raise SourceUnreadable(f"{os.fsdecode(asked)!r}: {HUB_NAME_REFUSED}")

        def get(report: Callable[[Progress], None] | None) -> Answer:
            nonlocal is_archive
            request = Request(self.connections, [asked], timeout_s, report)
            real_path_of(asked)  # revalidates the name
            is_archive = os.path.isfile(asked)
            with IMPORTING:
                from swarmcache.inputs.environments.get import get_with_parts

            return get_with_parts(request, max_stale_s, is_archive=is_archive)

        try:
            answer = call(get, [asked], timeout_s, on_progress)
        except TimedOut as error:
            if is_archive:
                raise NotCached(f"{os.fsdecode(asked)!r}: cannot extract it: {error}") from error
            (answer,) = originals(self.connections, [asked], error)
        return answer.check() if strict else answer

    def extract(
        self,
        path: AnyPath,
        timeout_s: float | None = None,
        on_progress: Callable[[Progress], None] | None = None,
        *,
        limit_bytes: int | None = None,
    ) -> Answer:
        """Unpack a tar or zip file in the cache, unless that is done, and return the directory.

        ``limit_bytes``: the most that it may unpack to; by default 200 times its size, and at least
        1 GiB. There is no path to fall back to, so this raises SourceUnreadable, NotCached.
        """
        with IMPORTING:
            from swarmcache.inputs.archives.get import get_extracted

        request = Request(self.connections, [os.fsencode(path)], timeout_s, on_progress)
        return get_extracted(request, limit_bytes)

    def iter_files(
        self,
        paths: Iterable[AnyPath],
        ahead: int = 4,
        timeout_s: float | None = None,
        *,
        strict: bool = False,
    ) -> FileStream:
        """Yield a usable path for each file, in order, while the next ``ahead`` are fetched.

        A copy is held until the next one is requested. It can then be evicted regardless of
        ``cache.min_age``, unless another job has used it. ``timeout_s`` applies to each file.
        """
        with IMPORTING:
            from swarmcache.engine.client.streaming import FileStream

        return FileStream(self, paths, ahead, timeout_s, strict)

    def locate(
        self, paths: AnyPath | Iterable[AnyPath], limit: int | None = None
    ) -> list[FileLocations]:
        """Return the nodes and paths of the files' replicas. Directories are expanded.

        ``limit``: the most replicas per file. Raises DaemonUnavailable, DaemonRefused.
        """
        with IMPORTING:
            from swarmcache.locating.client import locate

        all_paths = [paths] if isinstance(paths, str | bytes | os.PathLike) else paths
        names = [os.fsencode(path) for path in all_paths]
        return call(lambda _: list(locate(self.connections, names, limit)), names)


_client = Client()
atexit.register(_client.close)
atexit.register(close_before_exit)


def get(
    path: AnyPath,
    timeout_s: float | None = None,
    *,
    strict: bool = False,
    max_stale_s: float | None = None,
    writable: Iterable[str | bytes] = (),
) -> str:
    """Cache a file or directory, and return the path of the verified copy.

    If there is no copy within ``timeout_s``, or none is possible, this returns the absolute path of
    the source, even if it does not exist. With ``strict`` it raises SourceUnreadable or NotCached
    instead. For a symbolic link to a file, the path ends in the link's name. ``max_stale_s`` and
    ``writable``, ``hf://`` names and ``s3://`` URLs: see ``Client.get``.
    """
    return _client.get(
        path, timeout_s, strict=strict, max_stale_s=max_stale_s, writable=writable
    ).path


def get_many(
    paths: Iterable[AnyPath],
    timeout_s: float | None = None,
    *,
    strict: bool = False,
    max_stale_s: float | None = None,
    writable: Iterable[str | bytes] = (),
) -> list[str]:
    """Like ``get`` for many paths, in order, and several times faster than separate calls.

    ``timeout_s`` covers the whole call.
    """
    return [
        answer.path
        for answer in _client.get_many(
            paths, timeout_s, strict=strict, max_stale_s=max_stale_s, writable=writable
        )
    ]


def hold(path: AnyPath, timeout_s: float | None = None, *, strict: bool = False) -> Hold:
    """Cache a file or directory, and protect the copy until the ``with`` block ends.

    See ``Client.hold``.
    """
    return _client.hold(path, timeout_s, strict=strict)


def iter_files(
    paths: Iterable[AnyPath],
    ahead: int = 4,
    timeout_s: float | None = None,
    *,
    strict: bool = False,
) -> FileStream:
    """Iterate over files that need not fit into the cache together; see ``Client.iter_files``."""
    return _client.iter_files(paths, ahead, timeout_s, strict=strict)


def env(
    path: AnyPath,
    timeout_s: float | None = None,
    *,
    strict: bool = False,
    max_stale_s: float | None = None,
) -> str:
    """Cache a Python environment and return the path to run it from; see ``Client.env``."""
    return _client.env(path, timeout_s, strict=strict, max_stale_s=max_stale_s).path


def extract(
    path: AnyPath, timeout_s: float | None = None, *, limit_bytes: int | None = None
) -> str:
    """Unpack an archive in the cache and return the directory; see ``Client.extract``."""
    return _client.extract(path, timeout_s, limit_bytes=limit_bytes).path


def cp(
    source: AnyPath,
    destination: AnyPath,
    *,
    register: bool = True,
    timeout_s: float | None = None,
    update: bool = False,
) -> str:
    """Copy a file or directory to a file server; see ``Client.cp``. Raises CopyFailed."""
    return _client.cp(source, destination, register=register, timeout_s=timeout_s, update=update)


def locate(paths: AnyPath | Iterable[AnyPath], limit: int | None = None) -> list[FileLocations]:
    """Return the nodes that have these files; see ``Client.locate``."""
    return _client.locate(paths, limit)
