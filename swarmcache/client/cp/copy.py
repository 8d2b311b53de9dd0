"""Copies files to a file server atomically and under a slot, and caches them on this node.

The client writes with the user's rights. The daemon grants the time in which it may write
(``slot.py``), and afterwards builds a replica from the local source. If the daemon can do neither,
the file is still copied.

Each file is written under a temporary name, synced, verified and then renamed over the destination.
Verification compares the size and reads the first and last block back from the server, which
detects truncation and lost final writes (quota, full disk). Reading all of it back would double the
transfer, and would only test the server's memory. ``writeback.py`` keeps the transfer within the
slot.

A file server that hangs keeps the temporary file: the copy removes it when the server answers or,
if this process has ended by then, the next copy into that directory does.

Invariant: a destination is either unchanged or a complete copy. A copy never gets the size and
mtime of an earlier file with other content, which a node may have cached.
"""

from __future__ import annotations

import errno
import math
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache

from blake3 import blake3

from swarmcache.chunks import TIME_STEP_NS_MAX, FileVersion
from swarmcache.client import open_files, reply_stream
from swarmcache.client.bundles import NoBundle, read_if_bundle
from swarmcache.client.calls import POLL_S, TimedOut, check_cancelled, current_names, stream
from swarmcache.client.cp.acl import read_acl
from swarmcache.client.cp.temp_files import ENOTSUPP, first_names, make_beside, remove_left_over
from swarmcache.client.cp.tree import TAKEN, copy_tree, real_place
from swarmcache.client.cp.writeback import Writeback, writeback_for
from swarmcache.client.daemon_client import Client, Source, open_source
from swarmcache.client.exchanges import SMALL_MAX_BYTES
from swarmcache.client.local_socket import REPLY_MAX_BYTES, reason_of
from swarmcache.client.slot import Slot
from swarmcache.client.source import is_directory, link_target_of
from swarmcache.clock import now_s
from swarmcache.errors import (
    BadMessage,
    CopyFailed,
    DaemonRefused,
    DaemonUnavailable,
    SourceUnreadable,
    UsageError,
)
from swarmcache.protocol.local import OfferReplica, decode_cache_answer, encode_request
from swarmcache.storage.disk_calls import unlink_if_there

PIECE_BYTES = 512 * 1024
_ZEROS = bytes(PIECE_BYTES)
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
# After the timeout or a signal: for the write in progress to end, which normally takes a quarter of
# a second, and for the removal of the temporary file.
CLEANUP_S = 3.0
_NO_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOSYS, errno.EOPNOTSUPP, ENOTSUPP)


@dataclass(slots=True)
class CopyOutcome:
    """The result for one source. The texts are for the user, and usually empty.

    ``error``: why it was not copied; ``destination`` is then unchanged. ``unsupervised``: why it
    was copied without a slot. ``not_registered``: why it did not become a replica. ``notes``: other
    remarks.
    """

    source: bytes
    destination: bytes
    size_bytes: int = 0
    error: str = ""
    unsupervised: str = ""
    not_registered: str = ""
    notes: list[str] = field(default_factory=list)


@dataclass(slots=True)
class CopyProgress:
    """The progress of one file.

    ``index``: its position among the sources. ``waiting_for``: the file server whose slots are all
    taken, if any.
    """

    index: int
    source: bytes
    size_bytes: int
    done_bytes: int
    waiting_for: str = ""


def copy_files(
    client: Client,
    sources: Iterable[bytes],
    destination: bytes,
    *,
    bundle: bool | None = None,
    recursive: bool = False,
    register: bool = True,
    timeout_s: float | None = None,
    on_progress: Callable[[CopyProgress], None] | None = None,
) -> Iterator[CopyOutcome]:
    """Copy files sequentially and yield the outcome of each.

    ``destination`` is a file, or a directory that receives the sources under their own names. A
    bundle's members are copied into a directory; ``bundle`` says whether the sources are bundles,
    and with None the suffix decides. ``recursive``: copy directories, with an outcome for each file
    and each failure. ``register``: make the copies replicas. ``timeout_s`` covers the whole call.

    Raises UsageError for invalid arguments. All other failures are outcomes.
    """
    run = _Run(client, list(sources), timeout_s)

    def outcomes(report: Callable[[CopyProgress], None] | None) -> Iterator[CopyOutcome]:
        run.on_progress = report or _show_nothing
        return _copy_all(run, destination, bundle, recursive=recursive, register=register)

    paths = [*run.unfinished, destination]
    try:
        yield from stream(outcomes, paths, timeout_s, on_progress, cleanup_s=CLEANUP_S)
    except TimedOut as error:
        yield from _abandoned(run, destination, f"not done within {timeout_s:g} s: {error}")


def _copy_all(
    run: _Run, destination: bytes, bundle: bool | None, *, recursive: bool, register: bool
) -> Iterator[CopyOutcome]:
    into_directory = is_directory(destination)
    run.unfinished = deque(_expand(run.unfinished, bundle, into_directory=into_directory))
    if not into_directory and len(run.unfinished) > 1:
        raise UsageError(f"{os.fsdecode(destination)!r} must be a directory, for several sources")
    named = frozenset(run.unfinished)
    outcomes: dict[bytes, CopyOutcome] = {}
    copied: dict[bytes, bytes] = {}  # see ``copy_tree``
    places = _places(
        run.unfinished, destination, copied, into_directory=into_directory, recursive=recursive
    )
    with closing(places), closing(run):
        for index, (source, target, error) in enumerate(places):
            if error:
                yield CopyOutcome(source, target, error=error)
                continue
            former = outcomes.get(target)
            if former is not None and former.source == source:  # bundles may repeat a line
                yield former
                continue
            follow = source in named  # another user may have planted links below a directory
            run.copy = copy = _Copy(run, index, source, target, follow=follow, register=register)
            file, place = real_place(source, follow=True), real_place(target, follow=follow)
            if copied.get(place, file) != file:
                copy.outcome.error = TAKEN
            else:
                copy.copy()
                outcomes[target] = copy.outcome
                if not copy.outcome.error:
                    copied[place] = file
            run.copy = None
            yield copy.outcome


def _abandoned(run: _Run, destination: bytes, reason: str) -> list[CopyOutcome]:
    """The outcomes of the copy that is stuck, and of the sources after it."""
    copy, sources = run.copy, list(run.unfinished)
    outcomes = [] if copy is None else [copy.abandoned(reason)]
    if copy is not None and sources[:1] == [copy.outcome.source]:
        del sources[0]
    return outcomes + [CopyOutcome(source, destination, error=reason) for source in sources]


def _expand(
    sources: Iterable[bytes], bundle: bool | None, *, into_directory: bool
) -> Iterator[bytes]:
    """Replace bundles by their members. Raises UsageError."""
    for source in sources:
        try:
            members = read_if_bundle(source, bundle)
        except SourceUnreadable:
            members = None  # the copy will fail with the same error
        except NoBundle as error:
            raise NoBundle(f"{os.fsdecode(source)!r}: {error}") from error
        if members is None:
            yield source
        elif into_directory:
            yield from members
        else:
            name = os.fsdecode(source)
            raise UsageError(f"DST must be a directory, for the files that {name!r} lists")


def _places(
    sources: deque[bytes],
    destination: bytes,
    copied: dict[bytes, bytes],
    *,
    into_directory: bool,
    recursive: bool,
) -> Generator[tuple[bytes, bytes, str]]:
    """Yield (source, target, error) for each file, and for each entry that cannot be copied.

    A source is removed from ``sources`` when it is finished.
    """
    while sources:
        source = sources[0]
        name = os.path.basename(source.rstrip(b"/"))
        target = destination
        if into_directory and name not in (b".", b".."):
            target = os.path.join(destination, name)
        if recursive and is_directory(source):
            yield from copy_tree(source, target, destination, copied)
        else:
            yield source, target, ""
        sources.popleft()


def _show_nothing(_: CopyProgress) -> None:
    pass


class _Run:
    """The state that consecutive copies share.

    ``end_s``: their deadline. ``fault``: why the daemon is no longer contacted, so that a hung
    daemon costs one timeout in all. ``cleaned``: the directories already cleared of abandoned
    temporary files. ``copy``: the one in progress. It belongs to the first of the ``unfinished``
    sources.
    """

    def __init__(self, client: Client, sources: list[bytes], timeout_s: float | None) -> None:
        self.client = client
        self.unfinished = deque(sources)
        self.copy: _Copy | None = None
        self.on_progress: Callable[[CopyProgress], None] = _show_nothing
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        self.end_s = now_s() + self.timeout_s
        self.fault = ""
        self.cleaned: set[tuple[int, int]] = set()
        self.writeback_for: Callable[[int], Writeback] = cache(writeback_for)  # one per device
        self._slots = ExitStack()
        self._slot: Slot | None = None
        self._device = 0

    def slot(self, directory_fd: int) -> Slot:
        """Return a slot of the directory's file server. Raises CopyFailed.

        Small files share a slot while its turn lasts, so that a thousand of them do not queue a
        thousand times.
        """
        device = os.fstat(directory_fd).st_dev
        if self._slot is None or self._slot.reason or self._device != device:
            self.close()
            with _errors("ask for a slot"):
                kept_fd = os.dup(directory_fd)
            self._slots.callback(os.close, kept_fd)
            self._slot = Slot(self.client.connections, kept_fd, self.fault)
            self._slots.callback(self._slot.close)
            self._slot.begin()
            self._device = device
        return self._slot

    def close(self) -> None:
        """Release the slot, if there is one."""
        self._slot = None
        self._slots.close()


class _Copy:
    """The copy of one file."""

    def __init__(
        self,
        run: _Run,
        index: int,
        source: bytes,
        target: bytes,
        *,
        follow: bool,
        register: bool,
    ) -> None:
        self.outcome = CopyOutcome(source, target)
        self._run = run
        self._progress = CopyProgress(index, source, 0, 0)
        self._digest = blake3()
        self._ends: dict[int, bytes] = {}  # the first and last block, by offset
        self._follow = follow  # replace the target of a link, not the link
        self._register = register  # make the copy a replica
        self._temporary = ""  # the name of the temporary file, while it exists
        self._renaming = False
        self._in_place = False

    def abandoned(self, reason: str) -> CopyOutcome:
        """The outcome if the copy is stuck now. Called in the caller's thread."""
        outcome = replace(self.outcome, notes=list(self.outcome.notes))
        if self._in_place:
            outcome.not_registered = reason if self._register else ""
        elif self._renaming:
            outcome.error = f"{reason}; the complete copy may still replace the destination"
        else:
            outcome.error = outcome.error or reason
        if self._temporary:
            outcome.notes.append(f"{self._temporary} may remain beside it until the next copy")
        return outcome

    def copy(self) -> None:
        """Copy the file and record the result in ``outcome``."""
        outcome = self.outcome
        with ExitStack() as stack:
            try:
                source = open_source(outcome.source)
                stack.callback(source.close)
                self._progress.size_bytes = outcome.size_bytes = source.size_bytes
                place = _Target(outcome.destination, source, follow=self._follow)
                stack.callback(place.close)
                file_fd = self._transfer(stack, source, place)
            except SourceUnreadable as error:
                outcome.error = str(error)
            except CopyFailed as error:
                outcome.error = str(error)
            else:
                if source.size_bytes > SMALL_MAX_BYTES:
                    self._run.close()  # building a replica is slow and needs no slot
                if self._register:
                    self._offer(file_fd, source.fd)

    def _transfer(self, stack: ExitStack, source: Source, place: _Target) -> int:
        """Write the destination if it differs, and return its descriptor. Raises CopyFailed."""
        place.check_rights()
        slot = self._run.slot(place.directory_fd)
        self._wait(slot)  # can take hours, in which source and destination may change
        source.size_bytes = os.fstat(source.fd).st_size
        self._progress.size_bytes = self.outcome.size_bytes = source.size_bytes
        place.recheck(source)
        same_fd = self._same(stack, slot, source, place)
        if same_fd is not None:
            self.outcome.notes.append("the destination was already identical")
            self._in_place = True
            self._keep_permissions(source, place, same_fd)
            return same_fd
        fd = self._write(stack, slot, source, place)
        self.outcome.unsupervised = slot.reason
        return fd

    def _wait(self, slot: Slot) -> None:
        def show() -> None:
            self._progress.waiting_for = slot.file_server or "the file server"
            self._run.on_progress(self._progress)

        check_cancelled()
        while not slot.wait(show, min(self._run.end_s, now_s() + POLL_S)):
            check_cancelled()
            if now_s() < self._run.end_s:
                continue
            server = self._progress.waiting_for
            others = f": all slots of {server} are taken" if server else ""
            raise CopyFailed(f"not done within {self._run.timeout_s:g} s{others}")
        if slot.silent:
            self._run.fault = slot.reason
        self._progress.waiting_for = ""

    def _show(self, done_bytes: int) -> None:
        self._progress.done_bytes = done_bytes
        self._run.on_progress(self._progress)

    # --- writing --------------------------------------------------------------------------------

    def _write(self, stack: ExitStack, slot: Slot, source: Source, place: _Target) -> int:
        with _errors("create a temporary file in the destination directory"):
            fd, name = make_beside(place.directory_fd)
        stack.callback(open_files.close, open_files.track(fd))
        self._temporary = name
        try:
            if place.listable:
                self._remove_abandoned(place, fd)
            self._copy_bytes(slot, source, fd)
            self._finish(slot, source, place, fd)
            self._settle(source, place, fd, wait=self._register and not slot.reason)
            self._renaming = True
            check_cancelled()
            with _errors("rename the copy to the destination"):
                os.rename(
                    name, place.name, src_dir_fd=place.directory_fd, dst_dir_fd=place.directory_fd
                )
        except BaseException:
            self._renaming = False
            self._remove(name, place)
            raise
        self._in_place, self._temporary = True, ""
        try:
            os.fsync(place.directory_fd)
        except OSError as error:
            if error.errno not in _NO_SYNC:  # not every file system supports or needs it
                self.outcome.notes.append(f"the directory could not be synced: {error.strerror}")
        return fd

    def _settle(self, source: Source, place: _Target, fd: int, *, wait: bool) -> None:
        """Ensure an mtime that no earlier or later file at the destination shares.

        With ``wait`` this sleeps up to 2 s, but only for a freshly written source on a file system
        with whole-second timestamps, such as Lustre. Finer ticks have passed by the end of the
        copy.
        """
        while True:
            mtime_ns = os.fstat(fd).st_mtime_ns
            wait_s = FileVersion(b"", 0, mtime_ns).settled_in_s(time.time_ns())
            if wait and wait_s > 0 and mtime_ns % 10**9 == 0:
                self._run.close()  # release the slot before sleeping
                time.sleep(wait_s)
            place.recheck(source)  # another writer may have waited for the same tick
            if not place.clashes or mtime_ns > place.latest_ns:
                return
            self._set_time(source, place, fd)
            if os.fstat(fd).st_mtime_ns == mtime_ns:
                return  # the file system does not let us set times

    def _set_time(self, source: Source, place: _Target, fd: int) -> None:
        """Set the source's mtime or, if that clashes, one that no earlier destination had."""
        status = os.fstat(source.fd)
        mtime_ns = status.st_mtime_ns
        if place.clashes:
            self._note("the source's mtime was not kept, so that caches notice the change")
            mtime_ns = max(time.time_ns(), TIME_STEP_NS_MAX + max(mtime_ns, place.latest_ns))
        try:
            os.utime(fd, ns=(status.st_atime_ns, mtime_ns))
        except OSError as error:
            self._note(f"the mtime could not be kept: {error.strerror}")

    def _note(self, note: str) -> None:
        if note not in self.outcome.notes:
            self.outcome.notes.append(note)

    def _remove(self, name: str, place: _Target) -> None:
        try:
            unlink_if_there(name, place.directory_fd)
            self._temporary = ""
        except OSError as error:
            self.outcome.notes.append(f"cannot remove {name}: {error.strerror}")

    def _copy_bytes(self, slot: Slot, source: Source, fd: int) -> None:
        """Copy and hash the source block by block, preserving holes. Raises CopyFailed."""
        found = os.fstat(source.fd)
        sparse = found.st_blocks * 512 < found.st_size
        buffer = memoryview(bytearray(PIECE_BYTES))
        offset = last_bytes = 0
        writeback = self._run.writeback_for(os.fstat(fd).st_dev)
        writeback.begin_file()
        while True:
            with _errors("read the source"):
                piece = buffer[: os.preadv(source.fd, [buffer], offset)]
            self._wait(slot)  # after the read, which may have outlasted the slot
            writeback.before_write()
            if not piece:
                break
            self._digest.update(piece)
            with _errors("write the copy"):
                if sparse and bytes(piece) == _ZEROS[: len(piece)]:
                    os.ftruncate(fd, offset + len(piece))
                else:
                    writeback.write(fd, piece, offset)
                flushed = writeback.after_write(fd, len(piece))
            if offset == 0:
                self._ends[0] = bytes(piece)
            offset += len(piece)
            last_bytes = len(piece)
            if flushed:
                self._show(offset)
        with _errors("write the copy"):
            writeback.flush(fd)
        self._show(offset)
        self._ends[offset - last_bytes] = bytes(buffer[:last_bytes])
        if offset != source.size_bytes or self._is_changed(slot, source, found):
            raise CopyFailed("the source was changed while it was copied")

    def _is_changed(self, slot: Slot, source: Source, found: os.stat_result) -> bool:
        """Whether the source may have changed since it had the status ``found``. Raises CopyFailed.

        An unlink, rename or new link changes only the ctime, but so does a write followed by a
        reset of the mtime. In that case the source is hashed again: equal digests prove a
        consistent copy.
        """
        status = os.fstat(source.fd)
        if (status.st_size, status.st_mtime_ns) != (found.st_size, found.st_mtime_ns):
            return True
        if status.st_ctime_ns == found.st_ctime_ns:
            return False
        digest = blake3()
        for offset in range(0, source.size_bytes, PIECE_BYTES):
            with _errors("read the source"):
                digest.update(os.pread(source.fd, PIECE_BYTES, offset))
            self._wait(slot)  # raises at the deadline
        return digest.digest() != self._digest.digest()

    def _finish(self, slot: Slot, source: Source, place: _Target, fd: int) -> None:
        """Set the permissions and mtime, fsync the copy, and verify it."""
        place.recheck(source)
        self._keep_group(place, fd)
        self._keep_permissions(source, place, fd)
        self._set_time(source, place, fd)
        self._wait(slot)
        with _errors("write the copy"):
            os.fsync(fd)
            size_bytes = os.fstat(fd).st_size
        if size_bytes != source.size_bytes:
            raise CopyFailed(f"the copy has {size_bytes} bytes instead of {source.size_bytes}")
        for offset, written in self._ends.items():
            self._wait(slot)
            with _errors("read the copy back"):
                os.posix_fadvise(fd, offset, len(written), os.POSIX_FADV_DONTNEED)
                if os.pread(fd, len(written), offset) != written:
                    raise CopyFailed(
                        "the data read back from the file server differs from the source"
                    )

    def _keep_group(self, place: _Target, fd: int) -> None:
        """Keep the group of a replaced file that the user owns, so that its readers keep access."""
        former, status = place.former, os.fstat(fd)
        if former is None or former.st_uid != status.st_uid:
            return
        if former.st_gid != status.st_gid:
            try:
                os.fchown(fd, -1, former.st_gid)
            except OSError as error:
                self.outcome.notes.append(f"the group could not be kept: {error.strerror}")

    def _keep_permissions(self, source: Source, place: _Target, fd: int) -> None:
        """Apply the source's mode and then the ACL of the replaced file, if the user owns that.

        Another user could have created the destination to give themselves access to the copy.
        """
        acl = None
        try:
            acl = read_acl(place.path) if place.former else None
        except OSError as error:
            self._note(f"the ACL of the replaced file could not be read: {error.strerror}")
        self._keep_mode(source, fd)
        if acl is None or place.former is None:
            return
        if place.former.st_uid != os.fstat(fd).st_uid:
            self._note("the ACL was not kept: the replaced file belonged to another user")
            return
        try:
            acl.apply(fd, os.fstat(source.fd).st_mode)
        except OSError as error:
            self._note(f"the ACL could not be kept: {error.strerror}")

    def _keep_mode(self, source: Source, fd: int) -> None:
        mode, there = (stat.S_IMODE(os.fstat(each).st_mode) & 0o777 for each in (source.fd, fd))
        if mode != there:
            try:
                os.fchmod(fd, mode)
            except OSError as error:
                self.outcome.notes.append(f"the mode could not be kept: {error.strerror}")

    def _remove_abandoned(self, place: _Target, fd: int) -> None:
        """Remove this user's abandoned temporary files from the directory, once per run."""
        directory = os.fstat(place.directory_fd)
        if (directory.st_dev, directory.st_ino) in self._run.cleaned:
            return
        self._run.cleaned.add((directory.st_dev, directory.st_ino))
        ours = os.fstat(fd)  # its mtime is the file server's current time
        try:
            names = first_names(place.directory_fd)
        except OSError as error:
            self._note(f"cannot scan for abandoned temporary files: {error.strerror}")
            return
        for each in remove_left_over(
            place.directory_fd, names, ours.st_uid, ours.st_mtime, self._note_left
        ):
            if each.size_bytes:  # an empty one may be new and not yet locked; its writer retries
                self._note(f"removed {each.name}, left by a killed copy")

    def _note_left(self, error: OSError) -> None:
        if not isinstance(error, PermissionError):  # its writer is just setting its mode
            self.outcome.notes.append(f"cannot remove {error.filename}: {error.strerror}")

    def _same(self, stack: ExitStack, slot: Slot, source: Source, place: _Target) -> int | None:
        """Return a descriptor of the destination if it already has the source's content.

        Compared only if size and mtime clash, because caches would then mistake the copy for the
        earlier file.
        """
        if not place.clashes:
            return None
        with _errors("open the destination"):
            try:
                fd = place.open()
            except FileNotFoundError:  # removed meanwhile
                return None
        stack.callback(open_files.close, open_files.track(fd))
        offset = 0
        while True:
            with _errors("read the source"):
                piece = os.pread(source.fd, PIECE_BYTES, offset)
            self._wait(slot)
            with _errors("compare with the destination"):
                if os.pread(fd, PIECE_BYTES, offset) != piece:
                    break
            self._digest.update(piece)
            offset += len(piece)
            self._show(offset)
            if not piece:
                return fd
        self._digest.reset()
        return None

    # --- the replica ----------------------------------------------------------------------------

    def _offer(self, file_fd: int, source_fd: int) -> None:
        if self._run.fault:
            self.outcome.not_registered = self._run.fault
            return
        try:
            digest = self._digest.digest()
            _offer_replica(self._run.client, digest, file_fd, source_fd, self._run.end_s)
        except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
            self.outcome.not_registered = str(error)


class _Target:
    """The target of a copy: a name in an open directory.

    With ``follow``, a symbolic link stays and its target is replaced, as with /bin/cp. Otherwise
    the link itself is replaced.

    ``former``: the status of the last file seen there. ``latest_ns``: the latest mtime seen there.
    ``clashes``: a file seen there had the source's size and its mtime or a later one, which an
    earlier clash may have caused.
    """

    def __init__(self, destination: bytes, source: Source, *, follow: bool) -> None:
        """Raises CopyFailed if no file can be created there."""
        self.clashes = False
        self.latest_ns = 0
        self.former: os.stat_result | None = None
        current_names().revalidate(destination)
        with _errors("use the destination"):
            try:
                there = os.stat(destination, follow_symlinks=follow)
            except FileNotFoundError:
                if os.path.basename(destination) in (b"", b".", b".."):
                    raise CopyFailed("the destination directory does not exist") from None
            else:
                self._look_at(there, os.fstat(source.fd))
            self.path = link_target_of(destination) if follow else destination
            directory, name = os.path.split(self.path)
            directory, self.name = directory or b".", os.fsdecode(name)
            self.listable = True
            try:
                self.directory_fd = os.open(directory, _DIRECTORY)
            except PermissionError:  # the directory may be writable but not listable
                self.listable = False
                self.directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)

    def _look_at(self, there: os.stat_result, source: os.stat_result) -> None:
        if os.path.samestat(there, source):
            raise CopyFailed("source and destination are the same file")
        if not (stat.S_ISREG(there.st_mode) or stat.S_ISLNK(there.st_mode)):
            kind = "a directory" if stat.S_ISDIR(there.st_mode) else "a special file"
            raise CopyFailed(f"the destination is {kind}")
        self._compare(there, source)

    def _compare(self, there: os.stat_result, source: os.stat_result) -> None:
        if stat.S_ISLNK(there.st_mode):  # the link's target is cached under another path
            return
        self.former = there
        kept_ns = source.st_mtime_ns // TIME_STEP_NS_MAX * TIME_STEP_NS_MAX
        self.clashes |= there.st_size == source.st_size and there.st_mtime_ns >= kept_ns
        self.latest_ns = max(self.latest_ns, there.st_mtime_ns)

    def check_rights(self) -> None:
        """Raise CopyFailed now, before the wait for a slot, if the directory is not writable."""
        if self.clashes:  # the content may be identical, which needs no write
            return
        rights = os.W_OK | os.X_OK
        if not os.access(b".", rights, dir_fd=self.directory_fd, effective_ids=True):
            raise CopyFailed("the destination directory is not writable")

    def recheck(self, source: Source) -> None:
        """Check the destination again, since other writers may have changed it. Raises
        CopyFailed."""
        with _errors("use the destination"), suppress(FileNotFoundError):
            there = os.stat(self.name, dir_fd=self.directory_fd, follow_symlinks=False)
            self._compare(there, os.fstat(source.fd))

    def open(self) -> int:
        """Open the existing destination, for writing if its mode allows. Raises OSError."""
        flags = os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            return os.open(self.name, os.O_RDWR | flags, dir_fd=self.directory_fd)
        except PermissionError:
            return os.open(self.name, os.O_RDONLY | flags, dir_fd=self.directory_fd)

    def close(self) -> None:
        os.close(self.directory_fd)


def _offer_replica(
    client: Client, digest: bytes, file_fd: int, source_fd: int, end_s: float
) -> None:
    """Have the daemon make a replica. Raises DaemonUnavailable, DaemonRefused, BadMessage."""
    request, fds = encode_request(OfferReplica(digest)), (file_fd, source_fd)
    answers = reply_stream.ask(
        client.connections,
        request,
        decode_cache_answer,
        REPLY_MAX_BYTES,
        fds,
        timeout_s=max(0.0, end_s - now_s()),
    )
    for _ in answers:
        pass


@contextmanager
def _errors(doing: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise CopyFailed(f"cannot {doing}: {reason_of(error)}") from error
