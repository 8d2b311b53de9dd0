"""The coordinator: starts the agents, reports their problems while the job runs, and stops them."""

from __future__ import annotations

import math
import os
import re
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from swarmcache.commands.run import handover, messages
from swarmcache.commands.run.coordinator.launcher import Launcher
from swarmcache.commands.run.lifetime import HEARTBEAT_S
from swarmcache.commands.run.problems import Problems, isolated, summary
from swarmcache.commands.run.processes import ignore_job_signals
from swarmcache.commands.terminal.meter import Meter
from swarmcache.commands.terminal.tally import Figures
from swarmcache.core.waits import FILE_SERVER_WAIT_S
from swarmcache.errors import LocalError

STOP_MAX_S = 120.0  # since the stop, or since any node's clean-up has last advanced
_LAUNCHER_END_MAX_S = 5.0
# A problem is printed this much later, together with the other nodes that have it by then.
_GATHER_S = 2.0
_LABEL = re.compile(rb" *(\d+): (.*)")
_NO_DAEMON = "no daemon, so jobs there get the original paths"
_STUCK = "not waiting for its copies, which make no progress: the file server may hang there"
_NO_AGENT = "it needs the same version of swarmcache as this host, at the same path"
_SAVING = "saving the files that the job wrote into its inputs"
_VANISHED = "the daemon was killed before the end of the job, and its cache may still be there"
# Counted in heartbeats rather than by the clock, because the whole job may have been suspended.
_SILENT_BEATS = 20
_SILENT = (
    f"no sign of life for {_SILENT_BEATS * HEARTBEAT_S:g} s: if the daemon was killed, jobs there"
    " get the original paths"
)
_ISOLATED = (
    "got nothing from peers, and read from the file server what other nodes also read:"
    " check that the nodes reach each other (--interface) and mount the same file system"
)


@dataclass(slots=True)
class _Node:
    """``output``: the last line that was not a message. ``failure``: why it has no daemon.

    ``silent_beats``: the coordinator's heartbeats since its last line. ``reply``: its parts so far.
    """

    name: str
    heard_s: float = field(default_factory=time.monotonic)
    advanced_s: float = field(default_factory=time.monotonic)
    silent_beats: int = 0
    launched: bool = False
    ready: bool = False
    exited: bool = False
    output: str = ""
    failure: str = ""
    reply: list[bytes] = field(default_factory=list)
    totals: messages.Totals | None = None
    saving: messages.Leaving = field(default_factory=messages.Leaving)
    inputs: handover.NodeInputs = field(default_factory=handover.NodeInputs)


@dataclass(slots=True)
class _Channel:
    """A running launcher, which leads a process group. ``output``: its own last line."""

    launcher: Launcher
    process: subprocess.Popen[bytes]
    nodes: list[_Node]
    unsent: bytes = b""
    received: bytes = b""
    output: str = ""
    ended: bool = False

    def signal(self, number: int) -> None:
        with suppress(OSError):  # the leader is not reaped yet, so its id is not reused
            os.killpg(self.process.pid, number)


class Swarm:
    """The agents of one job. Call ``start``, keep serving it, and call ``stop`` in the end.

    ``terminated``: an agent has received SIGTERM. ``lost_files``: one could not save what the job
    had added to a copy. ``advice`` is added to the summary.
    """

    def __init__(self, plan: messages.Plan, advice: str = "") -> None:
        self._plan, self._advice = plan, advice
        self._nodes: list[_Node] = []
        self._channels: list[_Channel] = []
        self._selector = selectors.PollSelector()
        self._has_tracker = self._started = self._stopping = self._fetching = False
        self._problems = Problems()
        self._heartbeat_s, self._tell_s, self._first_ready_s = 0.0, math.inf, math.inf
        self._leaving_s = 0.0
        self.terminated = self.lost_files = False

    def start(
        self, launchers: Sequence[Launcher], silence_max_s: float, tell: Callable[[str], None]
    ) -> bool:
        """Wait until each node is ready, has failed or is silent; return whether any is ready.

        ``tell`` gets the problems. A node that is merely slow still joins later. A prefetch without
        progress counts as silence once another node has finished, since the file server works then.
        The wait ends early if an input is unusable.
        """
        for launcher in launchers:
            nodes = [_Node(name) for name in launcher.nodes]
            self._nodes += nodes
            self._launch(launcher, nodes)

        inputs, meter = self._plan.options.inputs, Meter()
        # Without an original to fall back to, giving up on a node ends the job.
        stuck_max_s = silence_max_s if all(each.original for each in inputs) else math.inf

        def tell_instead_of_bar(line: str) -> None:
            meter.clear()
            tell(line)

        def patience_ends_s(node: _Node) -> float:
            stuck_s = max(node.advanced_s, self._first_ready_s) + stuck_max_s
            hung_s = node.advanced_s + max(FILE_SERVER_WAIT_S, silence_max_s)
            return min(node.heard_s + silence_max_s, stuck_s, hung_s)

        def deadline_s() -> float:
            self._tell_gathered(tell_instead_of_bar)
            if handover.is_hopeless(inputs, self.inputs):
                return 0.0
            if self._fetching:
                meter.show(handover.progress(self.inputs))
            return max(map(patience_ends_s, filter(self._is_awaited, self._nodes)), default=0.0)

        try:
            self._exchange(deadline_s)
        finally:
            meter.clear()
        hopeless = handover.is_hopeless(inputs, self.inputs)
        for node in self._nodes:
            responds = time.monotonic() < node.heard_s + silence_max_s
            if responds and not (node.ready or node.failure or node.exited):
                if not hopeless:
                    self._problems.add(node.name, _STUCK)
            elif node.failure or not node.ready:
                reason = node.failure or f"no response in {silence_max_s:g} s (--start-timeout)"
                self._problems.add(node.name, f"{_NO_DAEMON}: {reason}")
        self._started, self._tell_s = True, math.inf
        for line in self._problems.take():
            tell(line)
        return any(node.ready and not node.failure for node in self._nodes)

    def _is_awaited(self, node: _Node) -> bool:
        """A node without a daemon still checks the paths that the job gets."""
        return not (
            node.ready or node.exited or (node.failure and not self._plan.options.hands_over)
        )

    @property
    def inputs(self) -> handover.Nodes:
        return [(node.name, node.inputs) for node in self._nodes]

    def activate(self, request: bytes) -> bytes:
        """Return the reply of the first node to this ``Activate``. Raises LocalError."""
        node = self._nodes[0]
        for channel in self._channels:
            if any(each is node for each in channel.nodes):
                self._queue(channel, messages.Activate(node.name, request))
        while b"" not in node.reply[-1:]:
            if node.exited or self.terminated or node.silent_beats >= _SILENT_BEATS:
                raise LocalError(f"--env: {node.name} was lost while it activated the environment")
            self._poll(HEARTBEAT_S)
        return b"".join(node.reply)

    @property
    def has_agents(self) -> bool:
        return not all(node.exited for node in self._nodes)

    def serve(self, fd: int, tell: Callable[[str], None] | None) -> bool:
        """Serve the agents for at most ``HEARTBEAT_S``, and return whether ``fd`` is readable.

        Without ``tell``, problems are kept for ``stop``.
        """
        self._selector.register(fd, selectors.EVENT_READ)
        try:
            readable = self._poll(HEARTBEAT_S)
        finally:
            self._selector.unregister(fd)
        if tell is not None:
            self._tell_gathered(tell)
        return readable

    def _tell_gathered(self, tell: Callable[[str], None]) -> None:
        if self._problems.pending:
            self._tell_s = min(self._tell_s, time.monotonic() + _GATHER_S)
            if time.monotonic() >= self._tell_s:
                self._tell_s = math.inf
                for line in self._problems.take():
                    tell(line)

    @contextmanager
    def served_in_thread(self, tell: Callable[[str], None]) -> Iterator[None]:
        """Call ``serve`` for the duration of the block."""
        done, done_end = os.pipe()

        def keep_serving() -> None:
            while self.has_agents or self._problems.pending:
                if self.serve(done, tell):
                    return

        thread = threading.Thread(target=keep_serving)
        thread.start()
        try:
            yield
        finally:
            os.close(done_end)
            thread.join()
            os.close(done)

    def stop(self, *, at_once: bool = True, wait: bool = True) -> list[str]:
        """Stop the agents and wait for their cleanup. Returns the last problems and a summary.

        Unless ``at_once``, each agent first waits for the job's processes on its node. Without
        ``wait``, the agents are left to finish alone.
        """
        self._stopping = True
        if at_once:
            for channel in self._channels:
                self._queue(channel, messages.Stop())
            self._poll(0)
        for channel in self._channels:
            assert channel.process.stdin is not None
            self._sent(channel, len(channel.unsent))
            channel.process.stdin.close()
        if wait:
            self._wait_for_clean_up()
        # An agent that still waits for the job cleans up by itself.
        self._end([c for c in self._channels if at_once or not any(map(_is_running, c.nodes))])
        for node in self._nodes if self._plan.daemons else ():
            if node.ready and node.exited and not (node.totals or node.failure):
                self._problems.add(node.name, _VANISHED)
        totals = {node.name: node.totals for node in self._nodes if node.totals}
        for name in isolated(totals):
            self._problems.add(name, _ISOLATED)
        total = summary([node.totals for node in self._nodes if node.totals], len(self._nodes))
        if total and self._advice:
            total += f"; {self._advice}"
        return [*self._problems.take(), *filter(None, [total])]

    def _wait_for_clean_up(self) -> None:
        meter, self._leaving_s = Meter(), time.monotonic()

        def deadline_s() -> float:
            saved_bytes = sum(node.saving.saved_bytes for node in self._nodes)
            if saved_bytes < (total_bytes := sum(node.saving.total_bytes for node in self._nodes)):
                meter.show(Figures(_SAVING, saved_bytes, total_bytes))
            return self._leaving_s + STOP_MAX_S if any(map(_is_running, self._nodes)) else 0.0

        try:
            self._exchange(deadline_s)
        finally:
            meter.clear()

    def _end(self, channels: Sequence[_Channel]) -> None:
        """Wait for these launchers to exit, and end those that hang."""
        for channel in channels:
            if not all(node.exited for node in channel.nodes):
                # On SIGTERM srun cancels its step. The others ignore that signal.
                channel.signal(signal.SIGTERM if channel.launcher.labelled else signal.SIGKILL)
        self._exchange_while(lambda: not all(c.ended for c in channels), _LAUNCHER_END_MAX_S)
        for channel in channels:
            if not channel.ended:
                channel.signal(signal.SIGKILL)
            channel.process.poll()

    def _launch(self, launcher: Launcher, nodes: list[_Node]) -> None:
        try:
            process = subprocess.Popen(
                launcher.command,
                env=launcher.environ,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                process_group=0,  # out of the reach of Ctrl-C
                preexec_fn=ignore_job_signals,  # noqa: PLW1509 (no threads)
            )
        except OSError as error:
            for node in nodes:
                self._exited(node, f"cannot run {launcher.command[0]}: {error.strerror}")
            return
        assert process.stdin is not None and process.stdout is not None
        os.set_blocking(process.stdin.fileno(), False)
        channel = _Channel(launcher, process, nodes)
        self._channels.append(channel)
        self._selector.register(process.stdout, selectors.EVENT_READ, channel)
        self._queue(channel, self._plan)

    # --- I/O --------------------------------------------------------------------------------------

    def _exchange(self, deadline_s: Callable[[], float]) -> None:
        while (left_s := deadline_s() - time.monotonic()) > 0:
            self._poll(min(left_s, HEARTBEAT_S))

    def _exchange_while(self, condition: Callable[[], bool], wait_max_s: float) -> None:
        end_s = time.monotonic() + wait_max_s
        self._exchange(lambda: end_s if condition() else 0)

    def _poll(self, timeout_s: float) -> bool:
        """Handle one round of I/O. Returns whether the descriptor of ``serve`` is readable."""
        if self._plan.stays and time.monotonic() >= self._heartbeat_s:
            self._heartbeat_s = time.monotonic() + HEARTBEAT_S
            for channel in self._channels:
                if not channel.unsent:
                    self._queue(channel, messages.Heartbeat())
            self._count_silence()
        events = self._selector.select(timeout_s)
        for key, _ in events:
            if key.data is not None:
                (self._read if key.events == selectors.EVENT_READ else self._write)(
                    key.data, key.fd
                )
        return any(key.data is None for key, _ in events)

    def _count_silence(self) -> None:
        """srun continues when all processes of one node are killed, so no output ends."""
        for node in self._nodes if self._started and not self._stopping else ():
            if node.ready and not (node.exited or node.failure or node.totals):
                node.silent_beats += 1
                if node.silent_beats == _SILENT_BEATS:
                    self._problems.add(node.name, _SILENT)

    def _queue(self, channel: _Channel, message: messages.Message) -> None:
        assert channel.process.stdin is not None
        if channel.process.stdin.closed or channel.ended:
            return
        if not channel.unsent:
            self._selector.register(channel.process.stdin, selectors.EVENT_WRITE, channel)
        channel.unsent += messages.encode(message)

    def _write(self, channel: _Channel, fd: int) -> None:
        try:
            self._sent(channel, os.write(fd, channel.unsent))
        except BrokenPipeError:  # the launcher has exited, and its output says why
            self._sent(channel, len(channel.unsent))

    def _sent(self, channel: _Channel, size_bytes: int) -> None:
        assert channel.process.stdin is not None
        channel.unsent = channel.unsent[size_bytes:]
        if size_bytes and not channel.unsent:
            self._selector.unregister(channel.process.stdin)

    def _read(self, channel: _Channel, fd: int) -> None:
        data = os.read(fd, 1 << 16)
        *lines, channel.received = (channel.received + (data or b"\n")).split(b"\n")
        for line in filter(bytes.strip, lines):
            if not channel.launcher.labelled:
                self._on_line(channel.nodes[0], line)
            elif (label := _LABEL.match(line)) and int(label[1]) < len(channel.nodes):
                self._on_line(channel.nodes[int(label[1])], label[2])
            else:
                channel.output = line.decode(errors="replace").strip()
        if not data:
            self._selector.unregister(fd)
            self._on_end(channel)

    def _on_end(self, channel: _Channel) -> None:
        channel.ended = True
        fallback, first = channel.launcher.fallback, channel.nodes[0]
        if fallback is None or first.launched or self._stopping:
            for node in channel.nodes:
                self._exited(node, node.output or channel.output)
            return
        reason = first.output or channel.output or "srun exited without a message"
        self._problems.add(
            fallback.nodes[0], f"a cancelled job may leave its cache, for lack of a step: {reason}"
        )
        self._nodes[self._nodes.index(first)] = node = _Node(fallback.nodes[0])
        channel.nodes = []
        self._launch(fallback, [node])

    def _on_line(self, node: _Node, line: bytes) -> None:
        message, node.silent_beats = messages.decode_report(line), 0
        if isinstance(message, messages.Alive):  # its daemon may hang at the start nevertheless
            return
        node.heard_s = time.monotonic()
        match message:
            case None:
                node.output = line.decode(errors="replace").strip() or node.output
            case messages.Hello():
                node.name, node.launched, node.output = message.host, True, ""
                node.advanced_s = node.heard_s
                if message.tracker and not self._has_tracker:
                    self._has_tracker = True
                    for channel in self._channels:
                        self._queue(channel, messages.Join(message.tracker))
            case messages.Serving(advanced=True):
                node.advanced_s = node.heard_s
            case messages.Linked():
                node.inputs.directories = message.directories
            case messages.Fetching():
                node.inputs.done_bytes = message.done_bytes
                node.inputs.total_bytes = message.total_bytes
                node.inputs.waiting_for = message.waiting_for
                node.advanced_s = node.heard_s if message.advanced else node.advanced_s
                self._fetching = True
            case messages.Unfit():
                node.inputs.unfit = message.text
            case messages.Unusable():
                node.inputs.unusable[message.index] = message.text
            case messages.Serving(advanced=False):
                node.inputs.waiting_for, self._fetching = "the file server", True
            case messages.Ready():
                node.ready = node.inputs.fetched = True
                if not node.failure:
                    self._first_ready_s = min(self._first_ready_s, node.heard_s)
            case messages.Reply():
                node.reply.append(message.part)
            case messages.OtherVersion():
                node.launched, node.output = True, messages.OTHER_VERSION
            case messages.Terminated():
                self.terminated = True
            case messages.Leaving():
                self._leaving_s, node.saving = node.heard_s, message
            case messages.Unsaved():
                self.lost_files = True
                self._problems.add(node.name, message.text, "unsaved")
            case messages.Problem(fatal=True):
                self._failed(node, message.text)
            case messages.Problem():
                self._problems.add(node.name, message.text, message.kind)
            case messages.Totals():
                node.totals = message
            case messages.Exited() if node.launched or not self._has_fallback():
                why = node.output if node.launched else f"{_NO_AGENT} ({node.output})"
                self._exited(node, why)

    def _has_fallback(self) -> bool:
        return any(each.launcher.fallback and not each.ended for each in self._channels)

    def _exited(self, node: _Node, reason: str) -> None:
        node.exited = True
        expected = (
            self._stopping
            or node.totals
            or node.inputs.unfit
            or (node.ready and not self._plan.stays)
        )
        if not expected:
            self._failed(node, reason or "the agent exited without a message")

    def _failed(self, node: _Node, reason: str) -> None:
        if self._started and not node.failure:
            self._problems.add(node.name, f"{_NO_DAEMON}: {reason}")
        node.failure = node.failure or reason


def _is_running(node: _Node) -> bool:
    return node.launched and not node.exited
