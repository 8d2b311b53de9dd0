"""The holds that keep the copies of a client's call until that call returns.

A call for many paths sends many requests, over several connections. Each request names the call by
a random number, and the daemon holds what the request asks for. Otherwise the later downloads of a
long call could evict its first copies. ``client/call_hold.py`` is the other side.

Invariant: a hold ends with the client's ``Release``, or when the last connection that has named it
closes, as when the client is killed. A connection carries at most one such hold.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterable

from swarmcache.disk import Cache
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.logic.claims import Job
from swarmcache.system.clock import now_s
from swarmcache.values.ids import CopyId, as_version_ids

# For all calls of one user, at about 250 bytes each. Further copies have only ``cache.min_age``.
COPIES_PER_USER_MAX = 1 << 18
# The copies of a shorter call have just been used, so its end need not renew them.
RENEW_AFTER_S = 1.0


class HeldCopies:
    """The copies that one call has asked for, whether they are cached yet or not."""

    def __init__(self, holds: CallHolds, uid: int, number: int, job: Job | None) -> None:
        self.uid = uid
        self.job = job
        self.number = number
        self.began_s = now_s()
        self.connections: set[LocalConnection] = set()  # empty once the hold has ended
        self.copies: set[CopyId] = set()
        self._holds = holds

    def add(self, copy_ids: Iterable[CopyId]) -> None:
        """Hold these copies, unless the call has ended. Thread-safe.

        Call this before the lookup of a copy, or it may be evicted in between.
        """
        self._holds.add(self, copy_ids)


class CallHolds:
    """The holds of all running calls. Except for ``add``, use it only in the event loop."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._by_number: dict[tuple[int, int], HeldCopies] = {}  # by uid and the call's number
        self._by_connection: dict[LocalConnection, HeldCopies] = {}
        self._copy_counts: Counter[int] = Counter()  # by uid
        self._lock = threading.Lock()  # guards the counts, and the copies of each hold

    def join(self, connection: LocalConnection, number: int | None) -> HeldCopies | None:
        """The hold of the call that a request names, which this connection now keeps alive.

        None if the request names no call, or if the call has no connection left.
        """
        if number is None:
            return None
        key = (connection.user.uid, number)
        hold = self._by_number.get(key)
        if not connection.is_open or (hold is not None and connection in hold.connections):
            return hold

        self._leave(connection)
        if hold is None:
            hold = self._by_number[key] = HeldCopies(self, *key, connection.job)
        hold.connections.add(connection)
        self._by_connection[connection] = hold
        connection.carries_call = True
        connection.on_closed[self] = lambda: self._leave(connection)
        return hold

    def add(self, hold: HeldCopies, copy_ids: Iterable[CopyId]) -> None:
        """See ``HeldCopies.add``."""
        with self._lock:
            if not hold.connections:
                return
            for copy_id in copy_ids:
                if copy_id not in hold.copies and self._copy_counts[hold.uid] < COPIES_PER_USER_MAX:
                    self._cache.disks.hold(copy_id, [hold.job])
                    hold.copies.add(copy_id)
                    self._copy_counts[hold.uid] += 1

    def release(self, connection: LocalConnection, number: int) -> None:
        """End the hold of a call that returns. An unknown number is ignored."""
        hold = self._by_number.get((connection.user.uid, number))
        if hold is None:
            return

        with self._lock:
            copies = set(hold.copies)
        if now_s() - hold.began_s >= RENEW_AFTER_S:
            self._renew(copies)
        for each in list(hold.connections):
            self._leave(each)

    def _renew(self, copies: set[CopyId]) -> None:
        """Count these copies as used now: the job gets them only now, and ``min_age`` is for it."""
        self._cache.trees.holds.note_given(as_version_ids(copies))
        used_s = time.time()
        for disk in self._cache.trees.disks():
            directories = {cached.record.directory_id: cached for cached in disk.all()}
            for directory_id, cached in directories.items():
                if directory_id in copies or not copies.isdisjoint(list(cached.held_files)):
                    disk.set_used(cached)
            for version_id in as_version_ids(copies - directories.keys()):
                disk.replicas.uses.note_used(version_id, used_s)

    def _leave(self, connection: LocalConnection) -> None:
        """Take a connection out of its hold, if it has one. The hold ends with its last one."""
        hold = self._by_connection.pop(connection, None)
        if hold is None:
            return
        connection.carries_call = False
        hold.connections.remove(connection)
        if hold.connections:
            return

        del self._by_number[hold.uid, hold.number]
        with self._lock:
            copies, hold.copies = hold.copies, set()
            self._copy_counts[hold.uid] -= len(copies)
        for copy_id in copies:
            self._cache.disks.release(copy_id, [hold.job])
