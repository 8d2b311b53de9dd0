"""Asks the daemon for the copy of a directory, and serves it until it answers.

See ``engine/wire/directories.py``. The calling thread only receives, so the daemon's timeouts and
progress reports work while the file server hangs. For a client without threads, see ``agent.py``.
"""

from __future__ import annotations

import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from swarmcache.directories.client.root import Root
from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.files.exchanges import BUSY_MAX_S, BUSY_PAUSE_S
from swarmcache.engine.client.local_socket import (
    REPLY_MAX_BYTES,
    SILENCE_MAX_S,
    Connection,
    Connections,
    parse_answer,
    reason_of,
    request_line,
)
from swarmcache.engine.client.threads import GRACE_S, listen_for_daemon
from swarmcache.engine.wire.directories import (
    HEADER,
    Alive,
    Done,
    Fallback,
    FromDaemon,
    InboxMade,
    Message,
    Open,
    Tick,
    encode_frame,
)
from swarmcache.errors import (
    BadMessage,
    DaemonBusy,
    DaemonUnavailable,
    NoDescriptor,
    ReasonCode,
    RequestUnread,
)
from swarmcache.system.clock import now_s
from swarmcache.system.lazy_imports import IMPORTING

if TYPE_CHECKING:
    from swarmcache.directories.client.agent import Agent
    from swarmcache.directories.client.trees import Tree
    from swarmcache.engine.client.call_hold import CallHold

# The daemon's event loop wakes once per buffer. The kernel grants up to ``net.core.wmem_max``.
SEND_BUFFER_BYTES = 4 << 20

_FD_BYTES = 4


class DaemonLost(DaemonUnavailable):
    """The daemon ended the session without an answer. Its successor may be asked."""


class DirectoryProgress(Progress):
    """The progress of a whole directory, with the numbers of its ``files`` and ``done_files``."""

    __slots__ = ("done_files", "files")

    def __init__(self, index: int, asked: bytes, tick: Tick) -> None:
        figures = msgspec.structs.asdict(tick)
        super().__init__(index, asked, {**figures, "recovered_bytes": tick.present_bytes})
        self.files = tick.files
        self.done_files = tick.done_files


class Session:
    """One attempt to cache a directory or prefix, or the files of ``selection`` below it.

    ``hold``: keeps the copy until the whole call returns.
    """

    def __init__(
        self,
        connections: Connections,
        root: Root | Tree,
        selection: Sequence[bytes],
        hold: CallHold | None = None,
    ) -> None:
        self.new_elsewhere: list[Answer] = []  # see ``Agent``
        self._connections = connections
        self._root = root
        self._selection = selection
        self._call = None if hold is None else hold.number
        self._hold = None if self._call is None else hold
        self._arrival = select.poll()
        self._sending = threading.Lock()
        self._agent: Agent | None = None
        self._received_fds: list[int] = []
        self._inbox_bytes = 0
        self._end_s = math.inf
        self._progress: tuple[int, bytes, Callable[[Progress], None]] | None = None
        self._end: tuple[Done | Fallback, bytes] | Exception | None = None

    def run(
        self, request: Open, progress: tuple[int, bytes, Callable[[Progress], None]] | None
    ) -> tuple[Done | Fallback, bytes]:
        """Return the last message and its payload. ``progress``: index, path and callback.

        Raises DaemonUnavailable, BadMessage.
        """
        self._progress = progress
        if request.wait_s is not None:
            self._end_s = now_s() + request.wait_s + GRACE_S
        try:
            self._socket, theirs = socket.socketpair()
        except OSError as error:
            raise NoDescriptor(f"cannot create a socket: {reason_of(error)}") from error
        try:
            self._arrival.register(self._socket, select.POLLIN)
            self._socket.settimeout(SILENCE_MAX_S)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            with theirs:
                self._send(msgspec.structs.replace(request, call=self._call))
                connection = self._open(theirs.fileno())

            self._release(connection)
            return self._serve()
        except DaemonUnavailable as error:
            if now_s() >= self._end_s:
                error.reason_code = ReasonCode.TIMEOUT
            raise
        finally:
            if self._agent is not None:
                self._agent.close()
                self.new_elsewhere = self._agent.new_elsewhere
            self._agent = self._end = None  # they refer to this object, which keeps the root open
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)  # wakes a thread that is sending
            with self._sending:
                self._socket.close()
            while self._received_fds:
                os.close(self._received_fds.pop())

    def _open(self, session_fd: int) -> Connection:
        """Pass the session to the daemon, and return the connection on which it has accepted."""
        busy_until_s = min(now_s() + BUSY_MAX_S, self._end_s - GRACE_S)
        request = request_line("get_tree")
        while True:
            connection, _ = self._connections.send(request, self._root.fd, session_fd)
            is_accepted = False
            try:
                reply = parse_answer(connection.receive_line(REPLY_MAX_BYTES, self._silence_s()))
                is_accepted = reply.get("answer") == "end"
            except RequestUnread as error:
                raise DaemonLost(str(error)) from error
            finally:
                if not is_accepted:
                    connection.close()

            if is_accepted:
                return connection
            reason = str(reply.get("reason"))
            if reply.get("busy") is not True:
                raise DaemonUnavailable(reason, reason_code=ReasonCode.OVERLOADED)
            if now_s() >= busy_until_s:
                raise DaemonBusy(reason)
            time.sleep(BUSY_PAUSE_S)

    def _release(self, connection: Connection) -> None:
        """Close the connection that has opened the session, or leave it to the call's hold.

        The daemon begins the hold only when it reads the session's ``Open``, and only for an open
        connection. Its first message shows that it has done so.
        """
        is_kept = False
        try:
            if self._hold is not None:
                self._await_daemon()
                is_kept = self._hold.keep(connection)
        finally:
            if not is_kept:
                connection.close()

    def _serve(self) -> tuple[Done | Fallback, bytes]:
        """Start the daemon's tasks and answer its ticks, until its last message arrives."""
        while self._end is None:
            self._listen(wait=True)
            if self._agent is not None:
                self._agent.run_unstarted()
        if isinstance(self._end, Exception):
            raise self._end
        return self._end

    def _listen(self, wait: bool) -> None:
        """Handle the messages that have arrived, or ``wait`` for one.

        A task may be the caller, so an error is left for ``_serve`` to raise.
        """
        try:
            while self._end is None and (wait or self._arrival.poll(0)):
                self._handle(*self._receive())
                wait = False
        except Exception as error:
            self._end = error
        if self._end is None or self._agent is None:
            return

        # Any other exception is the caller's, from its progress callback.
        if isinstance(self._end, tuple | DaemonUnavailable | BadMessage):
            self._agent.detach()
        self._agent.close()

    def _handle(self, message: FromDaemon, payload: bytes) -> None:
        if isinstance(message, Done | Fallback):
            self._end = message, payload
            return
        if isinstance(message, InboxMade):
            self._inbox_bytes = message.size_bytes
            return
        if not isinstance(message, Tick):
            self._agent_with(message.threads).begin(message, payload)
            return
        if self._agent is not None:
            self._agent.renew(message.leases)
        with suppress(OSError):  # the daemon's last message may still be unread
            self._send(Alive(now_s(), self._agent.steps if self._agent else 0))

        if self._progress is not None:
            index, asked, report = self._progress
            total = DirectoryProgress(index, asked, message)
            if not isinstance(self._root, Root) and (listed_count := self._root.listed_count):
                total.waiting_for = f"the listing ({listed_count:,} objects so far)"
            if self._agent is not None:
                done_files = total.done_files + self._agent.large_progress.add_to(total)
                total.done_files = min(done_files, total.files)
            report(total)

    def _agent_with(self, threads: int) -> Agent:
        """The agent that carries out the tasks. The first task creates it."""
        if self._agent is None:
            with IMPORTING:
                from swarmcache.directories.client.agent import Agent
                from swarmcache.directories.client.trees import FileTree

            root = self._root
            tree = FileTree(root, self._selection) if isinstance(root, Root) else root
            self._agent = Agent(self._connections, tree, self._send, self._listen, threads)
            if self._received_fds:  # none if this process had no descriptor left
                self._agent.use_inbox(self._received_fds.pop(), self._inbox_bytes)
        return self._agent

    def _send(self, message: Message, payload: bytes | memoryview = b"") -> None:
        with self._sending:
            self._socket.sendall(encode_frame(message, len(payload)))
            if payload:
                self._socket.sendall(payload)

    def _receive(self) -> tuple[FromDaemon, bytes]:
        message_bytes, payload_bytes = HEADER.unpack(self._read(HEADER.size))
        try:
            message = msgspec.msgpack.decode(self._read(message_bytes), type=FromDaemon)
        except msgspec.MsgspecError as error:
            raise BadMessage(f"invalid message from the daemon: {error}") from error
        return message, self._read(payload_bytes)

    def _silence_s(self) -> float:
        return max(0.0, min(SILENCE_MAX_S, self._end_s - now_s()))

    def _await_daemon(self) -> None:
        """Wait until the session has something to read. Raises DaemonUnavailable."""
        # The second poll is for a process that was suspended at the end of the first.
        if not (listen_for_daemon(self._arrival, self._silence_s()) or self._arrival.poll(0)):
            raise DaemonUnavailable("the daemon did not answer in time")

    def _read(self, size_bytes: int) -> bytes:
        """Receive exactly this many bytes. Raises DaemonUnavailable."""
        parts = []
        while size_bytes:
            self._await_daemon()
            try:
                parts.append(self._receive_part(min(size_bytes, 1 << 20)))
            except OSError as error:
                raise DaemonLost(f"lost the daemon: {reason_of(error)}") from error
            if not parts[-1]:
                raise DaemonLost("the daemon closed the connection during the request")
            size_bytes -= len(parts[-1])
        return b"".join(parts)

    def _receive_part(self, size_max_bytes: int) -> bytes:
        """Receive some bytes, and keep a descriptor that comes with them. Raises OSError."""
        space = socket.CMSG_LEN(_FD_BYTES)
        part, rights, _, _ = self._socket.recvmsg(size_max_bytes, space, socket.MSG_CMSG_CLOEXEC)
        for _, _, fds in rights:
            self._received_fds += memoryview(fds).cast("i")
        return part
