"""Tells a job's entries from swarmcache's, in a process other than the daemon.

It reads the index and the snapshots, so it also works after the daemon has died. A daemon under
another account keeps them to itself. Its entries are recognised by their owner instead.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from urllib.parse import quote

from swarmcache.base.locations import OWN_DIRECTORY
from swarmcache.base.views import behind_view
from swarmcache.core.provenance import Provenance
from swarmcache.errors import LocalError
from swarmcache.storage.fs.disk_calls import OPEN_DIRECTORY, Stamp
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.layout.cache_root import INDEX_NAME
from swarmcache.storage.records.record import CachedDirectory
from swarmcache.storage.records.record_files import RecordFiles, read_records
from swarmcache.storage.records.table import CopyTable

_STAMPS = "SELECT size_bytes, mtime_ns, ctime_ns, inode FROM replica WHERE path = ?"


class RecordReader:
    """The records of this user's directory in a cache. What cannot be read counts as unrecorded.

    For one thread at a time.
    """

    def __init__(self, user_directory: bytes) -> None:
        """Raises OSError if the directory is gone."""
        cache, name = os.path.split(os.fsdecode(user_directory))
        self._top = user_directory
        self._user = User(os.geteuid(), name)
        self._copies = CopyTable(daemon_uid=os.lstat(user_directory).st_uid)
        self._index: sqlite3.Connection | None = None
        self._resources = ExitStack()

        with suppress(OSError):
            self._load_copies(cache)
        with suppress(sqlite3.Error):
            address = quote(os.fsencode(f"{cache}/{OWN_DIRECTORY}/{INDEX_NAME}"))
            index = sqlite3.connect(f"file:{address}?mode=ro", uri=True, check_same_thread=False)
            self._index = self._resources.enter_context(closing(index))

    def close(self) -> None:
        self._resources.close()

    def _load_copies(self, cache: str) -> None:
        cache_fd = os.open(cache, OPEN_DIRECTORY)
        self._resources.callback(os.close, cache_fd)
        files = RecordFiles(cache_fd)
        for record in read_records(cache):
            self._copies.add(CachedDirectory(record, files.listing(record)))

    def is_of_job(self, path: bytes, status: os.stat_result) -> bool:
        """Whether a job has made or changed the file or link at a path in the user's directory."""
        source = behind_view(path).removeprefix(self._top)
        link_text = b""
        with suppress(OSError):
            link_text = os.readlink(path)

        with suppress(LocalError):
            found = self._copies.provenance(
                self._user, source, status, link_text, self._stamps_of(source)
            )
            return found is Provenance.JOB
        return True

    def _stamps_of(self, source: bytes) -> Iterator[Stamp]:
        if self._index is not None:
            with suppress(sqlite3.Error):
                yield from (
                    Stamp(*row) for row in self._index.execute(_STAMPS, [source]).fetchall()
                )
