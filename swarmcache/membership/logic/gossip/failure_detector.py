"""The failure detector: two direct pings, then indirect pings and a TCP connection in parallel.

This is SWIM (Das, Gupta, Motivala 2002) with Lifeguard's local health (Dadgar, Phillips, Currey
2018): a node that may itself be faulty lengthens its timeouts and suspects no other node.

If most members have failed, random helpers are silent too, and the survivors would consider
themselves faulty for ever. So an unhealthy node picks *witnesses* as helpers, the nodes that it
heard from last, and their replies restore its health.

Also tracks the indirect pings that this node sends for others.

Invariants: a probe has one result; ``health`` lies between 0 (healthy) and ``HEALTH_MAX``.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator

from msgspec import Struct, field

from swarmcache.engine.logic.timers import Timers
from swarmcache.membership.logic.gossip.view import View

# SWIM and memberlist use one probe a second and a 0.5 s timeout on a LAN. That leaves time for two
# pings: with 25% loss, 56% of live nodes ack the first and 81% one of the two, whereas an indirect
# round costs ten datagrams.
PROBE_S = 1.0
DIRECT_S = 0.25
DIRECT_PINGS = 2
INDIRECT_S = 0.75
# With 25% loss, a live node fails one indirect round 6 times in 100, and two rounds once in 500.
# The final probe has three, since few helpers know the target's address in a cluster that has just
# started.
ROUNDS_MIN = 2
FINAL_ROUNDS = 3
HELPERS = 3
HEALTH_MAX = 8
# A node whose health score is above this suspects no other node.
ACCUSING_HEALTH_MAX = 4
# A node last heard this long before the latest one is no witness: it may have failed too.
WITNESS_S = 3.0
PROBES_MAX = 256
# A helper sends its nack before the requester times out, and keeps the request a little longer.
HELPING_MAX = 256
HELP_NACK_S = 0.4
HELP_S = 2.0


class Probe(Struct):
    """A probe in progress.

    ``final``: the last probe of a suspect before it is declared dead. ``pings``: direct pings sent.
    ``rounds``: indirect rounds. ``heard``: some datagram has arrived since the probe began, so this
    node is not isolated. ``refused``: the TCP connection was refused.
    """

    target: int
    number: int
    final: bool
    began_s: float
    rounds_max: int
    pings: int = 1
    rounds: int = 0
    helpers: int = 0
    nacks: int = 0
    heard: bool = False
    refused: bool = False


class ProbeResult(Struct):
    """The result of a probe. ``reliable``: this node is healthy enough to trust a failure."""

    probe: Probe
    alive: bool
    reliable: bool


class Probes(Struct):
    """One node's probes in progress.

    ``timers`` belongs to ``Gossip``. On "ping" it calls ``due``, on "nack" it sends a nack to the
    requester that ``helps`` returns, and on "help" it calls ``stop_helping``.
    """

    timers: Timers[tuple[str, int]]
    health: int = 0
    _helping: dict[int, tuple[int, int]] = field(default_factory=dict)
    _probes: dict[int, Probe] = field(default_factory=dict)
    _heard_s: dict[int, float] = field(default_factory=dict)  # most recent last
    _first: dict[int, None] = field(default_factory=dict)  # priority targets, as a stack
    _step: int = -1  # ring positions from this node to the last target
    _numbers: int = 0

    @property
    def health_multiplier(self) -> int:
        """Lifeguard's local health multiplier, which scales all probe timeouts."""
        return 1 + self.health

    def adjust_health(self, change: int) -> None:
        """A positive change means less healthy."""
        self.health = min(max(self.health + change, 0), HEALTH_MAX)

    def new_number(self) -> int:
        self._numbers = (self._numbers + 1) & 0xFFFFFFFF
        return self._numbers

    def next_target(self, view: View) -> int | None:
        """Round robin in ring order, starting after this node.

        Nodes that started together thus probe different members, and each member is probed within
        one round. With SWIM's shuffled lists it can take two.
        """
        while self._first:
            target, _ = self._first.popitem()
            if self._can_ask(target, view):
                return target
        own, count = bisect_left(view.ring, view.own_id), len(view)
        for _ in range(count):
            self._step = (self._step + 1) % count
            target = view.ring[(own + self._step) % count]
            if self._can_ask(target, view):
                return target
        return None

    def _can_ask(self, target: int, view: View) -> bool:
        index = view.find(target)
        return index >= 0 and view.profiles[index] is not None and not self.asks_for(target)

    def ask_next(self, target: int) -> None:
        """Probe this member next."""
        self._first[target] = None

    def asks_for(self, target: int) -> bool:
        return any(probe.target == target for probe in self._probes.values())

    def begin(self, target: int, nodes: int, now_s: float, *, final: bool) -> Probe | None:
        """Start a probe, whose first ping the caller sends. None if too many are in progress.

        Every false suspicion is broadcast, and ten times as many ``nodes`` make ten times as many
        probes. One more round per factor of ten keeps the cost per node constant.
        """
        if len(self._probes) >= PROBES_MAX:
            return None
        rounds_max = FINAL_ROUNDS if final else max(ROUNDS_MIN, math.ceil(math.log10(nodes)))
        probe = Probe(target, self.new_number(), final, now_s, rounds_max)
        self._probes[probe.number] = probe
        self.timers.set(("ping", probe.number), now_s + DIRECT_S * self.health_multiplier)
        return probe

    def next_round(self, probe: Probe, now_s: float) -> None:
        """Start an indirect round."""
        probe.rounds += 1
        self.timers.set(("ping", probe.number), now_s + INDIRECT_S * self.health_multiplier)

    def heard(self, sender: int, now_s: float) -> None:
        """A datagram has arrived from any node."""
        for probe in self._probes.values():
            probe.heard = True
        self._heard_s.pop(sender, None)
        self._heard_s[sender] = now_s
        if len(self._heard_s) > HELPERS:
            del self._heard_s[next(iter(self._heard_s))]

    def witnesses(self, probe: Probe) -> list[int]:
        """The preferred helpers for this probe; none while this node is healthy."""
        if not self.health:
            return []
        since_s = max(self._heard_s.values(), default=0.0) - WITNESS_S
        heard = self._heard_s.items()
        return [each for each, at_s in heard if at_s >= since_s and each != probe.target]

    def acked(self, number: int) -> ProbeResult | None:
        """Handle an ack. None if no probe waits for it."""
        probe = self._probes.pop(number, None)
        if probe is None:
            return None
        self.timers.set(("ping", number), None)
        self.adjust_health(-1)
        return ProbeResult(probe, alive=True, reliable=True)

    def nacked(self, number: int) -> None:
        """A helper is alive but has no ack from the target yet."""
        probe = self._probes.get(number)
        if probe is not None:
            probe.nacks += 1

    def connected(self, target: int) -> Iterator[ProbeResult]:
        """A TCP connection was accepted, which ends all probes of this target."""
        for probe in [each for each in self._probes.values() if each.target == target]:
            del self._probes[probe.number]
            self.timers.set(("ping", probe.number), None)
            yield ProbeResult(probe, alive=True, reliable=True)

    def refused(self, target: int) -> None:
        """A TCP connection was refused. Packet loss cannot cause that, so this round is the last. A
        firewall can, so the helpers' replies still count."""
        for probe in self._probes.values():
            if probe.target == target and probe.rounds:
                probe.refused = True

    def due(self, number: int, now_s: float) -> Probe | ProbeResult:
        """Handle a "ping" timer. Return the result, or the probe if it continues: with a direct
        ping while ``rounds`` is 0, otherwise with an indirect round."""
        probe = self._probes[number]
        if not probe.rounds and probe.pings < DIRECT_PINGS:
            probe.pings += 1
            self.timers.set(("ping", number), now_s + DIRECT_S * self.health_multiplier)
            return probe
        if probe.refused or probe.rounds == probe.rounds_max:
            del self._probes[number]
            return self._without_answer(probe)
        self.next_round(probe, now_s)
        return probe

    def help(self, theirs: int, asker: int, now_s: float) -> int | None:
        """Accept a request for an indirect ping, which the requester numbered ``theirs``. Return
        the number of our own ping, or None if there are too many."""
        if len(self._helping) >= HELPING_MAX:
            return None
        number = self.new_number()
        self._helping[number] = (theirs, asker)
        self.timers.set(("nack", number), now_s + HELP_NACK_S)
        self.timers.set(("help", number), now_s + HELP_S)
        return number

    def helps(self, number: int) -> tuple[int, int] | None:
        """The requester's number and id if this is an indirect ping, otherwise None."""
        return self._helping.get(number)

    def stop_helping(self, number: int) -> tuple[int, int] | None:
        """Like ``helps``, and forget the request, which was acked or has expired."""
        helped = self._helping.pop(number, None)
        if helped is not None:
            self.timers.set(("nack", number), None)
            self.timers.set(("help", number), None)
        return helped

    def _without_answer(self, probe: Probe) -> ProbeResult:
        # If the helpers are silent too, this node may be isolated. Lifeguard counts each missed
        # nack, but then no node in a partitioned cluster would be healthy enough to suspect
        # another.
        silent = probe.helpers - probe.nacks
        if silent >= probe.helpers:
            self.adjust_health(2)
        elif silent > probe.helpers / 2:
            self.adjust_health(1)
        elif silent < probe.helpers / 2:
            self.adjust_health(-1)
        reliable = probe.heard and self.health <= ACCUSING_HEALTH_MAX
        return ProbeResult(probe, alive=False, reliable=reliable)

    def on_local_pause(self) -> None:
        """This process was paused: cancel all probes without a result."""
        for number in self._probes:
            self.timers.set(("ping", number), None)
        self._probes.clear()
        self.adjust_health(1)

    def check(self) -> None:
        assert 0 <= self.health <= HEALTH_MAX, "health out of range"
        assert len(self._probes) <= PROBES_MAX, "too many probes"
        for number in self._probes:
            assert self.timers.at_s(("ping", number)) is not None, "a probe without an end"
