"""The client's end of its relays (``engine/wire/relay.py``), and how many it can afford.

One thread listens on all of them, and each read gets a thread of its own. A relay is served until
the daemon has closed it, which may be after the call that made it has returned.
"""

from __future__ import annotations

import os
import resource
import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache

import msgspec

from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import start_thread
from swarmcache.engine.logic.further_requests import further_request_count
from swarmcache.engine.wire.relay import CHANGED, FAILED, FINE, QUESTION, REASON_MAX_BYTES, Claim
from swarmcache.errors import SourceChanged, SourceUnreadable, SwarmcacheError
from swarmcache.system.lazy_imports import is_own_process
from swarmcache.system.procfs import memory_limit_bytes

SEND_BUFFER_BYTES = 4 << 20  # the kernel grants up to ``net.core.wmem_max``

# Yields the range with an offset and a size. It calls the last argument while it waits, which
# raises OSError once the daemon has ended the read.
Read = Callable[[int, int, Callable[[str], None]], Iterator[memoryview]]

# Each request takes a thread and up to two descriptors, which must leave most to the rest.
DESCRIPTORS_MIN = 1024
PROCESSES_MIN = 1024
# Each further request allows so many open objects. With all, each of eight slots has a batch.
RELAYS_PER_REQUEST = 5.5
DESCRIPTORS_PER_RELAY = 4  # its two ends, and for its read a socket and a connection
SPARE_DESCRIPTORS = 256

_memory_bytes = cache(memory_limit_bytes)  # it is in several files


def open_relay(claim: Claim, read: Read | None = None) -> int:
    """A descriptor to pass to the daemon. A prefix needs no ``read``. Raises SourceUnreadable."""
    try:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, theirs:
            ours.send(msgspec.msgpack.encode(claim))
            if read is not None:
                _listener.serve(socket.socket(fileno=ours.detach()), read)
            return theirs.detach()
    except OSError as error:
        raise SourceUnreadable(reason_of(error)) from error


def relay_count() -> int:
    """How many relays this process serves."""
    return _listener.relay_count


def affordable_requests() -> int:
    """The further requests for long pieces (``engine/logic/further_requests.py``).

    A user's program gets none, because botocore never closes its idle connections. ``ulimit -v``
    and ``ulimit -d`` allow none either, since they count the stacks of threads.
    """
    if not is_own_process():
        return 0
    if not _allows(resource.RLIMIT_NOFILE, DESCRIPTORS_MIN):
        return 0
    if not _allows(resource.RLIMIT_NPROC, PROCESSES_MIN):
        return 0
    if _is_limited(resource.RLIMIT_AS) or _is_limited(resource.RLIMIT_DATA):
        return 0
    return further_request_count(_memory_bytes())


def affordable_relays(daemon_requests: int) -> int:
    """Up to how many open objects a request may add batches, beyond the two that it always has.

    ``daemon_requests``: the further requests that the daemon allows, whose memory each batch takes.
    This raises the soft limit of descriptors as far as they need and the hard limit allows.
    """
    wanted = int(RELAYS_PER_REQUEST * min(affordable_requests(), daemon_requests))
    needed = SPARE_DESCRIPTORS + DESCRIPTORS_PER_RELAY * wanted
    if _allows(resource.RLIMIT_NOFILE, needed) or not wanted:
        return wanted

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    granted = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (granted, hard))
    return (granted - SPARE_DESCRIPTORS) // DESCRIPTORS_PER_RELAY


def _is_limited(kind: int) -> bool:
    return resource.getrlimit(kind)[0] != resource.RLIM_INFINITY


def _allows(kind: int, count: int) -> bool:
    limit, _ = resource.getrlimit(kind)
    return limit == resource.RLIM_INFINITY or limit >= count


class _Listener:
    """The relays of this process, and the sockets of the answers that are under way."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._arrivals: select.epoll | None = None  # while the thread runs
        self._relays: dict[int, tuple[socket.socket, Read]] = {}
        self._answers: set[socket.socket] = set()

    @property
    def relay_count(self) -> int:
        return len(self._relays)

    def serve(self, relay: socket.socket, read: Read) -> None:
        """Take over a relay. Raises OSError, SourceUnreadable."""
        with self._lock:
            try:
                self._arrivals = self._arrivals or self._start()
                self._arrivals.register(relay, select.EPOLLIN)
            except BaseException:
                relay.close()
                raise
            self._relays[relay.fileno()] = relay, read

    def leave_to_parent(self) -> None:
        """In a forked child: close all sockets, or the daemon would miss the parent's exit."""
        for sock in (*self._answers, *(relay for relay, _ in self._relays.values())):
            sock.close()
        if self._arrivals is not None:
            self._arrivals.close()

        self._lock = threading.Lock()
        self._arrivals, self._relays, self._answers = None, {}, set()

    def _start(self) -> select.epoll:
        arrivals = select.epoll()
        if not start_thread(self._listen, arrivals):
            arrivals.close()
            raise SourceUnreadable("cannot start a thread, which reading a bucket needs")
        return arrivals

    def _listen(self, arrivals: select.epoll) -> None:
        """Take the daemon's questions until no relay is left."""
        while True:
            for fd, _ in arrivals.poll():
                with self._lock:
                    relay, read = self._relays[fd]
                if not self._take_question(relay, read):
                    with self._lock, relay:
                        arrivals.unregister(fd)
                        del self._relays[fd]

            with self._lock:
                if not self._relays:
                    self._arrivals = None
                    arrivals.close()
                    return

    def _take_question(self, relay: socket.socket, read: Read) -> bool:
        """Begin to answer the next question. False if the daemon has closed the relay."""
        try:
            room = socket.CMSG_LEN(4)
            question, rights, _, _ = relay.recvmsg(QUESTION.size, room, socket.MSG_CMSG_CLOEXEC)
        except OSError:
            return False
        if len(question) != QUESTION.size:
            return False

        # Without a free descriptor there is no socket, and the daemon's read fails.
        for fd in (fd for _, _, fds in rights for fd in memoryview(fds).cast("i")):
            answer = socket.socket(fileno=fd)
            self._answers.add(answer)
            offset, size_bytes = QUESTION.unpack(question)
            if not (size_bytes and start_thread(self._answer, answer, read, offset, size_bytes)):
                self._answer(answer, read, offset, size_bytes)
        return True

    def _answer(self, answer: socket.socket, read: Read, offset: int, size_bytes: int) -> None:
        try:
            with suppress(OSError):  # the daemon has ended the read
                answer.setblocking(True)  # whatever default timeout the program has set
                _send_range(answer, read, offset, size_bytes)
        finally:
            self._answers.discard(answer)
            answer.close()


def _send_range(answer: socket.socket, read: Read, offset: int, size_bytes: int) -> None:
    """Send the status and the data. After a failure amid the data, the daemon asks again."""

    def require_wanted(_reason: str) -> None:
        answer.send(b"")  # fails if the other end is closed

    answer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
    parts = read(offset, size_bytes, require_wanted) if size_bytes else iter(())
    try:
        first = next(parts, b"")
    except SwarmcacheError as error:
        status = CHANGED if isinstance(error, SourceChanged) else FAILED
        answer.sendall(status + str(error).encode(errors="replace")[:REASON_MAX_BYTES])
        return

    answer.sendall(FINE)
    answer.sendall(first)
    with suppress(SwarmcacheError):
        for part in parts:
            answer.sendall(part)


_listener = _Listener()
os.register_at_fork(after_in_child=_listener.leave_to_parent)
