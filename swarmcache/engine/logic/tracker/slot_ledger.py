"""The slots of one file server: outstanding leases and a fair queue.

A *ticket* is a standing request for slots, by a torrent with unread chunks or by a write. It stays
queued until it is withdrawn. Users take turns, and ``user_queue.py`` orders each user's tickets. A
*lease* is a slot granted to one node until a deadline. ``grants.py`` decides which ticket can be
served.

A node returns the lease of a hung transfer, but cannot cancel the requests that it has sent. Up to
``slots_max`` such *hung nodes* take no slot, so that they stop no other node. Each further one
occupies a slot, so that a file server that is down collects requests from at most twice
``slots_max`` nodes. After ``HUNG_COUNTED_S`` a node no longer counts: no slot is held for ever.

With 8 slots, for example, 8 hung nodes leave all slots free, 11 leave five, and 16 leave none.

A bucket's hung nodes are only recorded. There the clients wait between their attempts, and the
cause may be one user's proxy or throttled bucket, which must not stop the others.

The ledger counts hung nodes and not their leases, since one node that reads a directory may hold
all slots. They are soft state: a new tracker learns of them as they register, and may grant
``slots_max`` leases before that.

Invariant: at most ``slots_max`` leases are outstanding, and a slot becomes free only when its lease
is released or expires. Leases adopted after a restart can exceed a limit that was lowered; nothing
is then granted until enough have ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from msgspec import Struct

from swarmcache.engine.logic.tracker.user_queue import UserQueue, Work
from swarmcache.engine.wire.control import HungMount

# Half of the time that a request waits for its file server, so that it still gets a slot.
HUNG_COUNTED_S = 300.0


class SlotLease(Struct):
    """One slot in use."""

    lease_id: int
    ticket: bytes  # the version id of a torrent, or the id of a write
    node: str
    user: str  # in whose turn it was granted
    until_s: float  # its deadline at the tracker, which is later than that at the node
    work: Work


class LedgerWatch:
    """Observer of a ledger. This base class ignores everything."""

    __slots__ = ()  # so that a Struct can derive from it

    def queued(self, ticket: bytes) -> None:
        """A ticket entered the queue."""

    def withdrawn(self, ticket: bytes) -> None:
        """A ticket left the queue."""

    def held(self, ticket: bytes) -> None:
        """A lease was granted or adopted for this ticket."""

    def released(self, ticket: bytes) -> None:
        """A lease of this ticket ended."""


class SlotLedger:
    """Tickets and leases of one file server. ``limits_hung``: false for a bucket's endpoint."""

    def __init__(
        self, slots_max: int, watch: LedgerWatch | None = None, *, limits_hung: bool = True
    ) -> None:
        assert slots_max >= 1, "a file server without slots"
        self.slots_max = slots_max
        self._watch = watch or LedgerWatch()
        self.leases: dict[int, SlotLease] = {}
        self.hung: dict[str, HungMount] = {}  # by node
        self._hung_counted = 0
        self._limits_hung = limits_hung
        self._queues: dict[str, UserQueue] = {}  # by user, in the order of their turns

    @property
    def free(self) -> int:
        """Slots that may be granted now."""
        hung_nodes = self._hung_counted if self._limits_hung else 0
        occupied_by_hung = max(hung_nodes - self.slots_max, 0)
        return max(self.slots_max - len(self.leases) - occupied_by_hung, 0)

    @property
    def idle(self) -> bool:
        """Whether there are no leases, tickets or hung nodes."""
        return not self.leases and not self._queues and not self.hung

    def set_hung(self, node: str, mount: HungMount | None) -> None:
        """Record a node's report of its hung transfers; None if it has none."""
        self._hung_counted += _counts(mount) - _counts(self.hung.pop(node, None))
        if mount is not None:
            self.hung[node] = mount

    def admits(self, node: str) -> bool:
        """Whether a node may get a lease: not once its hung transfers and leases exceed the slots.

        With 8 slots, a node on which one file hangs can still read its other files. If its whole
        mount hangs, every lease ends as a hung transfer, and the node gets none after the ninth.
        """
        mount = self.hung.get(node)
        if mount is None or not self._limits_hung:
            return True
        leased = sum(lease.node == node for lease in self.leases.values())
        return mount.transfers + leased <= self.slots_max

    def enqueue(
        self, ticket: bytes, user: str, work: Work = Work.READ, left_bytes: int = 0
    ) -> None:
        """Queue a ticket for ``user``, or update how much it has left to read."""
        if user not in self._queues:
            self._queues[user] = UserQueue()
        queue = self._queues[user]

        if ticket not in queue:
            self._watch.queued(ticket)
        queue.put(ticket, work, left_bytes)

    def withdraw(self, ticket: bytes, user: str) -> None:
        """Remove a ticket from the queue. Its leases stay."""
        queue = self._queues.get(user)
        if queue is None or ticket not in queue:
            return

        queue.remove(ticket)
        self._watch.withdrawn(ticket)
        if not queue:
            del self._queues[user]

    def waiting(self) -> Iterator[tuple[bytes, str]]:
        """Yield (ticket, user) in service order: each user's first ticket, then each user's second,
        and so on. A grant changes the order, so start again after one."""
        rest: deque[tuple[Iterator[bytes], str]] = deque()
        for user, queue in self._queues.items():
            tickets = queue.in_order(self._kinds_at_share(user))
            yield next(tickets), user
            rest.append((tickets, user))

        while rest:
            tickets, user = rest.popleft()
            if (ticket := next(tickets, None)) is not None:
                yield ticket, user
                rest.append((tickets, user))

    def _kinds_at_share(self, user: str) -> list[Work]:
        """The kinds of a user's waiting work that may not overtake: they have half of the slots."""
        waiting = [work for work in (Work.SCAN, Work.WRITE) if self._queues[user].count(work)]
        return [work for work in waiting if 2 * len(self._leases_of(user, work)) >= self.slots_max]

    def _leases_of(self, user: str, work: Work) -> list[SlotLease]:
        """A user's leases for one kind of work, oldest first."""
        return [each for each in self.leases.values() if each.user == user and each.work is work]

    def must_yield(self, lease_id: int) -> bool:
        """Whether a waiting ticket should get the slot of a scan or write after its time slice.

        A write always yields to another user, and to another kind of work. But if all of a user's
        writes took turns, none would finish early. So if writes A and B have the slots and the same
        user's write C waits, only the newest, B, yields. That lets a small write pass.
        """
        lease = self.leases[lease_id]
        if any(user != lease.user for user in self._queues):
            return True

        own = self._queues.get(lease.user)
        if own is None:
            return False
        if len(own) > own.count(lease.work):
            return True

        *older, newest = self._leases_of(lease.user, lease.work)
        return bool(older) and lease is newest

    def grant(
        self,
        lease_id: int,
        ticket: bytes,
        node: str,
        user: str,
        until_s: float,
        work: Work = Work.READ,
    ) -> SlotLease:
        """Grant a free slot to ``node`` and move ``user`` to the back of the round robin."""
        assert self.free, "no slot is free"
        self.adopt(lease_id, ticket, node, user, until_s, work)
        if user in self._queues:
            queue = self._queues[user] = self._queues.pop(user)
            queue.served(work)
        return self.leases[lease_id]

    def adopt(
        self,
        lease_id: int,
        ticket: bytes,
        node: str,
        user: str,
        until_s: float,
        work: Work = Work.READ,
    ) -> None:
        """Add a lease without checking the limit, such as one granted before a restart."""
        assert lease_id not in self.leases, "a lease id was used twice"
        self.leases[lease_id] = SlotLease(lease_id, ticket, node, user, until_s, work)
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
        """Assert that the queues and counts are consistent.

        ``grant`` asserts the slot limit instead, because adopted leases may exceed it.
        """
        for queue in self._queues.values():
            assert queue, "a user without tickets waits"
            queue.check()
        for lease_id, lease in self.leases.items():
            assert lease_id == lease.lease_id, "a lease is indexed under the wrong id"
        assert self._hung_counted == sum(map(_counts, self.hung.values())), "hung nodes miscounted"


def _counts(mount: HungMount | None) -> bool:
    """Whether a node with this report counts as a hung node."""
    return mount is not None and mount.transfers > 0 and mount.hung_s < HUNG_COUNTED_S
