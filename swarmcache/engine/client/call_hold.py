"""The hold that keeps the copies of a call until the call returns.

``get a b`` has cached "a" and is still fetching "b" when another job needs room. Without a hold,
"a" could be evicted before the caller has seen its path.

Each request of the call carries the hold's number, and the daemon holds what that request asks for
(``daemon/local/call_holds.py``). The daemon ends the hold when all connections that have carried
the number are closed, so the call keeps one of them out of the pool. This costs no round trip.

Imported on a cache hit for several paths: see ``local_socket.py``.
"""

from __future__ import annotations

import os
from _thread import allocate_lock

from swarmcache.engine.client.local_socket import Connection, Connections, request_line


def new_call_number() -> int:
    """A number that differs from those of the user's other calls, in any process."""
    return int.from_bytes(os.urandom(7))


class CallHold:
    """The hold of one call, which ``request.Held`` begins and ends. Thread-safe."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._number = new_call_number()
        self._pid = os.getpid()
        self._lock = allocate_lock()
        self._kept: Connection | None = None  # keeps the hold alive between requests
        self._ended = False

    @property
    def number(self) -> int | None:
        """The number for the next request. None after ``end``."""
        return None if self._ended else self._number

    def keep(self, connection: Connection) -> bool:
        """Offer an idle connection that has carried the number. False if the call has one already.

        After ``end`` this closes the connection, whose late request may have begun a new hold.
        """
        with self._lock:
            if self._ended:
                connection.close()
            elif self._kept is None:
                self._kept = connection
            else:
                return False
        return True

    def free_connection(self) -> bool:
        """End the hold early if that frees a connection, for a call that can get no other."""
        if self._kept is None:
            return False
        self.end()
        return True

    def end(self) -> None:
        """Release the copies, and return the connection to the pool. Never waits or fails."""
        if self._pid != os.getpid():  # the call is the parent's
            return
        with self._lock:
            self._ended = True
            connection, self._kept = self._kept, None
        if connection is None:
            return

        line = request_line("release", hold=self._number)
        try:
            is_sent = connection.send_what_fits(line) == len(line)
        except OSError:  # the daemon has exited, and its holds are gone
            is_sent = False
        if is_sent:
            self._connections.give_back(connection)
        else:
            connection.close()
