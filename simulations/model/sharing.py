"""Jobs that share a swarm; models ``swarmcache/membership/sharing.py`` and its meeting place.

Each operation on the place takes ``OPERATION_S``, and those of different nodes interleave. A
listing may be stale, unless the node has just changed the directory. The place can fail or hang.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from random import Random
from typing import TypeAlias

from simulations.model.control_plane import ControlPlane
from simulations.model.failover import FailoverDriver
from simulations.model.nodes import Node
from simulations.model.runtime import Runtime
from swarmcache.membership.logic.failover import NodeUnreachable
from swarmcache.membership.logic.sharing import (
    ASK_S,
    VACANT,
    BidForTerm,
    Exiting,
    PlaceFailed,
    ReadTerm,
    Sharing,
    SharingEffect,
    Started,
    Term,
    TermSeen,
    WarnAlone,
    WarnReplaced,
)

OPERATION_S = 0.01
STALE_MAX_S = 60.0  # the default of NFS's acdirmax
STALE_SHARE = 0.25
SECRET_OPERATIONS = 3  # to open the directory, and to open and read the file
HUNG_POLL_S = 0.5

# A visit yields before each operation.
Visit: TypeAlias = Generator[None, None, Term]


class MeetingPlace:
    """``terms``: the tracker of each number. ``operations``: how many the file server has had."""

    def __init__(self, runtime: Runtime) -> None:
        self.terms: dict[int, str] = {}
        self.operations = 0
        self.hangs = self.fails = False
        self._engine = runtime.engine
        self._rng = Random(f"{runtime.settings.seed} meeting place")
        self._highest: list[tuple[float, int]] = [(-math.inf, 0)]  # from each time on

    def create(self, term: Term) -> None:
        assert term.tracker is not None and term.number not in self.terms
        self.terms[term.number] = term.tracker
        self._highest.append((self._engine.now_s, max(self.terms)))

    def latest(self) -> Visit:
        yield  # open
        return (yield from self._list_and_read(0))

    def _list_and_read(self, number_min: int) -> Visit:
        yield
        stale = self._rng.random() < STALE_SHARE
        as_of_s = self._engine.now_s - stale * self._rng.uniform(0, STALE_MAX_S)
        number = next(number for since_s, number in reversed(self._highest) if since_s <= as_of_s)
        return (yield from self._read(max(number, number_min)))

    def bid(self, term: Term) -> Visit:
        yield from (None, None)  # open and create
        if term.number in self.terms:
            return (yield from self._list_and_read(term.number))
        self.create(term)
        yield
        *lower, highest = sorted({term.number, *self.terms})
        for number in lower:
            yield
            self.terms.pop(number, None)
        return term if highest == term.number else (yield from self._read(highest))

    def _read(self, number: int) -> Visit:
        if not number:
            return Term(0, VACANT)
        yield
        return Term(number, self.terms.get(number))


class SharingDriver(FailoverDriver):
    """Drives the ``Sharing`` state machines. ``warnings``: what the jobs were told."""

    _ask_s = ASK_S

    def __init__(self, runtime: Runtime, control: ControlPlane) -> None:
        super().__init__(runtime, control)
        self.place = MeetingPlace(runtime)
        self.warnings: list[WarnAlone | WarnReplaced] = []

    def begin_daemon(self, node: Node) -> None:
        """Start a daemon, which does nothing until ``meet``."""
        seed = f"{self._runtime.settings.seed} {node.name} {node.incarnation} sharing"
        node.failover = Sharing(node.name, Random(seed))

    def changed(self, node: Node) -> None:
        """A shared swarm has no gossip."""

    def meet(self, node: Node, delegate: Node) -> None:
        """The job of this node starts."""
        self.place.operations += SECRET_OPERATIONS * (node is delegate)
        self.post(node, Started(delegate.name))

    def leave(self, node: Node) -> None:
        """The job of this node ends. The caller ends the daemon."""
        host = self.acting.get(node)
        self.post(node, Exiting(host is not None and host.machine.is_idle(but_for=node.name)))

    def _carry_out(self, node: Node, effect: SharingEffect) -> None:  # type: ignore[override]
        match effect:
            case ReadTerm():
                self._operate((node, node.incarnation, self.place.latest()))
            case BidForTerm():
                self._operate((node, node.incarnation, self.place.bid(effect.term)))
            case WarnAlone() | WarnReplaced():
                self.warnings.append(effect)
            case _:
                super()._carry_out(node, effect)

    def _operate(self, item: tuple[Node, int, Visit]) -> None:
        """One step of a visit. It continues if the daemon has exited, as that of ``leave`` must."""
        node, incarnation, visit = item
        now_s = self._engine.now_s
        if self.place.hangs or node.stopped:
            self._engine.at(now_s + HUNG_POLL_S, self._operate, item)
            return
        try:
            if self.place.fails:
                self._engine.at(now_s, self._deliver, (node, incarnation, PlaceFailed("it fails")))
                return
            next(visit)
        except StopIteration as end:
            self._deliver((node, incarnation, TermSeen(end.value)))
        else:
            self.place.operations += 1
            self._engine.at(now_s + OPERATION_S, self._operate, item)

    def _ask(self, node: Node, asked: tuple[str, float]) -> None:
        if asked[0] in self._runtime.nodes:
            super()._ask(node, asked)
        else:  # of a job that ended before the simulation
            self.post(node, NodeUnreachable(asked[0], gone=True))
