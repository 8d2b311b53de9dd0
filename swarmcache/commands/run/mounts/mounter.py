"""Makes the mounts of a ``Table``, from inside the job's namespace.

Invariant: no copy is ever writable at the path of its original.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import islice

from swarmcache.base.copies import is_alike, user_directory_of
from swarmcache.base.job_mounts import add_points, read_points
from swarmcache.commands.run.mounts.sources import parents_of
from swarmcache.commands.run.mounts.table import Table
from swarmcache.commands.run.reports import send, send_problem
from swarmcache.commands.run.system_calls import bind, make_read_only, unmount
from swarmcache.core.run.mounts import MOUNTS_MAX
from swarmcache.protocol.run import Serving

_THREADS = 16  # each mount waits for a lookup at the file server
_NAMED_MAX = 4
_CHANGED = "changed since it was copied"
_SECRET_MAX_BYTES = 16 << 10


class Mounter:
    """Create it outside, where root's files show their owner. ``directory``: that of the links."""

    def __init__(self, table: Table, directory: str) -> None:
        self._table, self._directory = table, directory
        self._read_only: dict[bytes, bytes] = {}  # a mount of each of the user's cache directories
        for copy in [*table.files.values(), *(each.copy for each in table.wholes.values())]:
            if not copy.startswith(tuple(self._read_only)):
                self._read_only[user_directory_of(copy) + b"/"] = b""
        self._earlier = read_points(directory)
        self._claims: dict[bytes, bytes] = {}  # by real path: the first name that led there
        self._points: dict[bytes, int] = {}  # with the modes of the originals
        self._private: list[bytes] = []
        self._failures: dict[str, list[bytes]] = {}  # by cause

    def run(self) -> None:
        """Reports the paths that stay the originals. Raises OSError."""
        table = self._table
        wholes = [each for each in sorted(table.wholes) if not self._is_covered(each)]
        files = iter(table.files)
        with ExitStack() as stack:
            for top in self._read_only:
                self._mount_read_only(top, stack)
            # The files come first, while their paths still lead through the original directories.
            self._for_each(
                self._mount_file,
                islice(files, max(0, MOUNTS_MAX - len(wholes) - len(self._earlier))),
            )
            self._for_each(self._mount_whole, wholes)
        if rest := list(files):
            self._failures[f"a job has at most {MOUNTS_MAX:,} mounts"] = rest
        add_points(self._directory, self._points | {each + b"/": 0 for each in table.tops})
        if self._private:
            send_problem(
                f"--mount: the job sees {_listed(self._private)} as readable by all, and cp or tar"
                " would pass that on: use 'swarmcache cp', which keeps the real mode"
            )
        for cause, paths in self._failures.items():
            send_problem(f"--mount: using the original of {_listed(paths)}: {cause}", kind=cause)
        if named := [e for e in {*wholes} & {*self._points} if not table.wholes[e].is_library]:
            send_problem(
                f"--mount: too many files to mount singly, so the job cannot create files in"
                f" {_listed(named)}"
            )

    def _mount_read_only(self, top: bytes, stack: ExitStack) -> None:
        point = os.fsencode(tempfile.mkdtemp(prefix=".swarmcache-", dir=self._directory))
        bind(top, point)
        stack.callback(unmount, point)
        make_read_only(point)
        self._read_only[top] = point

    def _for_each(self, mount: Callable[[bytes], None], paths: Iterable[bytes]) -> None:
        def attempt(path: bytes) -> None:
            try:
                mount(path)
            except FileNotFoundError:  # the original is gone, or another job has added the copy
                pass
            except OSError as error:
                self._failures.setdefault(str(error.strerror), []).append(path)

        with ThreadPoolExecutor(_THREADS) as pool:
            for done, _ in enumerate(pool.map(attempt, paths)):
                if done % 256 == 0:
                    send(Serving())

    def _is_covered(self, real: bytes) -> bool:
        above = (each in self._table.wholes or each in self._earlier for each in parents_of(real))
        return real in self._earlier or any(above)

    def _mount_file(self, path: bytes) -> None:
        copy = self._table.files[path]
        if self._table.is_written(path):
            return
        with ExitStack() as stack:
            original = _opened(path, stack)
            real, status = os.readlink(original), os.stat(original)
            is_first = self._claims.setdefault(real, path) == path
            # An empty file has nothing to gain, and may be a lock.
            if not (is_first and status.st_size) or self._is_covered(real):
                return
            if not status.st_mode & stat.S_IROTH and _is_more_private_than_directory(real, status):
                if status.st_size <= _SECRET_MAX_BYTES:  # such as a key, whose mode matters
                    return
                self._private.append(real)
            if not is_alike(os.stat(copy), status):
                raise OSError(0, _CHANGED)
            self._bind(copy, original, real, path)

    def _mount_whole(self, real: bytes) -> None:
        whole = self._table.wholes[real]
        with ExitStack() as stack:
            original = _opened(real, stack)
            self._bind(whole.copy, original, real, whole.source)
            for name in whole.originals:
                with suppress(FileNotFoundError):
                    bind(original + b"/" + name, real + b"/" + name)

    def _bind(self, copy: bytes, original: bytes, real: bytes, source: bytes) -> None:
        if self._table.is_written(source):
            raise OSError(0, _CHANGED)
        top = next(each for each in self._read_only if copy.startswith(each))
        bind(os.path.join(self._read_only[top], copy[len(top) :]), original)
        if self._table.is_written(source):
            unmount(real)
            raise OSError(0, _CHANGED)
        self._points[real] = stat.S_IMODE(os.stat(original).st_mode)


def _opened(path: bytes, stack: ExitStack) -> bytes:
    """A name for an original that needs no further lookup, and that no mount hides."""
    fd = os.open(path, os.O_PATH)
    stack.callback(os.close, fd)
    return b"/proc/self/fd/%d" % fd


def _is_more_private_than_directory(path: bytes, status: os.stat_result) -> bool:
    readers = os.stat(os.path.dirname(path)).st_mode & (stat.S_IRGRP | stat.S_IROTH)
    return bool(readers & ~status.st_mode)


def _listed(paths: list[bytes]) -> str:
    more = f" and {len(paths) - _NAMED_MAX:,} more" if len(paths) > _NAMED_MAX else ""
    return ", ".join(map(os.fsdecode, sorted(paths)[:_NAMED_MAX])) + more
