"""Has the daemon make a replica of a file that ``cp`` has written, from the local source."""

from __future__ import annotations

import os
import stat
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

from swarmcache.engine.client import cache_client
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, reason_of
from swarmcache.engine.client.threads import check_cancelled, side_by_side
from swarmcache.engine.wire.local import (
    OFFERS_MAX,
    OFFERS_MAX_BYTES,
    End,
    Failed,
    OfferReplica,
    OfferReplicas,
    Working,
    decode_cache_answer,
    decode_offer_answer,
    encode_request,
)
from swarmcache.errors import (
    BadMessage,
    CopyFailed,
    DaemonRefused,
    DaemonUnavailable,
    SourceUnreadable,
)
from swarmcache.system import open_files
from swarmcache.system.clock import now_s
from swarmcache.values.ids import Digest
from swarmcache.writeback.pipeline import has_spare_descriptors
from swarmcache.writeback.session import CopyOutcome, Run

_OPEN = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CHANGED = "the source has changed since"
_COPY_CHANGED = "another process has changed the copy"
_OWNER_RIGHTS = stat.S_IRUSR | stat.S_IWUSR
# Each thread of a copy may add one more. With as many being offered, that takes 320 descriptors.
WAITING_MAX = 48
# A request costs as much as ten files in it, so an offer waits this long for others.
LINGER_S, WAITING_ENOUGH = 0.05, 40

Answer = TypeVar("Answer")


@dataclass(slots=True, eq=False)
class Written:
    """A complete and closed copy, whose status was ``status``.

    ``path``: where it belongs. ``staged``: where it waits; empty if ``path`` was already identical.
    ``source_status``: that of the source when it was read. ``replaces``: ``path`` has another file.
    ``digest``: None if ``--update`` has skipped the file. ``is_backdated``: its mtime must stay
    earlier than that of its source, which was open for writing.
    """

    outcome: CopyOutcome
    path: bytes
    staged: bytes
    status: os.stat_result
    source_status: os.stat_result
    digest: Digest | None
    replaces: bool = False
    is_backdated: bool = False
    is_offered: bool = False


class _Open(NamedTuple):
    """A copy and its source, both open."""

    written: Written
    file_fd: int
    source_fd: int


class WaitingOffers:
    """The tiny files that several threads have written, until they are offered together."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._waiting: deque[_Open] = deque()
        self._has_enough = threading.Event()
        self._offering = threading.Lock()

    def add(self, written: Written, file_fd: int, source_fd: int) -> None:
        """Keep a copy and its source open, or else offer them at once."""
        fds: list[int] = []
        try:
            fds.extend(open_files.track(os.dup(fd)) for fd in (file_fd, source_fd))
        except OSError:
            _close_all(fds)
            offer(self._run, written, file_fd, source_fd)
        else:
            self._waiting.append(_Open(written, *fds))
            if len(self._waiting) >= WAITING_ENOUGH:
                self._has_enough.set()

    def linger(self) -> None:
        """Give further files a moment to join the next offer."""
        self._has_enough.wait(LINGER_S)

    def limit(self) -> None:
        """Offer the files if so many wait that descriptors could run out."""
        if len(self._waiting) >= WAITING_MAX:
            self.offer()

    def offer(self) -> None:
        """Offer the files that are waiting. All that were added before are then offered."""
        with self._offering:
            self._has_enough.clear()
            files = [self._waiting.popleft() for _ in range(len(self._waiting))]
            by_written = {file.written: file for file in files}
            try:
                for batch in in_batches(list(by_written)):
                    _offer_all(self._run, [by_written[written] for written in batch])
            finally:
                _close_all([fd for file in files for fd in (file.file_fd, file.source_fd)])

    def close(self) -> None:
        """Drop the files that are still waiting. No thread may add one."""
        _close_all([fd for file in self._waiting for fd in (file.file_fd, file.source_fd)])


def offer(run: Run, written: Written, file_fd: int, source_fd: int) -> None:
    """Ask the daemon to make a replica of an open copy. Record a failure in its outcome."""
    _offer_all(run, [_Open(written, file_fd, source_fd)])


def in_batches(files: Sequence[Written]) -> Iterator[list[Written]]:
    """Split files into the batches of one offer each. A large file is alone in its batch."""
    count_max = OFFERS_MAX if has_spare_descriptors() else 1
    batch: list[Written] = []
    batch_bytes = 0
    for file in files:
        size_bytes = file.outcome.size_bytes if _is_tiny(file) else OFFERS_MAX_BYTES + 1
        if batch and (len(batch) == count_max or batch_bytes + size_bytes > OFFERS_MAX_BYTES):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(file)
        batch_bytes += size_bytes
    if batch:
        yield batch


def offer_published(run: Run, batch: Sequence[Written]) -> None:
    """Open published copies and their sources again, and offer them."""
    fds: list[int] = []
    try:
        wanted = [file for file in batch if file.digest and file.outcome.size_bytes]
        _offer_all(run, list(filter(None, side_by_side(partial(_open_again, fds), wanted))))
    finally:
        _close_all(fds)


def _offer_all(run: Run, batch: Sequence[_Open]) -> None:
    """Offer the tiny files in one request, and then each that is left."""
    files = [file for file in batch if _may_offer(run, file)]
    kept = _offer_together(run, [file for file in files if _is_tiny(file.written)])
    side_by_side(partial(_offer_singly, run), [file for file in files if file not in kept])
    for file in batch:
        file.written.is_offered = True


def _offer_together(run: Run, files: Sequence[_Open]) -> set[_Open]:
    """Return the files that the daemon has kept."""
    check_cancelled()
    if not files or run.is_batch_refused:
        return set()

    claims = [(_digest_of(file.written), file.written.status.st_mtime_ns) for file in files]
    try:
        answers = _ask(run, OfferReplicas(claims), decode_offer_answer, files)
    except (DaemonUnavailable, DaemonRefused, BadMessage):
        run.is_batch_refused = True
        return set()

    indexes = {index for kept in answers for index in kept.indexes}
    return {file for index, file in enumerate(files) if index in indexes}


def _ask(
    run: Run,
    request: OfferReplica | OfferReplicas,
    decode: Callable[[bytes], Answer | End | Failed | Working],
    files: Sequence[_Open],
) -> list[Answer]:
    """Send an offer. Raises DaemonUnavailable, DaemonRefused, BadMessage."""
    fds = [fd for file in files for fd in (file.file_fd, file.source_fd)]
    timeout_s = max(0.0, run.end_s - now_s())
    connections, line = run.client.connections, encode_request(request)
    return list(cache_client.ask_stream(connections, line, decode, REPLY_MAX_BYTES, fds, timeout_s))


def _digest_of(written: Written) -> Digest:
    assert written.digest is not None
    return written.digest


def _is_tiny(written: Written) -> bool:
    return written.outcome.size_bytes <= TINY_FILE_MAX_BYTES


def _may_offer(run: Run, file: _Open) -> bool:
    """Whether a file needs a replica, and can have one. If it cannot, its outcome says why."""
    outcome = file.written.outcome
    try:
        if run.fault or os.fstat(file.source_fd).st_size != outcome.size_bytes:
            outcome.not_registered = run.fault or _CHANGED
            return False
    except OSError as error:  # such as a stale file on NFS; the copy itself is published
        outcome.not_registered = f"cannot examine the source again: {reason_of(error)}"
        return False
    return outcome.size_bytes > 0


def _offer_singly(run: Run, file: _Open) -> None:
    """Offer a large file, or one that was not kept in a batch."""
    written = file.written
    if not _is_tiny(written):
        run.release_slot()  # building a replica is slow and needs no slot
    else:
        with suppress(OSError):  # the daemon reports it
            if _has_changed(file.file_fd, written.status):
                written.outcome.not_registered = _COPY_CHANGED
                return

    try:
        _ask(run, OfferReplica(_digest_of(written)), decode_cache_answer, [file])
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        written.outcome.not_registered = str(error)


def _open_again(fds: list[int], written: Written) -> _Open | None:
    """Open a copy and its source, or record why not. ``fds`` gets all that must be closed."""
    outcome = written.outcome
    try:
        source_fd = open_source(outcome.source, real=True).fd  # its real path is not needed
        fds.append(source_fd)
        if _has_changed(source_fd, written.source_status):
            raise CopyFailed(_CHANGED)
        return _Open(written, _reopen(fds, written), source_fd)
    except (SourceUnreadable, CopyFailed) as error:
        outcome.not_registered = str(error)
    except OSError as error:
        outcome.not_registered = f"cannot open the copy again: {reason_of(error)}"
    return None


def _close_all(fds: Sequence[int]) -> None:
    def close(fd: int) -> None:
        with suppress(OSError):  # all that was written is synced
            open_files.close(fd)

    side_by_side(close, fds)


def _has_changed(fd: int, status: os.stat_result) -> bool:
    found = os.fstat(fd)
    return (found.st_size, found.st_mtime_ns) != (status.st_size, status.st_mtime_ns)


def _reopen(fds: list[int], written: Written) -> int:
    """Open the copy for writing, which the daemon demands as proof. Raises OSError, CopyFailed."""

    def checked(flags: int) -> int:
        fd = os.open(written.path, flags | _OPEN)
        fds.append(open_files.track(fd))
        if _has_changed(fd, written.status):
            raise CopyFailed(_COPY_CHANGED)
        os.set_blocking(fd, True)
        return fd

    try:
        return checked(os.O_RDWR)
    except PermissionError as error:
        if not written.staged:  # the mode of an earlier file is not ours to change
            raise CopyFailed("the identical destination is read-only; get can cache it") from error

    # The copy is read-only, so make it writable just for the open.
    read_only, mode = checked(os.O_RDONLY), stat.S_IMODE(written.status.st_mode)
    try:
        os.fchmod(read_only, mode | _OWNER_RIGHTS)
        return checked(os.O_RDWR)
    finally:
        os.fchmod(read_only, mode)
