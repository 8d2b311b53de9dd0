"""Clients that copy files to the file server (``swarmcache cp``), a piece at a time.

Models ``swarmcache/engine/client/slot.py``. The client requests a slot from its daemon,
writes until the deadline of the last *promise* on its own clock, and acknowledges every message. If
the daemon is gone it retries for a while, then writes without a slot, as it does without a tracker.

Invariants: a client has at most ``UNANSWERED_MAX`` unacknowledged messages; a promise is never
shortened; a client with a slot counts against the slot limit while one of its pieces is in flight.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from simulations.engine.event_queue import SimulationFailed
from simulations.engine.network import Flow
from simulations.model.nodes import Node
from simulations.model.racks import between
from simulations.model.runtime import Runtime
from simulations.model.settings import FILE_SERVER, USER
from swarmcache.engine.client.slot import RESTART_WAIT_S, RETRY_S
from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    RequestGone,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S

PIECE_BYTES = 128 << 10
# The latency between a client and its daemon.
LOCAL_S = 0.0001
# A client may be sent two messages before it acknowledges: "wait" and "go".
UNANSWERED_MAX = 2
# Request numbers of writers start here, above those of readers.
REQUESTS_FROM = 1 << 41


class Writer:
    """One client that copies ``size_bytes``. ``until_s``: the last promise, on the node's clock.

    ``unlimited``: it writes without a slot, because none can be granted. ``since_s``, ``done_s``:
    when it started and finished.
    """

    def __init__(self, node: Node, size_bytes: int, user: str = USER) -> None:
        self.node = node
        self.user = user
        self.size_bytes = size_bytes
        self.rest_bytes = size_bytes
        self.request: int | None = None
        self.until_s = -math.inf
        self.promised_until_s = -math.inf  # as sent by the daemon; may still be in flight
        self.unanswered = 0
        self.unlimited = False
        self.over = False
        self.stopped = False
        self.inbox: list[tuple[Callable[[Any], None], object]] = []
        self.without_daemon_s = 0.0
        self.since_s = 0.0
        self.done_s: float | None = None
        self.flow: ServerWrite | None = None
        self.piece_since_s = 0.0
        self.on_written: Callable[[], None] | None = None

    def lease_is_over(self, now_s: float) -> bool:
        """Whether the promise has expired, so that no further piece may start."""
        return self.node.clock.read(now_s) >= self.until_s


class ServerWrite(Flow):
    """A piece in flight to the file server."""

    __slots__ = ("writer", "writers")

    def __init__(self, writers: Writers, writer: Writer, length_bytes: int) -> None:
        self.writers = writers
        self.writer = writer
        node = writer.node
        super().__init__(
            node.up, writers.server.down, length_bytes, math.inf, between(node.rack, None)
        )

    def ended(self, complete: bool) -> None:
        assert complete, "a write without a deadline ended early"
        self.writers.piece_ended(self.writer, self.length_bytes)


class Writers:
    """All writers of a cluster. ``pending``: those that have not finished."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._engine = runtime.engine
        self._network = runtime.network
        self.server = runtime.file_server
        self.pending: dict[Writer, None] = {}
        self.copied: list[Writer] = []
        self.on_done: Callable[[Writer], None] | None = None
        self._requests = REQUESTS_FROM
        self._by_request: dict[int, Writer] = {}

    def write(self, writer: Writer) -> None:
        """Start a client now."""
        now_s = self._engine.now_s
        if writer.node.lost or not writer.node.powered:
            return
        self.pending[writer] = None
        writer.since_s = writer.without_daemon_s = now_s
        self._ask(writer)

    def write_at(self, at_s: float, writer: Writer) -> None:
        """Start a client at this time."""
        self._engine.at(at_s, self.write, writer)

    # --- the daemon ------------------------------------------------------------------------------

    def _ask(self, writer: Writer) -> None:
        if writer.over or writer.request is not None or writer.unlimited:
            return
        if writer.stopped:
            writer.inbox.append((self._ask, writer))
            return
        now_s = self._engine.now_s
        if writer.node.alive:
            self._requests += 1
            writer.unanswered = 0
            writer.promised_until_s = -math.inf
            writer.request = self._requests
            self._by_request[writer.request] = writer
            self._runtime.post(writer.node, WriteWanted(writer.request, FILE_SERVER, writer.user))
        elif now_s < writer.without_daemon_s + RESTART_WAIT_S:
            self._engine.at(now_s + RETRY_S, self._ask, writer)
        else:
            self._write_without_slot(writer)

    def notify(self, node: Node, effect: AnswerSlot | AnswerNoSlot) -> None:
        """Carry out ``AnswerSlot`` or ``AnswerNoSlot``."""
        writer = self._by_request.get(effect.request)
        if writer is not None:
            assert writer.node is node, "a daemon notified another node's client"
            self._check_promise(writer, effect)
            writer.unanswered += isinstance(effect, AnswerSlot)
            if writer.unanswered > UNANSWERED_MAX:
                raise SimulationFailed(f"{node.name} floods a client that does not answer")
            self._engine.at(self._engine.now_s + LOCAL_S, self._receive, (writer, effect))

    def _check_promise(self, writer: Writer, effect: AnswerSlot | AnswerNoSlot) -> None:
        """An expired promise must not be renewed while its last piece may be in flight.

        Raises SimulationFailed.
        """
        if isinstance(effect, AnswerNoSlot) or effect.until_s is None:
            return
        ran_out_s = writer.node.clock.read(self._engine.now_s) - writer.promised_until_s
        if 0.0 <= ran_out_s < WRITE_OVERRUN_S:
            raise SimulationFailed(f"an expired promise was renewed on {writer.node.name}")
        writer.promised_until_s = effect.until_s

    def _receive(self, received: tuple[Writer, AnswerSlot | AnswerNoSlot]) -> None:
        writer, effect = received
        if writer.over or writer.request != effect.request:
            return
        if writer.stopped:
            writer.inbox.append((self._receive, received))
            return
        if isinstance(effect, AnswerNoSlot):
            self._forget_request(writer)
            self._write_without_slot(writer)
            return
        if effect.until_s is not None:
            if effect.until_s < writer.until_s:
                raise SimulationFailed(f"a promise was shortened on {writer.node.name}")
            writer.until_s = effect.until_s
        busy_s = 0.0 if writer.flow is None else self._engine.now_s - writer.piece_since_s
        self._send(writer, WriterAnswered(effect.request, busy_s))
        self._advance(writer)

    def _send(self, writer: Writer, event: WriterAnswered | RequestGone) -> None:
        sent = (writer.node, writer.node.incarnation, event)
        self._engine.at(self._engine.now_s + LOCAL_S, self._arrives, sent)

    def _arrives(self, sent: tuple[Node, int, WriterAnswered | RequestGone]) -> None:
        node, incarnation, event = sent
        if node.incarnation != incarnation:
            return
        if isinstance(event, WriterAnswered) and event.request in self._by_request:
            self._by_request[event.request].unanswered -= 1
        self._runtime.post(node, event)

    def daemon_ended(self, node: Node) -> None:
        """Reconnect the surviving clients of a daemon that has exited."""
        for writer in [each for each in self.pending if each.node is node]:
            if not node.powered:
                self._forget_request(writer)
                self._end(writer)
            elif writer.request is not None:
                self._forget_request(writer)
                writer.without_daemon_s = self._engine.now_s
                self._ask(writer)

    def _forget_request(self, writer: Writer) -> None:
        if writer.request is not None:
            del self._by_request[writer.request]
            writer.request = None

    # --- pieces ----------------------------------------------------------------------------------

    def _write_without_slot(self, writer: Writer) -> None:
        writer.unlimited = True
        self._advance(writer)

    def _advance(self, writer: Writer) -> None:
        """Write the next piece, or wait for a new promise if the last one has expired."""
        now_s = self._engine.now_s
        if writer.flow is not None or writer.over:
            return
        if not writer.rest_bytes:
            writer.done_s = now_s
            self.copied.append(writer)
            if writer.on_written is not None:
                writer.on_written()
            self._close(writer)
            return
        if writer.stopped or not (writer.unlimited or not writer.lease_is_over(now_s)):
            self.server.leave(writer)
            return
        writer.piece_since_s = now_s
        if writer.unlimited:
            self.server.leave(writer)
        else:
            self.server.enter(writer, now_s)
        writer.flow = ServerWrite(self, writer, min(writer.rest_bytes, PIECE_BYTES))
        fault = writer.node.trap("copy slow") if writer.node.traps else None
        if fault is None:
            self._starts((writer, writer.flow))
        else:
            self._engine.at(now_s + fault.duration_s, self._starts, (writer, writer.flow))

    def _starts(self, late: tuple[Writer, ServerWrite]) -> None:
        writer, flow = late
        if writer.flow is flow:
            self.server.request(writer, partial(self._network.start, flow))

    def piece_ended(self, writer: Writer, length_bytes: int) -> None:
        writer.flow = None
        writer.rest_bytes -= length_bytes
        self._advance(writer)

    # --- exits and signals ------------------------------------------------------------------------

    def _close(self, writer: Writer) -> None:
        """The client exits, and its daemon sees the socket close."""
        if writer.request is not None:
            self._send(writer, RequestGone(writer.request))
            self._forget_request(writer)
        self._end(writer)

    def _end(self, writer: Writer) -> None:
        writer.over = True
        if writer.flow is not None:
            self._network.stop(writer.flow)
            writer.flow = None
        self.server.leave(writer)
        del self.pending[writer]
        if self.on_done is not None:
            self.on_done(writer)

    def kill(self, writer: Writer) -> None:
        """SIGKILL."""
        self._close(writer)

    def stop(self, writer: Writer) -> None:
        """SIGSTOP. The piece in flight still arrives."""
        writer.stopped = True

    def resume(self, writer: Writer) -> None:
        """SIGCONT."""
        if writer.over or not writer.stopped:
            return
        writer.stopped = False
        self._advance(writer)
        inbox, writer.inbox = writer.inbox, []
        for action, argument in inbox:
            action(argument)
