"""A fork of the agent, for work that a failed disk or the file server may hang."""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable
from functools import partial

from swarmcache.run.logic.protocol import Report, decode_report
from swarmcache.run.processes import die_with
from swarmcache.run.reports import send_problem


class Child:
    """A fork that calls ``work``, and whose reports on stdout go to ``on_report``.

    It holds none of the agent's locks and pipes, since it may never exit. ``purpose`` names the
    work in the message about a failure. It keeps ``kept_fd``. The constructor raises OSError.
    """

    def __init__(
        self,
        work: Callable[[], None],
        purpose: str,
        on_report: Callable[[Report], None],
        stdin: int | None = None,
        kept_fd: int = -1,
    ) -> None:
        self.has_exited = False
        self._on_report = on_report
        self._received = b""
        self._pid, self.fd = fork_apart(partial(_reporting_failure, work, purpose), stdin, kept_fd)

    def relay(self, wait_max_s: float) -> None:
        """Pass on the child's reports, until it exits or the time is over."""
        end_s = time.monotonic() + wait_max_s
        while select.select([self.fd], [], [], max(0.0, end_s - time.monotonic()))[0]:
            data = os.read(self.fd, 1 << 16)
            if not data:
                self.has_exited = True
                return

            *lines, self._received = (self._received + data).split(b"\n")
            for report in map(decode_report, lines):
                if report is not None:
                    self._on_report(report)

    def end(self, wait_max_s: float, *, forks_max_s: float = 0.0) -> None:
        """Relay reports for at most this long, kill the child, and then wait for its own forks."""
        self.relay(wait_max_s)
        os.kill(self._pid, signal.SIGKILL)
        self.relay(forks_max_s)
        os.close(self.fd)


def fork_apart(work: Callable[[], None], stdin: int | None, kept_fd: int = -1) -> tuple[int, int]:
    """Call ``work`` in a child that has only ``stdin``, ``kept_fd`` and a pipe for its output.

    Returns the child's id and the end of that pipe to read from. Raises OSError.
    """
    read_fd, write_fd = os.pipe()
    parent = os.getpid()
    child = os.fork()
    if child:
        os.close(write_fd)
        return child, read_fd

    try:
        die_with(parent)
        os.dup2(write_fd if stdin is None else stdin, 0)
        for output_fd in (1, 2):
            os.dup2(write_fd, output_fd)
        os.closerange(3, kept_fd)
        os.closerange(max(3, kept_fd + 1), max(map(int, os.listdir("/proc/self/fd"))) + 1)
        work()
    finally:
        os._exit(0)


def _reporting_failure(work: Callable[[], None], purpose: str) -> None:
    try:
        work()
    except Exception as error:
        send_problem(f"{purpose} has failed: {error!r}")
