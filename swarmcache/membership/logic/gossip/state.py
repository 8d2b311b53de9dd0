"""The gossip state machine: membership, node status and failure detection (SWIM with Lifeguard).

The daemon and the simulator feed it authenticated datagrams and send those that it returns. It
decides which received records to accept and which peer to contact when. Its parts are:

* ``members.py``: this node's own record, and queries. ``view.py``: the membership table.
* ``broadcast.py``: dissemination of updates to all nodes.
* ``anti_entropy.py``: requests for missed updates and missing addresses, and the replies.
* ``failure_detector.py``: probes. ``suspicion.py``: suspicions and tombstones.

A node publishes its status when it changes, and at least every ``period_s``. The period grows with
the cluster, so the bandwidth per node stays constant.

A member that fails a probe is suspected, and the suspicion is broadcast, to the suspect too. The
suspect refutes it by raising its *epoch*, which is SWIM's incarnation number. Otherwise the node
that suspected it declares it dead after a timeout and one final probe.

Invariants:

* Only a node itself asserts that it is alive. Other nodes relay its record with its age.
* Of two records of one node, the higher (epoch, seq) wins, so a restart always wins.
"""

from __future__ import annotations

from random import Random

from swarmcache.engine.logic.timers import Timers
from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.anti_entropy import (
    OVERDUE_S,
    SOON_S,
    AntiEntropy,
    MissingProfiles,
    SyncReplies,
)
from swarmcache.membership.logic.gossip.broadcast import CLAIMS_DEBT, Broadcast
from swarmcache.membership.logic.gossip.events import (
    ConnectOutcome,
    ConnectTried,
    DatagramReceived,
    GossipEffect,
    GossipEvent,
    Leaving,
    MembersChanged,
    SeedsKnown,
    StatusMeasured,
    TryConnect,
)
from swarmcache.membership.logic.gossip.failure_detector import (
    HELPERS,
    PROBE_S,
    Probe,
    ProbeResult,
    Probes,
)
from swarmcache.membership.logic.gossip.members import LocalRecord, Members
from swarmcache.membership.logic.gossip.payloads import (
    Ack,
    Digests,
    Introduction,
    Introductions,
    IntroductionsWanted,
    Nack,
    Numbered,
    Ping,
    PingFor,
    Profiles,
    ProfilesWanted,
    Received,
    Rumours,
    Section,
    Statuses,
    StatusesWanted,
    decode_payload,
    encode_ack,
    encode_nack,
    encode_ping,
    encode_ping_for,
    encode_profiles_wanted,
    encode_received,
    encode_rumours,
    encode_statuses,
    encode_statuses_wanted,
    stay,
)
from swarmcache.membership.logic.gossip.records import (
    AGE_AT,
    AGE_UNIT_S,
    EPOCH_BYTES,
    ID_BYTES,
    LASTING_BYTES,
    STATUS_BYTES,
    NodeProfile,
    NodeStatus,
    RumourKind,
    StatusRecord,
    body_tag,
    profile_tag,
    read_status,
    ring_id,
)
from swarmcache.membership.logic.gossip.sender import Outbox
from swarmcache.membership.logic.gossip.suspicion import (
    RECORD_AGE_MAX_S,
    Claim,
    ClaimResult,
    Claims,
)
from swarmcache.membership.logic.gossip.view import MEMBERS_MAX, Newcomer, View
from swarmcache.system.logic.time_passed import TimePassed

# A node's bandwidth budget, and the share for status records. With the burst after a pause, a node
# sends at most 15.8 kB/s over ten seconds. With 1,000 nodes and a status every 11 s, they use half.
BUDGET_BYTES_PER_S = 13_500.0
STATUS_BYTES_PER_S = 6_000.0
# The cost of one status record to each node: 32 bytes plus its share of headers, acks and
# retransmissions. With 1,000 nodes it is 50 bytes without loss and 83 with 25% loss.
STATUS_COST_BYTES = 66
PERIOD_S = 10.0
PERIOD_MAX_S = 120.0
# A node that has published no record for this many periods may be hung, even if it accepts
# connections.
HUNG_PERIODS = 3
PULL_PART = 0.2
PROFILES_EVERY_S = 0.5
CONTACT_GONE_S = 30.0
# A node that leaves cannot retransmit. With 25% loss, all five copies are lost once in 1,000 times.
LEAVE_COPIES = 5
SEEDS_MAX = 16
# Seeds contacted at once. Each replies with the members that it knows.
CONTACTS_MAX = 4
# How long a joining node keeps contacting its seeds. Some may be gone for good, and anti-entropy
# pauses meanwhile.
JOIN_S = 15.0
# A timer that fires this late means that this process was paused.
SLEPT_S = 1.0
assert RECORD_AGE_MAX_S > HUNG_PERIODS * PERIOD_MAX_S


class GossipState:
    """The gossip state of one node. Feed it ``TimePassed`` first.

    ``epoch``: the incarnation number, which must grow with each restart, such as milliseconds since
    1970. ``period_s``: the longest interval between status records, if the budget allows.
    """

    def __init__(
        self,
        profile: NodeProfile,
        epoch: int,
        rng: Random,
        *,
        budget_bytes_per_s: float = BUDGET_BYTES_PER_S,
        period_s: float = PERIOD_S,
    ) -> None:
        self.profile = profile
        self._rng = rng
        self._own_id = ring_id(profile.address.node)
        self._period_min_s = period_s
        # A smaller budget lengthens the period. Otherwise most status records would be dropped.
        share = min(budget_bytes_per_s / BUDGET_BYTES_PER_S, 1.0)
        self._status_bytes_per_s = share * STATUS_BYTES_PER_S
        self._left = False
        self._timers: Timers[tuple[str, int]] = Timers()
        self._view = View(self._own_id, epoch)
        self._own = LocalRecord(profile, epoch, self._view)
        self._claims = Claims(self._view, self._timers, rng)
        self.members = Members(self._own, self._view, self._claims.gone, rng)
        self._outbox = Outbox(self.members, budget_bytes_per_s)
        self._broadcast = Broadcast(self._view, self.members, self._outbox, self._timers)
        self._probes = Probes(self._timers)
        self._anti_entropy = AntiEntropy(self._view, rng)
        self._sync_replies = SyncReplies(self._view, self.members, self._outbox, self._anti_entropy)
        self._unprofiled = MissingProfiles()
        self._introduced = False
        self._joins_until_s = 0.0
        self._alive: dict[str, None] = {}
        self._dead: dict[str, None] = {}
        for kind in ("probe", "publish", "sync", "pull", "contact"):
            self._timers.set((kind, 0), 0.0)
        self._begun = False

    # --- state machine interface ------------------------------------------------------------------

    def handle(self, event: GossipEvent, now_s: float) -> list[GossipEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[GossipEffect] = []
        if self._left:
            return effects
        if not self._begun:
            self._begin(now_s)
        due_s = self.wake_at_s()
        if due_s is not None and now_s - due_s > SLEPT_S:
            self._on_local_pause(now_s)
        match event:
            case DatagramReceived():
                self._receive(event, now_s, effects)
            case TimePassed():
                pass  # Timers are run below, after every event.
            case ConnectTried():
                self._take_connect(event, now_s, effects)
            case StatusMeasured():
                self._measure(event.status, now_s)
            case SeedsKnown():
                self._contact_seeds(event.addresses, now_s, effects)
            case Leaving():
                self._leave(now_s, effects)
                return effects
        while (due := self._timers.pop_first_due(now_s)) is not None:
            kind, number = due
            self._on_timer(kind, number, now_s, effects)
        if self._alive or self._dead:
            effects.append(MembersChanged(list(self._alive), list(self._dead)))
            self._alive.clear()
            self._dead.clear()
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        return None if self._left else self._timers.next_at_s()

    def check(self) -> None:
        view, claims, broadcast = self._view, self._claims, self._broadcast
        for part in (view, claims, broadcast, self._anti_entropy, self._probes, self._timers):
            part.check()

    # --- queries ----------------------------------------------------------------------------------

    def period_s(self) -> float:
        """The longest interval between a node's status records; it grows with the cluster. A record
        is rarely more than a few seconds older than this."""
        wanted_s = (len(self._view) + 1) * STATUS_COST_BYTES / self._status_bytes_per_s
        return min(max(wanted_s, self._period_min_s), max(PERIOD_MAX_S, self._period_min_s))

    def hangs_since_s(self, now_s: float) -> float:
        """A node whose latest record is older than this time is hung or partitioned from us."""
        return now_s - HUNG_PERIODS * self.period_s()

    # --- timers -----------------------------------------------------------------------------------

    def _begin(self, now_s: float) -> None:
        """Start the timers at random offsets, so that nodes that start together drift apart."""
        self._begun = True
        self._own.made_s = now_s
        self._joins_until_s = now_s + JOIN_S
        self._outbox.budget.saved(now_s)
        for kind, span_s in (("probe", 1.0), ("publish", self._period_min_s), ("sync", 2.0),
                             ("pull", 2.0), ("contact", CONTACT_GONE_S)):  # fmt: skip
            self._timers.set((kind, 0), now_s + self._rng.random() * span_s)

    def _on_local_pause(self, now_s: float) -> None:
        """This process was paused, so missed replies are no evidence against other nodes."""
        self._probes.on_local_pause()
        self._broadcast.on_local_pause(now_s)
        self._claims.on_local_pause(now_s)

    def _on_timer(self, kind: str, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        match kind:
            case "flush" | "flight" | "silent":
                self._broadcast.due(kind, number, now_s, effects)
            case "ping":
                due = self._probes.due(number, now_s)
                if isinstance(due, ProbeResult):
                    self._on_probe_result(due, now_s, effects)
                elif not due.rounds:
                    self._ping(due.target, due.number, now_s, effects)
                else:
                    self._probe_indirectly(due, now_s, effects)
            case "probe":
                self._probe_next(now_s, effects)
            case "publish":
                self._publish_next(now_s)
            case "sync":
                self._sync(now_s, effects)
            case "pull":
                self._pull(now_s, effects)
            case "profiles":
                self._ask_for_profiles(now_s, effects)
            case "contact":
                self._contact_gone(now_s, effects)
                self._forget_unreachable(now_s)
            case "suspect":
                self._final_probe(number, now_s, effects)
            case "forget":
                self._claims.expire_tombstone(number)
            case "nack":
                self._nack_late(number, now_s, effects)
            case _:
                assert kind == "help", f"a deadline of kind {kind}"
                self._probes.stop_helping(number)

    def _reschedule(self, kind: str, after_s: float, now_s: float) -> None:
        """Schedule a periodic timer, with 10% jitter."""
        self._timers.set((kind, 0), now_s + after_s * (0.9 + 0.2 * self._rng.random()))

    # --- this node's status -----------------------------------------------------------------------

    def _measure(self, status: NodeStatus, now_s: float) -> None:
        due_s = self._own.measure(status, self.period_s())
        if due_s is not None:
            self._timers.set_by(("publish", 0), max(due_s, now_s))

    def _publish_next(self, now_s: float) -> None:
        """Publish the next record. A large cluster defers it during a mass join, because membership
        is worth more than disk status."""
        period_s = self.period_s()
        is_large = period_s > self._period_min_s
        if is_large and self._anti_entropy.flooded and now_s - self._own.made_s < PERIOD_MAX_S:
            # At a random time, so that the nodes do not all publish when the join ends.
            self._timers.set(("publish", 0), now_s + SOON_S + self._rng.random() * period_s)
        else:
            self._publish(now_s, urgent=False)

    def _publish(self, now_s: float, *, urgent: bool) -> None:
        """Broadcast a new record of this node."""
        urgent = self._own.renew(now_s) or urgent
        routes = self._broadcast.routes(self._own_id)
        self._broadcast.pass_statuses(routes, [self._own_id], now_s, urgent=urgent)
        self._reschedule("publish", self.period_s(), now_s)

    def _introduce(self, now_s: float) -> None:
        """Announce this node to all known members. Nodes that start at the same time find each
        other through anti-entropy."""
        self._introduced = True
        self._publish(now_s, urgent=True)
        # Repeat it when more members are known: a relay may have had an empty view.
        self._timers.set_by(("publish", 0), now_s + 2 * SOON_S)

    def _refute(self, epoch: int, now_s: float) -> None:
        """Refute a false claim about this node by moving to a higher incarnation."""
        if self._own.refute(epoch):
            self._probes.adjust_health(1)
            self._publish(now_s, urgent=True)

    def _leave(self, now_s: float, effects: list[GossipEffect]) -> None:
        """Announce that this node leaves. It cannot retransmit, so it sends several copies."""
        own = self._own
        claim = Claim(RumourKind.LEFT, own.subject, own.epoch, own.seq, own.subject, now_s)
        for target, limit, _ in self._broadcast.routes(self._own_id):
            payload = encode_rumours(limit, [claim.packed(now_s)])
            for _ in range(LEAVE_COPIES):
                self._outbox.send(target, payload, effects)
        self._left = True

    # --- datagrams ------------------------------------------------------------------------------

    def _receive(self, event: DatagramReceived, now_s: float, effects: list[GossipEffect]) -> None:
        sender = int.from_bytes(event.sender_id, "big")
        try:
            sections = decode_payload(event.payload)
        except BadMessage:
            return
        if sender == self._own_id or len(event.sender_id) != ID_BYTES:
            return
        self._probes.heard(sender, now_s)
        self._broadcast.heard(sender)
        for section in sections:
            self._take(section, sender, now_s, effects)
        self._outbox.send_replies(sender, effects)

    def _take(
        self, section: Section, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        match section:
            case Statuses():
                self._take_statuses(section, sender, now_s)
            case Numbered():
                receipts = self._broadcast.receipts(sender, section.number)
                self._outbox.reply(encode_received(receipts))
            case Received():
                self._broadcast.confirmed(sender, section.numbers, now_s)
            case Rumours():
                self._take_rumours(section, sender, now_s, effects)
            case Profiles():
                self._take_profiles(section, now_s)
            case Ping() | PingFor():
                self._answer_ping(section, sender, now_s, effects)
            case Ack():
                self._take_ack(section.number, now_s, effects)
            case Nack():
                self._probes.nacked(section.number)
            case ProfilesWanted():
                self._sync_replies.profiles(section.subjects, sender, now_s, effects)
            case StatusesWanted():
                since_s = self._latest_s(now_s)
                self._sync_replies.statuses(section.subjects, since_s, sender, now_s, effects)
            case Digests():
                self._sync_replies.digests(section, sender, now_s, effects)
            case Introductions():
                self._take_introductions(section.members, sender, now_s)
            case IntroductionsWanted():
                self._sync_replies.introductions(section, sender, now_s, effects)

    # --- status records -------------------------------------------------------------------------

    def _take_statuses(self, section: Statuses, sender: int, now_s: float) -> None:
        """The hot path. The usual case, the next record of a known member, is handled inline."""
        view = self._view
        records, packed = view.records, section.packed
        news: list[int] = []
        urgent: list[int] = []
        reach = view.reach(section.limit)
        for start in range(0, len(packed), STATUS_BYTES):
            end = start + STATUS_BYTES
            subject = int.from_bytes(packed[start : start + ID_BYTES], "big")
            index = view.find(subject)
            if index >= 0:
                at = index * STATUS_BYTES
                stamp = packed[start + ID_BYTES : start + AGE_AT]
                known = records[at + ID_BYTES : at + AGE_AT]
                if known >= stamp:
                    if reach > view.reaches[index] and known == stamp:
                        view.reaches[index] = reach
                        urgent.append(subject)
                    continue
                if (
                    known.startswith(stamp[:EPOCH_BYTES])
                    and not view.suspected[index]
                    and records.endswith(packed[end - LASTING_BYTES : end], at, at + STATUS_BYTES)
                ):
                    age = packed[start + AGE_AT] << 8 | packed[start + AGE_AT + 1]
                    view.made_s[index] = now_s - age * AGE_UNIT_S
                    records[at : at + STATUS_BYTES] = packed[start:end]
                    view.reaches[index] = reach
                    if view.profiles[index] is not None:
                        news.append(subject)
                    else:
                        self._lack_profile(subject, sender, section.limit, now_s)
                    continue
            record = read_status(packed[start:end])
            if self._take_unusual(record, index, sender, now_s):
                index = view.find(subject)
                view.reaches[index] = reach
                profile = view.profiles[index]
                if profile is not None:
                    urgent.append(subject)
                if profile is None or profile_tag(profile) != body_tag(record.body):
                    self._lack_profile(subject, sender, section.limit, now_s)
        if news or urgent:
            routes = self._broadcast.routes(section.limit)
            if news and routes:
                self._broadcast.pass_statuses(routes, news, now_s, urgent=False)
            if urgent and routes:
                self._broadcast.pass_statuses(routes, urgent, now_s, urgent=True)

    def _take_unusual(self, record: StatusRecord, index: int, sender: int, now_s: float) -> bool:
        """Handle a record of a new member, a new incarnation, a suspect, a tombstoned node or this
        node. Return whether it was accepted."""
        made_s = now_s - record.age * AGE_UNIT_S
        if record.subject == self._own_id:
            if (record.epoch, record.seq) > (self._own.epoch, self._own.seq):
                # From an earlier incarnation whose clock was ahead.
                self._refute(record.epoch, now_s)
            return False
        if index < 0:
            return self._take_new(record, made_s, sender, now_s)
        view = self._view
        if record.epoch > view.epoch(index):
            self._broadcast.forget_receipts(record.subject)
            self._anti_entropy.news += 1
        view.replace(index, record, made_s)
        self._claims.on_record(record.subject, record.epoch, made_s)
        return True

    def _take_new(self, record: StatusRecord, made_s: float, sender: int, now_s: float) -> bool:
        if not self._admits(record, made_s, sender, now_s):
            return False
        profile = None
        former = self._claims.readmit(record.subject)
        if former is not None and former.profile is not None:
            tag = profile_tag(former.profile)
            profile = former.profile if tag == body_tag(record.body) else None
        self._view.insert(record, made_s, profile)
        self._anti_entropy.news += 1
        if profile is not None:
            self._report_alive(profile)
        return True

    def _admits(
        self, record: StatusRecord, made_s: float, sender: int, now_s: float, others: int = 0
    ) -> bool:
        """Whether this record makes a non-member a member. ``others``: the number of nodes that are
        about to be added with it."""
        self._broadcast.forget_receipts(record.subject)
        denial = self._claims.denial_of(record, made_s)
        if denial is not None:
            self._outbox.reply(_for_one(sender, denial, now_s))
            return False
        return now_s - made_s <= RECORD_AGE_MAX_S and len(self._view) + others < MEMBERS_MAX

    def _take_introductions(self, members: list[Introduction], sender: int, now_s: float) -> None:
        """Add the members of an anti-entropy reply. One that is known by now may lack its
        profile."""
        newcomers: dict[int, Newcomer] = {}
        others: list[NodeProfile] = []
        for packed, profile in members:
            record = read_status(packed)
            made_s = now_s - record.age * AGE_UNIT_S
            if self._view.find(record.subject) >= 0 or record.subject == self._own_id:
                others.append(profile)
            elif self._admits(record, made_s, sender, now_s, len(newcomers)):
                self._claims.readmit(record.subject)
                newcomers[record.subject] = (record, packed, made_s, profile)
                self._report_alive(profile)
        self._view.insert_all([newcomers[subject] for subject in sorted(newcomers)])
        self._anti_entropy.answered(len(newcomers))
        self._take_profiles(Profiles(others), now_s)

    def _report_alive(self, profile: NodeProfile) -> None:
        node = profile.address.node
        self._dead.pop(node, None)
        self._alive[node] = None

    def _report_dead(self, profile: NodeProfile | None) -> None:
        if profile is not None:
            node = profile.address.node
            self._alive.pop(node, None)
            self._dead[node] = None

    # --- profiles -------------------------------------------------------------------------------

    def _take_profiles(self, section: Profiles, now_s: float) -> None:
        view = self._view
        for profile in section.profiles:
            subject = ring_id(profile.address.node)
            index = view.find(subject)
            if index < 0 or profile_tag(profile) != body_tag(view.body(index)):
                continue
            missed = self._unprofiled.pop(subject)
            known = view.profiles[index]
            if known == profile:
                continue
            view.set_profile(index, profile)
            if known is None:
                self._report_alive(profile)
                if missed is not None:
                    routes = self._broadcast.routes(missed.limit)
                    self._broadcast.pass_statuses(routes, [subject], now_s, urgent=False)
        if not self._introduced and view.reachable:
            self._introduce(now_s)

    def _lack_profile(self, subject: int, sender: int, limit: int, now_s: float) -> None:
        self._unprofiled.add(subject, sender, limit)
        self._timers.set_by(("profiles", 0), now_s + PROFILES_EVERY_S / 2)

    def _ask_for_profiles(self, now_s: float, effects: list[GossipEffect]) -> None:
        if self._anti_entropy.flooded:  # The profiles will arrive with the introductions.
            self._reschedule("profiles", PROFILES_EVERY_S, now_s)
            return
        fallback = next(iter(self.members.some(1)), None)
        for peer, subjects in self._unprofiled.requests(self._outbox.reaches, fallback):
            self._outbox.send(peer, encode_profiles_wanted(subjects), effects)
        if self._unprofiled:
            self._reschedule("profiles", PROFILES_EVERY_S, now_s)

    def _forget_unreachable(self, now_s: float) -> None:
        """Drop silent members whose address is unknown. They cannot be probed, and may have failed
        with all nodes that knew the address. They get no tombstone, so any record brings them back.
        """
        for subject in sorted(self._view.unreachable):
            if not self._is_fresh(subject, now_s):
                self._claims.clear_suspicion(subject)
                self._view.remove(self._view.find(subject))
                self._unprofiled.pop(subject)
                self._broadcast.lost(subject)

    # --- seeds and anti-entropy -------------------------------------------------------------------

    def _contact_seeds(
        self, addresses: list[str], now_s: float, effects: list[GossipEffect]
    ) -> None:
        """Introduce this node to some of the seeds that are not live members already."""
        non_members = [
            address
            for address in addresses[:SEEDS_MAX]
            if address != self.profile.address.node and not self.members.is_live(address)
        ]
        if non_members and not self._view.reachable:
            self._joins_until_s = now_s + JOIN_S
        for address in non_members:
            self._outbox.hint(address)
        for address in non_members[:1]:
            self._greet(address, now_s, effects)
        for address in non_members[1:CONTACTS_MAX]:
            self._contact(address, now_s, effects)

    def _greet(self, address: str, now_s: float, effects: list[GossipEffect]) -> None:
        """Introduce this node to a non-member and request its members."""
        self._contact(address, now_s, effects)
        self._ask(ring_id(address), self._anti_entropy.members_request(), now_s, effects)

    def _contact(self, address: str, now_s: float, effects: list[GossipEffect]) -> None:
        ping = encode_ping(self._probes.new_number(), self.profile.address.node)
        self._outbox.send_to(
            address, ping + self._own.introduction(ring_id(address), now_s), effects
        )

    def _ask(self, subject: int, request: bytes, now_s: float, effects: list[GossipEffect]) -> None:
        """Send an anti-entropy request, with our introduction in case the peer does not know us."""
        self._outbox.send(subject, self._own.introduction(subject, now_s) + request, effects)

    def _contact_gone(self, now_s: float, effects: list[GossipEffect]) -> None:
        """Contact a random dead node, so that a partition heals."""
        self._reschedule("contact", CONTACT_GONE_S, now_s)
        dead = self.members.dead()
        if dead:
            self._greet(self._rng.choice(dead), now_s, effects)

    def _sync(self, now_s: float, effects: list[GossipEffect]) -> None:
        """Send the next anti-entropy request. While joining with few members, send it to a seed,
        since the seeds asked so far may have had empty views too."""
        non_members = []
        if self._view.reachable < SEEDS_MAX and now_s < self._joins_until_s:
            non_members = self._outbox.non_members()
        request = self._anti_entropy.next_request()
        if non_members:
            self._greet(self._rng.choice(non_members), now_s, effects)
            self._reschedule("sync", SOON_S, now_s)
            return
        for peer in self.members.some(1, latest=self._anti_entropy.asked_part()):
            self._ask(peer, request, now_s, effects)
        self._reschedule(
            "sync", self._anti_entropy.pause_s(self._outbox.budget.saved(now_s)), now_s
        )

    def _pull(self, now_s: float, effects: list[GossipEffect]) -> None:
        """Request overdue records, which were lost on the way."""
        tick_s = PULL_PART * self.period_s()
        self._reschedule("pull", tick_s, now_s)
        if self._anti_entropy.flooded:
            return
        latest_s = self._latest_s(now_s)
        subjects = self._anti_entropy.overdue(latest_s - 3 * tick_s, latest_s)
        for peer in self.members.some(1) if subjects else []:
            self._outbox.send(peer, encode_statuses_wanted(subjects), effects)

    def _latest_s(self, now_s: float) -> float:
        """A record made before this time should have been superseded by now."""
        return now_s - (1.1 * self.period_s() + OVERDUE_S)

    # --- probes ---------------------------------------------------------------------------------

    def _probe_next(self, now_s: float, effects: list[GossipEffect]) -> None:
        self._reschedule("probe", PROBE_S * self._probes.health_multiplier, now_s)
        self._ask_for_unconfirmed()
        target = self._probes.next_target(self._view)
        if target is not None:
            self._begin_probe(target, now_s, effects, final=False)

    def _begin_probe(
        self, target: int, now_s: float, effects: list[GossipEffect], *, final: bool
    ) -> Probe | None:
        probe = self._probes.begin(target, len(self._view) + 1, now_s, final=final)
        if probe is not None:
            self._ping(target, probe.number, now_s, effects)
        return probe

    def _ping(self, target: int, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        """Ping a member. A suspect also gets the suspicion, so that it can refute it."""
        payload = encode_ping(number, self.profile.address.node)
        suspicion = self._claims.suspicion_of(target)
        if suspicion is not None:
            payload += _for_one(target, suspicion, now_s)
        payload += self._broadcast.piggyback(target, now_s, heard=False)
        self._outbox.send(target, payload, effects)

    def _probe_indirectly(self, probe: Probe, now_s: float, effects: list[GossipEffect]) -> None:
        """No direct ack: probe indirectly through helpers, and over TCP in parallel."""
        helpers = [each for each in self._probes.witnesses(probe) if self._outbox.reaches(each)]
        if not helpers:
            helpers = [each for each in self.members.some(HELPERS + 1) if each != probe.target]
        for helper in helpers[:HELPERS]:
            self._outbox.send(helper, encode_ping_for(probe.number, probe.target), effects)
        probe.helpers += len(helpers[:HELPERS])
        if probe.rounds > 1 or not probe.final:
            self._ping(probe.target, probe.number, now_s, effects)
        profile = self.members.profile_of(probe.target)
        if profile is not None:
            effects.append(TryConnect(profile.address.node))

    def _answer_ping(
        self, ping: Ping | PingFor, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        if isinstance(ping, Ping):
            payload = encode_ack(ping.number) + self._broadcast.piggyback(sender, now_s, heard=True)
            if ring_id(ping.address) == sender:
                self._outbox.send_to(ping.address, payload, effects)
                if self.members.profile_of(sender) is None:
                    self._outbox.hint(ping.address)
                if self._view.find(sender) < 0:  # An unknown node: prompt it to introduce itself.
                    self._contact(ping.address, now_s, effects)
            return
        number = None
        if self.members.profile_of(ping.target) is not None:
            number = self._probes.help(ping.number, sender, now_s)
        if number is None:
            self._outbox.reply(encode_nack(ping.number))
            return
        self._ping(ping.target, number, now_s, effects)

    def _nack_late(self, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        helping = self._probes.helps(number)
        if helping is not None:
            theirs, asker = helping
            self._outbox.send(asker, encode_nack(theirs), effects)

    def _take_ack(self, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        helping = self._probes.stop_helping(number)
        if helping is not None:
            theirs, asker = helping
            self._outbox.send(asker, encode_ack(theirs), effects)
            return
        result = self._probes.acked(number)
        if result is not None:
            self._on_probe_result(result, now_s, effects)

    def _take_connect(self, tried: ConnectTried, now_s: float, effects: list[GossipEffect]) -> None:
        subject = ring_id(tried.node)
        if tried.outcome is ConnectOutcome.REFUSED:
            self._probes.refused(subject)
        elif tried.outcome is ConnectOutcome.ACCEPTED and self._is_fresh(subject, now_s):
            for result in self._probes.connected(subject):
                self._on_probe_result(result, now_s, effects)

    def _ask_for_unconfirmed(self) -> None:
        """Move the members that have not acked a broadcast to the front of the probe order."""
        for subject in self._broadcast.unconfirmed:
            self._probes.ask_next(subject)
        self._broadcast.unconfirmed.clear()

    def _is_fresh(self, subject: int, now_s: float) -> bool:
        """Whether the member has a recent record. Only then does an accepted TCP connection show
        that it is alive, since the kernel also accepts for a hung daemon."""
        index = self._view.find(subject)
        if index < 0:
            return False
        return self._view.made_s[index] > self.hangs_since_s(now_s)

    # --- suspicion and death ----------------------------------------------------------------------

    def _on_probe_result(
        self, result: ProbeResult, now_s: float, effects: list[GossipEffect]
    ) -> None:
        probe, subject = result.probe, result.probe.target
        index = self._view.find(subject)
        if index < 0:
            return
        if result.alive:
            self._claims.clear_suspicion(subject)
        elif self._view.made_s[index] > probe.began_s:
            pass  # It has published a record since the probe began.
        elif probe.final and not self._claims.suspected_since(subject, probe.began_s):
            pass  # It has refuted the suspicion meanwhile.
        elif not result.reliable:
            if probe.final:
                self._claims.postpone(subject, now_s)
        elif probe.final:
            claim = self._claims.confirm_dead(index, now_s)
            self._lose(subject)
            self._broadcast_claim(claim, now_s, effects)
        else:
            accusation = self._claims.suspect(index, now_s, sure=probe.refused)
            if accusation is not None:
                self._broadcast_claim(accusation, now_s, effects)

    def _broadcast_claim(self, claim: Claim, now_s: float, effects: list[GossipEffect]) -> None:
        """Broadcast this node's own claim, first to its subject, which may refute it."""
        self._outbox.send(claim.subject, _for_one(claim.subject, claim, now_s), effects)
        self._broadcast.forward_claim(claim, self._own_id, now_s)

    def _final_probe(self, subject: int, now_s: float, effects: list[GossipEffect]) -> None:
        """The suspicion has timed out. Probe once more before declaring the member dead."""
        probe = self._begin_probe(subject, now_s, effects, final=True)
        self._claims.postpone(subject, now_s)
        if probe is not None:
            self._probes.next_round(probe, now_s)
            self._probe_indirectly(probe, now_s, effects)

    def _lose(self, subject: int) -> None:
        self._unprofiled.pop(subject)
        self._broadcast.lost(subject)
        self._report_dead(self._claims.gone[subject].profile)

    def _take_rumours(
        self, section: Rumours, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        reach = self._view.reach(section.limit)
        for rumour in section.rumours:
            claim = Claim(*rumour[:5], now_s - rumour.age * AGE_UNIT_S)
            if claim.subject == self._own_id:
                self._refute(claim.epoch, now_s)
                # The broadcast takes time, so send the refutation to the sender directly.
                self._outbox.reply(encode_statuses(stay(sender), [self._own.packed(now_s)]))
                continue
            heard = self._claims.receive(claim, reach, now_s)
            if heard is ClaimResult.REFUTED:
                self._send_refutation(claim, sender, now_s, effects)
            elif heard is not ClaimResult.KNOWN:
                if heard is ClaimResult.GONE:
                    self._lose(claim.subject)
                self._broadcast.forward_claim(claim, section.limit, now_s)

    def _send_refutation(
        self, claim: Claim, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        """Reply with the newer record that refutes the claim. The sender may repeat its claim, and
        only the budget ends that exchange."""
        if self._outbox.budget.saved(now_s) < -CLAIMS_DEBT:
            return
        status = self.members.packed(claim.subject, now_s)
        if status is not None:
            self._outbox.reply(encode_statuses(stay(sender), [status]))
        if claim.kind is RumourKind.DEAD:  # Let the subject refute it too.
            self._outbox.send(claim.subject, _for_one(claim.subject, claim, now_s), effects)


def _for_one(target: int, claim: Claim, now_s: float) -> bytes:
    return encode_rumours(stay(target), [claim.packed(now_s)])
