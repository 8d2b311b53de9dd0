"""Finds the files that a job has written into the cache, where they do not last.

Only local disks are read. A file that this finds may still be a copy, which a later request has
brought or the job has only given another mode: ``saving`` compares it with its original.
"""

from __future__ import annotations

import os
import stat
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from typing import NamedTuple

from swarmcache.base.copies import REPLACED_DIRECTORY, user_directory_of, was_written
from swarmcache.base.locations import LINK_MTIME_NS, OWN_DIRECTORY
from swarmcache.commands.run.inputs import HUB_CACHE
from swarmcache.protocol.run import Input, Kind

# See https://bford.info/cachedir/. pytest, ruff, uv and others put it into their caches.
_CACHE_TAG = b"CACHEDIR.TAG"
_LAG_NS = 2 * 10**9  # by which times in whole seconds may lag behind the clock
_PROGRESS_ENTRIES = 32  # under a second even if each costs a seek
# Beside the directories of the inputs among the saved files. No input can have these names.
_BY_PATH, _REPLACED = b"by-path", b"replaced-copies"

# Given a directory and its entries, returns those that a walk is to examine.
_Sift = Callable[[bytes, Iterable[os.DirEntry[bytes]]], Iterable[os.DirEntry[bytes]]]


class Copy(NamedTuple):
    """This node's copy of an input, and the time when it was complete."""

    input: Input
    path: bytes
    since_ns: int


class Zone(Enum):
    """Where a file is, as a message says it."""

    INSIDE = "into the copy"
    FILE = "into the copy, not the original: rebuild any index that it has rewritten for it"
    BESIDE = "beside the copy"  # or above it
    ELSEWHERE = "into the cache"


class AddedFile(NamedTuple):
    """``name``: for messages. ``saved_as``: a relative path. ``original``: empty if it has none."""

    path: bytes
    option: str
    zone: Zone
    name: bytes
    saved_as: bytes
    original: bytes = b""


class Search:
    """``links``: the node's directories of links.

    ``editable``: the cache's directory, if the job can change any copy in it since ``began_ns``.
    """

    def __init__(
        self, copies: Sequence[Copy], links: Sequence[bytes], editable: bytes, began_ns: int
    ) -> None:
        self._roots = {copy.path: copy for copy in copies}
        data = [copy for copy in copies if copy.input.kind in (Kind.DATA, Kind.ARCHIVE)]
        self._unsearched = {*self._roots} - {copy.path for copy in data}
        self._named = {copy.path: copy for copy in data if copy.input.is_linked}
        # The job reaches the copy of a ``--prefetch`` path if that lies beside one of its own.
        parents = tuple({os.path.dirname(path) + b"/" for path in self._named})
        near = (c for c in data if c.path.startswith(parents) and c.path not in self._named)
        self._given = self._named | {copy.path: copy for copy in near}
        self._links, self._editable, self._began_ns = links, editable, began_ns
        self._moved: dict[bytes, bool] = {}  # by directory
        self._on_progress: Callable[[], object] = lambda: None

    def files(self, on_progress: Callable[[], object]) -> list[AddedFile]:
        self._on_progress = on_progress
        searches = [*map(self._inside, self._given.values()), self._beside(), self._among_links()]
        if self._editable:
            with suppress(OSError), os.scandir(self._editable) as users:
                searches += [self._elsewhere(e.path) for e in users if not e.name.startswith(b".")]
        found: dict[bytes, AddedFile] = {}
        for search in searches:
            for each in search:
                found.setdefault(each.path, each)
        return list(found.values())

    def _inside(self, copy: Copy) -> Iterator[AddedFile]:
        """All that is new or changed in the copy of an input."""
        top, each = user_directory_of(os.path.dirname(copy.path)), copy.input
        unpacked = array("q")
        if each.kind is Kind.ARCHIVE and self._links:
            with (
                suppress(OSError, ValueError),
                open(_marks_path(self._links[0], each), "rb") as file,
            ):
                unpacked.frombytes(file.read())
        marks, folder = set(unpacked), each.name.encode() or b"prefetch"
        sift = partial(self._without_old_files, copy.since_ns)
        for path, status in self._walk(copy.path, lambda path: path not in self._named, sift):
            if self._is_new(path, status, copy.since_ns) and _mark(path, status) not in marks:
                name = path[len(copy.path) + 1 :] or os.path.basename(path)
                original = path.removeprefix(top) if top else b""
                zone = Zone.FILE if path == copy.path else Zone.INSIDE
                saved_as = folder + b"/" + name if each.is_linked else _BY_PATH + original
                yield AddedFile(path, each.option, zone, name, saved_as, original)

    def _without_old_files(
        self, since_ns: int, directory: bytes, entries: Iterable[os.DirEntry[bytes]]
    ) -> Iterator[os.DirEntry[bytes]]:
        """Nearly all files of a copy are unchanged. This rules them out at the least cost."""
        since_ns = 0 if self._may_be_moved(directory, since_ns) else since_ns
        fd = os.open(directory, os.O_PATH)
        try:
            for count, entry in enumerate(entries):
                if not count % _PROGRESS_ENTRIES:
                    self._on_progress()
                try:
                    if entry.is_file(follow_symlinks=False) and entry.name != _CACHE_TAG:
                        ctime_ns = os.lstat(entry.name, dir_fd=fd).st_ctime_ns
                        if ctime_ns <= (since_ns if ctime_ns % 10**9 else since_ns - _LAG_NS):
                            continue
                except OSError:
                    pass  # the walk decides
                yield entry
        finally:
            os.close(fd)

    def _beside(self) -> Iterator[AddedFile]:
        """What is new in the directories above the copies, and in those that the job has used."""
        above: dict[bytes, bytes] = {}  # the user's directory of each
        for directory in sorted({os.path.dirname(path) for path in self._named}):
            top, each = user_directory_of(directory), directory
            while top and each.startswith(top):
                above[each], each = top, os.path.dirname(each)
        inputs = {copy.input.option: copy.path for copy in self._named.values()}
        since_ns = min((copy.since_ns for copy in self._given.values()), default=0)

        def is_used(path: bytes) -> bool:
            if path in above or path in self._roots:
                return False
            status = os.lstat(path)  # the daemon's directories are sticky
            if not status.st_mode & stat.S_ISVTX:
                return True
            return status.st_mtime_ns > since_ns and not _is_reserved(os.path.dirname(path))

        for directory, top in above.items():
            for path, status in self._walk(directory, is_used):
                if self._is_new(path, status, since_ns) and not self._is_replica(status):
                    _, option = max((shared_start(path, at), name) for name, at in inputs.items())
                    name = os.path.relpath(path, os.path.dirname(inputs[option]))
                    original = path[len(top) :]
                    yield AddedFile(path, option, Zone.BESIDE, name, _BY_PATH + original, original)

    def _among_links(self) -> Iterator[AddedFile]:
        """A program that cuts names off the path of an input ends in the directory of links."""
        for top in self._links:
            for path, status in self._walk(top, lambda path: os.path.basename(path) != HUB_CACHE):
                if stat.S_ISREG(status.st_mode):
                    name = path[len(top) + 1 :].lstrip(b".")
                    yield AddedFile(path, "", Zone.BESIDE, name, _BY_PATH + b"/" + name)

    def _elsewhere(self, top: bytes) -> Iterator[AddedFile]:
        """The files that the job has written in any other copy."""
        skipped = {*self._given, *self._unsearched}
        for path, status in self._walk(top, lambda path: path not in skipped):
            if (
                stat.S_ISREG(status.st_mode)
                and was_written(status)
                and _is_new(status, self._began_ns)
            ):
                name = path[len(top) :]
                yield AddedFile(path, "", Zone.ELSEWHERE, name, _BY_PATH + name, name)
        for path, status in self._walk(replaced := top + b"/" + REPLACED_DIRECTORY, lambda _: True):
            name = path[len(replaced) :]
            if status.st_ctime_ns > self._began_ns - _LAG_NS:  # or else an earlier job's
                yield AddedFile(path, "", Zone.ELSEWHERE, name, _REPLACED + name)

    def _is_replica(self, status: os.stat_result) -> bool:
        """Whether a ``get`` or ``cp`` has put this file here, and it is unchanged."""
        if status.st_nlink == 1 or was_written(status):
            return False
        return not status.st_mode & stat.S_IWUSR or status.st_ino in self._editable_replicas

    @cached_property
    def _editable_replicas(self) -> set[int]:
        own = self._editable and os.path.join(self._editable, os.fsencode(OWN_DIRECTORY))
        return {status.st_ino for _, status in self._walk(own, lambda _: True)}

    def _is_new(self, path: bytes, status: os.stat_result, since_ns: int) -> bool:
        """The files of a directory that the job has moved here have kept their times."""
        return _is_new(
            status, 0 if self._may_be_moved(os.path.dirname(path), since_ns) else since_ns
        )

    def _may_be_moved(self, directory: bytes, since_ns: int) -> bool:
        if directory not in self._moved:
            moved, each = False, directory
            with suppress(OSError):  # up to the first of the daemon's directories
                while not (moved or (status := os.lstat(each)).st_mode & stat.S_ISVTX):
                    # In a lasting cache, one that has only gained a file may be an earlier job's.
                    is_own = bool(self._editable) or not was_written(status)
                    moved, each = is_own and status.st_ctime_ns > since_ns, each.rpartition(b"/")[0]
            self._moved[directory] = moved
        return self._moved[directory]

    def _walk(
        self, top: bytes, enter: Callable[[bytes], bool], sift: _Sift | None = None
    ) -> Iterator[tuple[bytes, os.stat_result]]:
        for each in _walk(top, enter, sift):
            self._on_progress()
            yield each


def mark_unpacked(links: bytes, each: Input, copy: bytes) -> None:
    """Record the sizes and mtimes of unpacked files, which have no originals. Raises OSError."""
    with open(_marks_path(links, each), "wb") as file:
        array("q", (_mark(*found) for found in _walk(copy, lambda _: True))).tofile(file)


def _marks_path(links: bytes, each: Input) -> bytes:
    return os.path.join(links, b".swarmcache-unpacked-" + each.name.encode())


def _mark(path: bytes, status: os.stat_result) -> int:
    return hash((zlib.crc32(path), status.st_size, status.st_mtime_ns))


def _walk(
    top: bytes, enter: Callable[[bytes], bool], sift: _Sift | None = None
) -> Iterator[tuple[bytes, os.stat_result]]:
    """The files and symbolic links at or below ``top``, except for caches and locks."""
    with suppress(OSError):
        if not stat.S_ISDIR((status := os.lstat(top)).st_mode):
            yield top, status
            return
    directories = [top]
    while directories:
        entries: list[os.DirEntry[bytes]] = []
        with suppress(OSError), os.scandir(directory := directories.pop()) as listing:
            sifted = sift(directory, listing) if sift else listing
            entries = [entry for entry in sifted if not _is_disposable(entry.name)]
        if any(entry.name == _CACHE_TAG and not entry.is_symlink() for entry in entries):
            continue
        for entry in entries:
            try:
                if entry.is_dir(follow_symlinks=False):
                    directories += [entry.path] if enter(entry.path) else []
                elif entry.is_symlink() or entry.is_file():
                    status = os.lstat(entry.path)
                    if status.st_size or not entry.name.endswith(b".lock"):
                        yield entry.path, status
            except OSError:
                continue


def shared_start(one: bytes, other: bytes) -> int:
    """How many bytes two names begin with alike."""
    return len(os.path.commonprefix([one, other]))  # noqa: RUF071


def _is_reserved(path: bytes) -> bool:
    return os.path.basename(path).startswith(b".swarmcache-")


def _is_disposable(name: bytes) -> bool:
    return name in (b"__pycache__", b"lock.mdb") or name.startswith(b".swarmcache-")


def _is_new(status: os.stat_result, since_ns: int) -> bool:
    """A file that was last changed by a write is the job's even if its time is doubtful."""
    if stat.S_ISLNK(status.st_mode):
        return status.st_ctime_ns > since_ns and status.st_mtime_ns != LINK_MTIME_NS
    if status.st_uid != os.geteuid() and not status.st_mode & stat.S_IWUSR:  # a system daemon's
        return False
    lag_ns = _LAG_NS if was_written(status) and not status.st_ctime_ns % 10**9 else 0
    return status.st_ctime_ns > since_ns - lag_ns
