"""What a session needs from the source of a directory, and how a file system provides that."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec import Struct

from swarmcache.directories.client.packs import PackReading, read_pack
from swarmcache.directories.client.root import Root
from swarmcache.directories.client.scan import scan_directory, scan_selection
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import UNREADABLE, EntryUnreadable, Scan
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.errors import SourceChanged, SourceFailed
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.server_stat import matches
from swarmcache.system.workers.operations import FILE
from swarmcache.system.workers.pool import Gate


class Work(Struct, frozen=True):
    """The means of one task.

    ``gate`` waits until an operation may begin, and returns until when. ``step`` counts progress.
    Like ``require_open``, both raise LeaseExpired once the request has ended.
    """

    workers: Workers
    gate: Gate
    step: Callable[[], None]
    require_open: Callable[[], None]


class Tree(Protocol):
    """An open directory or prefix. The daemon gets its ``fd``, and knows it by its ``path``.

    ``listed_count``: the objects that a running listing of a prefix has seen; otherwise 0.
    """

    fd: int
    path: bytes
    listed_count: int

    @property
    def further_threads_max(self) -> int:
        """The most ``ReadPack.further_threads`` that it can use now."""

    def is_at(self, asked: bytes) -> bool:
        """Whether the requested name still leads to it."""

    def scan(self, task: Scan, work: Work) -> bytes:
        """List it, and return the snapshot."""

    def read_pack(self, pack: PackReading, per_task: int, work: Work) -> memoryview:
        """Read the rest of a pack. Raises SourceChanged, SourceFailed."""

    def name_of(self, entry: Entry) -> bytes:
        """The name under which a large file is requested."""

    def cause_of_failure(self, entry: Entry, name: bytes) -> type[SourceChanged | SourceFailed]:
        """Tell whether a large file that was not cached has changed since the scan."""


class FileTree:
    """The ``Tree`` of a directory, or of the files of a ``selection`` below it."""

    listed_count = 0
    further_threads_max = 0

    def __init__(self, root: Root, selection: Sequence[bytes]) -> None:
        self.fd, self.path = root.fd, root.path
        self._root = root
        self._selection = selection

    def is_at(self, asked: bytes) -> bool:
        return self._root.is_at(asked)

    def scan(self, task: Scan, work: Work) -> bytes:
        if self._selection:
            return scan_selection(self._root, self._selection, task, work.workers, work.gate)
        return scan_directory(self._root, task, work.workers, work.gate)

    def read_pack(self, pack: PackReading, per_task: int, work: Work) -> memoryview:
        return read_pack(self._root, pack, work.workers, per_task, work.gate, work.step)

    def name_of(self, entry: Entry) -> bytes:
        return entry.real_path(self.path)

    def cause_of_failure(self, entry: Entry, name: bytes) -> type[SourceChanged | SourceFailed]:
        try:
            with closing_fd(os.open(name, FILE)) as fd:
                return SourceFailed if matches(entry.fingerprint, os.fstat(fd)) else SourceChanged
        except OSError as error:
            return EntryUnreadable if error.errno in UNREADABLE else SourceChanged
