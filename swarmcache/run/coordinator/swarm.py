"""The driver of ``logic/coordinator.py``: the launchers' pipes and the display.

A launcher is a process that starts agents, such as srun or ssh. The agents' orders go to its stdin,
and their reports come from its stdout.

Each host that is reached through ``ssh`` takes two file descriptors, so ``ulimit -Hn`` limits the
number of hosts.
"""

from __future__ import annotations

import os
import re
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from swarmcache.engine.terminal.meter import Meter
from swarmcache.engine.terminal.tally import Figures
from swarmcache.run import code_archive
from swarmcache.run.coordinator.launcher import Launcher
from swarmcache.run.logic import events
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.coordinator import Coordinator, JobPhase
from swarmcache.run.processes import ignore_job_signals, refusal_of
from swarmcache.system.console import report
from swarmcache.system.logic.time_passed import TimePassed

if TYPE_CHECKING:
    from swarmcache.run.plan_sealing import PlanSealer

# ``srun --label`` and ``flux exec --label-io`` begin each line with the number of its task.
_LABEL = re.compile(rb" *(\d+): (.*)")


class _Channel(Struct):
    """A running launcher, which leads a process group. ``output``: its own last line.

    ``sealer``: encrypts the plan, unless the launcher is local.
    """

    number: int
    launcher: Launcher
    process: subprocess.Popen[bytes]
    unsent: bytes = b""
    received: bytes = b""
    output: str = ""
    sealer: PlanSealer | None = None

    def end(self, *, force: bool) -> None:
        """Signal the launcher, unless the scheduler would then end the job (``Launcher.vital``)."""
        if self.launcher.vital:
            return

        # On SIGTERM srun cancels its step, and flux exec passes it on. The others ignore it.
        gentle = self.launcher.labelled and not force
        with suppress(OSError):  # the leader is not reaped yet, so its id is not reused
            os.killpg(self.process.pid, signal.SIGTERM if gentle else signal.SIGKILL)


class Swarm:
    """The agents of one job. Call ``start``, keep serving it, and call ``stop`` in the end.

    ``quiet``: keep the problems for ``stop``, instead of printing them.
    """

    def __init__(self, state: Coordinator, launchers: Sequence[Launcher]) -> None:
        self.state, self.quiet = state, False
        self._launchers = launchers
        self._channels: dict[int, _Channel] = {}
        self._selector = selectors.PollSelector()
        self._meter = Meter()
        self._kept: list[str] = []

    def start(self) -> None:
        """Launch the agents, and return when the job need not wait for them any longer."""
        seals = not all(launcher.is_local for launcher in self._launchers)
        if seals and code_archive.is_in_use():  # the large crypto library is in the last part
            code_archive.use(code_archive.DAEMON)

        for number, launcher in enumerate(self._launchers):
            self._launch(number, launcher)
        self._serve_until(JobPhase.RUNNING)

    def activate(self, request: bytes) -> bytes:
        """Have the first node activate an environment, and return its reply. Raises LocalError."""
        self._handle(events.ActivationWanted(request))
        while (reply := self.state.activation()) is None:
            self._poll()
        return reply

    def protect(self, indexes: list[int]) -> None:
        """Return when the nodes have mounted these inputs' originals, or have had their time."""
        self._handle(events.ProtectionWanted(indexes))
        while self.state.awaits_protection(time.monotonic()):
            self._poll()

    def start_observers(self, command: Sequence[str], environ: Mapping[str, str]) -> None:
        """Return when the nodes observe what the command opens, or have had their time."""
        search_path = os.fsencode(environ.get("PATH", os.defpath))
        self._handle(events.CommandDue(list(map(os.fsencode, command)), search_path))
        while self.state.observers.are_awaited(time.monotonic()):
            self._poll()

    def serve(self, fd: int) -> bool:
        """Serve the agents for at most a heartbeat, and return whether ``fd`` is readable."""
        self._selector.register(fd, selectors.EVENT_READ)
        try:
            return self._poll()
        finally:
            self._selector.unregister(fd)

    @contextmanager
    def served_in_thread(self) -> Iterator[None]:
        """Call ``serve`` for the duration of the block."""
        done, done_end = os.pipe()

        def keep_serving() -> None:
            while not self.serve(done):
                pass

        thread = threading.Thread(target=keep_serving)
        thread.start()
        try:
            yield
        finally:
            os.close(done_end)
            thread.join()
            os.close(done)

    def stop(self, *, at_once: bool = True, wait: bool = True) -> list[str]:
        """Stop the agents, and return the last problems and a summary.

        Without ``at_once``, each agent first waits for the job's processes on its node. With
        ``wait``, the call waits for the agents' clean-up.
        """
        self.quiet, self._meter = True, Meter()
        self._handle(events.StopWanted(at_once, wait))
        self._serve_until(JobPhase.DONE)
        for channel in self._channels.values():
            channel.process.poll()
        return self._kept

    def _serve_until(self, phase: JobPhase) -> None:
        try:
            while self.state.phase < phase:
                if progress := self.state.progress():
                    self._meter.show(Figures(*progress))
                self._poll()
        finally:
            self._meter.clear()

    def _handle(self, event: events.Event) -> None:
        for effect in self.state.handle(event, time.monotonic()):
            match effect:
                case events.Tell():
                    self._meter.clear()
                    (self._kept.append if self.quiet else report)(effect.line)
                case events.LaunchFallback():
                    fallback = self._launchers[effect.launcher].fallback
                    assert fallback is not None
                    self._launch(effect.launcher, fallback)
                case events.Send() if channel := self._channels.get(effect.launcher):
                    self._send(channel, effect.message)
                case events.EndLauncher() if channel := self._channels.get(effect.launcher):
                    channel.end(force=effect.force)

    def _launch(self, number: int, launcher: Launcher) -> None:
        launched = events.Launched(
            number, launcher.nodes, launcher.fallback is not None, launcher.drawback, launcher.hint
        )
        try:
            process = subprocess.Popen(
                launcher.command,
                env=launcher.environ,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                process_group=0,  # out of the reach of Ctrl-C
                preexec_fn=ignore_job_signals,  # noqa: PLW1509 (it takes no lock)
            )
        except OSError as error:
            self._handle(launched)
            reason = f"cannot run {launcher.command[0]}: {error.strerror}"
            self._handle(events.LauncherEnded(number, reason))
            return
        assert process.stdin is not None and process.stdout is not None
        os.set_blocking(process.stdin.fileno(), False)
        self._channels[number] = channel = _Channel(number, launcher, process)
        self._selector.register(process.stdout, selectors.EVENT_READ, channel)
        self._handle(launched)

    # --- pipes ------------------------------------------------------------------------------------

    def _poll(self) -> bool:
        """Handle one round of I/O. Returns whether the descriptor of ``serve`` is readable."""
        ready = self._selector.select(max(0, (self.state.wake_at_s() or 0) - time.monotonic()))
        for key, _ in ready:
            if key.events == selectors.EVENT_WRITE:
                self._write(key.data)
            elif key.data is not None:
                self._read(key.data, key.fd)
        self._handle(TimePassed())
        return any(key.data is None for key, _ in ready)

    def _send(self, channel: _Channel, message: messages.Message | None) -> None:
        """Queue a message for a launcher, or close its stdin for None.

        Heartbeats do not pile up.
        """
        if isinstance(message, messages.Plan) and not channel.launcher.is_local:
            from swarmcache.run.plan_sealing import PlanSealer

            channel.sealer = PlanSealer(message)
            message = channel.sealer.sealed

        if message is None:
            self._write(channel, close=True)
        elif not (channel.unsent and isinstance(message, messages.Heartbeat)):
            channel.unsent += messages.encode(message)
            self._write(channel)

    def _write(self, channel: _Channel, *, close: bool = False) -> None:
        """Write what the pipe takes, and watch it for the rest."""
        stdin = channel.process.stdin
        if stdin is None or stdin.closed:
            return
        try:
            channel.unsent = channel.unsent[stdin.write(channel.unsent) or 0 :]
        except BrokenPipeError:  # the launcher has exited, and its output says why
            close = True
        with suppress(KeyError):
            self._selector.unregister(stdin)
        if close:
            stdin.close()
        elif channel.unsent:
            self._selector.register(stdin, selectors.EVENT_WRITE, channel)

    def _read(self, channel: _Channel, fd: int) -> None:
        """Turn a launcher's output into events: one per line of an agent, and one at its end."""
        data = os.read(fd, 1 << 16)
        *lines, channel.received = (channel.received + (data or b"\n")).split(b"\n")
        for line in filter(bytes.strip, lines):
            label = _LABEL.match(line if channel.launcher.labelled else b"0: " + line)
            index = int(label[1]) - channel.launcher.first_label if label else -1
            if label and 0 <= index < len(channel.launcher.nodes):
                heard = messages.decode_report(line) or label[2].decode(errors="replace").strip()
                if isinstance(heard, messages.OtherVersion):
                    heard.refusal = refusal_of(heard)
                elif isinstance(heard, messages.KeyWanted) and channel.sealer is not None:
                    with suppress(ValueError):  # a garbled line; the node then counts as silent
                        self._send(channel, channel.sealer.key_for(heard))
                self._handle(events.Heard(channel.number, index, heard))
            else:
                channel.output = line.decode(errors="replace").strip()
        if not data:
            self._selector.unregister(fd)
            self._write(channel, close=True)
            self._handle(events.LauncherEnded(channel.number, channel.output))
