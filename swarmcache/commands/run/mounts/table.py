"""Works out which copy is mounted where.

A copy is not quite like its original: a large file may be a link to elsewhere in the cache, and an
entry that was not cached is a link to the original. In a directory that is mounted whole, the first
kind would lead back to the file server, and the second to itself.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from swarmcache.base.copies import user_directory_of
from swarmcache.commands.run.writes import Writes
from swarmcache.core.run.mounts import BUDGET, MOUNTS_MAX, Directory, choose, fit
from swarmcache.protocol.run import Options

# uv installs a project again if the ctime of one of these has changed.
_OF_PROJECT = (b"pyproject.toml", b"setup.py", b"setup.cfg")
_LOCKS = (b"/lock.mdb", b"/LOCK", b".lck")
_JOURNAL = re.compile(rb"-(wal|journal|shm)$")
_LIBRARY = re.compile(rb"\.so(\.\d+)*$")


@dataclass(slots=True)
class Whole:
    """A directory's copy. ``originals``: relative paths in it that are mounted back."""

    copy: bytes
    source: bytes
    originals: list[bytes]
    is_library: bool


@dataclass(slots=True)
class _Tree:
    """The copy of a directory. The other paths are relative to it, and begin with a slash.

    ``outward``: its links to large files elsewhere in the cache, with their targets.
    """

    copy: bytes
    source: bytes
    is_library: bool
    top: Directory = field(default_factory=lambda: Directory(b""))
    originals: set[bytes] = field(default_factory=set)
    outward: dict[bytes, bytes] = field(default_factory=dict)


class Table:
    """``files``: each copy by the path of its original. ``wholes``: likewise, by real path.

    ``noexec``: a program stays the original, because the cache's disk cannot run it.
    ``is_written``: whether the running job may have written at or below a path.
    """

    def __init__(
        self, options: Options, on_progress: Callable[[], None], writes: Writes | None
    ) -> None:
        self.is_written: Callable[[bytes], bool] = writes.touched if writes else lambda _: False
        self.files: dict[bytes, bytes] = {}
        self.wholes: dict[bytes, Whole] = {}
        self.tops: list[bytes] = []
        self.noexec = False
        self._writable = [each.rstrip(b"/") for each in options.writable]
        self._logs, self._on_progress = options.logs, on_progress
        self._trees: list[_Tree] = []

    def add_file(self, copy: bytes, source: bytes) -> None:
        if not self._stays_original(copy, source, _is_noexec(copy)):
            self.files[source] = copy

    def add_directory(self, copy: bytes, source: bytes, *, is_library: bool = False) -> None:
        """``is_library``: no job writes there, so it gets as few mounts as possible."""
        tree = _Tree(copy, source, is_library)
        self._count(tree, tree.top, _is_noexec(copy))
        choose(tree.top, 0 if is_library else BUDGET)
        self._trees.append(tree)
        self.tops.append(source)

    def settle(self) -> list[bytes]:
        """Enter the added directories. Returns further ones, which must be cached and added.

        Those lie behind a link. In this copy of them, the large files are links to their real path.
        """
        trees, self._trees, further = self._trees, [], []
        fit([tree.top for tree in trees], MOUNTS_MAX - len(self.files) - len(self.wholes))
        for tree, each in ((it, below) for it in trees for below in it.top.visible()):
            self._on_progress()
            if not each.whole:
                self.files.update(_files_in(tree, each.path))
                continue
            real, start = os.path.realpath(tree.source + each.path), each.path + b"/"
            outward = [copy for name, copy in tree.outward.items() if name.startswith(start)]
            if real != tree.source + each.path and each.links:
                further.append(real)
                continue
            for copy in outward:
                self.files[copy.removeprefix(user_directory_of(copy))] = copy
            originals = [name[len(start) :] for name in tree.originals if name.startswith(start)]
            self.wholes[real] = Whole(
                tree.copy + each.path, tree.source + each.path, originals, tree.is_library
            )
        return sorted({*further} - {*self.tops})

    def _count(self, tree: _Tree, directory: Directory, noexec: bool) -> None:
        self._on_progress()
        directory.blocked = self.is_written(tree.source + directory.path)
        for name, entry in _entries(tree, directory.path):
            if entry.is_symlink():
                self._count_link(tree, directory, name, noexec)
            elif self._stays_original(entry.path, name, noexec) or tree.source + name in self._logs:
                tree.originals.add(name)
            elif entry.is_dir():
                directory.children.append(child := Directory(name))
                self._count(tree, child, noexec)
                directory.links += child.links
            elif _JOURNAL.search(name) and os.path.isfile(_JOURNAL.sub(b"", entry.path)):
                tree.originals |= {name, _JOURNAL.sub(b"", name)}  # an SQLite database in use
            else:
                directory.files += 1

    def _count_link(self, tree: _Tree, directory: Directory, name: bytes, noexec: bool) -> None:
        directory.links += 1
        if not (copy := _cached_file(tree.copy + name)):
            directory.blocked |= os.readlink(tree.copy + name) == tree.source + name
        elif self._stays_original(copy, name, noexec):
            tree.originals.add(name)
        else:
            directory.files += 1
            if not copy.startswith(tree.copy + b"/"):
                tree.outward[name] = copy

    def _stays_original(self, copy: bytes, name: bytes, noexec: bool) -> bool:
        if name.endswith(_LOCKS) or (name.endswith(b".lock") and not os.path.getsize(copy)):
            return True
        if noexec and os.path.isfile(copy) and (_LIBRARY.search(name) or _is_program(copy)):
            self.noexec = True
            return True
        return bool(self._writable) and any(
            fnmatchcase(name[1:], each) or fnmatchcase(os.path.basename(name), each)
            for each in self._writable
        )


def _entries(tree: _Tree, directory: bytes) -> Iterator[tuple[bytes, os.DirEntry[bytes]]]:
    with os.scandir(tree.copy + directory) as entries:
        for entry in entries:
            if not entry.name.startswith(b".swarmcache-"):
                yield directory + b"/" + entry.name, entry


def _files_in(tree: _Tree, directory: bytes) -> Iterator[tuple[bytes, bytes]]:
    for name, entry in _entries(tree, directory):
        copy = _cached_file(entry.path) if entry.is_symlink() else entry.is_file() and entry.path
        if not copy or entry.name in _OF_PROJECT:
            continue
        if tree.originals.isdisjoint({name, copy.removeprefix(tree.copy)}):
            yield tree.source + name, copy


def _cached_file(link: bytes) -> bytes:
    """The file in the cache that a link leads to; empty if it leads to anything else."""
    if (target := os.readlink(link)).startswith(b"/") and not user_directory_of(target):
        return b""
    real = os.path.realpath(link)
    return real if os.path.isfile(real) and user_directory_of(real) else b""


def _is_noexec(path: bytes) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_NOEXEC)


def _is_program(path: bytes) -> bool:
    """On some file servers all files are executable."""
    if not os.stat(path).st_mode & 0o111:
        return False
    with open(path, "rb") as file:
        return file.read(4).startswith((b"#!", b"\x7fELF"))
