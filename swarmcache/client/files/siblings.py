"""Removes outdated copies from a directory into which ``get FILE`` has put a new copy.

Multi-file formats (HDF5 virtual datasets, ONNX external data, index files) open their parts by
relative path, and would read old parts beside a new main file. The client does the comparison,
because only the caller has the rights to open the sources.

An outdated copy is replaced by a symbolic link to its source: that needs no transfer, and a job
that opens the path later still finds a file. The next ``get`` of it restores a copy. A pinned or
held replica cannot be removed, so the caller updates it instead.

A copy is either a hard link to a replica or a small file of a cached directory. Only the daemon can
always tell the latter from a file of the job, which it leaves alone.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from itertools import islice

from swarmcache.base.copies import is_alike, was_written
from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.base.locations import LINK_PREFIX
from swarmcache.client.connection.local_socket import SILENCE_MAX_S, Connections
from swarmcache.client.files.link_names import replace_link
from swarmcache.client.files.source import open_source
from swarmcache.errors import SourceUnreadable, SwarmcacheError

# Entries checked beside a first copy of a file. Checking all would make it quadratic to fetch a
# large directory file by file.
SAMPLE_MAX = 32
REMOVALS_MAX = 8  # per request: eight paths of 4 kB fit into one line


class Siblings:
    """The entries beside one printed path, and the source directory that they come from."""

    def __init__(self, printed: bytes, requested: bytes, user_dir: bytes, end_s: float) -> None:
        """``printed``: the path that ``get`` returns for the source ``requested``.

        ``end_s``: the caller's deadline by ``time.monotonic``.
        """
        self._directory, self._name = os.path.split(printed)
        self._requested = requested
        self._user_dir = user_dir
        self._end_s = end_s

    def remove_outdated(self, connections: Connections, *, replaced: bool) -> list[bytes]:
        """Remove outdated entries and return the sources of those that could not be removed.

        ``replaced``: the printed file replaced an older version. Raises OSError.
        """
        if not (replaced or self._sample_is_outdated()):
            return []

        copies: dict[bytes, int] = {}  # the inode of each entry that the daemon must remove
        plain: set[bytes] = set()  # not replicas
        for name in os.listdir(self._directory):
            if time.monotonic() >= self._end_s:
                break
            with suppress(FileNotFoundError):  # removed by the daemon or by another client
                entry = os.lstat(self._entry(name))
                if not self._is_outdated(name, entry):
                    continue
                # Only the daemon can replace its own links, which are in the copy of a directory.
                if stat.S_ISREG(entry.st_mode) or entry.st_uid != os.geteuid():
                    copies[name] = entry.st_ino
                    if entry.st_nlink < 2:
                        plain.add(name)
                elif os.path.exists(self._source(name)):
                    replace_link(self._entry(name), self._source(name))
                else:
                    os.unlink(self._entry(name))

        # A plain file that the daemon has left in place is the job's own, and needs no update.
        of_job: set[bytes] = set()
        with suppress(SwarmcacheError):  # for example, an older daemon: the copies remain
            self._remove(connections, copies)
            of_job = plain  # if they are still there
        kept = [name for name in copies if not self._link_source(name, copies[name])]
        return [self._source(name) for name in kept if name not in of_job]

    def _entry(self, name: bytes) -> bytes:
        return os.path.join(self._directory, name)

    def _source(self, name: bytes) -> bytes:
        return os.path.join(os.path.dirname(self._requested), name)

    def _sample_is_outdated(self) -> bool:
        """Check some entries that were cached before the requested file last changed.

        A dataset that never changes has none, and costs the file server nothing.
        """
        with os.scandir(self._directory) as entries:
            names = [each.name for each in islice(entries, SAMPLE_MAX) if each.name != self._name]
        changed_ns = os.stat(self._requested).st_ctime_ns if names else 0
        for name in names:
            with suppress(FileNotFoundError):
                entry = os.lstat(self._entry(name))
                if entry.st_ctime_ns <= changed_ns and self._is_outdated(name, entry):
                    return True
        return False

    def _is_outdated(self, name: bytes, entry: os.stat_result) -> bool:
        """Whether an entry is a copy or an alias that does not match its source."""
        if name == self._name or name.startswith(LINK_PREFIX.encode()):
            return False
        path = self._entry(name)
        is_link = stat.S_ISLNK(entry.st_mode)
        if is_link and os.readlink(path) == self._source(name):
            return False
        try:
            copy = os.stat(path) if is_link else entry
        except OSError:
            return False

        plain = copy.st_nlink < 2
        written = copy.st_mode & 0o222 and (is_link or was_written(copy))
        if not stat.S_ISREG(copy.st_mode) or (plain and written):
            return False  # a file of the job
        if is_link and not os.path.realpath(path).startswith(os.path.realpath(self._user_dir)):
            return False
        try:
            source = open_source(self._source(name))  # unlike stat, open revalidates on NFS
        except SourceUnreadable as error:
            # A link to a plain file may be the job's, and the daemon is not asked about links.
            return isinstance(error.__cause__, FileNotFoundError) and not (is_link and plain)
        try:
            source_status = os.fstat(source.fd)
        finally:
            source.close()
        if is_link and not os.path.realpath(path).endswith(source.real_path):
            return True
        return not is_alike(copy, source_status) or source_status.st_ctime_ns > copy.st_ctime_ns

    def _remove(self, connections: Connections, copies: dict[bytes, int]) -> None:
        """Have the daemon replace these inodes, but not a version that has replaced one since."""
        if not copies:
            return
        with IMPORTING:
            from swarmcache.client.connection.cache_client import ask
            from swarmcache.protocol.local import Rm

        names = iter(copies)
        while batch := list(islice(names, REMOVALS_MAX)):
            paths, inodes = [self._entry(name) for name in batch], [copies[name] for name in batch]
            timeout_s = min(self._end_s - time.monotonic(), SILENCE_MAX_S)
            list(ask(connections, Rm(paths, inodes=inodes), max(timeout_s, 0.0)))

    def _link_source(self, name: bytes, inode: int) -> bool:
        """Finish the link that the daemon has put in place of a copy; False if the copy is there.

        An older daemon only removes the copy. In a container the source may have another path.
        """
        entry, source = self._entry(name), self._source(name)
        try:
            status = os.lstat(entry)
        except OSError:
            if os.path.exists(source):
                with suppress(FileExistsError):  # the new version has just arrived
                    os.symlink(source, entry)
            return True
        if stat.S_ISLNK(status.st_mode) and not os.path.exists(entry):
            with suppress(OSError):
                replace_link(entry, source) if os.path.exists(source) else os.unlink(entry)
        return status.st_ino != inode
