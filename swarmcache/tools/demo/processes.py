"""The demo's child processes, and signal handling that never loses track of one."""

from __future__ import annotations

import re
import signal
import subprocess
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager
from types import FrameType

from swarmcache.engine.net.lifecycle import END_S
from swarmcache.errors import SwarmcacheError
from swarmcache.system.library_path import python_command

READY_MAX_S = 30.0
# A server syncs its index as it stops, which a busy disk delays. It gives up by itself after END_S.
END_MAX_S = END_S + 5.0
LOG_LINES_MAX = 20
OWN_COMMAND = (*python_command(), "-m", "swarmcache")
TERMINATION_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class DemoFailed(SwarmcacheError):
    """A step or a check of the demo failed."""


class Interrupted(BaseException):
    """A termination signal arrived."""

    def __init__(self, number: int) -> None:
        self.number = number


class Signals:
    """Converts termination signals to ``Interrupted``, deferring them in critical sections."""

    def __init__(self) -> None:
        self._held = False
        self._waiting = 0
        self._before = {
            number: signal.signal(number, self._handle) for number in TERMINATION_SIGNALS
        }

    def _handle(self, number: int, _: FrameType | None) -> None:
        if not self._held:
            raise Interrupted(number)
        self._waiting = number

    @contextmanager
    def held(self) -> Iterator[None]:
        """Defer signals until the end of the block."""
        self._held = True
        yield
        self._held = False
        if self._waiting:
            raise Interrupted(self._waiting)

    def ignore(self) -> None:
        """Ignore signals from now on, so that the cleanup completes."""
        self._held = True

    def restore(self) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)


class Program:
    """A swarmcache child process. It has its own session, so that Ctrl-C reaches only the parent.

    ``address`` resolves when the process reports that it is ready, and fails if it exits first.
    ``dashboard`` is a tracker's URL from then on.
    """

    def __init__(
        self,
        name: str,
        arguments: list[str],
        environment: Mapping[str, str],
        command: Sequence[str] = OWN_COMMAND,
    ) -> None:
        self.name = name
        self.lines: deque[str] = deque(maxlen=LOG_LINES_MAX)
        self.address: Future[str] = Future()
        self.dashboard = ""
        self.process = subprocess.Popen(
            [*command, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read_stderr, daemon=True)
        self._reader.start()

    def _read_stderr(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            self.lines.append(line.decode(errors="replace").rstrip())
            if found := re.fullmatch(r"swarmcache tracker dashboard at (\S+)", self.lines[-1]):
                self.dashboard = found[1]
            ready = re.fullmatch(r"swarmcache \w+ ready on (\S+)", self.lines[-1])
            if ready and not self.address.done():
                self.address.set_result(ready[1])
        if not self.address.done():
            self.address.set_exception(DemoFailed(f"{self.name} ended early: {self.stderr_tail()}"))

    def stderr_tail(self) -> str:
        """Return the last lines of its stderr, as one."""
        return " | ".join(self.lines) or "no output on stderr"

    def wait_until_ready(self) -> str:
        """Wait for the server and return its address. Raises DemoFailed."""
        try:
            return self.address.result(READY_MAX_S)
        except FutureTimeout as error:
            raise DemoFailed(
                f"{self.name} was not ready within {READY_MAX_S:.0f} s: {self.stderr_tail()}"
            ) from error

    def output(self) -> bytes:
        """Wait for the process to close stdout and return its contents."""
        assert self.process.stdout is not None
        output = self.process.stdout.read()
        self._reader.join()
        return output

    def end(self) -> str:
        """Wait for the exit after SIGTERM, killing on timeout. Return an error text, or ""."""
        try:
            code = self.process.wait(END_MAX_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            code = None
        self._reader.join()
        for stream in (self.process.stdout, self.process.stderr):
            assert stream is not None
            stream.close()
        if code is None:
            return f"{self.name} did not end within {END_MAX_S:.0f} s of SIGTERM and was killed"
        if code == 0 or (code == -signal.SIGTERM and self.address.exception() is not None):
            return ""  # SIGTERM kills a process that has no handler yet
        return f"{self.name} ended with exit code {code}: {self.stderr_tail()}"
