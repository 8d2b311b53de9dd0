"""Write leases: the slots of local clients that copy files to a file server.

The client does the writing itself, until a deadline that the node promises it. A promise
(``promised_until_s``) cannot be revoked. It lies within the node's lease, which ends before the
tracker may reassign the slot.

The client acknowledges every message, and gets no further one until it has. It also says for how
long it has completed nothing, and after ``HUNG_S`` its promise is not renewed. The slot of a
stopped or hung client is therefore soon free: when a promise expires, for any reason, the lease is
returned, and requested again once the client makes progress. At the end of a turn the lease stays
until the client's last write has ended or is hung, so that the tracker always knows of that write.

For example, a user suspends ``cp``. The client acknowledges nothing more, so the node renews the
promise at most once. The node returns the slot 0.5 s after the promise has ended.

If the tracker is unavailable for ``stall_s``, the client continues without a slot. Waiting in the
queue for a slot does not count towards that timeout.

Invariant: a client that writes has a promise, and the node has a lease that lasts at least as long.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from random import Random

from msgspec import Struct

from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    NodeEffect,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.logic.node.leases import HUNG_S
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.wire.control import (
    LOADS_MAX,
    WRITE_ID_BYTES,
    EndWrite,
    HeldWrite,
    Registered,
    Renewed,
    WantWrite,
    WriteLease,
)

# The longest time that a write in progress may outlast its promise. Equal to the tracker's
# ``LEASE_MARGIN_S``, which covers the same case.
WRITE_OVERRUN_S = 0.5


class Write(Struct):
    """A file that a client wants to write."""

    write_id: bytes
    wanted: WriteWanted
    since_s: float  # when the client asked
    requested: bool = False  # the node has asked the current tracker for a slot
    lease_id: int | None = None  # set while the write has a slot
    promised_until_s: float = -math.inf  # the latest deadline that the client was given
    unanswered: int = 0  # how many messages the client has not acknowledged
    turn_over: bool = False  # other work has waited long, so the promise is not renewed
    hung_since_s: float | None = None  # the time of the last progress, if the client hangs
    # The node has asked whether the client's last write has ended, and waits until then.
    probed_until_s: float = -math.inf

    @property
    def quiet_at_s(self) -> float:
        """When the last write must have ended, unless the promise is renewed."""
        return self.promised_until_s + WRITE_OVERRUN_S

    @property
    def is_renewable(self) -> bool:
        return not self.turn_over and self.hung_since_s is None


class Writes:
    """All writes of one node."""

    def __init__(self, rng: Random, stall_s: float, session: Session) -> None:
        self._session = session
        self._rng = rng
        self._stall_s = stall_s
        self._writes: dict[int, Write] = {}  # by request
        self._by_id: dict[bytes, Write] = {}
        # The last contact with the tracker; None before the first attempt.
        self._tracker_at_s: float | None = None

    def __bool__(self) -> bool:
        """Whether anything is to be written."""
        return bool(self._writes)

    # --- clients --------------------------------------------------------------------------------

    def want(self, event: WriteWanted, now_s: float, effects: list[NodeEffect]) -> None:
        """A client wants to write a file."""
        if self._tracker_at_s is None:
            self._tracker_at_s = now_s
        write = Write(self._rng.randbytes(WRITE_ID_BYTES), event, now_s)
        self._writes[event.request] = write
        self._by_id[write.write_id] = write
        self._request_slot(write, now_s, effects)
        self._fall_back_if_stalled(write, now_s, effects)

    def answered(self, event: WriterAnswered, now_s: float, effects: list[NodeEffect]) -> None:
        """A client has acknowledged a message."""
        write = self._writes.get(event.request)
        if write is None or write.unanswered == 0:
            return
        write.unanswered -= 1
        self._note_busy(write, event.busy_s, now_s, effects)
        self._request_slot(write, now_s, effects)

    def _note_busy(
        self, write: Write, busy_s: float, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Record whether a client hangs. ``busy_s``: the time since its last progress.

        A hung client leaves the queue. A lease is returned once the last write under it has ended.
        """
        if busy_s < HUNG_S:
            write.hung_since_s = None
        elif write.hung_since_s is None:
            write.hung_since_s = now_s - busy_s
        if write.lease_id is None:
            if write.hung_since_s is not None:
                self._give_up_slot(write, effects)
        elif (
            now_s >= write.quiet_at_s and busy_s < WRITE_OVERRUN_S
        ):  # progress since the promise ended
            self._give_up_slot(write, effects)

    def hung(self) -> Iterator[tuple[str, float]]:
        """The file server and the last progress of each hung client."""
        for write in self._writes.values():
            if write.hung_since_s is not None:
                yield write.wanted.file_server, write.hung_since_s

    def gone(self, request: int, effects: list[NodeEffect]) -> None:
        """A client has finished or died: release its slot."""
        write = self._writes.pop(request, None)
        if write is not None:
            del self._by_id[write.write_id]
            self._give_up_slot(write, effects)

    # --- the tracker ----------------------------------------------------------------------------

    def held(self) -> list[HeldWrite]:
        """The write leases, for registering with a tracker that may not know them."""
        held = [
            HeldWrite(write.lease_id, write.write_id, write.wanted.file_server, write.wanted.user)
            for write in self._writes.values()
            if write.lease_id is not None
        ]
        # Leases beyond the message limit are not adopted, and therefore end.
        return held[:LOADS_MAX]

    def tracker_connected(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Request slots again. Call this after ``Session.begin``, which has sent ``held()``."""
        self._tracker_at_s = now_s
        for write in self._writes.values():
            self._request_slot(write, now_s, effects)

    def tracker_lost(self, now_s: float) -> None:
        """The connection was lost or could not be made. Call this before ``Session.end``."""
        if self._session.connected or self._tracker_at_s is None:
            self._tracker_at_s = now_s
        for write in self._writes.values():
            write.requested = False

    def registered(self, message: Registered, now_s: float, effects: list[NodeEffect]) -> None:
        """Drop the leases that the tracker has not adopted, and renew the others."""
        self._tracker_at_s = now_s
        for write in self._writes.values():
            if write.lease_id is not None and write.lease_id not in message.adopted:
                write.lease_id = None
        self._advance(message.until_s, now_s, effects)

    def renewed(self, message: Renewed, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle a heartbeat reply, which renews all leases."""
        self._tracker_at_s = now_s
        for write_id in message.turns_over:
            if write_id in self._by_id:
                self._by_id[write_id].turn_over = True
        self._advance(message.until_s, now_s, effects)

    def leased(self, message: WriteLease, now_s: float, effects: list[NodeEffect]) -> None:
        """Pass a granted slot to its client. If that is gone, ``EndWrite`` was already sent."""
        self._tracker_at_s = now_s
        write = self._by_id.get(message.write_id)
        if write is None or not write.requested or write.lease_id is not None:
            return
        write.lease_id = message.lease_id
        write.turn_over = False
        self._send_slot(write, message.until_s, effects)

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``tick`` is next due."""
        if not self._writes:
            return None
        return min(self._due_s(write) for write in self._writes.values())

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Return leases whose promise has expired, and time out writes without a tracker."""
        for write in list(self._writes.values()):
            if write.lease_id is not None and now_s >= self._due_s(write):
                responds = not write.unanswered
                # At the end of a turn, keep the lease and ask whether the last write has ended.
                if write.turn_over and responds and write.hung_since_s is None:
                    write.probed_until_s = now_s + WRITE_OVERRUN_S
                    self._send_slot(write, None, effects)
                else:
                    self._give_up_slot(write, effects)
            self._request_slot(write, now_s, effects)
            self._fall_back_if_stalled(write, now_s, effects)

    def check(self) -> None:
        """Assert the invariant."""
        assert len(self._writes) == len(self._by_id), "the two indexes of writes differ"
        for request, write in self._writes.items():
            assert request == write.wanted.request, "a write under the wrong request"
            assert self._by_id[write.write_id] is write, "a write under the wrong id"
            promised = write.promised_until_s > -math.inf
            assert write.lease_id is None or promised, "a lease without a promise"
            assert self._session.connected or not write.requested, (
                "a slot request without a tracker"
            )

    def _due_s(self, write: Write) -> float:
        if write.lease_id is not None:
            return max(write.quiet_at_s, write.probed_until_s)
        stalled_at_s = self._stalled_at_s(write)
        return (
            min(write.quiet_at_s, stalled_at_s) if self._may_request_slot(write) else stalled_at_s
        )

    def _stalled_at_s(self, write: Write) -> float:
        """When a write stops waiting for the tracker, and continues without a slot."""
        assert self._tracker_at_s is not None, "a write that bypassed want()"
        # While the tracker is connected, each new request gets the full timeout.
        known_at_s = max(
            self._tracker_at_s, write.since_s if self._session.connected else -math.inf
        )
        return max(known_at_s + self._stall_s, write.promised_until_s)

    def _fall_back_if_stalled(self, write: Write, now_s: float, effects: list[NodeEffect]) -> None:
        if write.lease_id is None and now_s >= self._stalled_at_s(write):
            silent = f"the tracker has not responded for {self._stall_s:g} s"
            reason = silent if self._session.connected else self._session.reason
            effects.append(AnswerNoSlot(write.wanted.request, reason))
            self.gone(write.wanted.request, effects)

    def _advance(self, until_s: float, now_s: float, effects: list[NodeEffect]) -> None:
        """The tracker has replied: update every client that has acknowledged its last message."""
        self.tick(now_s, effects)
        for write in self._writes.values():
            if write.unanswered:
                continue
            if write.lease_id is None:  # the end of its turn may have crossed its ``EndWrite``
                self._send_slot(write, None, effects)
            # An expired lease may have been reassigned.
            elif now_s < write.promised_until_s and write.is_renewable:
                self._send_slot(write, until_s, effects)

    # --- one file -------------------------------------------------------------------------------

    def _may_request_slot(self, write: Write) -> bool:
        """Whether to request a slot for a write. An unresponsive or hung client gets none."""
        idle = not write.requested and write.lease_id is None and write.hung_since_s is None
        return self._session.connected and idle and write.unanswered == 0

    def _request_slot(self, write: Write, now_s: float, effects: list[NodeEffect]) -> None:
        """Request a slot, if the write needs one and its previous promise has expired."""
        if self._may_request_slot(write) and now_s >= write.quiet_at_s:
            write.requested = True
            wanted = write.wanted
            message = WantWrite(write.write_id, wanted.file_server, wanted.user, wanted.scan)
            self._session.send(message, effects)

    def _give_up_slot(self, write: Write, effects: list[NodeEffect]) -> None:
        """Withdraw the request for a slot, or return the lease."""
        if write.requested or write.lease_id is not None:
            self._session.send(EndWrite(write.write_id), effects)
        write.requested = False
        write.lease_id = None

    def _send_slot(self, write: Write, until_s: float | None, effects: list[NodeEffect]) -> None:
        """Promise the client a deadline. With None, say that it is queued or ask for progress."""
        if until_s is not None:
            # Never earlier: to the tracker, a delayed heartbeat looks like a slow clock.
            until_s = write.promised_until_s = max(write.promised_until_s, until_s)
        write.unanswered += 1
        probes = until_s is None and (write.hung_since_s is not None or write.lease_id is not None)
        effects.append(AnswerSlot(write.wanted.request, until_s, queued=not probes))
