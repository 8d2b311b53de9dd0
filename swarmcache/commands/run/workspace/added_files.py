"""Finds the files that a job has written into the cache, where they do not last.

Only local disks are read. A file that this finds may still be a copy, which a later request has
brought or the job has only given another mode: ``saving`` compares it with its original.

A file counts as new by its ctime, unless it has a *mark*, with which the fetcher records a file
that the job was given. The search covers the job's *views*, which are its private directories in
the cache, and then the paths that jobs share.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from typing import NamedTuple

from swarmcache.base.copies import REPLACED_DIRECTORY, user_directory_of, was_written
from swarmcache.base.locations import LINK_MTIME_NS, OWN_DIRECTORY
from swarmcache.base.paths import with_ancestors
from swarmcache.base.views import behind_view, view_of
from swarmcache.commands.run.inputs import HUB_CACHE
from swarmcache.commands.run.workspace.marks import add_marks, mark_of, read_marks
from swarmcache.core.directories.lock_files import LMDB_LOCK, is_library_lock
from swarmcache.protocol.run import Input, Kind

# See https://bford.info/cachedir/. pytest, ruff, uv and others put it into their caches.
CACHE_TAG = b"CACHEDIR.TAG"
_LAG_NS = 2 * 10**9  # by which times in whole seconds may lag behind the clock
_PROGRESS_ENTRIES = 32  # under a second even if each costs a seek
# Beside the directories of the inputs among the saved files. No input can have these names.
_BY_PATH = b"by-path"
_REPLACED = b"replaced-copies"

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
    """A file that the job may have written.

    ``name``: for messages. ``saved_as``: a relative path. ``original``: empty if it has none.
    """

    path: bytes
    option: str
    zone: Zone
    name: bytes
    saved_as: bytes
    original: bytes = b""


class Search:
    """One search of a node's cache, after the job has ended.

    ``links``: the node's directories of links. ``editable``: the cache's directory, if the job can
    change any copy in it since ``began_ns``.
    """

    def __init__(
        self, copies: Sequence[Copy], links: Sequence[bytes], editable: bytes, began_ns: int
    ) -> None:
        self._links = links
        self._editable = editable
        self._began_ns = began_ns
        self._marks = read_marks(links[0]) if links else set()
        self._moved: dict[bytes, bool] = {}  # by directory
        self._on_progress: Callable[[], object] = lambda: None

        # Copies by path. ``_roots`` are those outside views, ``_named`` the data and archives among
        # them to which the job has links, and ``_given`` all such copies that it can reach.
        self._in_views = {copy.path: copy for copy in copies if view_of(copy.path)}
        self._roots = {copy.path: copy for copy in copies if not view_of(copy.path)}
        searched = [
            copy
            for copy in copies
            if copy.path in self._roots and copy.input.kind in (Kind.DATA, Kind.ARCHIVE)
        ]
        self._unsearched = self._roots.keys() - {copy.path for copy in searched}
        self._named = {copy.path: copy for copy in searched if copy.input.is_linked}

        # The job reaches the copy of a ``--prefetch`` path if that lies beside one of its own.
        parents = tuple({os.path.dirname(path) + b"/" for path in self._named})
        self._given = dict(self._named)
        for copy in searched:
            if copy.path.startswith(parents):
                self._given.setdefault(copy.path, copy)

    def files(self, on_progress: Callable[[], object]) -> list[AddedFile]:
        """Find the added files. ``on_progress`` is called often while the disk answers."""
        self._on_progress = on_progress
        in_views = {behind_view(file.path): file for file in self._search_views()}

        found = {file.path: file for file in in_views.values()}
        for file in self._search_shared_paths():
            if file.path not in in_views:
                found.setdefault(file.path, file)
            elif not is_same_file(file.path, in_views[file.path].path):
                # The job has also written to the path that ``get`` prints.
                saved_as = _REPLACED + b"/" + file.saved_as
                found.setdefault(file.path, file._replace(saved_as=saved_as))
        return list(found.values())

    def _search_views(self) -> Iterator[AddedFile]:
        """All in the job's views that the fetcher has not put there."""
        for copy in self._in_views.values():
            for path, status in self._walk(copy.path, lambda path: path not in self._in_views):
                if self._is_added_to_view(path, status):
                    yield _file_inside(copy, path, view_of(path))

        # The walk skips reserved names, such as that of the directory with the unpacked archives.
        archives = [path for path, copy in self._in_views.items() if not copy.input.original]
        for top in {*map(view_of, self._in_views), *map(os.path.dirname, archives)}:
            for path, status in self._walk(top, lambda path: path not in self._in_views):
                if path not in self._in_views and self._is_added_to_view(path, status):
                    yield _file_beside(self._in_views.values(), path, view_of(path))

    def _is_added_to_view(self, path: bytes, status: os.stat_result) -> bool:
        """Whether an entry of a view is the job's. A view begins empty, so any time counts."""
        return _is_new(status, 0) and mark_of(path, status) not in self._marks

    def _search_shared_paths(self) -> Iterator[AddedFile]:
        for copy in self._given.values():
            yield from self._inside(copy)
        yield from self._beside()
        yield from self._among_links()

        if self._editable:
            with suppress(OSError):
                for name in os.listdir(self._editable):
                    if not name.startswith(b"."):
                        yield from self._elsewhere(os.path.join(self._editable, name))

    def _inside(self, copy: Copy) -> Iterator[AddedFile]:
        """All that is new or changed in the copy of an input."""
        top = user_directory_of(os.path.dirname(copy.path))
        sift = partial(self._without_old_files, copy.since_ns)
        for path, status in self._walk(copy.path, lambda path: path not in self._named, sift):
            if self._is_new(path, status, copy.since_ns):
                yield _file_inside(copy, path, top)

    def _without_old_files(
        self, since_ns: int, directory: bytes, entries: Iterable[os.DirEntry[bytes]]
    ) -> Iterator[os.DirEntry[bytes]]:
        """Drop a directory's unchanged files, which are nearly all, at the least cost."""
        if self._may_be_moved(directory, since_ns):  # its files keep their times
            since_ns = 0
        fd = os.open(directory, os.O_PATH)
        try:
            for count, entry in enumerate(entries):
                if not count % _PROGRESS_ENTRIES:
                    self._on_progress()
                try:
                    if entry.is_file(follow_symlinks=False) and entry.name != CACHE_TAG:
                        ctime_ns = os.lstat(entry.name, dir_fd=fd).st_ctime_ns
                        lag_ns = 0 if ctime_ns % 10**9 else _LAG_NS
                        if ctime_ns <= since_ns - lag_ns:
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
            top = user_directory_of(directory)
            for ancestor in with_ancestors(directory):
                if top and ancestor.startswith(top):
                    above[ancestor] = top
        since_ns = min((copy.since_ns for copy in self._given.values()), default=0)

        def is_used(path: bytes) -> bool:
            """Whether the job may have made this directory or written in it."""
            if path in above or path in self._roots:
                return False
            status = os.lstat(path)  # the daemon's directories are sticky
            if not status.st_mode & stat.S_ISVTX:
                return True
            return status.st_mtime_ns > since_ns and not _is_reserved(os.path.dirname(path))

        for directory, top in above.items():
            for path, status in self._walk(directory, is_used):
                if self._is_new(path, status, since_ns) and not self._is_replica(status):
                    yield _file_beside(self._named.values(), path, top)

    def _among_links(self) -> Iterator[AddedFile]:
        """The files in the directories of links, where a job may write by shortening a path."""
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

        replaced = top + b"/" + REPLACED_DIRECTORY
        for path, status in self._walk(replaced, lambda _: True):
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
        """The inodes of the daemon's own files, in a cache whose copies are writable."""
        own = self._editable and os.path.join(self._editable, os.fsencode(OWN_DIRECTORY))
        return {status.st_ino for _, status in self._walk(own, lambda _: True)}

    def _is_new(self, path: bytes, status: os.stat_result, since_ns: int) -> bool:
        if self._may_be_moved(os.path.dirname(path), since_ns):  # its files keep their times
            since_ns = 0
        return _is_new(status, since_ns) and mark_of(path, status) not in self._marks

    def _may_be_moved(self, directory: bytes, since_ns: int) -> bool:
        """Whether the job may have moved a directory, or one above it, into the cache."""
        if directory not in self._moved:
            self._moved[directory] = self._has_moved_ancestor(directory, since_ns)
        return self._moved[directory]

    def _has_moved_ancestor(self, directory: bytes, since_ns: int) -> bool:
        with suppress(OSError):
            for ancestor in with_ancestors(directory):
                status = os.lstat(ancestor)
                if status.st_mode & stat.S_ISVTX:  # the daemon's
                    return False
                # In a lasting cache, one that has only gained a file may be an earlier job's.
                is_own = bool(self._editable) or not was_written(status)
                if is_own and status.st_ctime_ns > since_ns:
                    return True
        return False

    def _walk(
        self, top: bytes, enter: Callable[[bytes], bool], sift: _Sift | None = None
    ) -> Iterator[tuple[bytes, os.stat_result]]:
        for file in _walk(top, enter, sift):
            self._on_progress()
            yield file


def _file_inside(copy: Copy, path: bytes, top: bytes) -> AddedFile:
    """Describe a file of a copy. ``top``: the directory that stands for "/", if any."""
    name = path[len(copy.path) + 1 :] or os.path.basename(path)
    original = path.removeprefix(top) if top else b""
    zone = Zone.FILE if path == copy.path else Zone.INSIDE
    if copy.input.is_linked:
        saved_as = os.path.join(copy.input.name.encode() or b"prefetch", name)
    else:
        saved_as = _BY_PATH + original
    return AddedFile(path, copy.input.option, zone, name, saved_as, original)


def _file_beside(copies: Iterable[Copy], path: bytes, top: bytes) -> AddedFile:
    """Describe a file as lying beside the copy whose path is most like its own."""
    closest = max(copies, key=lambda copy: (shared_start(path, copy.path), copy.input.option))
    name = os.path.relpath(path, os.path.dirname(closest.path))
    original = path.removeprefix(top)
    return AddedFile(path, closest.input.option, Zone.BESIDE, name, _BY_PATH + original, original)


def is_same_file(first: bytes, second: bytes) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.lstat(first), os.lstat(second))
    return False


def mark_unpacked(link_directory: bytes, copy: bytes) -> None:
    """Store the marks of unpacked files, which have no originals. Raises OSError."""
    add_marks(link_directory, _walk(copy, lambda _: True))


def _walk(
    top: bytes, enter: Callable[[bytes], bool], sift: _Sift | None = None
) -> Iterator[tuple[bytes, os.stat_result]]:
    """The files and symbolic links at or below ``top``, except for caches and locks.

    ``enter`` decides whether a subdirectory is walked. ``sift`` filters each listing first.
    """
    with suppress(OSError):
        status = os.lstat(top)
        if not stat.S_ISDIR(status.st_mode):
            yield top, status
            return

    directories = [top]
    while directories:
        for entry in _entries_to_examine(directories.pop(), sift):
            try:
                if entry.is_dir(follow_symlinks=False):
                    if enter(entry.path):
                        directories.append(entry.path)
                elif entry.is_symlink() or entry.is_file():
                    status = os.lstat(entry.path)
                    if not is_library_lock(entry.name, is_empty=not status.st_size):
                        yield entry.path, status
            except OSError:
                continue


def _entries_to_examine(directory: bytes, sift: _Sift | None) -> list[os.DirEntry[bytes]]:
    """The entries of a directory; none if it cannot be listed or is a program's cache."""
    try:
        with os.scandir(directory) as listing:
            sifted = sift(directory, listing) if sift else listing
            entries = [entry for entry in sifted if not is_disposable(entry.name)]
    except OSError:
        return []

    is_cache = any(entry.name == CACHE_TAG and not entry.is_symlink() for entry in entries)
    return [] if is_cache else entries


def shared_start(one: bytes, other: bytes) -> int:
    """How many bytes two names begin with alike."""
    return len(os.path.commonprefix([one, other]))  # noqa: RUF071


def _is_reserved(path: bytes) -> bool:
    return os.path.basename(path).startswith(b".swarmcache-")


def is_disposable(name: bytes) -> bool:
    """Whether a name is never worth saving: bytecode, LMDB's lock, or swarmcache's own."""
    return name in (b"__pycache__", LMDB_LOCK) or name.startswith(b".swarmcache-")


def _is_new(status: os.stat_result, since_ns: int) -> bool:
    """Whether the job may have created or changed a file or link since a time."""
    if stat.S_ISLNK(status.st_mode):
        return status.st_ctime_ns > since_ns and status.st_mtime_ns != LINK_MTIME_NS
    if status.st_uid != os.geteuid() and not status.st_mode & stat.S_IWUSR:  # a system daemon's
        return False

    # A file that was last changed by a write is the job's even if its time is doubtful.
    has_whole_seconds = not status.st_ctime_ns % 10**9
    lag_ns = _LAG_NS if has_whole_seconds and was_written(status) else 0
    return status.st_ctime_ns > since_ns - lag_ns
