"""A flow-level network model with approximate max-min fairness.

A *link* is one direction of a host's or rack's connection. A *flow* is one chunk in transit from
its source's uplink to its destination's downlink, and between racks also over their links
(``via``). The switch is never the bottleneck.

A new flow gets the minimum of what its links offer. A link offers its spare rate or an equal share,
whichever is larger, and throttles flows above an equal share. When a flow ends, its rate goes to
the flows on its links, as far as their other links allow. Two steps of max-min fairness are
omitted:

* Rate that a throttled flow frees on its *other* links is idle until a flow starts or ends there.
  This errs towards slow.
* The remaining flows are not rebalanced when one ends. This changes which finishes first, but not
  the total throughput.

Exact fairness would visit every flow of the cluster at each start and end. A flash crowd of 16
nodes and 512 chunks had an efficiency of 0.897 with this model and 0.899 with exact fairness; with
requests concentrated on few sources, 0.544 and 0.543.

Not modelled: packets, loss, slow start and switch queues.

Invariant: the flows on a link never exceed its rate in total, and a flow ends when exactly its
length has been carried.
"""

from __future__ import annotations

from simulations.engine.event_queue import Engine

# Spare rate below this fraction of a link's rate is not redistributed. Many small updates cost time
# and hardly change the result.
SPARE_MIN = 0.01


class Link:
    """One direction of a connection. ``rate`` and its unused part ``free`` are in bytes/s."""

    __slots__ = ("carried_bytes", "flows", "free", "name", "rate")

    def __init__(self, name: str, rate: float) -> None:
        assert rate > 0
        self.name = name
        self.rate = rate
        self.free = rate
        self.carried_bytes = 0
        # The flows on this link, in a deterministic order, each with its other links.
        self.flows: dict[Flow, tuple[Link, ...]] = {}

    def offer(self) -> float:
        """The rate that a new flow would get, in bytes/s."""
        share = self.rate / (len(self.flows) + 1)
        return self.free if self.free > share else share


class Flow:
    """``length_bytes`` in transit over ``up``, ``via`` and ``down``. Subclasses define
    ``ended``."""

    __slots__ = ("deadline_s", "down", "due_s", "end_s", "length_bytes", "links", "rate",
                 "rest_bytes", "since_s", "up")  # fmt: skip

    def __init__(
        self,
        up: Link,
        down: Link,
        length_bytes: int,
        deadline_s: float,
        via: tuple[Link, ...] = (),
    ) -> None:
        self.up = up
        self.down = down
        self.links = (up, down, *via)
        self.length_bytes = length_bytes
        self.deadline_s = deadline_s
        self.rate = 0.0
        # The bytes left at ``since_s``, and the completion time at the current rate.
        self.rest_bytes = float(length_bytes)
        self.since_s = 0.0
        self.end_s = 0.0
        # When the engine next polls this flow; negative while it is not running.
        self.due_s = -1.0

    def ended(self, complete: bool) -> None:
        """Called once, on completion or (not ``complete``) at the deadline."""
        raise NotImplementedError


class Network:
    """Allocates the rates of links to flows."""

    __slots__ = ("_engine",)

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    @property
    def now_s(self) -> float:
        """Virtual time."""
        return self._engine.now_s

    def start(self, flow: Flow) -> None:
        """Start or resume a flow."""
        links = flow.links
        rate = min([link.offer() for link in links])
        for link in links:
            if link.free < rate:
                self._throttle(link, rate)
        # Rounding may leave a link a few bytes/s short; ``free`` must not become negative.
        rate = min(rate, *[link.free for link in links])
        for link in links:
            link.free -= rate
            link.flows[flow] = tuple([other for other in links if other is not link])
        now_s = self._engine.now_s
        flow.rate = rate
        flow.since_s = now_s
        flow.end_s = now_s + flow.rest_bytes / rate
        self._schedule_poll(flow)

    def stop(self, flow: Flow) -> None:
        """Suspend a flow. ``start`` resumes it with its remaining bytes."""
        if flow.due_s < 0.0:
            return
        flow.rest_bytes = max(flow.rest_bytes - flow.rate * (self._engine.now_s - flow.since_s), 0)
        self._detach(flow)
        for link in flow.links:
            self._redistribute(link)

    def set_rate(self, link: Link, rate: float) -> None:
        """Change a link's rate, and throttle its flows in proportion or speed them up."""
        assert rate > 0
        used = link.rate - link.free
        link.rate = rate
        link.free = max(rate - used, 0.0)
        if used <= rate:
            self._redistribute(link)
            return
        now_s = self._engine.now_s
        for flow, others in link.flows.items():
            less = flow.rate * (1 - rate / used)
            flow.rest_bytes -= flow.rate * (now_s - flow.since_s)
            flow.since_s = now_s
            flow.rate -= less
            flow.end_s = now_s + flow.rest_bytes / flow.rate
            for other in others:
                other.free += less

    def _detach(self, flow: Flow) -> None:
        flow.due_s = -1.0
        for link in flow.links:
            del link.flows[flow]
            link.free = link.free + flow.rate if link.flows else link.rate

    def _throttle(self, link: Link, wanted: float) -> None:
        """Free ``wanted`` bytes/s on a link by throttling the flows above an equal share."""
        now_s = self._engine.now_s
        share = link.rate / (len(link.flows) + 1)
        above = [(flow, others) for flow, others in link.flows.items() if flow.rate > share]
        excess = sum([flow.rate for flow, _ in above]) - share * len(above)
        if excess <= 0.0:  # all flows have equal shares; ``wanted`` differs by a rounding error
            return
        part = min((wanted - link.free) / excess, 1.0)
        for flow, others in above:
            rate = flow.rate
            less = (rate - share) * part
            flow.rest_bytes -= rate * (now_s - flow.since_s)
            flow.since_s = now_s
            rate -= less
            flow.rate = rate
            # The end moves later, so the scheduled poll is still early enough.
            flow.end_s = now_s + flow.rest_bytes / rate
            for other in others:
                other.free += less
            link.free += less

    def _redistribute(self, link: Link) -> None:
        """Give a link's spare rate to its flows, as far as their other links allow."""
        free = link.free
        if free < link.rate * SPARE_MIN:
            return
        now_s = self._engine.now_s
        takers = []
        for flow, others in link.flows.items():
            for other in others:
                if other.free < other.rate * SPARE_MIN:
                    break
            else:
                takers.append((flow, others))
        # Least headroom first, so that the others share what these cannot use.
        takers.sort(key=_headroom)
        waiting = len(takers)
        for flow, others in takers:
            more = min(free / waiting, _headroom((flow, others)))
            waiting -= 1
            free -= more
            for other in others:
                other.free -= more
            rate = flow.rate
            flow.rest_bytes -= rate * (now_s - flow.since_s)
            flow.since_s = now_s
            rate += more
            flow.rate = rate
            flow.end_s = now_s + flow.rest_bytes / rate
            if flow.end_s < flow.due_s:
                self._schedule_poll(flow)
        link.free = free

    def _schedule_poll(self, flow: Flow) -> None:
        due_s = flow.end_s if flow.end_s < flow.deadline_s else flow.deadline_s
        now_s = self._engine.now_s
        flow.due_s = due_s if due_s > now_s else now_s
        self._engine.at(flow.due_s, self._poll, flow)

    def _poll(self, flow: Flow) -> None:
        """End a flow if it is done. Superseded queue entries are ignored."""
        now_s = self._engine.now_s
        if flow.due_s != now_s:
            return
        if flow.end_s > now_s < flow.deadline_s:
            self._schedule_poll(flow)
            return
        complete = flow.end_s <= now_s
        self._detach(flow)
        for link in flow.links:
            if complete:
                link.carried_bytes += flow.length_bytes
            self._redistribute(link)
        flow.ended(complete)


def _headroom(taker: tuple[Flow, tuple[Link, ...]]) -> float:
    others = taker[1]
    return others[0].free if len(others) == 1 else min([other.free for other in others])
