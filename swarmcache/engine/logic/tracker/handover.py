"""Failback: the grace period in which a returning tracker grants no leases.

While the tracker is down, a daemon may act as tracker (``membership/logic/failover.py``), and its
leases can still be outstanding when the tracker returns. The tracker cannot list them, but they
expire: an acting tracker notices the return within ``ACTING_NOTICES_S`` and stops renewing.

The tracker starts the grace period when

* its journal shows a long downtime,
* its clock jumped, because the process was stopped or stalled,
* it lost all nodes together, as in a network partition, or
* it has granted nothing yet, and a registering node reports an acting tracker.

After a short downtime a *roll call* can end the grace period early. A node that registers has
stepped down if it was acting tracker, and reports when the leases that it has granted or given up
expire. It also names the acting trackers that it has used. Once these and all nodes of the
journal's roster have reported, the grace period lasts only as long as those leases.

For example, a tracker that was down for a minute grants nothing for 6 s: an acting tracker may
renew leases for 3 s more, and those last another 3 s. After a downtime of 4 s, the tracker grants
as soon as all nodes are back and the leases that they report have expired.

Invariant: no lease is granted while an acting tracker that can reach this one may have outstanding
leases.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable

# The lease term: a dead node's slot is free after this time. A holder renews three times per term.
LEASE_S = 3.0
# An acting tracker grants only after this long without a tracker, when all of its predecessor's
# leases have expired. It dials the tracker every 1.0 s with a timeout of 1.5 s, which bounds the
# time until it notices the tracker's return.
ACTING_GRANTS_S = 5.0
ACTING_NOTICES_S = 3.0
# No acting tracker can have granted a lease during a downtime this short.
AWAY_MAX_S = ACTING_GRANTS_S - ACTING_NOTICES_S
HANDOVER_S = ACTING_NOTICES_S + LEASE_S
# How often the tracker checks for a stall and journals the time.
PRESENT_S = 0.5
# Nodes lost within this window count as lost together. In a partition each connection ends at its
# own ping timeout.
MASS_LOSS_S = 15.0
# The longest downtime after which the roster is complete: a daemon that has started meanwhile is
# still too new to take over (``failover.NEWCOMER_S``).
ROSTER_AGE_MAX_S = 10.0
# The time for the last node's joins to follow its registration. They say which chunks it has.
JOINS_S = 0.1

assert ACTING_GRANTS_S > LEASE_S, "an acting tracker must outwait earlier leases"
assert PRESENT_S < AWAY_MAX_S, "every tick would look like a stall"


class RollCall:
    """Collects the nodes' reports of the leases that may have outlasted the tracker's downtime."""

    def __init__(self, roster: Iterable[str], now_s: float) -> None:
        self.awaited = set(roster)  # the nodes that have yet to report
        self.leases_until_s = now_s  # when all reported leases have expired
        self.ends_s = now_s + HANDOVER_S  # a later report no longer counts
        self._reported: set[str] = set()

    def report(self, node: str, acting_trackers: Iterable[str], leases_until_s: float) -> None:
        self._reported.add(node)
        self.awaited.discard(node)
        self.awaited.update(name for name in acting_trackers if name not in self._reported)
        self.leases_until_s = max(self.leases_until_s, leases_until_s)


class Handover:
    """The grace period of one tracker process. While ``holding`` is true, nothing may be granted.

    ``away_s`` is the downtime before this process, or None for the first start. ``grants_from_s``
    is the earliest time for a grant of an acting tracker. ``roster``: the nodes of the previous
    process; empty if they are unknown.
    """

    def __init__(
        self, now_s: float, away_s: float | None, grants_from_s: float, roster: Collection[str] = ()
    ) -> None:
        self.until_s = grants_from_s  # the end of the grace period
        self.present_at_s = now_s + PRESENT_S  # when to journal the time next
        self._granted = False  # this process has granted a lease
        self._gone: OrderedDict[str, float] = OrderedDict()  # lost nodes, oldest first
        self._alone = False  # the last connected node has been lost
        self._roll_call: RollCall | None = None
        if roster and away_s is not None and away_s <= ROSTER_AGE_MAX_S:
            self._roll_call = RollCall(roster, now_s)
        if away_s is not None and away_s > AWAY_MAX_S:
            self._hold(now_s)
        self.holding = now_s < self.until_s

    def at(self, now_s: float) -> None:
        """Advance the clock. Call this first for every event."""
        # A long gap since the last tick means that this process was stopped or stalled.
        if now_s > self.present_at_s - PRESENT_S + AWAY_MAX_S:
            self._roll_call = None
            self._hold(now_s)
        self.holding = now_s < self.until_s

    def present(self, now_s: float) -> bool:
        """Whether to journal the time now."""
        if now_s < self.present_at_s:
            return False
        self.present_at_s = now_s + PRESENT_S
        # Not during the grace period, or a restart would skip the rest of it.
        return not self.holding

    def granted(self) -> None:
        assert not self.holding, "granted during the grace period"
        self._granted = True

    def lost(self, node: str, now_s: float, nodes_left: int) -> None:
        """Note the loss of a node, to recognise when all are lost together."""
        self._gone[node] = now_s
        self._alone = not nodes_left
        while now_s - next(iter(self._gone.values())) > MASS_LOSS_S:
            self._gone.popitem(last=False)

    def registered(self, node: str, from_acting: bool, now_s: float) -> None:
        """A node has registered. ``from_acting``: it comes from an acting tracker."""
        self._gone.pop(node, None)
        if self._alone and self._gone:  # the first node is back after all were lost
            self._roll_call = None
            self._hold(now_s)
        elif from_acting and not self._granted:
            self._hold(now_s)
        self._alone = False

    def reported(
        self, node: str, acting_trackers: Iterable[str], leases_until_s: float, now_s: float
    ) -> None:
        """A node that has just registered answers the roll call; see ``FailoverReport``."""
        roll_call = self._roll_call
        if roll_call is None or now_s > roll_call.ends_s:
            self._roll_call = None
            return

        roll_call.report(node, acting_trackers, leases_until_s)
        if not roll_call.awaited:
            self.until_s = min(self.until_s, max(roll_call.leases_until_s, now_s + JOINS_S))
            self._roll_call = None

    def _hold(self, now_s: float) -> None:
        """Begin a grace period, unless one is running."""
        # Never extend a grace period, or each late node would delay all others.
        if now_s >= self.until_s:
            self.until_s = now_s + HANDOVER_S
        self.holding = now_s < self.until_s

    def check(self) -> None:
        assert self.until_s >= 0 and self.present_at_s >= 0, "a negative time"
