"""The client side of a slot, for a write or a scan.

Two jobs run ``cp`` to a file server that has one slot. The second waits until the first releases
the slot, or the daemon has taken it away.

The daemon repeatedly sends a deadline until which the client may write, and the client acknowledges
each one. The client checks its own clock before every block, so after a suspension it notices that
the deadline has passed, whatever is queued on its socket.

Each check of the deadline counts as progress, since it follows a completed operation. The
acknowledgement says how long ago the last one was, and the daemon takes the slot from a hung
writer.

Without a daemon or a tracker there is no slot. The file is still written, and ``reason`` has the
cause.
"""

from __future__ import annotations

import math
import select
import threading
from collections.abc import Callable
from typing import Any

from swarmcache.engine.client.local_socket import (
    SILENCE_MAX_S,
    Connection,
    Connections,
    parse_answer,
    request_line,
)
from swarmcache.engine.client.threads import listen_for_daemon
from swarmcache.errors import BadMessage, DaemonUnavailable, LocalProtocolMismatch
from swarmcache.system.clock import now_s

# A restarted daemon is back within this time. Equal to the default ``get.stall``, for which the
# daemon waits for a tracker.
RESTART_WAIT_S = 5.0
RETRY_S = 0.2
# Deadlines are seconds away. One that is further ahead or behind shows that the daemon has another
# clock (a time namespace), unless this process was suspended. The daemon stops sending to a
# suspended client, so the third expired deadline in a row must be fresh.
DEADLINE_SKEW_MAX_S = 60.0
EXPIRED_MAX = 3


class HeldSlot:
    """One slot of a directory's file server, from ``begin`` until ``close``.

    ``file_server``: its name, once the daemon has sent it. ``silent``: the daemon accepts requests
    but does not reply. ``lacks_thread``: the kernel has refused the thread that renews the slot.
    """

    def __init__(
        self, connections: Connections, directory_fd: int, fault: str = "", *, scan: bool = False
    ) -> None:
        """Prepare the request. ``directory_fd`` must stay open until ``close``.

        ``fault``: a reason to skip the daemon. ``scan``: the slot is for a scan of the directory.
        """
        self.file_server = ""
        self.silent = False
        self.lacks_thread = False
        self.reason = fault
        self._connections = connections
        self._request = request_line("write_slot", scan=scan)
        self._directory_fd = directory_fd
        self._until_s = 0.0
        self._expired = 0  # consecutive deadlines that had expired on arrival
        self._queued = False  # the daemon reported "queued" since the last ``wait``
        self._received_at_s = self._checked_at_s = now_s()
        self._waiters = 0  # threads in ``wait``
        # Acquired directly, not through the condition, where a signal could leave it locked.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._closed = False
        self._connection: Connection | None = None
        self._listener: threading.Thread | None = None

    def begin(self) -> None:
        """Request the slot. If a signal interrupts this, ``close`` still cleans up."""
        if self.reason:
            return
        try:
            self._connection = self._ask()
        except DaemonUnavailable as error:
            self.reason = str(error)
            return
        # A thread acknowledges deadlines, however long the write of a block takes.
        self._listener = threading.Thread(target=self._run, name="write slot", daemon=True)
        try:
            self._listener.start()
        except RuntimeError as error:  # the job may have a process limit
            self._connection.close()
            self.lacks_thread = True
            self.reason = f"cannot start the thread that renews the slot: {error}"

    def wait(self, on_wait: Callable[[], None], end_s: float = math.inf) -> bool:
        """Block until the next block may be written. Returns False if ``end_s`` comes first.

        ``on_wait`` is called whenever the daemon reports that all slots are taken. A write that
        starts after the return has the lease's margin, half a second, to finish.
        """
        while (left_s := end_s - now_s()) > 0 and not self.is_valid():
            with self._lock:
                self._waiters += 1
                try:
                    self._changed.wait_for(
                        lambda: self.is_valid() or self._queued, min(left_s, SILENCE_MAX_S)
                    )
                finally:
                    self._waiters -= 1
                was_queued, self._queued = self._queued, False
            if was_queued:
                on_wait()
        return left_s > 0

    def is_valid(self) -> bool:
        """Whether the next operation may begin now."""
        self._checked_at_s = at_s = now_s()
        return bool(self.reason) or at_s < self._until_s

    @property
    def valid_until_s(self) -> float:
        """Until when operations may begin."""
        return math.inf if self.reason else self._until_s

    def close(self) -> None:
        """Release the slot."""
        with self._lock:
            self._closed = True
            self._changed.notify_all()
            if self._connection is not None:
                self._connection.hang_up()
        if self._listener is not None and self._listener.is_alive():
            self._listener.join()

    def _ask(self) -> Connection:
        return self._connections.send(self._request, self._directory_fd)[0]

    def _run(self) -> None:
        try:
            self._listen()
        finally:
            if not self._closed:  # after a bug, the writer must not wait forever
                self._proceed_without_slot("the thread that renews the slot has failed")

    def _listen(self) -> None:
        """Receive deadlines, and request the slot again if the daemon restarts."""
        while True:
            connection = self._connection
            try:
                if connection is None:
                    connection = self._ask_again()
                self._receive_deadlines(connection)
                return
            except LocalProtocolMismatch as error:
                self._proceed_without_slot(str(error))
            except DaemonUnavailable as error:
                if now_s() >= self._received_at_s + RESTART_WAIT_S:
                    self._proceed_without_slot(str(error))
            except (BadMessage, KeyError, TypeError, ValueError) as error:
                self._proceed_without_slot(f"the daemon sent an invalid reply: {error}")
            finally:
                if connection is not None:
                    connection.close()
            with self._lock:
                self._connection = None
                if self._changed.wait_for(lambda: self._closed or self.reason, RETRY_S):
                    return

    def _ask_again(self) -> Connection:
        connection = self._ask()
        with self._lock:
            self._connection = connection
            if self._closed:
                connection.hang_up()
        return connection

    def _receive_deadlines(self, connection: Connection) -> None:
        """Receive deadlines until the daemon refuses or hangs. Raises DaemonUnavailable,
        BadMessage."""
        arrival = select.poll()
        arrival.register(connection.fileno(), select.POLLIN)
        while True:
            if not listen_for_daemon(arrival, SILENCE_MAX_S):
                self.silent = True
                self._proceed_without_slot(f"the daemon did not respond for {SILENCE_MAX_S:.0f} s")
                return
            for line in connection.receive():
                message = parse_answer(line)
                if message["answer"] != "slot":
                    self._proceed_without_slot(str(message["reason"]))
                    return
                self._take(message)
                busy_s = 0.0 if self._waiters else max(now_s() - self._checked_at_s, 0.0)
                try:
                    connection.send(request_line("slot_heard", busy_s=busy_s))
                except OSError as error:
                    raise DaemonUnavailable(f"the daemon went away: {error}") from error

    def _take(self, message: dict[str, Any]) -> None:
        """Apply a message of the daemon: a new deadline, a position in the queue or a keepalive."""
        until_s = message["until_s"]
        self._received_at_s = now_s()
        with self._lock:
            self.file_server = str(message["file_server"]) or self.file_server
            self._queued = until_s is None and bool(message["file_server"])  # or a keepalive
            if until_s is not None:
                long_expired = float(until_s) < now_s() - DEADLINE_SKEW_MAX_S
                self._expired = self._expired + 1 if long_expired else 0
                if self._expired >= EXPIRED_MAX or float(until_s) > now_s() + DEADLINE_SKEW_MAX_S:
                    raise BadMessage("its clock differs from this process's (time namespace?)")
                self._until_s = float(until_s)
            self._changed.notify_all()

    def _proceed_without_slot(self, reason: str) -> None:
        with self._lock:
            self.reason = self.reason or reason
            self._changed.notify_all()
