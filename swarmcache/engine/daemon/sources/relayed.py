"""Identifies and reads an object of a bucket through its client's relay (``wire/relay.py``).

The daemon cannot check what a client claims. So such a source has the home of its user's own FUSE
mount, which is part of every version id: a false claim can only spoil that user's own copies, and
no claim obtains those of another user.

A client that waits for its endpoint is like a file server that hangs, and the lease's timeouts
apply. A client that is killed or stopped fails the read, so that another can take over.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from swarmcache.chunks import MOUNTED_BY, FileVersion, origin_with_identity
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources.reader import Source, SourceAccess
from swarmcache.engine.logic.waits import UNRESPONSIVE_S
from swarmcache.engine.wire.relay import (
    BUCKETS_VOLUME,
    CHANGED,
    CLAIM_MAX_BYTES,
    FINE,
    OBJECT_MODE,
    QUESTION,
    REASON_MAX_BYTES,
    Claim,
    endpoint_in,
    is_bucket_path,
)
from swarmcache.engine.wire.snapshot import ENTRY_PATH_MAX_BYTES, DirectorySource, is_safe_name
from swarmcache.errors import SourceChanged, SourceFailed, SourceUnreadable
from swarmcache.values.file_servers import BUCKET_SERVER_PREFIX

# After this long without a byte, the daemon asks whether the client still runs.
QUIET_S = 1.0
_GONE = "the client that reads the object has left or is stopped"
_ENDPOINT = re.compile(r"[\w.:\[\]-]{1,255}", re.ASCII)
_IDENTITY = "s3"
_NO_RELAY = "the descriptor is a socket that names no object or prefix of a bucket"


def source_for(fd: int, version: FileVersion, client: Credentials | None) -> Source:
    """The calls that suit a client's descriptor, which was examined as this version."""
    kind = RelayedSource if is_bucket_path(version.path) else Source
    return kind(fd, version, client)


class RelayedSource(Source, frozen=True):
    """An object, whose ``fd`` is a relay.

    The client has asked for the ETag during its call, and compares that of every reply. So the
    checks of the version have nothing left to do.
    """

    def is_current(self) -> bool:
        return True

    def is_same(self) -> bool:
        return True

    def require_unchanged(self) -> None:
        pass

    def prepare(self) -> None:
        pass

    def stop_read_ahead(self) -> None:
        pass

    def read_into(self, buffer: memoryview, offset: int, access: SourceAccess) -> int:
        wanted = buffer[: self.version.size_bytes - offset]
        with self._ask(offset, len(wanted), QUIET_S) as answer:
            self._require_fine(answer, access)

            done_bytes = 0
            while count := self._receive(answer, wanted[done_bytes:], access):
                done_bytes += count
                if done_bytes == len(wanted):
                    break
                access.note_part()

        if not done_bytes:
            raise SourceFailed(_GONE)
        return done_bytes

    def _require_fine(self, answer: socket.socket, access: SourceAccess) -> None:
        """Receive the status. Raises SourceChanged, SourceFailed, OSError."""
        status = bytearray(1)
        if not self._receive(answer, memoryview(status), access):
            raise SourceFailed(_GONE)
        if status == FINE:
            return

        text = answer.recv(REASON_MAX_BYTES, socket.MSG_WAITALL).decode(errors="replace")
        reason = "".join(filter(str.isprintable, text))
        raise SourceChanged(reason) if status == CHANGED else SourceFailed(reason)

    def _receive(self, answer: socket.socket, buffer: memoryview, access: SourceAccess) -> int:
        """Receive some bytes, or 0 at the end. Waits while the client runs and the lease lasts.

        Without the lease the range goes to another read, so the client must stop asking for it.
        """
        while True:
            try:
                return answer.recv_into(buffer, 0, socket.MSG_WAITALL)
            except BlockingIOError:
                access.require_lease()
                self._require_running()

    def _require_running(self) -> None:
        with self._ask(0, 0, UNRESPONSIVE_S) as answer:
            try:
                status = answer.recv(1)
            except BlockingIOError:
                status = b""
        if status != FINE:
            raise SourceFailed(_GONE)

    def _ask(self, offset: int, size_bytes: int, timeout_s: float) -> socket.socket:
        """Send a question, and return the socket of its answer. Raises SourceFailed, OSError.

        The timeout is the kernel's, with which one call can still receive a whole piece.
        """
        ours, theirs = socket.socketpair()
        try:
            timeval = struct.pack("ll", int(timeout_s), int(timeout_s % 1 * 1e6))
            ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
            rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", theirs.fileno()))
            with theirs, _as_socket(self.fd) as relay:
                relay.sendmsg([QUESTION.pack(offset, size_bytes)], [rights], socket.MSG_DONTWAIT)
        except OSError as error:
            ours.close()
            raise SourceFailed(_GONE) from error
        return ours


def claimed_object(fd: int, uid: int) -> FileVersion:
    """The version of the object that a user's relay leads to. Raises SourceUnreadable."""
    claim = _claim_of(fd)
    found = claim.version
    if found is None:
        raise SourceUnreadable("not a regular file")

    origin = origin_with_identity(_home_of(uid), uid, f"{_IDENTITY}:{found.tag}", found.mtime_ns)
    return FileVersion(
        claim.path, found.size_bytes, found.mtime_ns, origin, executable=False, mode=OBJECT_MODE
    )


def claimed_prefix(fd: int, uid: int) -> DirectorySource:
    """The prefix that a user's relay leads to. Raises SourceUnreadable."""
    claim = _claim_of(fd)
    if claim.version is not None:
        raise SourceUnreadable("not a directory")
    return DirectorySource(claim.path, uid, _home_of(uid), _IDENTITY, volume=BUCKETS_VOLUME)


def client_has_room(fd: int, path: bytes) -> bool:
    """Whether a source is an object whose client can afford further requests. Never blocks."""
    try:
        return is_bucket_path(path) and _claim_of(fd).has_room
    except SourceUnreadable:  # the read reports it
        return False


def bucket_server(path: bytes) -> str:
    """The name under which the tracker counts the slots of a claimed path's endpoint."""
    return BUCKET_SERVER_PREFIX + endpoint_in(path)


@contextmanager
def _as_socket(fd: int) -> Iterator[socket.socket]:
    """A socket object for a descriptor, which stays open afterwards. Raises OSError."""
    sock = socket.socket(fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def _home_of(uid: int) -> str:
    return f"{MOUNTED_BY}{uid}"


def _claim_of(fd: int) -> Claim:
    """The validated claim that is queued in a socket. Never blocks. Raises SourceUnreadable."""
    try:
        with _as_socket(fd) as relay:
            if (relay.family, relay.type) != (socket.AF_UNIX, socket.SOCK_SEQPACKET):
                raise SourceUnreadable(_NO_RELAY)
            packet = relay.recv(CLAIM_MAX_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        claim = msgspec.msgpack.decode(packet, type=Claim)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SourceUnreadable(_NO_RELAY) from error

    if not _is_valid_path(claim.path):
        raise SourceUnreadable(_NO_RELAY)
    return claim


def _is_valid_path(path: bytes) -> bool:
    """Whether a path is normalised, and names at least an endpoint and a bucket."""
    if not is_bucket_path(path) or len(path) > ENTRY_PATH_MAX_BYTES or not is_safe_name(path[1:]):
        return False
    has_bucket = path.count(b"/") >= 3
    return has_bucket and _ENDPOINT.fullmatch(endpoint_in(path)) is not None
