"""The node's read leases: the ranges that it may read from file servers, and their deadlines.

All leases of a node share one deadline on its own clock, which every heartbeat reply extends. Each
also has a progress timeout. A reader that completes no read within it is *hung*: it starts no
further read, and its lease goes back to the tracker. A read cannot be cancelled, so the entry stays
here until the reader has stopped.

The progress timeout adapts like TCP's retransmission timeout, so that a file server whose reads all
take longer than ``HUNG_S`` still delivers. If each read takes 15 s, the first reader is hung after
10 s. The next lease has a timeout of 20 s and succeeds, and later ones have 30 s.

The late reply of a hung read is discarded, because a peer may have delivered that chunk since.

Invariant: nothing is read under a lease that is expired, cancelled, returned or unknown; a lease
that expired before its renewal stays expired, since its slot may have gone to another node.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from msgspec import Struct

from swarmcache.engine.wire.control import HeldLease, Lease
from swarmcache.values.ids import VersionId

# A transfer that has completed nothing for this long is hung. Twenty times the duration of a read
# lease; until then it delays the nodes that wait for its range or its slot.
HUNG_S = 10.0
PROGRESS_TIMEOUT_MAX_S = 16 * HUNG_S


class NodeLease(Struct):
    """A range of chunks that this node may read until ``Leases.until_s``."""

    version_id: VersionId
    first: int  # the first chunk of the range
    count: int  # the number of its chunks
    file_server: str
    user: str
    began_s: float
    progress_at_s: float  # when the last read completed, or else the lease began
    timeout_s: float  # the progress timeout
    gap_max_s: float = 0.0  # the longest time between two completed reads
    cancelled: str | None = None  # why the lease must end early
    ran_out: bool = False  # it expired before it was renewed
    returned: bool = False  # the tracker no longer counts it
    hung: bool = False  # its progress timeout has passed
    detached: bool = False  # its hung reader no longer uses the disk, so it is not pending I/O

    @property
    def hung_at_s(self) -> float:
        """When the reader counts as hung, unless a read completes first."""
        return self.progress_at_s + self.timeout_s


class Leases:
    """All read leases of one node whose readers have not stopped."""

    def __init__(self) -> None:
        self.until_s = 0.0  # the deadline of all leases, also of those for writes
        self._leases: dict[int, NodeLease] = {}
        self._timeouts_s: dict[str, float] = {}  # by file server, where above ``HUNG_S``

    def __bool__(self) -> bool:
        """Whether anything is being read."""
        return bool(self._leases)

    def reads(self, version_id: VersionId) -> bool:
        """Whether this file version has a reader, hung or not."""
        return any(lease.version_id == version_id for lease in self._leases.values())

    def version_of(self, lease_id: int) -> VersionId | None:
        """The file version that a lease is for; None if the lease has ended."""
        lease = self._leases.get(lease_id)
        return None if lease is None else lease.version_id

    def hung(self) -> Iterator[NodeLease]:
        """The leases whose readers are hung."""
        return (lease for lease in self._leases.values() if lease.hung)

    def held(self) -> list[HeldLease]:
        """The leases to register with a tracker that may not know them."""
        return [
            HeldLease(
                lease_id, lease.version_id, lease.file_server, lease.user, lease.first, lease.count
            )
            for lease_id, lease in self._leases.items()
            if not lease.returned
        ]

    # --- called by readers, in any thread ---------------------------------------------------------

    def may_read(self, lease_id: int, now_s: float) -> bool:
        """Whether this lease is still valid by this node's clock."""
        lease = self._leases.get(lease_id)
        if lease is None or lease.cancelled is not None or lease.ran_out or lease.returned:
            return False
        return now_s < self.until_s and now_s < lease.hung_at_s

    def progressed(self, lease_id: int, now_s: float) -> bool:
        """Record a completed read. Returns False if the reader is hung and must discard it."""
        lease = self._leases.get(lease_id)
        if lease is None or lease.hung:
            return False
        lease.gap_max_s = max(lease.gap_max_s, now_s - lease.progress_at_s)
        lease.progress_at_s = now_s
        return True

    # --- tracker messages -------------------------------------------------------------------------

    def begin(self, message: Lease, file_server: str, user: str, now_s: float) -> None:
        """Record a granted lease."""
        extent = (message.version_id, message.first, message.count)
        timeout_s = self._timeouts_s.get(file_server, HUNG_S)
        self._leases[message.lease_id] = NodeLease(
            *extent, file_server, user, now_s, now_s, timeout_s
        )

    def extend(self, until_s: float, now_s: float) -> None:
        """Apply the deadline of a new read or write lease, if it is later than the current one."""
        self.renew(max(self.until_s, until_s), now_s)

    def renew(self, until_s: float, now_s: float) -> None:
        """Set the deadline of all leases.

        Expired leases stay expired, even if a reader in the middle of a piece has not noticed yet.
        """
        if now_s >= self.until_s:
            for lease in self._leases.values():
                lease.ran_out = True
        self.until_s = until_s

    def not_adopted(self, lease_ids: Container[int], until_s: float) -> list[NodeLease]:
        """Apply a new tracker's deadline, and return the leases that are not among ``lease_ids``.

        The tracker has not adopted those, so the caller marks them as returned.
        """
        self.until_s = until_s
        leases = self._leases.items()
        return [lease for number, lease in leases if number not in lease_ids and not lease.returned]

    # --- ending leases ----------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``take_hung`` is next due. Progress postpones that without an event."""
        if not self._leases:
            return None
        return min(
            (lease.hung_at_s for lease in self._leases.values() if not lease.hung), default=None
        )

    def take_hung(self, now_s: float) -> dict[int, NodeLease]:
        """Mark and return the leases whose progress timeout has just passed."""
        leases = self._leases.items()
        hung = {number: it for number, it in leases if not it.hung and now_s >= it.hung_at_s}
        for lease in hung.values():
            lease.hung = True
        return hung

    def detach(self, lease_id: int) -> NodeLease | None:
        """Mark and return a hung lease, unless its reader has stopped."""
        if (lease := self._leases.get(lease_id)) is not None:
            lease.detached = True
        return lease

    def expire(self) -> None:
        """Stop all readers, because the daemon shuts down."""
        self.until_s = 0.0

    def cancel(self, version_id: VersionId, reason: str) -> None:
        """Stop all reads of this file version."""
        for lease in self._leases.values():
            if lease.version_id == version_id and lease.cancelled is None:
                lease.cancelled = reason

    def end(self, lease_id: int, now_s: float) -> NodeLease:
        """Remove a lease whose reader has stopped, and adapt its file server's progress timeout."""
        lease = self._leases.pop(lease_id)
        gap_s = max(lease.gap_max_s, now_s - lease.progress_at_s)
        timeout_s = min(2 * gap_s, 2 * lease.timeout_s, PROGRESS_TIMEOUT_MAX_S)
        if timeout_s > HUNG_S:
            self._timeouts_s[lease.file_server] = timeout_s
        else:
            self._timeouts_s.pop(lease.file_server, None)
        return lease

    def check(self, pending_io: Container[VersionId]) -> None:
        """Assert that every lease has a reader, and that no hung reader holds a slot.

        ``pending_io``: the file versions with pending I/O.
        """
        for lease in self._leases.values():
            assert lease.detached or lease.version_id in pending_io, "a lease without a reader"
            assert lease.returned or not lease.hung, "a hung reader holds a slot"
