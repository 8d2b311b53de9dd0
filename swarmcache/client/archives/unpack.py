"""Writes the members of an archive into an empty directory.

``extractall`` is not used: its ``data`` filter is missing before Python 3.11.4, and many later
versions let symbolic links bypass it (CVE-2025-4517, CVE-2025-4330). Here symbolic links are
created after everything else, so no write can pass through one.

Invariant: nothing outside the directory is created or changed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress

from swarmcache.client.archives.formats import READ_BYTES, Kind, Member
from swarmcache.errors import ArchiveRefused

BLOCK_BYTES = 4096
LINKS_FOLLOWED_MAX = 40  # as in Linux
_IMPOSSIBLE_TIME = (OverflowError, ValueError)


def disk_bytes(size_bytes: int) -> int:
    """The space that an entry takes: whole blocks, and at least one."""
    return max(1, -(-size_bytes // BLOCK_BYTES)) * BLOCK_BYTES


class Unpacker:
    """``reserve(size_bytes, inodes)`` is called with the new totals before anything is created.

    ``on_written(size_bytes)`` is called for each piece of a file. Both may raise.
    """

    def __init__(
        self, root: str, reserve: Callable[[int, int], None], on_written: Callable[[int], None]
    ) -> None:
        self.files = 0
        self.size_bytes = 0
        self.inodes = 0
        self._root = root
        self._reserve = reserve
        self._on_written = on_written
        self._directories = {""}
        self._links: dict[str, str] = {}
        self._mtimes_s: dict[str, float] = {}  # of directories and symbolic links

    def unpack(self, members: Iterable[Member], *, links_may_leave: bool = False) -> None:
        """Raises ArchiveRefused, OSError, and the errors of reading the members."""
        for member in members:
            self._add(member)
        for name, target in self._links.items():
            if not (links_may_leave or self._stays_inside(name)):
                raise ArchiveRefused(
                    f"its link {name!r} leads outside, to {target!r}",
                    remedy="for a packed environment, use swarmcache env",
                )
        for name, target in self._links.items():
            os.symlink(target, self._path(name))
        for name, mtime_s in self._mtimes_s.items():  # last, since each new entry changes one
            if name in self._links or name in self._directories:
                with suppress(PermissionError, *_IMPOSSIBLE_TIME):  # the daemon may own the top
                    os.utime(self._path(name), (mtime_s, mtime_s), follow_symlinks=False)

    def _add(self, member: Member) -> None:
        name = _relative(member.name)
        if member.kind is Kind.SPECIAL or member.size_bytes < 0:
            raise ArchiveRefused(f"its member {name!r} is a device, FIFO or other special file")
        if member.kind is not Kind.FILE:
            self._mtimes_s[name] = member.mtime_s
        if member.kind is Kind.DIRECTORY:
            self._make_directories(name)
            return
        if name in self._directories:
            raise ArchiveRefused(f"its member {name!r} is both a directory and a file")
        self._make_directories(os.path.dirname(name))
        self._count(member.size_bytes)
        self.files += 1
        if member.kind is Kind.FILE:
            self._write(name, member)
        elif member.kind is Kind.SYMLINK:
            self._remove(name)
            self._links[name] = member.target
        elif (first := _relative(member.target)) != name:
            self._remove(name)
            self._link(first, name)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}"

    def _count(self, size_bytes: int) -> None:
        self.size_bytes += disk_bytes(size_bytes)
        self.inodes += 1
        self._reserve(self.size_bytes, self.inodes)

    def _make_directories(self, name: str) -> None:
        missing = []
        while name not in self._directories:
            if name in self._links or os.path.lexists(self._path(name)):
                raise ArchiveRefused(f"it has members below {name!r}, which is not a directory")
            missing.append(name)
            name = os.path.dirname(name)
        for each in reversed(missing):
            self._count(0)
            os.mkdir(self._path(each), 0o755)
            self._directories.add(each)

    def _remove(self, name: str) -> None:
        """A later member replaces an earlier one of the same name."""
        self._links.pop(name, None)
        with suppress(FileNotFoundError):
            os.unlink(self._path(name))

    def _link(self, first: str, name: str) -> None:
        if first in self._links:
            self._links[name] = self._links[first]
        elif os.path.isfile(self._path(first)):
            os.link(self._path(first), self._path(name))
        else:
            raise ArchiveRefused(f"its hard link {name!r} leads to no earlier file: {first!r}")

    def _write(self, name: str, member: Member) -> None:
        """Like cached files, the result is read-only and never setuid or setgid."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        mode = 0o555 if member.mode & 0o111 else 0o444
        self._links.pop(name, None)
        try:
            fd = os.open(self._path(name), flags, mode)
        except FileExistsError:
            self._remove(name)
            fd = os.open(self._path(name), flags, mode)
        try:
            content = member.open()
            assert content is not None
            with content:
                while piece := memoryview(content.read(READ_BYTES)):
                    self._on_written(len(piece))
                    while piece:
                        piece = piece[os.write(fd, piece) :]
            with suppress(*_IMPOSSIBLE_TIME):
                os.utime(fd, (member.mtime_s, member.mtime_s))
        finally:
            os.close(fd)

    def _stays_inside(self, name: str) -> bool:
        """Resolve a link as the kernel would, but by the archive's names."""
        resolved: list[str] = []
        rest = name.split("/")[::-1]
        followed = 0
        while rest and followed <= LINKS_FOLLOWED_MAX:  # the kernel gives up on a loop, too
            part = rest.pop()
            if part == "..":
                if not resolved:
                    return False
                resolved.pop()
            elif (target := self._links.get("/".join([*resolved, part]))) is not None:
                if target.startswith("/"):
                    return False
                followed += 1
                rest += target.split("/")[::-1]
            elif part not in ("", "."):
                resolved.append(part)
        return True


def _relative(name: str) -> str:
    """Normalise a member's name; "" is the top directory. Raises ArchiveRefused."""
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if name.startswith("/") or ".." in parts:
        raise ArchiveRefused(f"its member {name!r} leads outside the directory")
    return "/".join(parts)
