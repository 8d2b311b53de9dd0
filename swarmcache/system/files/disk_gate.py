"""A circuit breaker for the disk of one cache directory.

A hung disk blocks every thread that uses it, because a system call cannot be cancelled. So all I/O
goes through the disk's gate. When the disk has not responded for too long, the gate is shut: new
calls are refused and calls in progress are abandoned. Their callers get an error, and the pool
replaces their threads.

An abandoned operation is retried on the other disks. Every gate refuses the abandoned call, so it
cannot repeat that work if its disk recovers.

Invariant: no call enters while the gate is shut, or after the call was abandoned.
"""

from __future__ import annotations

from swarmcache.errors import DiskHangs
from swarmcache.system.service.executor import Call, current_call


class DiskGate:
    """The gate of one cache directory. Thread-safe without a lock, which a hung thread could
    keep."""

    def __init__(self) -> None:
        self.inside: dict[Visit, None] = {}  # the calls in progress
        self.why = ""  # why the gate is shut; empty while it is open

    @property
    def shut(self) -> bool:
        """Whether calls are refused."""
        return bool(self.why)

    @property
    def empty(self) -> bool:
        """Whether no call is in progress."""
        return not self.inside

    def visit(self) -> Visit:
        """A context manager to wrap around disk I/O. Entering it raises DiskHangs if refused."""
        return Visit(self)

    def require_open(self) -> None:
        """Raise DiskHangs if the gate is shut. Long operations call this to exit early."""
        if self.why:
            raise DiskHangs(self.why)

    def shut_out(self, why: str) -> None:
        """Shut the gate and abandon the calls in progress."""
        self.why = why
        for visit in list(self.inside):
            if visit.call is not None:
                visit.call.abandon(DiskHangs(why))

    def open(self) -> None:
        self.why = ""


class Visit:
    """The context manager of ``DiskGate.visit``. A class for speed: it wraps every write."""

    __slots__ = ("_gate", "call")

    def __init__(self, gate: DiskGate) -> None:
        self._gate = gate
        self.call: Call | None = current_call()

    def __enter__(self) -> None:
        gate = self._gate
        gate.inside[self] = None
        if gate.why:  # checked after registering, so that ``shut_out`` misses no call
            del gate.inside[self]
            raise DiskHangs(gate.why)
        if self.call is not None and self.call.abandoned:
            del gate.inside[self]
            raise DiskHangs("the call was abandoned because a disk hung")

    def __exit__(self, *_: object) -> None:
        del self._gate.inside[self]
