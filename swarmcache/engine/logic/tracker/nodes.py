"""The tracker's session table: which node is on which connection, and idle timeouts.

A session exists before its node registers. When a node registers on a new session, its old session
no longer represents it, even if that is still open.

A restarted daemon may connect before its old connection has ended, so the latest registration wins.
But if an incarnation returns after another one replaced it, both are running: two daemons share an
address. The earlier one then stays, and the other is rejected each time it connects.

Invariants: every node has exactly one session and one place in the seed rotation; a session is
closed ``NODE_SILENT_S`` after its last message; no node is both connected and lost.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import islice

from msgspec import Struct, field

from swarmcache.engine.logic.tracker.events import (
    CloseSession,
    JournalNode,
    SendMessage,
    TrackerEffect,
)
from swarmcache.engine.wire.control import (
    PROGRESS_MAX,
    REJECTED_MAX,
    DiskStatus,
    FromTracker,
    NodeAddress,
    Refused,
    SiteCopy,
)
from swarmcache.errors import Incompatible, TurnedAway
from swarmcache.values.ids import VersionId
from swarmcache.values.usage import Use

NODE_SILENT_S = 30.0
# How often a node gets gossip seeds, so that a partitioned membership merges again.
SEEDS_EVERY_S = 10.0
# How long the status lists a rejected daemon; it retries three times in that period.
REJECTED_S = 30.0
# Enough for a large cluster in which all nodes have the same address.
INCARNATIONS_MAX = 1 << 14
# Lost nodes are listed until the next morning at least, and even if a large cluster loses them all.
LOST_S = 24 * 3600.0
LOST_MAX = 1 << 14
# A lost node may be suspended or restarting, and take part in a failover soon. If it is dead
# instead, a tracker that restarts within this time waits for the whole grace period.
LOST_KEPT_S = 60.0


class Node(Struct):
    """A connected node, as it has last reported itself. An *incarnation* is one run of a daemon."""

    session: int  # the id of its connection
    address: NodeAddress
    connected_s: float  # when it registered on this session
    clock_s: float  # the node's own clock in its last heartbeat or registration
    clock_at_s: float  # the tracker's clock when that message arrived
    disk: DiskStatus
    leases: set[int] = field(default_factory=set)  # the ids of its read leases
    read_bytes_per_s: float = 0.0  # the rate of a recent read of a range; 0 if unknown
    has_kept_up: bool = False  # in its last download beside others; see ``ranges.py``
    silent: bool = False  # it missed a query's deadline, and has sent nothing since
    timed_out: bool = False  # it was lost because pings got no answer
    seeds_at_s: float = -math.inf  # when it was last sent gossip seeds
    key_tags: list[str] = field(default_factory=list)  # they identify its cluster secrets
    remote: str = ""  # where its connection comes from, for messages
    life: int = 0  # the id of this incarnation
    since_s: float = 0.0  # when this incarnation first registered
    # The ``since_s`` of each incarnation seen while this address was continuously connected.
    incarnations: dict[int, float] = field(default_factory=dict)
    version: str = ""  # its release
    progress: dict[VersionId, int] = {}  # of its largest downloads, in percent
    disks_lost: int = 0  # how many of its cache directories are out of use
    disk_full: bool = False  # not even eviction would make room
    usage: dict[Use, int] = field(default_factory=dict)
    usage_age_s: int | None = None  # at ``clock_at_s``; None unless its cache had changed since
    recent_fallbacks: dict[str, int] = field(default_factory=dict)
    site: dict[bytes, SiteCopy] | None = None  # its site list by path, if it keeps one
    hung: tuple[str, ...] = ()  # the file servers that hang on this node
    familiar: dict[str, None] = field(default_factory=dict)  # its partners, the latest last

    def __str__(self) -> str:
        return f"{self.address.name or 'an unnamed host'} ({self.remote})"

    def percent_of(self, version_id: VersionId) -> int | None:
        """The progress of one of its downloads, or None if the node does not report it."""
        reports_all = len(self.progress) < PROGRESS_MAX
        return self.progress.get(version_id, 0 if reports_all else None)

    def report_site(self, copies: list[SiteCopy] | None) -> None:
        """Record the state of its site list, if a message has it."""
        if copies is not None:
            self.site = {copy.path: copy for copy in copies}

    def met(self, other: str, remembered_max: int) -> None:
        """Remember that this node has been introduced to another, in any torrent."""
        self.familiar.pop(other, None)
        self.familiar[other] = None
        if len(self.familiar) > remembered_max:
            del self.familiar[next(iter(self.familiar))]

    def inherit_history(self, former: Node) -> bool:
        """Take over the incarnations that ``former`` has seen, and return whether two daemons run.

        If incarnations register in the order A, B, then B may be a restart of A. The order A, B, A
        proves that both are running.
        """
        self.incarnations = former.incarnations
        back = self.life in self.incarnations
        self.since_s = self.incarnations.get(self.life, self.connected_s)
        if len(self.incarnations) < INCARNATIONS_MAX:
            self.incarnations[self.life] = self.since_s
        return back and self.life != former.life and self.session != former.session


class TrackerNodes:
    """The connected nodes, by advertised address."""

    def __init__(self) -> None:
        self._sessions: dict[int, Node | None] = {}
        self._nodes: dict[str, Node] = {}
        self._rotation: OrderedDict[str, None] = OrderedDict()  # the seed rotation, next first
        self._deadlines_s: OrderedDict[int, float] = OrderedDict()  # by session, earliest first
        self._remotes: dict[int, str] = {}
        self._rejected: dict[str, tuple[TurnedAway, float]] = {}  # reason and time, oldest first
        self._lost: OrderedDict[str, tuple[Node, float]] = OrderedDict()  # oldest first

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes.values())

    def __contains__(self, name: str) -> bool:
        return name in self._nodes

    def __getitem__(self, name: str) -> Node:
        return self._nodes[name]

    def get(self, name: str) -> Node | None:
        return self._nodes.get(name)

    def sorted(self) -> Iterator[Node]:
        return (node for _, node in sorted(self._nodes.items()))

    # --- connections ----------------------------------------------------------------------------

    def connect(self, session: int, remote: str, now_s: float) -> None:
        """Open a session whose node has not registered yet."""
        self._sessions[session] = None
        self._remotes[session] = remote
        self.touch(session, now_s)

    def disconnect(self, session: int) -> Node | None:
        """End a session and return its node, if it had one."""
        node = self._sessions.get(session)
        if node is not None:
            self.unregister(node)
        self._sessions.pop(session, None)
        self._remotes.pop(session, None)
        self._deadlines_s.pop(session, None)
        return node

    def remember_lost(self, node: Node, now_s: float) -> None:
        """List a disconnected node in ``lost`` until it registers again."""
        self._lost[node.address.node] = node, now_s
        if len(self._lost) > LOST_MAX:
            self._lost.popitem(last=False)

    def lost(self, now_s: float) -> Iterator[tuple[Node, float]]:
        """The recently lost nodes, each with the time of its loss."""
        return (each for each in self._lost.values() if now_s - each[1] < LOST_S)

    def remote(self, session: int) -> str:
        """The remote address of a session."""
        return self._remotes[session]

    def reject(
        self, session: int, name: str, why: TurnedAway, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Reject a daemon whose installation needs fixing, and close its session."""
        self.disconnect(session)
        self.remember_rejected(name, why, now_s)
        refused = Refused(why.problem, remedy=why.remedy)
        effects += (SendMessage(session, refused), CloseSession(session, str(why)))

    def remember_rejected(self, name: str, why: TurnedAway, now_s: float) -> None:
        """List a daemon in ``rejected``."""
        self._rejected.pop(name, None)
        self._rejected[name] = why, now_s
        if len(self._rejected) > REJECTED_MAX:
            del self._rejected[next(iter(self._rejected))]

    def rejected(self, now_s: float) -> Iterator[tuple[str, TurnedAway]]:
        """The addresses of recently rejected daemons, with the reasons."""
        for name, (why, at_s) in sorted(self._rejected.items()):
            if now_s - at_s < REJECTED_S:
                yield name, why

    def is_open(self, session: int) -> bool:
        return session in self._sessions

    def touch(self, session: int, now_s: float) -> bool:
        """Record a message on this session. Returns False if the session has ended."""
        if session not in self._sessions:
            return False
        self._deadlines_s[session] = now_s + NODE_SILENT_S
        self._deadlines_s.move_to_end(session)
        node = self._sessions[session]
        if node is not None:
            node.silent = False
        return True

    def of_session(self, session: int) -> Node | None:
        """The node of a session, or None before it registers."""
        return self._sessions[session]

    def add(self, node: Node) -> None:
        """Register a node on ``node.session``."""
        name = node.address.node
        assert name not in self._nodes, "the former node must be unregistered first"
        self._sessions[node.session] = node
        self._nodes[name] = node
        self._rotation[name] = None
        self._lost.pop(name, None)
        # Other rejections stay, because they may concern a second daemon with this address.
        if name in self._rejected and isinstance(self._rejected[name][0], Incompatible):
            del self._rejected[name]

    def unregister(self, node: Node) -> None:
        """Remove a node from the table. Its session stays open."""
        name = node.address.node
        self._sessions[node.session] = None
        del self._nodes[name]
        del self._rotation[name]

    def send(self, name: str, message: FromTracker, effects: list[TrackerEffect]) -> None:
        effects.append(SendMessage(self._nodes[name].session, message))

    # --- gossip seeds -----------------------------------------------------------------------------

    def seeds(self, node: Node, count: int, now_s: float) -> list[str]:
        """The next nodes in the rotation, so that each is a seed equally often."""
        node.seeds_at_s = now_s
        names = [name for name in islice(self._rotation, count + 1) if name != node.address.node]
        for name in names[:count]:
            self._rotation.move_to_end(name)
        return names[:count]

    def seeds_if_due(self, node: Node, count: int, now_s: float) -> list[str]:
        """``seeds``, at most once per ``SEEDS_EVERY_S`` for each node."""
        due = now_s >= node.seeds_at_s + SEEDS_EVERY_S
        return self.seeds(node, count, now_s) if due else []

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``close_silent`` is next due."""
        return next(iter(self._deadlines_s.values()), None)

    def close_silent(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Close the sessions whose idle timeout has expired."""
        while (at_s := self.wake_at_s()) is not None and at_s <= now_s:
            session, _ = self._deadlines_s.popitem(last=False)
            effects.append(CloseSession(session, f"no message received for {NODE_SILENT_S:g} s"))

    def check(self) -> None:
        """Assert the invariants."""
        deadlines_s = list(self._deadlines_s.values())
        assert deadlines_s == sorted(deadlines_s), "an idle timeout would be missed"
        for name, node in self._nodes.items():
            assert name == node.address.node, "a node is indexed under the wrong name"
            assert self._sessions[node.session] is node, "a node without a connection"
        registered = [node for node in self._sessions.values() if node is not None]
        assert len(registered) == len(self._nodes), "sessions and nodes disagree"
        assert set(self._rotation) == set(self._nodes), "the seed rotation and the nodes disagree"
        assert self._lost.keys().isdisjoint(self._nodes), "a connected node is listed as lost"


class Roster:
    """Keeps the journal's list of recent nodes, which the tracker's successor waits for.

    Invariant: the journal has every connected node, and every node lost within ``LOST_KEPT_S``.

    ``journalled``: the roster of the previous tracker, whose nodes count as just lost.
    """

    def __init__(self, journalled: Iterable[str], now_s: float) -> None:
        self._lost_s = OrderedDict.fromkeys(sorted(journalled), now_s)  # oldest first
        self._nodes = set(self._lost_s)

    def registered(self, node: str, effects: list[TrackerEffect]) -> None:
        self._lost_s.pop(node, None)
        if node not in self._nodes:
            self._nodes.add(node)
            effects.append(JournalNode(node, listed=True))

    def lost(self, node: str, now_s: float) -> None:
        self._lost_s.setdefault(node, now_s)

    def tick(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Drop the nodes that have been lost for ``LOST_KEPT_S``."""
        while self._lost_s and now_s > next(iter(self._lost_s.values())) + LOST_KEPT_S:
            node, _ = self._lost_s.popitem(last=False)
            self._nodes.remove(node)
            effects.append(JournalNode(node, listed=False))

    def check(self) -> None:
        assert self._lost_s.keys() <= self._nodes, "a lost node is not on the roster"
