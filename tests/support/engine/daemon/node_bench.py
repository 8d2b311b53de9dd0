"""The node's state machine without a network. The test plays the tracker, peers and disk."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from random import Random
from typing import TypeVar

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.events import (
    ChunksRead,
    ChunksRecovered,
    DiskWork,
    FilePublished,
    FileWanted,
    NodeEffect,
    NodeEvent,
    PeerConnected,
    PeerMessage,
    RangeReadDone,
    ReplicaOffered,
    SendToTracker,
    SpaceReserved,
    TrackerConnected,
    TrackerMessage,
)
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import (
    BetweenNodes,
    FromTracker,
    Have,
    Heartbeat,
    Joined,
    Lease,
    NodeAddress,
    Peers,
    Registered,
    Renewed,
)
from swarmcache.system.logic.time_passed import TimePassed

CHUNK_BYTES = 1000
ME = NodeAddress("m:1", 2)
LOWER = NodeAddress("a:1", 2)
HIGHER = NodeAddress("z:1", 2)
Effect = TypeVar("Effect")


def version(name: str = "file", chunks: int = 3) -> FileVersion:
    return FileVersion(b"/nfs/" + name.encode(), chunks * CHUNK_BYTES, 7)


def digest(chunk: int) -> bytes:
    return b"%032d" % chunk


def have(file: FileVersion, *chunks: int, complete: bool = False, first: bool = False) -> Have:
    digests = b"".join(digest(chunk) for chunk in chunks)
    return Have(file.version_id, list(chunks), digests, complete, CHUNK_BYTES, first=first)


class Bench:
    """One state machine, its clock, and all its effects so far."""

    def __init__(
        self,
        *,
        connected: bool = True,
        buffers_bytes_max: int = 1 << 20,
        uploads: Mapping[str, int] | None = None,
    ) -> None:
        self.state = NodeState(
            ME,
            Random(1),
            buffers_bytes_max=buffers_bytes_max,
            uploads_of=lambda node: (uploads or {}).get(node, 0),
        )
        self.now_s = 100.0
        self.seen: list[NodeEffect] = []
        if connected:
            self.apply(TrackerConnected())
            self.from_tracker(Registered(100.0))
            self.seen.clear()

    def apply(self, *events: NodeEvent) -> list[NodeEffect]:
        """Apply events and return their effects."""
        effects: list[NodeEffect] = []
        for event in events:
            effects += self.state.handle(event, self.now_s)
            self.state.check()
        self.seen += effects
        return effects

    def from_tracker(self, *messages: FromTracker) -> list[NodeEffect]:
        """Deliver messages from the tracker."""
        return self.apply(*(TrackerMessage(message) for message in messages))

    def from_peer(self, peer: NodeAddress, *messages: BetweenNodes) -> list[NodeEffect]:
        """Deliver messages from a peer."""
        return self.apply(*(PeerMessage(peer.node, message) for message in messages))

    def wait_until(self, at_s: float) -> list[NodeEffect]:
        """Advance the clock, firing every timer on the way."""
        effects: list[NodeEffect] = []
        for _ in range(10_000):
            wake_at_s = self.state.wake_at_s()
            if wake_at_s is None or wake_at_s > at_s:
                self.now_s = at_s
                return effects
            assert wake_at_s >= self.now_s or not effects, "it wants to be woken in the past"
            self.now_s = max(self.now_s, wake_at_s)
            effects += self.apply(TimePassed())
        raise AssertionError("it wakes again and again")

    def wait_with_replies(self, at_s: float) -> list[NodeEffect]:
        """``wait_until``, while the tracker replies to each heartbeat."""
        effects: list[NodeEffect] = []
        while self.now_s < at_s:
            step = self.wait_until(min(self.now_s + 0.5, at_s))
            effects += step
            if sent(Heartbeat, step):
                effects += self.from_tracker(Renewed(self.now_s + 2.5))
        return effects

    def want(self, file: FileVersion, request: int = 1, *, can_read: bool = True) -> None:
        """A client asks for a file."""
        self.apply(FileWanted(request, file, "nfs", "ada", CHUNK_BYTES, can_read))

    def begin(self, file: FileVersion, request: int = 1, *, can_read: bool = True) -> None:
        """Request a file, reserve its space and join its torrent."""
        self.want(file, request, can_read=can_read)
        self.apply(SpaceReserved(file.version_id, CHUNK_BYTES))
        self.apply(ChunksRecovered(file.version_id, {}))
        self.from_tracker(Joined(file.version_id, CHUNK_BYTES))

    def meet(self, peer: NodeAddress, *files: FileVersion) -> None:
        """A peer is introduced and connected."""
        for file in files:
            self.from_tracker(Peers(file.version_id, [peer]))
        self.apply(PeerConnected(peer))

    def lease(self, file: FileVersion, lease_id: int, first: int, count: int) -> None:
        """The tracker leases a range for two and a half seconds."""
        self.from_tracker(Lease(lease_id, file.version_id, first, count, self.now_s + 2.5))

    def read(self, file: FileVersion, lease_id: int, *chunks: int) -> list[NodeEffect]:
        """Chunks of a leased range come from the file server."""
        digests = {chunk: digest(chunk) for chunk in chunks}
        return self.apply(ChunksRead(file.version_id, lease_id, digests))

    def complete(self, file: FileVersion, request: int = 1, chunks: int = 3) -> None:
        """The whole file is read here and put in place."""
        self.begin(file, request)
        self.lease(file, 1, 0, chunks)
        self.read(file, 1, *range(chunks))
        self.apply(RangeReadDone(file.version_id, 1, 10, 0.1), FilePublished(file.version_id))


def of(kind: type[Effect], effects: Iterable[object]) -> list[Effect]:
    """The effects of one kind."""
    return [effect for effect in effects if isinstance(effect, kind)]


def sent(kind: type[Effect], effects: Iterable[object]) -> list[Effect]:
    """The messages of one kind that the tracker was sent."""
    return of(kind, (effect.message for effect in of(SendToTracker, effects)))


FILE = version()


def waiting_for(work):
    """A node on which a request waits for this work."""
    bench = Bench()
    if work is DiskWork.COPYING:
        bench.apply(ReplicaOffered(2, FILE.version_id))
    bench.want(FILE)
    if work is DiskWork.CHECKING:
        bench.apply(SpaceReserved(FILE.version_id, CHUNK_BYTES))
    return bench
