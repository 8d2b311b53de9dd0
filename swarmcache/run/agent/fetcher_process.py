"""The part of an agent that has the job's inputs fetched, and relays the reports on that.

All nodes fetch at the same time, so they form one swarm per file. The fetcher is a fork of the
agent, because its mount may hang.
"""

from __future__ import annotations

import os
import select
import signal
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import BinaryIO

from swarmcache.inputs.buckets.bucket_settings import bucket_variables
from swarmcache.run.agent.children import fork_apart
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.lifetime import HEARTBEAT_S
from swarmcache.run.logic.protocol import Fetch, Input, Ready
from swarmcache.run.processes import DETACH_SIGNAL
from swarmcache.run.reports import send, send_problem
from swarmcache.run.workspace.added_files import Copy
from swarmcache.run.workspace.view_locks import HeldViews
from swarmcache.system.service.start_up import lasting_imports

DETACH_MAX_S = 2.0  # it takes milliseconds, unless a mount hangs

Variables = list[tuple[bytes, bytes]]


class FetcherProcess:
    """The agent's handle on its fetcher.

    ``on_copy`` gets each complete copy, and ``on_cache`` each reported cache directory.
    ``on_members`` gets the index of each bundle whose members need mounts. ``done`` means that
    ``Ready`` has been sent; the fetcher may bring further copies after that.
    ``origins`` is its latest report of that kind.

    Call ``launch``, ``start``, and ``advance`` regularly and when one of ``fds`` is readable.

    Invariant: ``Ready`` is sent once, also if the fetcher dies.
    """

    def __init__(
        self,
        on_copy: Callable[[Copy], None],
        on_cache: Callable[[bytes], None],
        on_members: Callable[[int], None],
    ) -> None:
        self._on_copy, self._on_cache, self._on_members = on_copy, on_cache, on_members
        self.origins = messages.Origins()
        self.started = self.done = self._ended = self._job_started = False
        self._pid: int | None = None
        self._output_fd = -1
        self._orders: BinaryIO | None = None
        self._inputs: list[Input] = []
        self.copies: list[Copy] = []
        self.views = HeldViews()
        self.placed: set[int] = set()  # the indexes of the inputs whose links lead to copies
        self._received = b""
        self._output = "it exited without a message"
        self._began_s, self._sent_s = time.monotonic(), 0.0

    @property
    def fds(self) -> list[int]:
        is_running = self._pid is not None and self.started and not self._ended
        return [self._output_fd] if is_running else []

    def launch(self, environ: Mapping[str, str], bucket_environ: Variables | None = None) -> None:
        """Start the process ahead of its order, so that it imports while the daemon starts.

        ``bucket_environ`` replaces all variables of that kind that this host's login has set.
        """
        try:
            stdin, orders_fd = os.pipe()
            self._orders = open(orders_fd, "wb")  # noqa: SIM115 (open until the agent exits)
            fetch = partial(_become_fetcher, environ, bucket_environ, self._began_s)
            self._pid, self._output_fd = fork_apart(fetch, stdin)
            os.close(stdin)
        except OSError as error:
            self._output = str(error.strerror)

    def start(self, order: Fetch) -> None:
        """Send the fetcher its order. Without inputs or a process, report ``Ready`` at once."""
        self.started, self._inputs = True, order.options.inputs
        self._sent_s = time.monotonic()
        if not self._inputs:
            self._finish()
        elif self._pid is None:
            self._fail(self._output)
        else:
            os.set_blocking(self.fds[0], False)
            self._write(messages.encode(order) + b"\n" * self._job_started)

    def job_started(self) -> None:
        """Tell the fetcher, with an empty line, that the job has started."""
        self._job_started = True
        if self.started:
            self._write(b"\n")

    def _write(self, data: bytes) -> None:
        if self._orders is not None:
            with suppress(BrokenPipeError):  # its output says why
                self._orders.write(data)
                self._orders.flush()

    def advance(self) -> None:
        """Handle the fetcher's output. While it is silent, report that there is no progress."""
        for fd in self.fds:
            with suppress(BlockingIOError):
                self._relay(os.read(fd, 1 << 16))

        is_fetching = bool(self.fds) and not self.done
        if is_fetching and time.monotonic() >= self._sent_s + 2 * HEARTBEAT_S:  # it may hang
            self._send(messages.Serving(advanced=False))

    def detach(self) -> None:
        """Have the fetcher exit without cancelling the downloads that the job has not awaited."""
        if self._pid is None or not (self.done and self.fds):
            return
        os.kill(self._pid, DETACH_SIGNAL)

        end_s = time.monotonic() + DETACH_MAX_S
        while self.fds and (left_s := end_s - time.monotonic()) > 0:
            select.select(self.fds, [], [], left_s)
            self.advance()

    def close(self) -> None:
        """Kill the fetcher, and handle its last reports."""
        if self._pid is not None:
            os.kill(self._pid, signal.SIGKILL)  # without waiting for it, since its mount may hang
        with suppress(BlockingIOError):  # the job may have written into a copy that came just now
            while self.done and self.fds:
                self._relay(os.read(self.fds[0], 1 << 16))

    def _relay(self, data: bytes) -> None:
        """Handle the next bytes of the fetcher's output.

        Empty ``data`` means that the fetcher has exited.
        """
        *lines, self._received = (self._received + (data or b"\n")).split(b"\n")
        for line in filter(bytes.strip, lines):
            if (report := messages.decode_report(line)) is None:
                self._output = line.decode(errors="replace").strip()
            elif isinstance(report, messages.Cached):
                self.copies.append(Copy(self._inputs[report.index], report.path, report.since_ns))
                self._on_copy(self.copies[-1])
            elif isinstance(report, messages.TookView):
                self.views.hold(report.view)
            elif isinstance(report, messages.Placed):
                self.placed.add(report.index)
                self._send(report)
            elif isinstance(report, messages.MemberMounts):
                self._on_members(report.index)
            elif isinstance(report, messages.Origins):
                self.origins = report
            elif isinstance(report, messages.Storing):
                self._on_cache(report.directory)
            elif isinstance(report, Ready):
                self._finish()
            else:
                self._send(report)
        self._ended = not data
        if not (data or self.done):
            self._fail(self._output)

    def _send(self, report: messages.Report) -> None:
        self._sent_s = time.monotonic()
        send(report)

    def _fail(self, reason: str) -> None:
        """Report the fetcher's failure.

        An input without an original to fall back on is unusable.
        """
        text = f"the client that fetches the job's paths has failed: {reason}"
        send_problem(text)
        for index, each in enumerate(self._inputs):
            if each.original is None:
                send(messages.Unusable(index, text))
        self._finish()

    def _finish(self) -> None:
        self.done = True
        send(Ready())


def _become_fetcher(
    environ: Mapping[str, str], bucket_environ: Variables | None, agent_began_s: float
) -> None:
    """In the child: run the fetcher. The last line of its output is the cause of a failure."""
    try:
        os.environ.update(environ)
        if bucket_environ is not None:
            for name in bucket_variables(os.environb):
                del os.environb[name]
            os.environb.update(bucket_environ)

        with lasting_imports():
            from swarmcache.run.fetcher.main import main

        main(agent_began_s)
    except BaseException as error:
        os.write(1, traceback.format_exception_only(error)[-1].encode(errors="replace"))
