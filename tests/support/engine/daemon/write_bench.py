"""A node's state machine whose clients ask for slots to write to a file server."""

from __future__ import annotations

from random import Random

from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    NodeEffect,
    NodeEvent,
    SendToTracker,
    TrackerConnected,
    TrackerMessage,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import (
    EndWrite,
    Lease,
    NodeAddress,
    Registered,
    Renewed,
    ToTracker,
    WantWrite,
    WriteLease,
)
from swarmcache.system.logic.time_passed import TimePassed

SERVER = "nfs01:/export"
STALL_S = 5.0


class NodeBench:
    """A node's state machine, its clock, and its messages to clients and tracker."""

    def __init__(self, *, connected: bool = True) -> None:
        self.state = NodeState(NodeAddress("m:1", 2), Random(1), stall_s=STALL_S)
        self.now_s = 100.0
        if connected:
            self.apply(TrackerConnected())
            self.from_tracker(Registered(self.now_s))

    def apply(self, event: NodeEvent) -> list[NodeEffect | ToTracker]:
        """Apply an event and return its effects, with tracker messages unwrapped."""
        effects = self.state.handle(event, self.now_s)
        self.state.check()
        return [each.message if isinstance(each, SendToTracker) else each for each in effects]

    def from_tracker(
        self, message: Registered | Renewed | WriteLease | Lease
    ) -> list[NodeEffect | ToTracker]:
        """Deliver a message from the tracker."""
        return self.apply(TrackerMessage(message))

    def wait(self, duration_s: float) -> list[NodeEffect | ToTracker]:
        """Advance the clock and fire timers; heartbeats are left out."""
        end_s = self.now_s + duration_s
        done: list[NodeEffect | ToTracker] = []
        while (at_s := self.state.wake_at_s()) is not None and at_s <= end_s:
            self.now_s = max(self.now_s, at_s)
            done += self.apply(TimePassed())
        self.now_s = end_s
        kinds = (AnswerSlot, AnswerNoSlot, WantWrite, EndWrite)
        return [each for each in done if isinstance(each, kinds)]

    def want(self, request: int = 1, user: str = "ada") -> bytes:
        """Request a write and return its id."""
        (wanted,) = self.apply(WriteWanted(request, SERVER, user))
        assert isinstance(wanted, WantWrite)
        assert (wanted.file_server, wanted.user) == (SERVER, user)
        return wanted.write_id

    def begin(self, request: int = 1) -> bytes:
        """A client that holds a slot and has acknowledged every message."""
        write_id = self.want(request)
        until_s = self.now_s + 2.5
        assert self.from_tracker(WriteLease(7, write_id, until_s)) == [AnswerSlot(request, until_s)]
        self.apply(WriterAnswered(request))
        return write_id
