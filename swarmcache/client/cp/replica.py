"""Has the daemon make a replica of a file that ``cp`` has written, from the local source."""

from __future__ import annotations

import os
import stat
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from swarmcache.base import open_files
from swarmcache.base.clock import now_s
from swarmcache.base.ids import Digest
from swarmcache.client.connection import reply_stream
from swarmcache.client.connection.local_socket import REPLY_MAX_BYTES, reason_of
from swarmcache.client.cp.offers import Offer
from swarmcache.client.cp.run import CopyOutcome, Run
from swarmcache.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.client.files.source import open_source
from swarmcache.errors import (
    BadMessage,
    CopyFailed,
    DaemonRefused,
    DaemonUnavailable,
    SourceUnreadable,
)
from swarmcache.protocol.local import OfferReplica, decode_cache_answer, encode_request

_OPEN = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CHANGED = "the source has changed since"
_COPY_CHANGED = "another process has changed the copy"
_OWNER_RIGHTS = stat.S_IRUSR | stat.S_IWUSR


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


def offer(run: Run, written: Written, file_fd: int, source_fd: int) -> None:
    """Ask the daemon to make a replica of an open copy. Record a failure in its outcome."""
    outcome, digest = written.outcome, written.digest
    assert digest is not None
    if outcome.size_bytes > TINY_FILE_MAX_BYTES:
        run.release_slot()  # building a replica is slow and needs no slot
    if run.fault or os.fstat(source_fd).st_size != outcome.size_bytes:
        outcome.not_registered = run.fault or _CHANGED
        return

    if 0 < outcome.size_bytes <= TINY_FILE_MAX_BYTES:
        if run.offers.make(Offer(digest, written.status.st_mtime_ns, file_fd, source_fd)):
            return
        with suppress(OSError):  # the daemon reports it
            if _has_changed(file_fd, written.status):
                outcome.not_registered = _COPY_CHANGED
                return

    try:
        answers = reply_stream.ask(
            run.client.connections,
            encode_request(OfferReplica(digest)),
            decode_cache_answer,
            REPLY_MAX_BYTES,
            (file_fd, source_fd),
            timeout_s=max(0.0, run.end_s - now_s()),
        )
        for _ in answers:
            pass
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        outcome.not_registered = str(error)


def offer_published(run: Run, written: Written) -> None:
    """Open a published copy and its source again, and offer it."""
    outcome = written.outcome
    try:
        with ExitStack() as stack:
            source = open_source(outcome.source)
            stack.callback(source.close)
            if _has_changed(source.fd, written.source_status):
                raise CopyFailed(_CHANGED)
            offer(run, written, _reopen(stack, written), source.fd)
    except (SourceUnreadable, CopyFailed) as error:
        outcome.not_registered = str(error)
    except OSError as error:
        outcome.not_registered = f"cannot open the copy again: {reason_of(error)}"


def _has_changed(fd: int, status: os.stat_result) -> bool:
    found = os.fstat(fd)
    return (found.st_size, found.st_mtime_ns) != (status.st_size, status.st_mtime_ns)


def _reopen(stack: ExitStack, written: Written) -> int:
    """Open the copy for writing, which the daemon demands as proof. Raises OSError, CopyFailed."""

    def checked(flags: int) -> int:
        fd = os.open(written.path, flags | _OPEN)
        stack.callback(open_files.close, open_files.track(fd))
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
