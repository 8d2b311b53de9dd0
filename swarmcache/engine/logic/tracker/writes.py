"""Write leases. Writes share each file server's slot ledger with reads.

A write holds one slot until the file is complete, which may take hours. So slots are time-sliced: a
lease older than ``TURN_S`` must be released and requested again if other tickets wait.

A lost node's lease stays until it expires, because its client may keep writing that long. Requests
from the restarted daemon are new tickets.

If only the same user's writes wait, just the newest of several yields. If all of them took turns,
none would finish early.

Invariants: every write has either a ticket in its file server's ledger or one lease; every lease
occupies a slot.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from swarmcache.engine.logic.tracker.slot_ledger import SlotLedger
from swarmcache.engine.logic.tracker.user_queue import Work
from swarmcache.engine.wire.control import WAITING_MAX, HeldWrite, WantWrite

# Twenty times the duration of a read lease. A switch costs a round trip, and short turns would
# leave many files partly written.
TURN_S = 10.0


class SlotWrite(Struct):
    """A write that waits for a slot or has one."""

    write_id: bytes
    node: str
    file_server: str
    user: str
    lease_id: int | None = None  # None while it waits
    since_s: float = 0.0  # when its lease began
    scan: bool = False  # the slot is for a directory scan, which queues like a write

    @property
    def work(self) -> Work:
        return Work.SCAN if self.scan else Work.WRITE


class TrackerWrites:
    """All writes. ``ledger`` returns a file server's ledger by name. The caller grants free slots
    after each change."""

    def __init__(self, ledger: Callable[[str], SlotLedger]) -> None:
        self._ledger = ledger
        # The first two hold the writes of connected nodes; ``_leases`` also those of lost nodes.
        self._writes: dict[bytes, SlotWrite] = {}
        self._by_node: dict[str, dict[bytes, SlotWrite]] = {}
        self._leases: dict[int, SlotWrite] = {}

    def want(self, node: str, message: WantWrite) -> str | None:
        """Queue a write. Returns its file server, or None for a duplicate request."""
        if message.write_id in self._writes:
            return None
        write = SlotWrite(
            message.write_id, node, message.file_server, message.user, scan=message.scan
        )
        self._add(write)
        self._ledger(write.file_server).enqueue(write.write_id, write.user, write.work)
        return write.file_server

    def end(self, node: str, write_id: bytes) -> SlotWrite | None:
        """Finish or cancel a write and return it, if it exists. The caller journals the end of its
        lease."""
        write = self._writes.get(write_id)
        if write is None or write.node != node:
            return None
        self._drop(write)
        return write

    def with_ticket(self, ticket: bytes) -> SlotWrite | None:
        """The write with this ticket, or None for a torrent's ticket."""
        return self._writes.get(ticket)

    def leased(self, lease_id: int) -> SlotWrite | None:
        """The write with this lease, or None for a read lease."""
        return self._leases.get(lease_id)

    def grant(self, write: SlotWrite, lease_id: int, now_s: float, until_s: float) -> None:
        """Grant a free slot to a queued write."""
        ledger = self._ledger(write.file_server)
        ledger.grant(lease_id, write.write_id, write.node, write.user, until_s, write.work)
        ledger.withdraw(write.write_id, write.user)
        self._enter(write, lease_id, now_s)

    def adopt(
        self, node: str, held: HeldWrite, now_s: float, until_s: float, earlier: bool
    ) -> bool:
        """Accept a lease that a registering node reports; returns whether it is valid.

        ``earlier``: the journal shows that it was granted to this node before a restart.
        """
        write = self._leases.get(held.lease_id)
        if write is None and earlier and held.write_id not in self._writes:
            write = SlotWrite(held.write_id, node, held.file_server, held.user)
            ledger = self._ledger(write.file_server)
            ledger.adopt(held.lease_id, write.write_id, node, write.user, until_s, write.work)
            self._enter(write, held.lease_id, now_s)
        elif write is None or (write.node, write.write_id) != (node, held.write_id):
            return False
        if held.write_id not in self._writes:
            self._add(write)
        self._ledger(write.file_server).renew(held.lease_id, until_s)
        return True

    def renew(self, node: str, until_s: float) -> None:
        """Extend all write leases of a node."""
        for write in self._of(node):
            if write.lease_id is not None:
                self._ledger(write.file_server).renew(write.lease_id, until_s)

    def turns_over(self, node: str, now_s: float) -> list[bytes]:
        """The node's writes whose time slice has ended while other tickets wait."""
        over = [
            write.write_id
            for write in self._of(node)
            if write.lease_id is not None
            and now_s >= write.since_s + TURN_S
            and self._ledger(write.file_server).must_yield(write.lease_id)
        ]
        return over[:WAITING_MAX]

    def lose_node(self, node: str) -> None:
        """Withdraw a lost node's tickets. Its leases stay until they expire."""
        for write in self._of(node):
            self._remove(write)

    def expire(self, write: SlotWrite) -> None:
        """Drop an expired lease. The holder has already stopped by its own clock."""
        assert write.lease_id is not None, "expired without a lease"
        if self._writes.get(write.write_id) is write:
            self._drop(write)
        else:
            self._release(write)

    def count(self, file_server: str) -> int:
        """The number of running writes to a file server."""
        return sum(
            write.file_server == file_server and not write.scan for write in self._leases.values()
        )

    def check(self) -> None:
        """Assert the invariants."""
        for write_id, write in self._writes.items():
            assert write_id == write.write_id, "a write is indexed under the wrong id"
            if write.lease_id is not None:
                assert self._leases[write.lease_id] is write, "a write's lease is not indexed"
                continue
            tickets = self._ledger(write.file_server).waiting()
            assert (write_id, write.user) in tickets, "a write has neither ticket nor lease"
        known = [write for writes in self._by_node.values() for write in writes.values()]
        assert len(known) == len(self._writes), "the indexes of writes disagree"
        for lease_id, write in self._leases.items():
            assert write.lease_id == lease_id, "a lease is indexed under the wrong id"
            assert lease_id in self._ledger(write.file_server).leases, "a lease without a slot"

    def _of(self, node: str) -> list[SlotWrite]:
        return list(self._by_node[node].values()) if node in self._by_node else []

    def _enter(self, write: SlotWrite, lease_id: int, now_s: float) -> None:
        write.lease_id = lease_id
        write.since_s = now_s
        self._leases[lease_id] = write

    def _add(self, write: SlotWrite) -> None:
        self._writes[write.write_id] = write
        self._by_node.setdefault(write.node, {})[write.write_id] = write

    def _remove(self, write: SlotWrite) -> None:
        """Withdraw a write's ticket, but keep its lease."""
        del self._writes[write.write_id]
        of_node = self._by_node[write.node]
        del of_node[write.write_id]
        if not of_node:
            del self._by_node[write.node]
        self._ledger(write.file_server).withdraw(write.write_id, write.user)

    def _drop(self, write: SlotWrite) -> None:
        self._remove(write)
        if write.lease_id is not None:
            self._release(write)

    def _release(self, write: SlotWrite) -> None:
        assert write.lease_id is not None, "released without a lease"
        del self._leases[write.lease_id]
        self._ledger(write.file_server).release(write.lease_id)
