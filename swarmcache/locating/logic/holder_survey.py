"""The state machine of ``locate``: confirms which nodes hold some file versions.

``handler.py`` is its I/O driver.

The tracker knows only announcements, and a replica may have been modified or removed since. So
every node that it names is queried. Each query covers all file versions: the tracker names only
some holders, and a holder of one file often holds the others too.

Invariant: no node is queried twice, at most ``CONCURRENT_QUERIES_MAX`` queries are pending, and the
survey ends within ``SURVEY_S`` or as soon as enough holders are known.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TypeAlias

from msgspec import Struct

from swarmcache.engine.wire.control import Holders, NodeAddress, ReplicaPlace
from swarmcache.system.logic.time_passed import TimePassed

CONCURRENT_QUERIES_MAX = 32
# The timeout for one node to connect, authenticate and stat some files. That takes milliseconds, or
# longer on a busy disk; a node slower than this is a poor choice for a job.
ANSWER_S = 3.0
SURVEY_S = 8.0


class SurveyWanted(Struct):
    """Start the survey."""


class HolderAnswered(Struct):
    """A node's reply: the location of each file version, or None where it has no replica."""

    node: str
    places: list[ReplicaPlace | None]


class HolderSilent(Struct):
    """A node is unreachable, or its reply is invalid."""

    node: str
    reason: str


SurveyEvent: TypeAlias = SurveyWanted | HolderAnswered | HolderSilent | TimePassed


class AskHolder(Struct):
    """Query this node. Ends in ``HolderAnswered`` or ``HolderSilent``, or with ``StopAsking``."""

    address: NodeAddress


class StopAsking(Struct):
    """Cancel the query to this node."""

    node: str


class SurveyEnded(Struct):
    """``found``, ``more`` and ``silent`` are final, and no query is pending."""


SurveyEffect: TypeAlias = AskHolder | StopAsking | SurveyEnded


class HolderSurvey:
    """One survey. Its first event must be ``SurveyWanted``.

    A ``number`` is the position of a file version in ``holders``.
    """

    def __init__(self, holders: Sequence[Holders], wanted: Sequence[int | None]) -> None:
        """``holders``: the tracker's reply for each file version. ``wanted``: how many holders
        suffice for each; None for all."""
        assert len(holders) == len(wanted), "one number for each file version"
        self._holders = holders
        self._wanted = wanted
        self._named = [{address.node for address in each.nodes} for each in holders]
        needed = [number for number, most in enumerate(wanted) if most is None or most > 0]
        self._addresses = {a.node: a for number in needed for a in holders[number].nodes}
        self._ranks = {node: rank for rank, node in enumerate(self._addresses)}
        self._waiting = deque(self._addresses.values())
        self._asked: dict[str, float] = {}  # the deadline of each pending query
        self._answers: dict[str, list[ReplicaPlace | None]] = {}
        self._silent: dict[str, str] = {}
        self._ends_at_s = 0.0
        self._ended = False

    # --- state machine interface ------------------------------------------------------------------

    def handle(self, event: SurveyEvent, now_s: float) -> list[SurveyEffect]:
        """Apply one event and return its effects, in order."""
        if self._ended:
            return []
        effects: list[SurveyEffect] = []
        match event:
            case SurveyWanted():
                self._ends_at_s = now_s + SURVEY_S
            case HolderAnswered():
                self._take_answer(event)
            case HolderSilent():
                if self._asked.pop(event.node, None) is not None:
                    self._silent[event.node] = event.reason
            case TimePassed():
                self._time_out(now_s, effects)
        if self._known_enough() or now_s >= self._ends_at_s:
            self._waiting.clear()
            effects += [StopAsking(node) for node in self._asked]
            self._asked.clear()
        while self._waiting and len(self._asked) < CONCURRENT_QUERIES_MAX:
            address = self._waiting.popleft()
            self._asked[address.node] = min(now_s + ANSWER_S, self._ends_at_s)
            effects.append(AskHolder(address))
        if not self._asked:
            self._ended = True
            effects.append(SurveyEnded())
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due, or None. Ask again after every ``handle``."""
        return min(self._asked.values(), default=None)

    def check(self) -> None:
        """Assert the invariants."""
        assert len(self._asked) <= CONCURRENT_QUERIES_MAX, "too many nodes are being asked"
        waiting = {address.node for address in self._waiting}
        groups = (waiting, self._asked.keys(), self._answers.keys(), self._silent.keys())
        assert sum(map(len, groups)) <= len(self._ranks), "a node would be asked twice"
        assert not (self._ended and self._asked), "ended with a pending query"

    # --- the result -----------------------------------------------------------------------------

    def found(self, number: int) -> list[tuple[NodeAddress, ReplicaPlace]]:
        """The confirmed holders of one file version and their replica locations, up to the wanted
        number, in the tracker's order."""
        return self._all_found(number)[: self._wanted[number]]

    def more(self, number: int) -> int:
        """How many more nodes may hold that file version: not queried, or beyond the wanted
        number."""
        confirmed = {address.node for address, _ in self._all_found(number)}
        ruled_out = self._named[number] & (self._answers.keys() | self._silent.keys()) - confirmed
        unknown = max(0, self._holders[number].count - len(confirmed) - len(ruled_out))
        return unknown + len(confirmed) - len(self.found(number))

    def silent(self) -> list[tuple[NodeAddress, str]]:
        """The nodes that have not answered, and why."""
        return [(self._addresses[node], reason) for node, reason in self._silent.items()]

    # --- internals --------------------------------------------------------------------------------

    def _take_answer(self, event: HolderAnswered) -> None:
        if self._asked.pop(event.node, None) is None:
            return  # too late
        if len(event.places) == len(self._holders):
            self._answers[event.node] = event.places
        else:
            self._silent[event.node] = "its reply has the wrong number of entries"

    def _time_out(self, now_s: float, effects: list[SurveyEffect]) -> None:
        for node in [node for node, until_s in self._asked.items() if now_s >= until_s]:
            del self._asked[node]
            self._silent[node] = "it did not answer in time"
            effects.append(StopAsking(node))

    def _known_enough(self) -> bool:
        """Whether there are as many holders of each file version as were wanted."""
        if any(most is None for most in self._wanted):
            return False
        return all(
            len(self._all_found(number)) >= most
            for number, most in enumerate(self._wanted)
            if most is not None
        )

    def _all_found(self, number: int) -> list[tuple[NodeAddress, ReplicaPlace]]:
        return [
            (self._addresses[node], place)
            for node in sorted(self._answers, key=self._ranks.__getitem__)
            if (place := self._answers[node][number]) is not None
        ]
