"""Reads of leased ranges from the file server.

Models ``swarmcache/engine/daemon/sources/range_reader.py``: the lease is checked before every
piece, each piece is progress, and a chunk counts only if the source is unchanged after its last
piece.

Invariant: every read ends in exactly one event, unless its daemon has exited.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from simulations.engine.network import Flow
from simulations.model.disks import content_digest
from simulations.model.groups import GroupWork
from simulations.model.nodes import Node
from simulations.model.racks import between
from simulations.model.runtime import Runtime
from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.node.events import (
    ChunksRead,
    RangeReadDone,
    RangeReadFailed,
    ReaderDetached,
    ReadRange,
    WriteFailed,
)
from swarmcache.values.ids import VersionId


class RangeReading:
    """One leased range, read a piece at a time."""

    __slots__ = (
        "chunk",
        "detached",
        "effect",
        "flow",
        "incarnation",
        "layout",
        "node",
        "piece_since_s",
        "read_bytes",
        "rest_bytes",
        "since_s",
    )  # fmt: skip

    def __init__(self, node: Node, effect: ReadRange, layout: ChunkLayout, now_s: float) -> None:
        self.node = node
        self.incarnation = node.incarnation
        self.effect = effect
        self.layout = layout
        self.chunk = effect.first
        # The unread bytes of this chunk; 0 before its first piece.
        self.rest_bytes = 0
        self.read_bytes = 0
        self.since_s = now_s
        self.piece_since_s = now_s
        self.flow: ServerRead | None = None
        self.detached = False

    def lease_is_over(self, now_s: float) -> bool:
        """Whether the lease has expired on its holder's clock."""
        return not self.node.machine.leases.may_read(
            self.effect.lease_id, self.node.clock.read(now_s)
        )


class ServerRead(Flow):
    """A piece in flight from the file server to a leaseholder."""

    __slots__ = ("reading", "readings")

    def __init__(self, readings: Readings, reading: RangeReading, length_bytes: int) -> None:
        self.readings = readings
        self.reading = reading
        up, down = readings.server.up, reading.node.down
        super().__init__(up, down, length_bytes, math.inf, between(None, reading.node.rack))

    def ended(self, complete: bool) -> None:
        assert complete, "a read without a deadline ended early"
        self.readings.piece_ended(self)


class Readings:
    """All running reads. ``active`` has those of each node's current daemon."""

    def __init__(self, runtime: Runtime, groups: GroupWork) -> None:
        self._groups = groups
        self._runtime = runtime
        self._engine = runtime.engine
        self._network = runtime.network
        self._trace = runtime.trace
        self._settings = runtime.settings
        self.server = runtime.file_server
        self.active: dict[Node, dict[RangeReading, None]] = defaultdict(dict)
        self.read_bytes: Counter[VersionId] = Counter()  # by file version
        self.on_range: Callable[[Node, VersionId, range], None] | None = None

    def begin(self, node: Node, effect: ReadRange) -> None:
        """Carry out ``ReadRange``."""
        # Only the first request costs a round trip; read-ahead hides the others.
        now_s = self._engine.now_s
        layout = node.disk.layout(effect.version_id)
        reading = RangeReading(node, effect, layout, now_s)
        node.pending_io[effect.version_id] += 1
        self.active[node][reading] = None
        if not node.machine.leases.may_read(effect.lease_id, node.clock.read(now_s)):
            self.fail(reading, "the lease ran out")
            return
        if self.on_range is not None:
            self.on_range(node, effect.version_id, range(effect.first, effect.first + effect.count))
        self.server.enter(reading, now_s)
        first_byte_s = now_s + 2 * self._settings.latency_s
        self._engine.at(first_byte_s, self._next_piece, reading)

    def detach(self, node: Node, lease_id: int) -> None:
        """Carry out ``DetachReader``."""
        for reading in self.active[node]:
            if reading.effect.lease_id == lease_id:
                reading.detached = True
                version_id = reading.effect.version_id
                self._runtime.soon(node, ReaderDetached(lease_id), version_id=version_id)

    def _next_piece(self, reading: RangeReading) -> None:
        """Request the next piece if the lease is still valid."""
        node, effect = reading.node, reading.effect
        now_s = self._engine.now_s
        if node.incarnation != reading.incarnation:
            return
        if node.stopped:  # stopped between two pieces: no request until it resumes
            self.server.leave(reading)
            node.inbox.insert(0, (self._next_piece, reading))
            return
        if not node.machine.leases.may_read(effect.lease_id, node.clock.read(now_s)):
            self.fail(reading, "the lease ran out")
            return
        if node.traps:
            if node.trap("read failed"):
                self.fail(reading, "stale file handle")
                return
            if fault := node.trap("read slow"):
                reading.piece_since_s = now_s
                self.server.enter(reading, now_s)
                self._engine.at(now_s + fault.duration_s, self._next_piece, reading)
                return
        if not reading.rest_bytes:
            reading.rest_bytes = reading.layout.length_bytes(reading.chunk)
        reading.piece_since_s = now_s
        if reading not in self.server.readers:
            self.server.enter(reading, now_s)
        length_bytes = min(reading.rest_bytes, self._settings.piece_bytes or reading.rest_bytes)
        reading.flow = ServerRead(self, reading, length_bytes)
        self.server.request(reading, partial(self._network.start, reading.flow))

    def piece_ended(self, flow: ServerRead) -> None:
        reading = flow.reading
        node, lease_id = reading.node, reading.effect.lease_id
        reading.flow = None
        if node.incarnation != reading.incarnation:
            return
        self._runtime.cpus[node.name].charge("bytes", flow.length_bytes)
        reading.read_bytes += flow.length_bytes
        self.read_bytes[reading.effect.version_id] += flow.length_bytes
        reading.rest_bytes -= flow.length_bytes
        if not node.machine.leases.progressed(lease_id, node.clock.read(self._engine.now_s)):
            self.fail(reading, "the reply came too late")
            return
        if reading.rest_bytes:
            self._next_piece(reading)
            return
        if node.stopped:
            self.server.leave(reading)
            node.inbox.insert(0, (self._chunk_was_read, reading))
            return
        self._chunk_was_read(reading)

    def _chunk_was_read(self, reading: RangeReading) -> None:
        """Store a fully read chunk if the source is unchanged."""
        node, effect, chunk = reading.node, reading.effect, reading.chunk
        version_id = effect.version_id
        if node.incarnation != reading.incarnation:
            return
        if reading.detached:
            self.fail(reading, "the group has ended")
            return
        group = node.disk.groups.get(version_id)
        sources = [version_id] if group is None else group.members(chunk)
        if not all(self.server.is_current(self._runtime.versions[each]) for each in sources):
            self.fail(reading, "the source has changed", source_changed=True)
            return
        fails = bool(node.traps and node.trap("write of a range failed"))
        if fails or (group is not None and not self._groups.store(node, version_id, [chunk])):
            self._runtime.dispatch(node, WriteFailed(version_id, "no space left on device"))
            if node.incarnation == reading.incarnation:
                self.fail(reading, "no space left on device")
            return
        digest = content_digest(version_id, reading.layout, chunk)
        replica = node.disk.replicas.get(version_id)
        if replica is not None:  # None if completed from peers and evicted meanwhile
            replica.digests[chunk] = digest
        self._trace.chunk(-1, node.index, chunk)
        reading.chunk += 1
        done = reading.chunk == effect.first + effect.count
        if done:
            self.server.leave(reading)
        else:
            self._next_piece(reading)
        self._runtime.dispatch(node, ChunksRead(version_id, effect.lease_id, {chunk: digest}))
        if done and node.incarnation == reading.incarnation:
            self.active[node].pop(reading)
            elapsed_s = self._engine.now_s - reading.since_s
            self.server.read_bytes[node] += reading.read_bytes
            read = RangeReadDone(version_id, effect.lease_id, reading.read_bytes, elapsed_s)
            node.pending_io[version_id] -= 1
            self._runtime.dispatch(node, read)

    def fail(self, reading: RangeReading, reason: str, *, source_changed: bool = False) -> None:
        node, effect = reading.node, reading.effect
        self.server.leave(reading)
        self.active[node].pop(reading)
        failed = RangeReadFailed(effect.version_id, effect.lease_id, reason, source_changed)
        self._runtime.soon(node, failed, version_id=None if reading.detached else effect.version_id)
