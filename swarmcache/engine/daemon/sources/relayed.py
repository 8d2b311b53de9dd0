"""Reads an object of a bucket through its client's relay (``wire/relay.py``).

A client that waits for its endpoint is like a file server that hangs, and the lease's timeouts
apply. A client that is killed or stopped fails the read, so that another can take over.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources.claims import as_socket
from swarmcache.engine.daemon.sources.reader import Source, SourceAccess
from swarmcache.engine.logic.waits import UNRESPONSIVE_S
from swarmcache.engine.wire.relay import CHANGED, FINE, QUESTION, REASON_MAX_BYTES, is_bucket_path
from swarmcache.errors import SourceChanged, SourceFailed

# After this long without a byte, the daemon asks whether the client still runs.
QUIET_S = 1.0
_GONE = "the client that reads the object has left or is stopped"


def source_for(fd: int, version: FileVersion, client: Credentials | None) -> Source:
    """The calls that suit a client's descriptor, which was examined as this version."""
    kind = RelayedSource if is_bucket_path(version.path) else Source
    return kind(fd, version, client)


@dataclass(frozen=True, slots=True)
class RelayedSource(Source):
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
            with theirs, as_socket(self.fd) as relay:
                relay.sendmsg([QUESTION.pack(offset, size_bytes)], [rights], socket.MSG_DONTWAIT)
        except OSError as error:
            ours.close()
            raise SourceFailed(_GONE) from error
        return ours
