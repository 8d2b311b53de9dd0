"""Admission control: bounds the work that the tracker does between two polls of its sockets.

After a restart all nodes announce their replicas, and a large job makes all nodes join one torrent.
Either takes seconds, in which unanswered heartbeats would let leases expire. So expensive messages
are handled in slices of a few milliseconds, and queued while the slice's budget is spent. The queue
is here and not in the sockets, where heartbeats and pings would wait behind it.

Sessions are served round robin. Those that have queued only parts of a full announcement come last,
because no client waits for them.

Invariant: a session's messages are handled in order, except for heartbeats, which bypass this
module.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque

from msgspec import Struct, field

from swarmcache.engine.logic.tracker.events import SendMessage, TrackerEffect
from swarmcache.engine.wire.control import (
    DividePacks,
    Join,
    Leave,
    Locate,
    Missing,
    Peers,
    Replicas,
    ToTracker,
    WhoHas,
    decode_to_tracker,
    encode,
)
from swarmcache.values.ids import VersionId

# Work is counted in units of one indexed replica, 0.5 to 1 us.
SLICE_WORK = 5_000
MESSAGE_WORK = 100
EFFECT_WORK = 50
# Each heartbeat that overtakes the queue lengthens the next slice by about a fifth of its own cost,
# so the queue advances even when heartbeats alone fill the core.
OVERTAKEN_WORK = 25
# Slices run back to back. Any positive gap makes the driver poll the sockets in between.
SLICE_GAP_S = 1e-5
# About 30 million replicas. Beyond this the budget is ignored, so TCP slows the senders down.
QUEUED_MAX_BYTES = 1 << 30
# A join notifies ten members, and a frame for each costs more than the join. So a notification may
# wait for others, this long per session in the queue: about as long as the queue itself takes.
NOTIFY_DELAY_S = 2e-4
# The new member waits at least 1.2 s for a partner to dial before it reports it as unreachable.
NOTIFY_DELAY_MAX_S = 1.0

_EXPENSIVE = (DividePacks, Join, Leave, Locate, Missing, Replicas, WhoHas)


class _Queue(Struct):
    """One session's messages, encoded: version ids take a third of the memory that way."""

    messages: deque[bytes] = field(default_factory=deque)
    urgent: int = 0  # how many of the messages are urgent
    joins: Counter[VersionId] = field(default_factory=Counter)  # its ``Join`` messages, by version


class Admission:
    """The queued messages, and the ``budget`` of work left in the current slice."""

    def __init__(self) -> None:
        self.budget = SLICE_WORK
        self._urgent: OrderedDict[int, _Queue] = OrderedDict()  # by session, in service order
        self._bulk: OrderedDict[int, _Queue] = OrderedDict()
        self._queued_bytes = 0
        self._overtaken = 0

    @property
    def pending(self) -> bool:
        return self._queued_bytes > 0

    def admit(self, session: int, message: ToTracker) -> bool:
        """Whether to handle this message now. Otherwise it is queued, and ``pop`` returns it.

        A cheap message such as ``RangeRead`` is handled at once, unless the same session has a
        message in the queue. It must not overtake that one.
        """
        queue = self._urgent.get(session) or self._bulk.get(session)
        if queue is None:
            if not isinstance(message, _EXPENSIVE) or (self.budget > 0 and not self.pending):
                return True
            queue = self._bulk[session] = _Queue()
        queue.messages.append(encode(message))
        self._queued_bytes += len(queue.messages[-1])
        if isinstance(message, Join):
            queue.joins[message.version_id] += 1
        if _is_urgent(message):
            queue.urgent += 1
            self._bulk.pop(session, None)
            self._urgent[session] = queue
        return False

    def pop(self) -> tuple[int, ToTracker] | None:
        """The next queued message and its session, or None if the slice is over."""
        if not self.pending or (self.budget <= 0 and self._queued_bytes <= QUEUED_MAX_BYTES):
            return None
        session, queue = (self._urgent or self._bulk).popitem(last=False)
        self._queued_bytes -= len(queue.messages[0])
        message = decode_to_tracker(queue.messages.popleft())
        queue.urgent -= _is_urgent(message)
        if isinstance(message, Join):
            queue.joins[message.version_id] -= 1
            if not queue.joins[message.version_id]:
                del queue.joins[message.version_id]
        if queue.messages:
            (self._urgent if queue.urgent else self._bulk)[session] = queue
        return session, message

    def charge(self, message: ToTracker, effect_count: int) -> None:
        """Deduct the work of a handled message from the budget."""
        if isinstance(message, _EXPENSIVE):
            versions = len(getattr(message, "version_ids", ()))
            self.budget -= MESSAGE_WORK + versions + EFFECT_WORK * effect_count

    def delay_notifications(self, session: int, effects: list[TrackerEffect]) -> None:
        """Let the introductions that a queued message causes for other nodes wait for more."""
        delay_s = min(NOTIFY_DELAY_S * len(self._urgent), NOTIFY_DELAY_MAX_S)
        for effect in effects:
            if isinstance(effect, SendMessage) and isinstance(effect.message, Peers):
                effect.delay_max_s = 0.0 if effect.session == session else delay_s

    def count_heartbeat(self) -> None:
        """Count a heartbeat that has overtaken the queue; see ``OVERTAKEN_WORK``."""
        if self._queued_bytes:
            self._overtaken += 1

    def begin_slice(self) -> None:
        self.budget = SLICE_WORK + OVERTAKEN_WORK * self._overtaken
        self._overtaken = 0

    def queued_joins(self, session: int) -> list[VersionId]:
        """The file versions for which this session has a ``Join`` in the queue."""
        queue = self._urgent.get(session)
        return [] if queue is None else list(queue.joins)

    def discard(self, session: int) -> None:
        """Drop the messages of a session that has ended."""
        queue = self._urgent.pop(session, None) or self._bulk.pop(session, None)
        if queue is not None:
            self._queued_bytes -= sum(map(len, queue.messages))

    def check(self) -> None:
        """Assert that the queues are consistent."""
        assert all(queue.urgent for queue in self._urgent.values()), "bulk work has priority"
        assert not any(queue.urgent for queue in self._bulk.values()), "urgent work has no priority"
        queues = [*self._urgent.values(), *self._bulk.values()]
        assert all(queue.messages for queue in queues), "an empty queue"
        assert self._queued_bytes == sum(len(data) for it in queues for data in it.messages)


def _is_urgent(message: ToTracker) -> bool:
    """Whether a client may be waiting for this message.

    False for the parts of a full announcement and for the empty ``Locate`` that paces it.
    """
    if isinstance(message, Replicas):
        return message.more is None
    return not isinstance(message, Locate) or bool(message.version_ids)
