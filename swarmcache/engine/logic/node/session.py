"""The node's session with the tracker: connection state, registration, heartbeats and counters.

A connection starts with everything that a restarted tracker needs: held leases, disk usage and
counters. Heartbeats then carry the node's clock, in which the tracker expresses lease deadlines.
They are frequent while leases or downloads depend on them, and rare otherwise.
A fallback also brings the next heartbeat forward, so that the tracker learns of it within a second.
A change of the cache's usage does so too, but by less.
A heartbeat has a ``NodeIncrease`` only if one of those counters has grown.
The tracker of a large cluster may lengthen the period of a node that only downloads.

Invariant: a heartbeat is scheduled if and only if the tracker is connected; nothing is sent while
it is not.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from swarmcache.engine.logic.eviction_figures import combined
from swarmcache.engine.logic.node.events import (
    NodeEffect,
    SendToTracker,
    TrackerConnected,
    WarnHung,
)
from swarmcache.engine.logic.node.recent_fallbacks import RecentFallbacks
from swarmcache.engine.wire.control import (
    LOADS_MAX,
    REPLICAS_MAX,
    DiskStatus,
    EvictionReport,
    FailoverReport,
    Heartbeat,
    HeldLease,
    HeldWrite,
    HungMount,
    Join,
    Leave,
    NodeAddress,
    NodeIncrease,
    NodeTotals,
    Register,
    Replicas,
    SiteCopy,
    ToTracker,
)
from swarmcache.errors import REASON_CODES, known_reason_code
from swarmcache.values.ids import VersionId
from swarmcache.values.usage import Use

HEARTBEAT_BUSY_S = 1.0
HEARTBEAT_IDLE_S = 10.0
# After a change of the usage. Even 10,000 nodes then stay within the tracker's HEARTBEATS_PER_S.
HEARTBEAT_USAGE_S = 5.0
# Only the replies tell a download that it waits for a slot, so two must fit into its stall timeout.
HEARTBEAT_STALL_FRACTION = 0.4
# The tracker replies to a heartbeat in milliseconds, and within 0.6 s under the highest load.
SILENT_S = 1.0


class Session:
    """What a node tells its tracker, and when."""

    def __init__(
        self,
        address: NodeAddress,
        life: int,
        period_s: Callable[[], float],
        progress: Callable[[], dict[VersionId, int]] = dict,
    ) -> None:
        """``life``: the daemon's incarnation number, which differs at every start.

        ``period_s`` returns how often the node's work needs a reply, and ``progress`` the
        percentage of its largest downloads by version id.
        """
        self.connected = False  # the connection to the tracker is up
        self.reason = "no connection to the tracker yet"  # why it is not
        self.is_loss_lasting = False  # see ``TrackerLost``
        self.is_registered = False  # the tracker has accepted this node on that connection
        self.disk = DiskStatus()  # as last measured
        self.disks_lost = 0  # how many cache directories are out of use
        self.disk_full = False  # not even eviction would make room
        self.asked_period_s = 0.0  # the heartbeat period that the tracker last asked for
        self.silent_mounts: list[tuple[str, float]] = []  # see ``MountsProbed``
        self.hung: dict[str, tuple[int, float]] = {}  # by file server: transfers, and since when

        self._address = address
        self._incarnation = life
        self._period_s = period_s
        self._progress = progress
        self._was_with_acting = False  # the last connection was to an acting tracker
        self._given_up_until_s = -math.inf  # when the leases that were not adopted expire
        self._heartbeat_at_s: float | None = None
        self._sent_s = 0.0  # when the last heartbeat or registration was sent
        self._unanswered_s = math.inf  # when the oldest heartbeat without a reply was sent
        self._silent_until_s = -math.inf  # the last reply that was late
        self._unannounced: list[VersionId] = []  # see ``announce_later``
        self._announces_with_heartbeat = False
        self._site: list[SiteCopy] | None = None  # the state of the site list
        self._site_due = False  # the tracker has not been told that state yet
        self._usage: dict[Use, int] = {}
        self._usage_outdated_since_s: float | None = None
        self._usage_due = False  # the tracker has not been told those two yet

        self._hits = 0
        self._misses = 0
        self._chunks = 0
        self._chunks_bytes = 0
        self.hit_bytes = 0
        self.fallbacks = dict.fromkeys(REASON_CODES, 0)
        self.recent_fallbacks = RecentFallbacks()
        self._fallbacks_due = False  # the tracker has not been told of some fallbacks yet
        self.evictions = EvictionReport()
        # The last three counters as the current tracker knows them, and as the real tracker does.
        self._reported = self._reported_to_tracker = NodeIncrease(evictions=self.evictions)

    def send(self, message: ToTracker, effects: list[NodeEffect]) -> None:
        """Send a message if the tracker is connected."""
        if not self.connected:
            return
        if isinstance(message, Join | Leave | Replicas):
            self._announce(effects)
        effects.append(SendToTracker(message))

    def announce_later(self, version_ids: list[VersionId], *, with_heartbeat: bool) -> None:
        """Announce replicas with the next change of what the node has or wants.

        ``with_heartbeat``: or with the next heartbeat, if that comes first.
        """
        if self.connected:
            self._unannounced += version_ids
            self._announces_with_heartbeat |= with_heartbeat

    def _announce(self, effects: list[NodeEffect]) -> None:
        self._announces_with_heartbeat = False
        while self._unannounced:
            effects.append(SendToTracker(Replicas(self._unannounced[:REPLICAS_MAX])))
            del self._unannounced[:REPLICAS_MAX]

    def begin(
        self,
        event: TrackerConnected,
        ranges: list[HeldLease],
        writes: list[HeldWrite],
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        """Register on a new connection. ``ranges``, ``writes``: this node's leases."""
        is_acting = event.is_acting
        self.connected = True
        self.is_loss_lasting = False
        # Leases beyond the message limit are not adopted, and therefore end.
        register = Register(
            self._address,
            now_s,
            ranges[:LOADS_MAX],
            self.disk,
            writes=writes,
            totals=self.totals(),
            from_acting=self._was_with_acting and not is_acting,
            hung=self.hung_mounts(now_s),
            failover=self._failover_report(event.failover),
            site=self._site,
        )
        self._site_due = False
        self._usage_due = bool(self._usage)
        self._was_with_acting = is_acting
        if not is_acting:  # it has not seen what an acting tracker was told
            self._reported = self._reported_to_tracker
            self._fallbacks_due = bool(self._unreported_fallbacks())
        self._sent_s = now_s
        self.send(register, effects)
        self.schedule_heartbeat(now_s)

    def leases_given_up(self, until_s: float) -> None:
        """Remember until when clients may still use leases that the tracker has not adopted.

        No later registration lists these leases, so the node reports this time in a roll call.
        """
        self._given_up_until_s = until_s

    def _failover_report(self, report: FailoverReport | None) -> FailoverReport | None:
        """The answer to the roll call, extended to the leases that this node has given up."""
        if report is None:
            return None
        return FailoverReport(
            report.acting_trackers, max(report.leases_until_s, self._given_up_until_s)
        )

    def end(self, reason: str, now_s: float) -> None:
        """The connection is lost."""
        self._unanswered_s = min(self._unanswered_s, now_s)
        self.connected = False
        self.is_registered = False
        self._unannounced.clear()
        self.reason = reason
        self._heartbeat_at_s = None

    # --- heartbeats -----------------------------------------------------------------------------

    def schedule_heartbeat(self, now_s: float) -> None:
        """(Re)schedule the heartbeat, since the node may have become busy."""
        if self.connected:
            has_news = self._fallbacks_due or self._site_due
            period_s = HEARTBEAT_BUSY_S if has_news else self._period_s()
            period_max_s = HEARTBEAT_USAGE_S if self._usage_due else HEARTBEAT_IDLE_S
            period_s = min(max(period_s, HEARTBEAT_BUSY_S), period_max_s)
            self._heartbeat_at_s = max(now_s, self._sent_s + period_s)

    def answered(self, now_s: float) -> None:
        """A tracker has replied to a registration or a heartbeat."""
        if now_s > self._unanswered_s + SILENT_S:
            self._silent_until_s = now_s
        self._unanswered_s = math.inf

    def was_silent(self, since_s: float, now_s: float) -> bool:
        """Whether a reply of the tracker was overdue at any time since then."""
        return now_s > self._unanswered_s + SILENT_S or self._silent_until_s > since_s

    def heartbeat_now(self, now_s: float) -> None:
        """Make the next heartbeat due immediately."""
        if self.connected:
            self._heartbeat_at_s = now_s

    def wake_at_s(self) -> float | None:
        """When ``tick`` is next due."""
        return self._heartbeat_at_s

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Send the heartbeat if it is due."""
        if self._heartbeat_at_s is not None and self._heartbeat_at_s <= now_s:
            heartbeat = Heartbeat(now_s, self.disk, self.totals())
            if self._has_increase():
                heartbeat.increase = self._take_increase()
            heartbeat.progress = self._progress()
            heartbeat.disks_lost = self.disks_lost
            heartbeat.disk_full = self.disk_full
            heartbeat.usage, self._usage_due = self._usage, False
            if self._usage_outdated_since_s is not None:
                heartbeat.usage_age_s = max(int(now_s - self._usage_outdated_since_s), 0)
            heartbeat.recent_fallbacks = self.recent_fallbacks.counts(now_s)
            if self._site_due:
                heartbeat.site, self._site_due = self._site, False
            if self.hung:
                heartbeat.hung = self.hung_mounts(now_s)
            if self._announces_with_heartbeat:
                self._announce(effects)
            self.send(heartbeat, effects)
            self._unanswered_s = min(self._unanswered_s, now_s)
            self._sent_s = now_s
            self.schedule_heartbeat(now_s)

    def report_site(self, copies: list[SiteCopy], now_s: float) -> None:
        """Replace the state of the site list."""
        self._site, self._site_due = copies, True
        self.schedule_heartbeat(now_s)

    def report_usage(
        self, usage: dict[Use, int], outdated_since_s: float | None, now_s: float
    ) -> None:
        """Replace the bytes by reason. ``outdated_since_s``: see ``DiskMeasured``."""
        if (usage, outdated_since_s) != (self._usage, self._usage_outdated_since_s):
            self._usage, self._usage_outdated_since_s = usage, outdated_since_s
            self._usage_due = True
            self.schedule_heartbeat(now_s)

    # --- hung transfers ---------------------------------------------------------------------------

    def report_hung(
        self, transfers: Iterable[tuple[str, float]], now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Replace the list of hung transfers, and tell the tracker of a change at once.

        ``transfers``: for each, its file server and the time of its last progress.
        """
        hung: dict[str, tuple[int, float]] = {}
        for file_server, since_s in sorted(transfers):
            count, oldest_s = hung.get(file_server, (0, since_s))
            hung[file_server] = (count + 1, oldest_s)
        for file_server, since_s in sorted(self.silent_mounts):
            hung.setdefault(file_server, (0, since_s))
        if hung != self.hung:
            effects.extend(WarnHung(name) for name in hung if name not in self.hung)
            self.hung = hung
            self.heartbeat_now(now_s)
            self.tick(now_s, effects)

    def hung_mounts(self, now_s: float) -> list[HungMount]:
        """The file servers with hung transfers or mounts, as many as fit into a message."""
        return [
            HungMount(file_server, transfers, max(now_s - since_s, 0.0))
            for file_server, (transfers, since_s) in self.hung.items()
        ][:LOADS_MAX]

    # --- counters ---------------------------------------------------------------------------------

    def count_hits(self, count: int, size_bytes: int) -> None:
        """Count cache hits. Any thread may call this, but not concurrently."""
        self._hits += count
        self.hit_bytes += size_bytes

    def count_fallbacks(self, counts: Mapping[str, int], now_s: float) -> None:
        """Count original paths that clients got, by reason code."""
        for code, count in counts.items():
            self.fallbacks[known_reason_code(code)] += count
            self.recent_fallbacks.add(known_reason_code(code), count, now_s)
        if counts and not self._fallbacks_due:
            self._fallbacks_due = True
            self.schedule_heartbeat(now_s)

    def count_misses(self, count: int) -> None:
        """Count cache misses."""
        self._misses += count

    def count_chunks(self, count: int, size_bytes: int) -> None:
        """Count chunks received from peers."""
        self._chunks += count
        self._chunks_bytes += size_bytes

    def totals(self) -> NodeTotals:
        """The counters since the daemon started."""
        requests = self._hits + self._misses
        return NodeTotals(self._incarnation, requests, self._hits, self._chunks, self._chunks_bytes)

    def _unreported_fallbacks(self) -> dict[str, int]:
        return dict(Counter(self.fallbacks) - Counter(self._reported.fallbacks))

    def _has_increase(self) -> bool:
        return (
            self._fallbacks_due
            or self.hit_bytes != self._reported.hit_bytes
            or self.evictions != self._reported.evictions
        )

    def _take_increase(self) -> NodeIncrease:
        """Return what has been counted since the last report, and mark it as reported."""
        hit_bytes = self.hit_bytes  # read once, since other threads add to it
        reported = self._reported.evictions or EvictionReport()
        increase = NodeIncrease(
            hit_bytes - self._reported.hit_bytes,
            self._unreported_fallbacks(),
            None if self.evictions == reported else combined(self.evictions, reported, -1),
        )
        self._reported = NodeIncrease(hit_bytes, dict(self.fallbacks), self.evictions)
        if not self._was_with_acting:
            self._reported_to_tracker = self._reported
        self._fallbacks_due = False
        return increase

    def check(self) -> None:
        """Assert the invariant."""
        assert self.connected == (self._heartbeat_at_s is not None), (
            "heartbeat and connection disagree"
        )
