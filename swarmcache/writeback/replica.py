"""Has the daemon make a replica of a file that ``cp`` has written, from the local source."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import TypeVar

from msgspec import Struct

from swarmcache.chunks import CLOCKS_APART_NS_MAX, time_step_ns
from swarmcache.engine.client import cache_client
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, reason_of
from swarmcache.engine.client.threads import check_cancelled
from swarmcache.engine.wire.local import (
    End,
    Failed,
    OfferReplica,
    Working,
    decode_cache_answer,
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
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.session import CopyOutcome, Run

_OPEN = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CHANGED = "the source has changed since"
_COPY_CHANGED = "another process has changed the copy"
_OWNER_RIGHTS = stat.S_IRUSR | stat.S_IWUSR

Answer = TypeVar("Answer")


class Written(Struct, eq=False):
    """A complete and closed copy, whose status was ``status``.

    ``path``: where it belongs. ``staged``: where it waits; empty if ``path`` was already identical.
    ``source_status``: that of the source when it was read. ``replaces``: ``path`` has another file.
    ``digest``: None if ``--update`` has skipped the file. ``is_backdated``: its mtime must stay
    earlier than that of its source, which was open for writing. ``is_new``: this command has
    written it. ``is_to_be_cached``: ``needs_replica`` says so, or it outdates a copy (``reports``).
    """

    outcome: CopyOutcome
    path: bytes
    staged: bytes
    status: os.stat_result
    source_status: os.stat_result
    digest: Digest | None
    replaces: bool = False
    is_backdated: bool = False
    is_new: bool = False
    is_to_be_cached: bool = False
    is_offered: bool = False

    @property
    def awaits_offer(self) -> bool:
        return self.is_to_be_cached and not self.is_offered

    @property
    def is_tiny(self) -> bool:
        return self.outcome.size_bytes <= TINY_FILE_MAX_BYTES


def needs_replica(status: os.stat_result, begun_ns: int | None) -> bool:
    """Whether to cache a result even if it outdates no copy.

    ``begun_ns``: when its writing began; None for an identical file.

    Caching a tiny file costs more than writing it, and more than reading it again. But a ctime
    that only repeats an earlier mtime, as on sshfs, is no real one. An earlier file at that path
    may then have had the same file version, and only the offer replaces its replica.
    """
    if status.st_size > TINY_FILE_MAX_BYTES:
        return True
    if begun_ns is None or not status.st_size or status.st_ctime_ns != status.st_mtime_ns:
        return False
    return status.st_ctime_ns + time_step_ns(status.st_ctime_ns) + CLOCKS_APART_NS_MAX < begun_ns


def offer(run: Run, written: Written, file_fd: int, source_fd: int) -> None:
    """Ask the daemon to make a replica of an open copy. Record a failure in its outcome."""
    outcome = written.outcome
    try:
        if run.fault or os.fstat(source_fd).st_size != outcome.size_bytes:
            outcome.not_registered = run.fault or _CHANGED
            return
    except OSError as error:  # such as a stale file on NFS; the copy itself is published
        outcome.not_registered = f"cannot examine the source again: {reason_of(error)}"
        return

    check_cancelled()
    if not written.is_tiny:
        run.release_slot()  # building a replica is slow and needs no slot
    assert written.digest is not None, "a skipped file is offered"
    try:
        request = encode_request(OfferReplica(written.digest))
        send(run, request, decode_cache_answer, [file_fd, source_fd])
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        outcome.not_registered = str(error)


def offer_tiny(run: Run, published: Iterable[Written]) -> None:
    """Offer the tiny files that await it, side by side: their time goes into round trips."""
    files = [file for file in published if file.is_tiny and file.awaits_offer]
    for_each(partial(offer_published, run), files)


def offer_published(run: Run, written: Written) -> None:
    """Open a published copy and its source again, and offer them."""
    outcome = written.outcome
    with ExitStack() as stack:
        try:
            source_fd = _reopen_source(stack, written)
            file_fd = _reopen(stack, written)
        except (SourceUnreadable, CopyFailed) as error:
            outcome.not_registered = str(error)
        except OSError as error:
            outcome.not_registered = f"cannot open the copy again: {reason_of(error)}"
        else:
            offer(run, written, file_fd, file_fd if source_fd is None else source_fd)
    written.is_offered = True


def send(
    run: Run,
    request: bytes,
    decode: Callable[[bytes], Answer | End | Failed | Working],
    fds: Sequence[int] = (),
) -> list[Answer]:
    """Send a request and return the reply. Raises DaemonUnavailable, DaemonRefused, BadMessage."""
    timeout_s = max(0.0, run.end_s - now_s())
    connections = run.client.connections
    answers = cache_client.ask_stream(connections, request, decode, REPLY_MAX_BYTES, fds, timeout_s)
    return list(answers)


def _close(fd: int) -> None:
    with suppress(OSError):  # all that was written is synced
        open_files.close(fd)


def _has_changed(fd: int, status: os.stat_result) -> bool:
    found = os.fstat(fd)
    return (found.st_size, found.st_mtime_ns) != (status.st_size, status.st_mtime_ns)


def _reopen_source(stack: ExitStack, written: Written) -> int | None:
    """Open the source of a copy. Raises SourceUnreadable, CopyFailed, OSError.

    Returns None for a tiny file whose source has changed or gone. The daemon then reads the copy,
    which is cheap, and better than leaving the user an earlier version.
    """
    try:
        fd = open_source(written.outcome.source, real=True).fd  # its real path is not needed
        stack.callback(_close, fd)
        if _has_changed(fd, written.source_status):
            raise CopyFailed(_CHANGED)
    except (SourceUnreadable, CopyFailed, OSError):
        if not written.is_tiny:
            raise
        return None
    return fd


def _reopen(stack: ExitStack, written: Written) -> int:
    """Open the copy for writing, which the daemon demands as proof. Raises OSError, CopyFailed."""

    def checked(flags: int) -> int:
        fd = os.open(written.path, flags | _OPEN)
        stack.callback(_close, open_files.track(fd))
        if _has_changed(fd, written.status):
            raise CopyFailed(_COPY_CHANGED)
        os.set_blocking(fd, True)
        return fd

    try:
        return checked(os.O_RDWR)
    except PermissionError as error:
        if not written.is_new:  # the mode of an earlier file is not ours to change
            raise CopyFailed("the identical destination is read-only; get can cache it") from error

    # The copy is read-only, so make it writable just for the open.
    read_only, mode = checked(os.O_RDONLY), stat.S_IMODE(written.status.st_mode)
    try:
        os.fchmod(read_only, mode | _OWNER_RIGHTS)
        return checked(os.O_RDWR)
    finally:
        os.fchmod(read_only, mode)
