"""A client that reads packs, and the daemon's end of its session.

The daemon's end runs the production ``Grants``, like ``directories/daemon/channel.py``. The client
follows ``directories/client/agent.py``: it checks its deadline before every file, on a clock of its
own, and answers ticks. It can be suspended, also in the middle of a pack.

Invariant: every read ends exactly once, unless its daemon has exited.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from simulations.engine.network import Flow
from simulations.model.machine_runner import MachineRunner
from simulations.model.nodes import Node
from simulations.model.racks import between
from simulations.model.runtime import Runtime
from simulations.model.source_directory import SourceDirectory
from swarmcache.directories.logic import grants
from swarmcache.engine.wire.snapshot import Entry, Segment
from swarmcache.errors import LeaseExpired

CLIENT_CLOCK_AHEAD_S = 1000.0  # as in a time namespace


@dataclass(slots=True, eq=False)
class PackRead:
    """A pack, or some of its files, under one lease.

    ``until_s``: the deadline that the client knows. ``sent_until_s``: the latest that was sent; a
    suspended client may act on it as soon as it resumes. Both are on the client's clock.
    """

    node: Node
    task: int
    on_end: Callable[[Exception | None], None]
    unread: list[Entry]
    since_s: float
    piece_since_s: float = 0.0
    until_s: float = -math.inf
    sent_until_s: float = -math.inf
    cancelled: bool = False
    waiting: bool = False  # for a later deadline
    flow: Flow | None = None
    error: Exception | None = None

    def lease_is_over(self, now_s: float) -> bool:
        """Whether the client can start no further read."""
        return self.cancelled or _client_clock_s(self.node, now_s) >= self.sent_until_s


def _client_clock_s(node: Node, now_s: float) -> float:
    return node.clock.read(now_s) + CLIENT_CLOCK_AHEAD_S


class _FileRead(Flow):
    __slots__ = ("on_end",)

    def __init__(self, runtime: Runtime, read: PackRead, on_end: Callable[[], None]) -> None:
        self.on_end = on_end
        up, down = runtime.file_server.up, read.node.down
        size_bytes = read.unread[-1].size_bytes
        super().__init__(up, down, size_bytes, math.inf, between(None, read.node.rack))

    def ended(self, complete: bool) -> None:
        self.on_end()


class ClientSession:
    """``active``: the packs that the client has not finished. ``scanning``: it makes progress.

    ``before_file`` is called before each file but the first of a pack, to inject a fault.
    """

    def __init__(self, runtime: Runtime, node: Node, directory: SourceDirectory) -> None:
        self.active: dict[int, PackRead] = {}
        self.scanning = False
        self.before_file: Callable[[], None] = lambda: None
        self.on_advance: Callable[[], None] = lambda: None
        self.on_silent: Callable[[], None] = lambda: None
        self._runtime = runtime
        self._engine = runtime.engine
        self._server = runtime.file_server
        self._node = node
        self._directory = directory
        self._wanted: dict[int, PackRead] = {}  # as the daemon sees them
        self._tasks = self._steps = 0
        self._suspended: list[Callable[[], None]] | None = None  # what it does on resuming
        self._ended = False
        now_s = self._engine.now_s
        machine = grants.Grants(
            node.machine.leases.may_read, _client_clock_s(node, now_s), node.clock.read(now_s)
        )
        self._grants: MachineRunner[grants.GrantEvent, grants.GrantEffect] = MachineRunner(
            runtime, node, machine, self._carry_out, grants.TickDue()
        )
        self._grants.post(grants.ClientHeard())

    # --- the daemon's end -------------------------------------------------------------------------

    def read(
        self, lease_id: int, segment: Segment, on_end: Callable[[Exception | None], None]
    ) -> None:
        """Have the client read the pack of a segment. ``on_end`` gets the error, if any."""
        self._tasks += 1
        files = [entry for entry in segment.entries() if entry.packed]
        read = PackRead(self._node, self._tasks, on_end, files, self._engine.now_s)
        self._wanted[read.task] = read
        self._grants.post(grants.ReadWanted(read.task, lease_id))

    def close(self) -> None:
        """The daemon ends the session. The client notices once it runs."""
        self._grants.post(grants.SessionEnded(by_client=False))
        self.in_client(self._exit)

    def _carry_out(self, effect: grants.GrantEffect) -> None:
        match effect:
            case grants.StartRead():
                read = self._wanted[effect.task]
                read.until_s = read.sent_until_s = effect.until_s
                if not self._ended:
                    self.active[read.task] = read
                    first_byte_s = 2 * self._runtime.settings.latency_s
                    self.in_client(partial(self._next_file, read), first_byte_s)
            case grants.SendTick():
                for task, until_s in effect.leases.items():
                    if until_s is not None:
                        self._wanted[task].sent_until_s = until_s
                self.in_client(partial(self._tick, effect.leases))
            case grants.NoteProgress():
                clock_s = self._node.clock.read(self._engine.now_s)
                for lease_id in effect.lease_ids:
                    self._node.machine.leases.progressed(lease_id, clock_s)
                self.on_advance()
            case grants.ReadEnded():
                read = self._wanted.pop(effect.task)
                read.on_end(effect.error or read.error)
            case grants.CloseSession():
                self.on_silent()

    # --- the client -------------------------------------------------------------------------------

    def in_client(self, action: Callable[[], None], delay_s: float = 0.0) -> None:
        """Have the client do something after a delay, or when it resumes."""
        self._engine.at(self._engine.now_s + delay_s, self._act, action)

    def _act(self, action: Callable[[], None]) -> None:
        if self._suspended is not None:
            self._suspended.append(action)
        elif not self._ended:
            action()

    def suspend(self, duration_s: float) -> None:
        """SIGSTOP, and SIGCONT later."""
        if self._suspended is None:
            self._suspended = []
            self._engine.at(self._engine.now_s + duration_s, self._resume, None)

    def _resume(self, _: object) -> None:
        actions, self._suspended = self._suspended or [], None
        for action in actions:
            self._act(action)

    def kill(self) -> None:
        """The client is killed, or has lost its daemon."""
        self._exit()
        self._grants.post(grants.SessionEnded(by_client=True))

    def _exit(self) -> None:
        self._ended = True
        for read in self.active.values():
            if read.flow is not None:
                self._runtime.network.stop(read.flow)
            self._server.leave(read)
        self.active.clear()

    def _tick(self, leases: dict[int, float | None]) -> None:
        for task, until_s in leases.items():
            if (read := self.active.get(task)) is not None:
                read.cancelled, read.until_s = until_s is None, until_s or read.until_s
                if read.waiting:
                    self.in_client(partial(self._next_file, read))
                    read.waiting = False
        self._steps += self.scanning
        clock_s = _client_clock_s(self._node, self._engine.now_s)
        self._grants.post(grants.ClientAlive(clock_s, self._steps))

    def _next_file(self, read: PackRead) -> None:
        now_s = self._engine.now_s
        if read.cancelled:
            self._reply(read, LeaseExpired("the lease ended before the pack was read"))
        elif _client_clock_s(self._node, now_s) >= read.until_s:
            read.waiting = True
            self._server.leave(read)
        else:
            read.piece_since_s = now_s
            if read not in self._server.readers:
                self._server.enter(read, now_s)
            self._server.request(read, partial(self._start_flow, read))

    def _start_flow(self, read: PackRead) -> None:
        read.flow = _FileRead(self._runtime, read, partial(self._file_arrived, read))
        self._runtime.network.start(read.flow)

    def _file_arrived(self, read: PackRead) -> None:
        read.flow = None
        error = self._directory.read_error(read.unread.pop())
        self._steps += 1
        if error or not read.unread:
            action = partial(self._reply, read, error)
        else:
            action = partial(self._next_file, read)
            self.before_file()
        if self._suspended is not None:
            self._server.leave(read)
        self._act(action)

    def _reply(self, read: PackRead, error: Exception | None) -> None:
        read.error = error
        del self.active[read.task]
        self._server.leave(read)
        self._grants.post(grants.ClientHeard())
        self._grants.post(grants.ClientReplied(read.task))
