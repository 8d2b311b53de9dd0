"""Has the mounts of ``run --mount`` released where a copy tool is about to write.

It first lists the files and links that the call of ``cp``, ``mv`` or ``swarmcache cp`` will write,
seeing them as that tool will. An entry that cannot be examined is left to the tool.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import msgspec
from msgspec import Struct

from swarmcache.engine.wire.deliveries import Call, Manner, Write
from swarmcache.system.job_mounts import (
    CALLS_SOCKET,
    has_mounts_below,
    own_directory,
    read_released,
)
from swarmcache.system.linux import O_PATH
from swarmcache.writeback.updates import is_up_to_date

# Given the status of a source and of its destination, says whether the tool leaves that alone.
Skips = Callable[[os.stat_result, os.stat_result], bool]


def announce(call: Call) -> socket.socket | None:
    """Return when the tool may begin. It must then keep the connection until it has finished.

    Without a watcher the tool just meets the read-only mounts. So it does in a container, where a
    path may be read-only by the job's own wish.
    """
    directory = own_directory()
    if not directory or call == Call():
        return None

    connection = socket.socket(socket.AF_UNIX)
    with suppress(OSError):
        connection.settimeout(None)
        connection.connect(f"{directory}/{CALLS_SOCKET}")
        connection.sendall(msgspec.json.encode(call) + b"\n", socket.MSG_NOSIGNAL)
        connection.recv(1)
    return connection


@contextmanager
def released_for(
    pairs: Sequence[tuple[bytes, bytes]], *, recursive: bool, update: bool
) -> Iterator[None]:
    """Release what ``swarmcache cp`` writes for these sources and their targets."""
    rules = Rules(
        Manner.REPLACING,
        recurses=recursive,
        follows_links=False,
        skips=lambda source, there: update and is_up_to_date(source, there),
    )
    writes = Writes()
    for source, target in pairs:
        writes.add_copy(source, target, rules)

    connection = announce(writes.call)
    try:
        yield
    finally:
        if connection is not None:
            connection.close()


class Rules(Struct, frozen=True):
    """What a tool's options say. ``backup_suffix``: a destination is first renamed with this."""

    manner: Manner
    recurses: bool = False
    follows_named_links: bool = True
    follows_links: bool = True
    writes_through_links: bool = True
    skips: Skips = lambda _source, _there: False
    backup_suffix: bytes = b""


class Writes:
    """Collects the ``call`` for the watcher."""

    def __init__(self) -> None:
        self.call = Call()
        self._released = read_released(records) if (records := own_directory()) else set()
        self._read_only: dict[bytes, bool] = {}  # by directory

    def add(self, source: bytes, destination: bytes, manner: Manner) -> None:
        """Add one entry. Both paths come from ``real_name``."""
        # An excluded file in a whole mount is writable, but cannot be replaced.
        is_fixed = manner is Manner.REPLACING and self._is_closed(os.path.dirname(destination))
        if is_fixed or manner is Manner.WITH_DIRECTORY or self.is_read_only(destination):
            self.call.writes.append(Write(source, destination, manner))
        else:
            self.note_attributes(destination)

    def add_backup(self, destination: bytes, backup: bytes) -> None:
        """Add the renaming of a destination, which replaces the backup of an earlier job."""
        if os.path.lexists(destination) and os.path.lexists(backup):
            self.add(destination, backup, Manner.REPLACING)

    def note_attributes(self, destination: bytes) -> None:
        with suppress(OSError):
            status = os.lstat(destination)
            may_lose_acl = stat.S_ISDIR(status.st_mode) and has_mounts_below(destination)
            if destination in self._released or status.st_gid != os.getegid() or may_lose_acl:
                self.call.hiding.append(destination)

    def pass_group_on(self, source: bytes, destination: bytes) -> None:
        with suppress(OSError):
            if os.lstat(source).st_gid != os.getegid():
                self.call.taking_groups.append((source, destination))

    def add_copy(self, source: bytes, destination: bytes, rules: Rules) -> None:
        """Add a named source, and what is below it."""
        top = os.path.realpath(source) if rules.follows_named_links else real_name(source)
        if rules.follows_named_links and not os.path.lexists(top):  # a pipe, as from /dev/stdin
            with suppress(OSError):
                self._add_file(top, os.stat(source), real_name(destination), rules)
            return

        pending = [(top, real_name(destination), frozenset[bytes]())]
        while pending:
            source, destination, parents = pending.pop()
            with suppress(OSError):
                status = os.lstat(source)
                if not stat.S_ISDIR(status.st_mode):
                    self._add_file(source, status, destination, rules)
                elif rules.recurses and source not in parents:
                    parents |= {source}
                    children = self._children(source, os.path.realpath(destination), rules)
                    pending += ((*pair, parents) for pair in children)

    def _children(self, source: bytes, target: bytes, rules: Rules) -> list[tuple[bytes, bytes]]:
        """The sources and destinations in a directory, if the tool may meet a mount with them."""
        is_new = not os.path.lexists(target) and rules.manner is not Manner.WITH_DIRECTORY
        if is_new and not self.is_read_only(target):
            return []

        self.note_attributes(target)
        with os.scandir(source) as entries:
            return [
                (_resolved(entry, follows=rules.follows_links), os.path.join(target, entry.name))
                for entry in entries
            ]

    def _add_file(
        self, source: bytes, status: os.stat_result, destination: bytes, rules: Rules
    ) -> None:
        if stat.S_ISCHR(status.st_mode):  # ``cp /dev/null FILE`` is a removal
            return
        with suppress(FileNotFoundError):
            there = os.stat(destination)
            if os.path.samestat(status, there) or stat.S_ISDIR(there.st_mode):
                return
            if rules.skips(status, there):
                return

        is_link = stat.S_ISLNK(status.st_mode)
        if is_link and os.path.realpath(source) == destination:  # the tool leaves that alone
            return
        if rules.writes_through_links and not is_link and os.path.islink(destination):
            is_pinned = self.is_read_only(destination)
            destination = os.path.realpath(destination)
            if is_pinned:  # the job may have tried to remove the link first
                self.call.kept.append(destination)

        if rules.backup_suffix:
            self.add_backup(destination, destination + rules.backup_suffix)
        replaces = is_link and rules.manner is not Manner.WITH_DIRECTORY
        self.add(source, destination, Manner.REPLACING if replaces else rules.manner)

    def is_read_only(self, path: bytes) -> bool:
        """Whether an entry is on a read-only mount, or would be created on one."""
        try:
            return _is_on_read_only_mount(path)
        except OSError:
            directory = os.path.dirname(path)
            return directory != path and self._is_closed(directory)

    def _is_closed(self, directory: bytes) -> bool:
        if directory not in self._read_only:
            self._read_only[directory] = self.is_read_only(directory)
        return self._read_only[directory]


def real_name(path: bytes) -> bytes:
    """The real path of a name, which is not followed itself."""
    directory, name = os.path.split(path.rstrip(b"/"))
    if name in (b"", b".", b".."):
        return os.path.realpath(path)
    return os.path.join(os.path.realpath(directory), name)


def _resolved(entry: os.DirEntry[bytes], *, follows: bool) -> bytes:
    return os.path.realpath(entry.path) if follows and entry.is_symlink() else entry.path


def _is_on_read_only_mount(path: bytes) -> bool:
    """Raises OSError. ``statvfs`` would ask the file server for each file that is not mounted."""
    if os.access(path, os.W_OK) and not os.path.islink(path):
        return False

    fd = os.open(path, O_PATH | os.O_NOFOLLOW)
    try:
        return bool(os.statvfs(fd).f_flag & os.ST_RDONLY)
    finally:
        os.close(fd)
