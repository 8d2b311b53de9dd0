"""The slots of one file server: outstanding leases and a fair queue.

A *ticket* is a standing request for slots, by a torrent with unread chunks or by a write. It stays
queued until it is withdrawn. The queue is round robin over users and FIFO within a user. A *lease*
is a slot granted to one node until a deadline. ``grants.py`` decides which ticket can be served.

A node returns the lease of a hung transfer, but cannot cancel the requests that it has sent. Up to
``slots_max`` such *hung nodes* take no slot, so that they stop no other node. Each further one
occupies a slot, so that a file server that is down collects requests from at most twice
``slots_max`` nodes. After ``HUNG_COUNTED_S`` a node no longer counts: no slot is held for ever.

Invariant: at most ``slots_max`` leases are outstanding, and a slot becomes free only when its lease
is released or expires. Leases adopted after a restart can exceed a limit that was lowered; nothing
is then granted until enough have ended.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from swarmcache.protocol.control import HungMount

# Half of the time that a request waits for its file server, so that it still gets a slot.
HUNG_COUNTED_S = 300.0


class SlotLease(Struct):
    """One slot in use. ``until_s`` is on the tracker's clock, later than on the holder's."""

    lease_id: int
    ticket: bytes
    node: str
    user: str
    until_s: float


class LedgerWatch:
    """Observer of a ledger. This base class ignores everything."""

    def queued(self, ticket: bytes) -> None:
        """A ticket entered the queue."""

    def withdrawn(self, ticket: bytes) -> None:
        """A ticket left the queue."""

    def held(self, ticket: bytes) -> None:
        """A lease was granted or adopted for this ticket."""

    def released(self, ticket: bytes) -> None:
        """A lease of this ticket ended."""


class SlotLedger:
    """Tickets and leases of one file server."""

    def __init__(self, slots_max: int, watch: LedgerWatch | None = None) -> None:
        assert slots_max >= 1, "a file server without slots"
        self.slots_max = slots_max
        self._watch = watch or LedgerWatch()
        self.leases: dict[int, SlotLease] = {}
        self.hung: dict[str, HungMount] = {}  # by node
        self._hung_counted = 0
        self._tickets: dict[str, dict[bytes, None]] = {}  # by user, oldest first
        self._users: dict[str, None] = {}  # the round robin, next first

    @property
    def free(self) -> int:
        """Slots that may be granted now."""
        occupied_by_hung = max(self._hung_counted - self.slots_max, 0)
        return max(self.slots_max - len(self.leases) - occupied_by_hung, 0)

    @property
    def idle(self) -> bool:
        """Whether there are no leases, tickets or hung nodes."""
        return not self.leases and not self._tickets and not self.hung

    def set_hung(self, node: str, mount: HungMount | None) -> None:
        """Record a node's report of its hung transfers; None if it has none."""
        self._hung_counted += _counts(mount) - _counts(self.hung.pop(node, None))
        if mount is not None:
            self.hung[node] = mount

    def admits(self, node: str) -> bool:
        """Whether a node may get another lease. One hung file leaves it the other files, but a hung
        mount soon exhausts its limit."""
        mount = self.hung.get(node)
        if mount is None:
            return True
        leased = sum(lease.node == node for lease in self.leases.values())
        return mount.transfers + leased <= self.slots_max

    def enqueue(self, ticket: bytes, user: str) -> None:
        """Queue a ticket for ``user``. A ticket that is already queued keeps its place."""
        tickets = self._tickets.setdefault(user, {})
        if ticket not in tickets:
            tickets[ticket] = None
            self._watch.queued(ticket)
        self._users.setdefault(user)

    def withdraw(self, ticket: bytes, user: str) -> None:
        """Remove a ticket from the queue. Its leases stay."""
        tickets = self._tickets.get(user, {})
        if ticket in tickets:
            del tickets[ticket]
            self._watch.withdrawn(ticket)
        if not tickets:
            self._tickets.pop(user, None)
            self._users.pop(user, None)

    def waiting(self) -> Iterator[tuple[bytes, str]]:
        """Yield (ticket, user) in service order: each user's oldest ticket, then each user's second
        oldest, and so on. A grant changes the order, so start again after one."""
        queues = [(user, iter(self._tickets[user])) for user in self._users]
        while queues:
            for turn in list(queues):
                user, queue = turn
                ticket = next(queue, None)
                if ticket is None:
                    queues.remove(turn)
                else:
                    yield ticket, user

    def grant(
        self, lease_id: int, ticket: bytes, node: str, user: str, until_s: float
    ) -> SlotLease:
        """Grant a free slot to ``node`` and move ``user`` to the back of the round robin."""
        assert self.free, "no slot is free"
        self.adopt(lease_id, ticket, node, user, until_s)
        if user in self._users:
            del self._users[user]
            self._users[user] = None
        return self.leases[lease_id]

    def adopt(self, lease_id: int, ticket: bytes, node: str, user: str, until_s: float) -> None:
        """Add a lease without checking the limit, such as one granted before a restart."""
        assert lease_id not in self.leases, "a lease id was used twice"
        self.leases[lease_id] = SlotLease(lease_id, ticket, node, user, until_s)
        self._watch.held(ticket)

    def release(self, lease_id: int) -> SlotLease | None:
        """Free the slot of a lease. Returns None if the lease is not outstanding."""
        lease = self.leases.pop(lease_id, None)
        if lease is not None:
            self._watch.released(lease.ticket)
        return lease

    def renew(self, lease_id: int, until_s: float) -> None:
        """Extend a lease. Renewal is by lease, not by node, so that a restarted daemon does not
        keep its predecessor's leases alive."""
        lease = self.leases[lease_id]
        lease.until_s = max(lease.until_s, until_s)

    def expired(self, now_s: float) -> list[SlotLease]:
        """Leases whose deadline has passed; the caller releases them."""
        return [lease for lease in self.leases.values() if lease.until_s <= now_s]

    def next_expiry_s(self) -> float | None:
        return min((lease.until_s for lease in self.leases.values()), default=None)

    def check(self) -> None:
        """Assert the invariant."""
        assert list(self._users.keys() - self._tickets.keys()) == [], "a user without tickets waits"
        assert self._tickets.keys() == self._users.keys(), "a user with tickets is not queued"
        for lease_id, lease in self.leases.items():
            assert lease_id == lease.lease_id, "a lease is indexed under the wrong id"
        assert self._hung_counted == sum(map(_counts, self.hung.values())), "hung nodes miscounted"


def _counts(mount: HungMount | None) -> bool:
    """Whether a node with this report counts as a hung node."""
    return mount is not None and mount.transfers > 0 and mount.hung_s < HUNG_COUNTED_S
