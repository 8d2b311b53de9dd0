"""Copies one file to a file server atomically and under a slot, and caches a large one here.

The client writes with the user's rights. The daemon grants the time in which it may write
(``slot.py``), and afterwards builds a replica from the local source. If the daemon can do neither,
the file is still copied.

Each file is written under a temporary name, synced, verified and then renamed over the destination.
``content.py`` handles its bytes.

A file server that hangs keeps the temporary file: the copy removes it when the server answers or,
if this process has ended by then, the next copy into that directory does.

Invariant: a destination is either unchanged or a complete copy; that of a growing log ends at the
length that the log had. A copy never gets the size and mtime of an earlier file with other content,
which a node may have cached.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from msgspec.structs import replace

from swarmcache.chunks import TICK_NS_MAX, TIME_STEP_NS_MAX, FileVersion
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.client.files.source import Source, open_source, real_path_of
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.engine.client.threads import Cancelled, check_cancelled
from swarmcache.errors import CopyFailed, SourceUnreadable
from swarmcache.system import open_files
from swarmcache.system.clock import now_s
from swarmcache.system.files.disk_calls import unlink_if_there
from swarmcache.values.ids import Digest
from swarmcache.writeback.captures import Capture
from swarmcache.writeback.content import Content
from swarmcache.writeback.dirty_pages import Writeback, writeback_for
from swarmcache.writeback.link_targets import replaced_copy
from swarmcache.writeback.permissions import Permissions
from swarmcache.writeback.pipeline import Position, Step
from swarmcache.writeback.replica import Written, needs_replica, offer
from swarmcache.writeback.session import CopyOutcome, CopyProgress, Run, copy_errors
from swarmcache.writeback.source_changes import (
    MARKER_MAX_BYTES,
    has_grown,
    is_open_for_writing,
    is_rewritten,
)
from swarmcache.writeback.target import (
    LATER_MTIME,
    WRITE_PROTECTED,
    Place,
    SameFile,
    Target,
    UpToDate,
    real_place,
)
from swarmcache.writeback.temp_files import make_beside, remove_own_left_over, sync_directory
from swarmcache.writeback.updates import earlier_mtime_ns

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_CREATING = "create a temporary file in the destination directory"


class FileCopy:
    """The copy of one file. ``index``: its number in the reports of progress.

    ``accepts``: says whether to copy the source, given its status after the wait for the slot.
    ``capture``: an earlier version of the source, to copy in its place.
    """

    _found: os.stat_result  # of the source, before its first byte is read
    _current_at_ns: int  # when that version was the present one: no later one has an earlier mtime
    _status: os.stat_result  # of the complete copy

    def __init__(
        self,
        run: Run,
        position: Position,
        index: int,
        source: bytes,
        target: bytes,
        *,
        follow: bool,
        accepts: Callable[[os.stat_result], bool] = lambda _: True,
        capture: Capture | None = None,
    ) -> None:
        self.outcome = CopyOutcome(source, target)
        self.source_grew = False  # and that is why the copy failed
        self.source_moved_on = False  # likewise: it is gone, or its version is not accepted
        self.is_same_file = False  # likewise: the source leads to the destination
        self.changed_to: os.stat_result | None = None  # the source, if it was written meanwhile
        self.kept: os.stat_result | None = None  # the destination, if it proved to be up to date
        self.published: Written | None = None  # by ``copy``
        self._accepts = accepts
        self._capture = capture
        self._run = run
        self._position = position
        self._using_slot = ExitStack()
        self._progress = CopyProgress(index, source, 0, 0)
        self._content = Content(run, self.outcome, self._progress)
        self._follow = follow  # replace the target of a link, not the link
        self._temporary = ""  # the name of the temporary file, while it exists
        self._renaming = False
        self._in_place = False
        self._begun_ns: int | None = None  # of its writing, by the wall clock
        self._is_time_moved = False
        self._is_source_open = False  # for writing, before its first byte was read

    def abandoned(self, reason: str) -> CopyOutcome:
        """The outcome if the copy is stuck now. Called in the caller's thread."""
        outcome = replace(self.outcome, notes=list(self.outcome.notes))
        if self.published:
            if self.published.awaits_offer:
                outcome.not_registered = reason
        elif self._in_place:
            outcome.not_registered = reason if self._is_to_be_cached() else ""
        elif self._renaming:
            outcome.error = f"{reason}; the complete copy may still replace the destination"
        else:
            outcome.error = outcome.error or reason
        if self._temporary:
            outcome.notes.append(f"{self._temporary} may remain beside it until the next copy")
        return outcome

    def copy(self) -> None:
        """Copy the file and record the result in ``outcome``."""
        with ExitStack() as stack:
            try:
                source = self._open_source(stack)
                place = self._open_target(stack, source, self.outcome.destination)
                slot = self._begin(stack, source, place)
                fd = self._keep_identical(stack, slot, source, place)
                if fd is None:
                    fd = self._write_and_rename(stack, slot, source, place)
                    self.outcome.unsupervised = slot.reason
            except (SourceUnreadable, CopyFailed) as error:
                self._fail(error)
                return

            self._position.passed(Step.RENAMED, Step.DATA_SYNCED, Step.SYNCED)
            self.published = self._written(place.path, b"")
            if self.published.is_to_be_cached:
                offer(self._run, self.published, fd, source.fd)
                self.published.is_offered = True

    def stage(self, target: bytes, staged_path: Callable[[bytes], bytes]) -> Written | None:
        """Copy the file without publishing it. Returns None after an error, or with ``kept``.

        ``target``: the entry that it will replace. ``staged_path`` is called with that entry's path
        unless it is identical, and says where to write. It may raise OSError.
        """
        staged = b""
        try:
            with ExitStack() as stack:
                source = self._open_source(stack)
                place = self._open_target(stack, source, target)
                slot = self._begin(stack, source, place)
                if self._keep_identical(stack, slot, source, place) is None:
                    with copy_errors(_CREATING):
                        staged = staged_path(place.path)
                    self._write_staged(stack, slot, source, place, staged)
        except (SourceUnreadable, CopyFailed) as error:
            self._fail(error)
            return None

        written = self._written(place.path, staged)
        written.replaces = bool(staged and place.former)
        return written

    def stage_at(self, staged: bytes) -> Written | None:
        """Like ``stage``, for a path in a staged directory, which has no file to replace."""
        place = Place(staged)
        try:
            with ExitStack() as stack:
                source = self._open_source(stack)
                slot = self._begin(stack, source, place)
                self._write_staged(stack, slot, source, place, staged)
        except (SourceUnreadable, CopyFailed) as error:
            self._fail(error)
            return None
        return self._written(self.outcome.destination, staged)

    def _fail(self, error: Exception) -> None:
        """Record an error in the outcome.

        If the disk is full while other copies are running, it raises Cancelled instead, so that
        this file is tried again alone.
        """
        if isinstance(error, UpToDate):
            self.kept = error.there
            self.outcome.notes = error.notes
            return

        cause = error.__cause__
        if isinstance(cause, OSError) and cause.errno in _NO_SPACE and not self._position.is_alone:
            self._position.give_way()
        if isinstance(error, SourceUnreadable) and isinstance(cause, FileNotFoundError):
            self.source_moved_on = True
        self.is_same_file = isinstance(error, SameFile)
        self.outcome.record(error)

    def _written(self, path: bytes, staged: bytes) -> Written:
        digest = Digest(self._content.digest.digest())
        source_status = self._capture.status if self._capture else self._found
        written = Written(self.outcome, path, staged, self._status, source_status, digest)
        written.is_backdated = self._is_source_open
        written.is_new = self._begun_ns is not None
        written.is_to_be_cached = self._is_to_be_cached()
        return written

    def _is_to_be_cached(self) -> bool:
        return self._run.register and needs_replica(self._status, self._begun_ns)

    def _open_source(self, stack: ExitStack) -> Source:
        """Open the source. Raises SourceUnreadable, CopyFailed."""
        path = self.outcome.source
        source = self._capture.open(real_path_of(path)) if self._capture else open_source(path)
        stack.callback(source.close)
        self._progress.size_bytes = self.outcome.size_bytes = source.size_bytes
        return source

    def _open_target(self, stack: ExitStack, source: Source, target: bytes) -> Target:
        """Open the target's directory. Raises CopyFailed."""
        place = Target(target, source, follow=self._follow, is_update=self._run.update)
        stack.callback(place.close)
        if place.former and place.former.st_size != source.size_bytes:  # else it may be identical
            self._refuse_protected(source, place)
        self._refuse_replaced_copy(target, place)
        place.check_rights()
        return place

    def _refuse_replaced_copy(self, target: bytes, place: Target) -> None:
        """The path of a read-only copy must not come to reach its original through a link."""
        named = os.path.abspath(target)
        if named == place.path or not self._follow or not os.path.islink(target):
            return
        with copy_errors("use the destination"):
            if replaced_copy(real_place(target, follow=False), os.lstat(target), self._run.modes):
                raise CopyFailed(WRITE_PROTECTED)

    def _begin(self, stack: ExitStack, source: Source, place: Place) -> HeldSlot:
        """Wait for the slot, and look at source and destination again. Raises CopyFailed."""
        stack.enter_context(self._using_slot)
        slot = self._using_slot.enter_context(self._run.slot(place.directory))
        if slot.lacks_thread:
            self._position.give_way()

        self._using_slot.enter_context(self._run.window.room_for(source.size_bytes))
        # This can take hours, in which source and destination may change.
        self._run.wait_for(slot, self._progress)

        present_ns = time.time_ns() - TICK_NS_MAX  # an mtime lags behind the clock
        self._current_at_ns = self._capture.status.st_ctime_ns if self._capture else present_ns
        self._found = os.fstat(source.fd)
        if self._capture is None and not self._accepts(self._found):
            self.source_moved_on = True
            raise CopyFailed("the source was changed before it was copied")

        if self._capture:
            self._is_source_open = self._capture.was_open
        else:
            self._is_source_open = is_open_for_writing(source.fd, self._found)

        source.size_bytes = self._found.st_size
        self._progress.size_bytes = self.outcome.size_bytes = source.size_bytes
        place.recheck(self._found)
        return slot

    def _keep_identical(
        self, stack: ExitStack, slot: HeldSlot, source: Source, place: Target
    ) -> int | None:
        """Keep an identical destination, and return its descriptor. Raises CopyFailed."""
        is_protected = self._is_protected(source, place)
        # Caches would mistake the copy for a file whose size and mtime clash with it.
        may_clash = place.predecessors.clash and not self._is_source_open
        fd = self._same(stack, slot, source, place) if is_protected or may_clash else None
        if fd is None and is_protected:
            raise CopyFailed(WRITE_PROTECTED)
        if fd is None:
            return None

        self.outcome.notes.append("the destination was already identical")
        self._status = place.former or self._found  # for ``abandoned``
        self._in_place = True
        if not is_protected:
            self._set_permissions(source, place, fd)
        self._examine(fd)
        self._using_slot.close()
        return fd

    def _examine(self, fd: int) -> None:
        with copy_errors("examine the copy"):
            self._status = os.fstat(fd)

    # --- writing --------------------------------------------------------------------------------

    def _write_and_rename(
        self, stack: ExitStack, slot: HeldSlot, source: Source, place: Target
    ) -> int:
        """Write a temporary file, rename it over the destination, and return its descriptor."""
        new_files = self._run.new_files(place.directory)
        with copy_errors(_CREATING):
            fd, name = make_beside(place.directory_fd, new_files.create)
        stack.callback(open_files.close, fd)
        self._temporary = name
        try:
            if place.listable:
                self._remove_abandoned(place, fd)
            self._write(slot, source, place, fd)

            self._wait_for_earlier_files(source)
            self._settle(slot, place, fd)
            self._renaming = True
            check_cancelled()
            with copy_errors("rename the copy to the destination"):
                os.rename(
                    name, place.name, src_dir_fd=place.directory_fd, dst_dir_fd=place.directory_fd
                )
        except BaseException:
            self._renaming = False
            self._remove(name, place)
            raise

        self._in_place, self._temporary = True, ""
        self._position.passed(Step.RENAMED)
        try:
            sync_directory(place.directory_fd)
        except OSError as error:
            self.outcome.notes.append(f"the directory could not be synced: {error.strerror}")
        return fd

    def _wait_for_earlier_files(self, source: Source) -> None:
        """Wait until the earlier files have their final names; for a marker, until they are synced.

        A marker declares other files complete. As in ``tree/publishing.py``, any small file after a
        larger one may be a marker, and so may the last file. Raises CopyFailed after the deadline,
        because an earlier file may then have been abandoned.
        """
        self._position.wait_for(Step.RENAMED)
        if self._position.is_last:
            self._position.wait_for(Step.SYNCED)
        elif source.size_bytes <= MARKER_MAX_BYTES:
            self._position.wait_for(Step.DATA_SYNCED)
            self._position.passed(Step.DATA_SYNCED)

        if self._position.index and now_s() >= self._run.end_s:
            raise self._run.timeout_error()

    def _write_staged(
        self, stack: ExitStack, slot: HeldSlot, source: Source, place: Place, staged: bytes
    ) -> None:
        new_files = self._run.new_files(os.path.dirname(staged))
        with copy_errors(_CREATING):
            fd = new_files.create_staged(staged)
        stack.callback(open_files.close, fd)

        try:
            self._write(slot, source, place, fd)
            self._settle(slot, place, fd)
        except (CopyFailed, Cancelled):
            with suppress(OSError):  # others may need the space
                new_files.remove_staged(staged)
            raise
        self.outcome.unsupervised = slot.reason

    def _write(self, slot: HeldSlot, source: Source, place: Place, fd: int) -> None:
        self._begun_ns = time.time_ns()
        if not self._content.copy(slot, source, self._found, fd, self._writeback(source, place)):
            present = os.fstat(source.fd)
            self.source_grew = has_grown(self._found, present)
            if self.source_grew or is_rewritten(self._found, present):
                self.changed_to = present
            raise CopyFailed("the source was changed while it was copied")

        self._finish(slot, source, place, fd)
        self._using_slot.close()  # before any wait for an earlier copy, which may need the slot
        self._wait_for_tick(slot)

    def _writeback(self, source: Source, place: Place) -> Writeback:
        device = self._run.device_of(place.directory)
        if self._position.is_alone:
            return self._run.writeback_for(device)
        has_become_large = source.size_bytes > TINY_FILE_MAX_BYTES
        return writeback_for(device, commits=has_become_large)

    def _settle(self, slot: HeldSlot, place: Place, fd: int) -> None:
        """Give the copy an mtime that differs from those of the files that it replaces."""
        while True:
            mtime_ns = self._status.st_mtime_ns
            place.recheck(self._found)  # another writer may have waited for the same tick
            if self._is_source_open or not place.predecessors.may_share(mtime_ns):
                return

            self._set_time(place, fd)
            self._examine(fd)
            if self._status.st_mtime_ns == mtime_ns:
                return  # the file system does not let us set times
            self._wait_for_tick(slot)

    def _wait_for_tick(self, slot: HeldSlot) -> None:
        """If the copy may be cached, wait until a later write would get another mtime.

        This sleeps up to 2 s, but only for a freshly written source on a file system with
        whole-second timestamps, such as Lustre. Finer ticks have passed by the end of the copy.
        """
        self._wait_for_moved_time()
        if not self._run.register or slot.reason:
            return

        mtime_ns = self._status.st_mtime_ns
        wait_s = FileVersion(b"", 0, mtime_ns).settled_in_s(time.time_ns())
        if wait_s > 0 and mtime_ns % 10**9 == 0:
            self._run.release_slot()
            time.sleep(wait_s)

    def _wait_for_moved_time(self) -> None:
        """If the copy's mtime was moved ahead of the clock, wait up to 2 s for the clock.

        The source's next version is then not older than the copy, so ``--update`` delivers it.
        """
        ahead_ns = self._status.st_mtime_ns - time.time_ns()
        if self._is_time_moved and ahead_ns <= TIME_STEP_NS_MAX:
            time.sleep(max(ahead_ns + TICK_NS_MAX, 0) / 1e9)

    def _set_time(self, place: Place, fd: int) -> None:
        """Set the mtime of the version that was read or, if that clashes, a later one.

        The copy of a source that is open for writing gets an earlier one, since a write through
        ``mmap`` may keep the source's mtime, and ``--update`` would then skip it.
        """
        status = self._found
        mtime_ns = status.st_mtime_ns
        if self._is_source_open:
            with copy_errors("examine the copy"):
                mtime_ns = earlier_mtime_ns(status, os.fstat(fd), place.former)
        elif place.predecessors.clash:
            self._is_time_moved = True
            self.outcome.note(LATER_MTIME)
            mtime_ns = place.predecessors.later_than_all(max(mtime_ns, self._current_at_ns))
        try:
            os.utime(fd, ns=(status.st_atime_ns, mtime_ns))
        except OSError as error:
            self.outcome.note(f"the mtime could not be kept: {error.strerror}")

    def _remove(self, name: str, place: Target) -> None:
        try:
            unlink_if_there(name, place.directory_fd)
            self._temporary = ""
        except OSError as error:
            self.outcome.notes.append(f"cannot remove {name}: {error.strerror}")

    def _finish(self, slot: HeldSlot, source: Source, place: Place, fd: int) -> None:
        """Set the permissions and mtime, fsync the copy, and verify it."""
        place.recheck(self._found)
        self._refuse_protected(source, place)
        self._set_permissions(source, place, fd)
        self._set_time(place, fd)
        self._run.wait_for(slot, self._progress)
        with copy_errors("write the copy"):
            os.fsync(fd)
            self._status = os.fstat(fd)

        self._content.verify(slot, source, fd, self._status.st_size)

    def _set_permissions(self, source: Source, place: Place, fd: int) -> None:
        mode, note = self._run.modes.of(source.real_path, os.fstat(source.fd))
        if note:
            self.outcome.note(note)
        with copy_errors("examine the copy"):
            Permissions(place, fd, self.outcome.note).apply(mode)

    def _is_protected(self, source: Source, place: Place) -> bool:
        """Whether the destination must not be replaced, because it is write-protected.

        That does not hold for the user's own file if the source is read-only too, since an earlier
        copy of that source would look the same.
        """
        if place.former is None or not place.is_write_protected():
            return False
        mode, _ = self._run.modes.of(source.real_path, os.fstat(source.fd))
        return bool(mode & stat.S_IWUSR) or place.former.st_uid != os.geteuid()

    def _refuse_protected(self, source: Source, place: Place) -> None:
        if self._is_protected(source, place):
            raise CopyFailed(WRITE_PROTECTED)

    def _remove_abandoned(self, place: Target, fd: int) -> None:
        """Remove this user's abandoned temporary files from the directory, once per run."""
        if self._run.is_first_in(place.directory, self._temporary):
            in_use = self._run.new_files(place.directory).random_names
            self.outcome.notes += remove_own_left_over(place.directory_fd, os.fstat(fd), in_use)

    def _same(self, stack: ExitStack, slot: HeldSlot, source: Source, place: Target) -> int | None:
        """Return a descriptor of the destination if it already has the source's content."""
        with copy_errors("open the destination"):
            try:
                fd = place.open()
            except FileNotFoundError:  # removed meanwhile
                return None
        stack.callback(open_files.close, open_files.track(fd))
        return fd if self._content.equals(slot, source, fd) else None
