"""Makes single entries of a view: hard links, real copies and symbolic links."""

from __future__ import annotations

import os
import stat
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import NamedTuple

from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.logic.views import Given, State
from swarmcache.directories.records.record import Record, Scope
from swarmcache.directories.store.building.admission import Allowance
from swarmcache.directories.store.disk import Disk
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.directories.views.relinking import CopyChanged
from swarmcache.directories.views.view import View
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.system.files.disk_calls import clone
from swarmcache.system.logic.copy_modes import Account, Rights, source_mode
from swarmcache.values.ids import VersionId

_COPY_STEP_BYTES = 64 << 20


class Order(NamedTuple):
    """What a request says besides its paths.

    ``writable``: globs of the files that become real copies. ``as_user``: a context in which the
    thread has only the client's rights. ``on_progress`` is called often, and may raise to cancel.
    """

    writable: list[bytes]
    as_user: Callable[[], AbstractContextManager[None]]
    on_progress: Callable[[], None]


class SharedEntry(NamedTuple):
    """A file or symbolic link in the user's directory.

    ``version_id``: of a replica. ``rights``: those of the original, if a snapshot has them.
    """

    path: bytes
    status: os.stat_result
    version_id: VersionId | None = None
    rights: Rights | None = None
    is_copied: bool = False

    @property
    def state(self) -> State:
        return state_of(self.status)


class NewLink(NamedTuple):
    """A symbolic link that the shared copy does not have in this form.

    ``stands_for``: the state of the large file that it leads to, if it takes that one's place.
    """

    text: bytes
    mtime_ns: int
    stands_for: State | None = None

    @property
    def state(self) -> State:
        return self.stands_for or State(zlib.crc32(self.text), len(self.text), self.mtime_ns)


def state_of(status: os.stat_result) -> State:
    return State(status.st_ino, status.st_size, status.st_mtime_ns)


class EntryMaker:
    """Puts entries into a view, each by one rename. Methods raise OSError and LocalError."""

    def __init__(
        self, directory: Disk, view: View, files: UserFiles, shared: UserFiles, order: Order
    ) -> None:
        """``files`` is for the view and ``shared`` for the copies, so that each keeps its place."""
        self._directory = directory
        self._disk = directory.registry
        self._view = view
        self._files = files
        self._shared = shared
        self._order = order
        self._copies: dict[int, bytes] = {}  # the place of each real copy, by the shared inode

    def put(self, source: SharedEntry | NewLink, place: bytes) -> Given:
        """Create an entry, in place of anything but a directory. Raises CopyChanged."""
        if isinstance(source, NewLink):
            with self._files.new_symlink(source.text, source.mtime_ns) as scratch:
                self._rename(scratch, place)
        elif source.is_copied:
            self._copy(source, place)
        else:
            self._link(source, place)

        status = self._files.status(place)
        if status is None:
            raise CopyChanged(place)
        is_stand_in = isinstance(source, NewLink) and source.stands_for is not None
        _, size_bytes, mtime_ns = source.state if is_stand_in else state_of(status)
        return Given(status.st_ino, size_bytes, mtime_ns, source.state.inode)

    @contextmanager
    def room(self, size: Size) -> Iterator[Allowance]:
        """Reserve room for the block, and charge it to the view. Raises NoSpace."""
        record = Record(self._view.user, self._view.top, Scope.DIRECTORY)
        allowance = Allowance(self._directory, record, size.size_bytes, size.inodes, may_evict=True)
        try:
            yield allowance
        finally:
            self._view.charge += size
            allowance.close()

    def _rename(self, scratch: str, place: bytes) -> None:
        with self._view.unlinking(self._files, place):  # it may have an older version
            self._files.rename(scratch, place)

    def _link(self, source: SharedEntry, place: bytes) -> None:
        with self._disk.replicas.lock, ExitStack() as stack:
            status = self._shared.status(source.path)
            if status is None or state_of(status) != source.state:
                raise CopyChanged(source.path)

            if source.version_id is not None:
                stack.enter_context(self._disk.editor.links.restamping(source.version_id))
                self._view.replicas[status.st_ino] = source.version_id
            with self._shared.new_hard_link(source.path) as scratch:
                self._rename(scratch, place)

    def _copy(self, source: SharedEntry, place: bytes) -> None:
        """Make a real copy that the user can write. The further names of a file stay hard links."""
        status = source.status
        first_place = self._copies.get(status.st_ino)
        if first_place is not None and self._files.status(first_place) is not None:
            with self._files.new_hard_link(first_place) as scratch:
                self._rename(scratch, place)
            return

        rights = source.rights or Rights(source_mode(status.st_mode), status.st_gid)
        is_executable = bool(status.st_mode & stat.S_IXUSR)
        reader = Account(self._view.user.uid)
        attributes = self._files.modes.of_writable_file(rights, is_executable, reader)
        entry = Entry(b"", Kind.FILE, mtime_ns=status.st_mtime_ns)
        block_bytes = self._disk.charges.block_bytes
        size = Size(-(-status.st_size // block_bytes) * block_bytes, 1)

        with self._opened(source) as source_fd, self.room(size) as allowance:

            def fill(fd: int) -> None:
                self._copy_content(fd, source_fd, status.st_size, allowance)

            with self._files.new_file(entry, fill, attributes) as scratch:
                self._rename(scratch, place)
        self._copies[status.st_ino] = place

    @contextmanager
    def _opened(self, source: SharedEntry) -> Iterator[int]:
        """Open a file as the user, who could have moved a file of another user to its path."""
        with ExitStack() as stack:
            try:
                with self._order.as_user():
                    fd = stack.enter_context(self._shared.opened(source.path))
            except FileNotFoundError as error:
                raise CopyChanged(source.path) from error

            if state_of(os.fstat(fd)) != source.state:
                raise CopyChanged(source.path)
            yield fd

    def _copy_content(self, fd: int, source_fd: int, size_bytes: int, allowance: Allowance) -> None:
        if clone(fd, source_fd):
            return

        left_bytes = size_bytes
        while count := os.sendfile(fd, source_fd, None, min(left_bytes, _COPY_STEP_BYTES)):
            left_bytes -= count
            allowance.spend(count)
            self._order.on_progress()
