"""Applies ``directories/logic/views.py`` to the names of one view, and records what it gives.

Example: a job requests a directory again after another job has updated the shared copy. Each name
that the first job has left alone gets a link to the new file, and the ledger lists that link.

A new directory is filled under a hidden name and then renamed, so a job sees all of it or nothing.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import NamedTuple

from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.logic.views import (
    DIRECTORY,
    GIVEN_DIRECTORY,
    EntryVersion,
    Given,
    Step,
    step_for,
)
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.building.admission import ReservedRoom
from swarmcache.store.building.disk import Disk
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.given import PENDING_NAME, encode_given
from swarmcache.store.records.record import Record, Scope
from swarmcache.store.views.relinking import CopyChanged, Found
from swarmcache.store.views.view import View
from swarmcache.system.files.attributes import set_attributes
from swarmcache.system.files.disk_calls import clone, write_all
from swarmcache.system.logic.copy_modes import Account, CopyAttributes, Rights, source_mode
from swarmcache.values.blocks import in_blocks
from swarmcache.values.ids import VersionId
from swarmcache.values.locations import ASIDE_PREFIX, LINK_MTIME_NS
from swarmcache.values.paths import parent_of, with_ancestors

_READABLE = CopyAttributes(0o444)

_COPY_STEP_BYTES = 64 << 20
# A file has too many names (65,000 on ext4), or is immutable or protected from links.
_NOT_LINKABLE = (errno.EMLINK, errno.EPERM)


class FillOptions(NamedTuple):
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
    def state(self) -> EntryVersion:
        return state_of(self.status)


class NewLink(NamedTuple):
    """A symbolic link that the shared copy does not have in this form.

    ``stands_for``: the state of the large file that it leads to, if it takes that one's place.
    """

    text: bytes
    mtime_ns: int
    stands_for: EntryVersion | None = None

    @property
    def state(self) -> EntryVersion:
        return self.stands_for or EntryVersion(zlib.crc32(self.text), len(self.text), self.mtime_ns)


class Merge:
    """One request's changes to a view. Paths are those of the shared copies.

    ``has_conflict``: the job has removed an entry, or hides a newer original.
    Methods raise OSError and LocalError.
    """

    def __init__(self, view: View, files: UserFiles, shared: UserFiles, maker: EntryMaker) -> None:
        self.has_conflict = False
        self._view = view
        self._files = files
        self._shared = shared
        self._maker = maker

        self._given = view.given
        self._given.open(files.directory(view.top, make=True))
        self._changes: dict[bytes, tuple[int, int, int, int] | None] = {}
        self._new: dict[bytes, bytes] = {}  # the place of each directory that is being filled
        self._blocked: set[bytes] = set()  # directories in whose place the job has something else
        self._unlinkable: set[int] = set()  # the inodes that are copied, since a link has failed
        self._unfinished: list[Found] = []  # directories that lack their mode and mtime

    def has_given(self, path: bytes) -> bool:
        return self._given.get(path) is not None

    def given_below(self, top: bytes) -> list[bytes]:
        """The paths that earlier requests have given below a directory, children first."""
        return self._given.below(top)[::-1]

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Show the job the new directories when the block ends, or discard them if it fails."""
        try:
            yield
            self._write_pending_ledger()
            self._show_new_directories()
        except BaseException:
            try:
                self._discard_new_directories()
            finally:
                self._write_pending_ledger()
                self._commit_ledger()
            raise
        self._commit_ledger()

    # --- single names -------------------------------------------------------------------------

    def add_directory(self, path: bytes, status: os.stat_result) -> None:
        """Give the view a directory with the mode, group and mtime in ``status``."""
        parent, _, name = path.rpartition(b"/")
        if path in self._new or self._changes.get(path) == GIVEN_DIRECTORY:
            return
        if parent in self._blocked:
            self._blocked.add(path)
            return

        if parent in self._new:
            self._make_directory(path, self._new[parent] + b"/" + name)
        elif not self._merge_directory(path):
            return
        self._changes[path] = GIVEN_DIRECTORY
        self._unfinished.append((path, status))

    def _merge_directory(self, path: bytes) -> bool:
        """Make a directory if the merge says so. Returns whether the view is newly given one."""
        found = self._files.status(self._view.top + path)
        if self._step(path, found, DIRECTORY) is Step.FOLLOW:
            hidden_path = ASIDE_PREFIX + secrets.token_hex(8)
            self._make_directory(path, self._view.top + b"/" + hidden_path.encode())
            return True

        if found is not None and not is_directory(found):
            self._blocked.add(path)
        return is_directory(found) and not self.has_given(path)

    def _make_directory(self, path: bytes, place: bytes) -> None:
        self._files.directory(place, make=True)
        self._new[path] = place

    def add(self, path: bytes, source: SharedEntry | NewLink) -> bool:
        """Give the view a file or link, unless the job's entry stays. Returns whether it has."""
        parent = path.rpartition(b"/")[0]
        if parent in self._new:
            self._put(path, source)
            return True
        if parent in self._blocked:
            return False

        place = self._view.top + path
        found = self._files.status(place)
        step = self._step(path, found, source.state)
        if step is not Step.FOLLOW and not self._needs_real_copy(path, found, source):
            return False
        if is_directory(found) and not self._files.rmdir(place):
            self.has_conflict = True
            return False

        self._put(path, source)
        return True

    def _put(self, path: bytes, source: SharedEntry | NewLink) -> None:
        """Make an entry. A file that cannot be linked is copied."""
        if isinstance(source, NewLink) or source.is_copied:
            self._changes[path] = self._maker.put(source, self._place_of(path))
            return

        inode, paths = source.status.st_ino, [path]
        if inode not in self._unlinkable:
            try:
                self._changes[path] = self._maker.put(source, self._place_of(path))
                return
            except OSError as error:
                self._note_unlinkable(inode, error)
            # Its other names follow, so that they stay one file, and leave links for an update.
            paths += [name for name, given in self._changes.items() if given and given[0] == inode]

        stand_in = self._maker.stand_in_for(source)
        for name in paths:
            self._changes[name] = self._maker.put(stand_in, self._place_of(name))

    def _note_unlinkable(self, inode: int, error: OSError) -> None:
        """Remember a file whose link has failed. Raises the error if a copy is no remedy."""
        if error.errno not in _NOT_LINKABLE:
            raise error
        self._unlinkable.add(inode)

    def _place_of(self, path: bytes) -> bytes:
        parent, _, name = path.rpartition(b"/")
        return self._new[parent] + b"/" + name if parent in self._new else self._view.top + path

    def _needs_real_copy(
        self, path: bytes, found: os.stat_result | None, source: SharedEntry | NewLink
    ) -> bool:
        """Whether a file that is to be writable is still the hard link of an earlier request."""
        given = self._given.get(path)
        if given is None or found is None or isinstance(source, NewLink):
            return False
        return source.is_copied and given.is_hard_link and state_of(found) == given.in_view

    def link_in_new_directories(self, sources: Iterable[Found]) -> list[Found]:
        """Hard-link entries that are no replicas; the usual case of ``add``, in one quick loop.

        The caller keeps others from replacing them. Returns those that are left for ``add``.
        """
        changes, rest = self._changes, []
        opened, source_fd, view_fd = None, -1, -1
        for path, status in sources:
            parent, _, name = path.rpartition(b"/")
            if parent != opened:
                if parent not in self._new:
                    rest.append((path, status))
                    continue
                opened, source_fd = parent, self._shared.directory(parent)
                view_fd = self._files.directory(self._new[parent])

            inode = status.st_ino
            try:
                os.link(name, name, src_dir_fd=source_fd, dst_dir_fd=view_fd, follow_symlinks=False)
            except OSError as error:
                self._note_unlinkable(inode, error)
                rest.append((path, status))
            else:
                changes[path] = (inode, status.st_size, status.st_mtime_ns, inode)
        return rest

    def remove(self, path: bytes) -> None:
        """Take away what the shared copy no longer has, unless the job has changed it."""
        place = self._view.top + path
        found = self._files.status(place)
        if found is None or self._step(path, found, None) is Step.FOLLOW:
            if is_directory(found):
                self._files.rmdir(place)  # it stays if it has files of the job
            else:
                with self._view.unlinking(self._files, place):
                    self._files.unlink(place)
            self._changes[path] = None

    def _step(self, path: bytes, found: os.stat_result | None, shared: EntryVersion | None) -> Step:
        given = self._given.get(path)
        step = step_for(given, _state_in_view(found, given), shared)
        self.has_conflict |= step is Step.CONFLICT
        return step

    # --- the end of a change ------------------------------------------------------------------

    def _tops_of_new(self) -> list[bytes]:
        return [path for path in self._new if parent_of(path) not in self._new]

    def _show_new_directories(self) -> None:
        for path, status in self._unfinished:
            fd = self._files.directory(self._new.get(path) or self._view.top + path)
            with suppress(PermissionError):  # only root can change the user's directories
                mode = stat.S_IMODE(status.st_mode) | stat.S_IRWXU
                set_attributes(fd, CopyAttributes(mode, status.st_gid))
                os.utime(fd, ns=(status.st_atime_ns, status.st_mtime_ns))

        for path in self._tops_of_new():
            hidden_path, place = self._new[path], self._view.top + path
            if self._files.status(place) is None:
                if not self._files.move(hidden_path, place):
                    raise OSError(0, f"cannot create {os.fsdecode(place)}")
                continue

            self._files.exchange(hidden_path, place)
            with self._view.unlinking(self._files, hidden_path):
                self._files.unlink(hidden_path)

    def _discard_new_directories(self) -> None:
        hidden = {top for top in self._tops_of_new() if self._files.status(self._new[top])}
        for path in list(self._changes):
            if not hidden.isdisjoint(with_ancestors(path)):
                del self._changes[path]

        for top in hidden:
            self._view.empty_directory(self._files, self._new[top], lambda: None)
            self._files.rmdir(self._new[top])

    def _write_pending_ledger(self) -> None:
        if not self._changes:
            return

        content = encode_given(self._changes)
        path = self._view.top + b"/" + PENDING_NAME
        entry = Entry(b"", Kind.FILE)
        with self._files.new_file(
            entry, lambda fd: write_all(fd, content, 0), _READABLE
        ) as scratch:
            self._files.rename(scratch, path)

    def _commit_ledger(self) -> None:
        if self._changes:
            view_fd = self._files.directory(self._view.top)
            os.rename(PENDING_NAME, self._given.next_name, src_dir_fd=view_fd, dst_dir_fd=view_fd)
            self._given.note_written(self._changes, view_fd)


def _state_in_view(found: os.stat_result | None, given: Given | None) -> EntryVersion | None:
    """What the merge is told of an entry. A link that ``run`` has made is no change by the job."""
    if found is None:
        return None
    if stat.S_ISLNK(found.st_mode) and found.st_mtime_ns == LINK_MTIME_NS:
        return given.in_view if given else None
    return DIRECTORY if stat.S_ISDIR(found.st_mode) else state_of(found)


def state_of(status: os.stat_result) -> EntryVersion:
    return EntryVersion(status.st_ino, status.st_size, status.st_mtime_ns)


class EntryMaker:
    """Puts hard links, real copies and symbolic links into a view, each by one rename.

    Methods raise OSError and LocalError.
    """

    def __init__(
        self, directory: Disk, view: View, files: UserFiles, shared: UserFiles, options: FillOptions
    ) -> None:
        """``files`` is for the view and ``shared`` for the copies, so that each keeps its place."""
        self._directory = directory
        self._disk = directory.registry
        self._view = view
        self._files = files
        self._shared = shared
        self._options = options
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

    def stand_in_for(self, source: SharedEntry) -> SharedEntry | NewLink:
        """What a view gets instead of a hard link to a file or to a symbolic link."""
        text = self._shared.link_text(source.path)
        if text is None:
            return source._replace(is_copied=True)
        return NewLink(text, source.status.st_mtime_ns, source.state)

    @contextmanager
    def room(self, size: Size) -> Iterator[ReservedRoom]:
        """Reserve room for the block, and charge it to the view. Raises NoSpace."""
        record = Record(self._view.user, self._view.top, Scope.DIRECTORY)
        reserved = ReservedRoom(
            self._directory, record, size.size_bytes, size.inodes, may_evict=True
        )
        try:
            yield reserved
        finally:
            self._view.charge.add(size)
            reserved.close()

    def _rename(self, scratch: str, place: bytes) -> None:
        with self._view.unlinking(self._files, place):  # it may have an older version
            self._files.rename(scratch, place)

    def _link(self, source: SharedEntry, place: bytes) -> None:
        with self._disk.replicas.lock, ExitStack() as stack:
            status = self._shared.status(source.path)
            if status is None or state_of(status) != source.state:
                raise CopyChanged(source.path)

            if source.version_id is not None:
                if not stack.enter_context(self._disk.editor.links.restamping(source.version_id)):
                    raise CopyChanged(source.path)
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
        size = Size(in_blocks(status.st_size, self._disk.charges.block_bytes), 1)

        with self._opened(source) as source_fd, self.room(size) as reserved:

            def fill(fd: int) -> None:
                self._copy_content(fd, source_fd, status.st_size, reserved)

            with self._files.new_file(entry, fill, attributes) as scratch:
                self._rename(scratch, place)
        self._copies[status.st_ino] = place

    @contextmanager
    def _opened(self, source: SharedEntry) -> Iterator[int]:
        """Open a file as the user, who could have moved a file of another user to its path."""
        with ExitStack() as stack:
            try:
                with self._options.as_user():
                    fd = stack.enter_context(self._shared.opened(source.path))
            except FileNotFoundError as error:
                raise CopyChanged(source.path) from error

            if state_of(os.fstat(fd)) != source.state:
                raise CopyChanged(source.path)
            yield fd

    def _copy_content(
        self, fd: int, source_fd: int, size_bytes: int, reserved: ReservedRoom
    ) -> None:
        if clone(fd, source_fd):
            return

        left_bytes = size_bytes
        while count := os.sendfile(fd, source_fd, None, min(left_bytes, _COPY_STEP_BYTES)):
            left_bytes -= count
            reserved.spend(count)
            self._options.on_progress()
