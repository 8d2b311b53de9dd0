"""The processes on a box's hosts: their output, their state, and a barrier for their start."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from testbed.box.waiting import START_TIMEOUT_S, wait_until

SYS_PIDFD_OPEN = 434

Argument = str | bytes | os.PathLike[str]


def without_progress(stderr: str) -> str:
    """Remove the lines that a command writes every 30 s, as any may on a busy machine."""
    size = r"[\d.]+ \w?i?B"
    return re.sub(rf"(?m)^swarmcache: .*: {size}( of {size})?, {size}/s.*\n", "", stderr)


class Process:
    """A session leader on a host. Its stdout and stderr go to files.

    `pid` is its PID outside the host. stdin is /dev/null.
    """

    def __init__(self, popen: subprocess.Popen[bytes], log: Path, command: Sequence[str]) -> None:
        self._popen = popen
        self.pid = popen.pid
        self.command = list(command)
        self.stdout_file = log.with_name(log.name + ".out")
        self.stderr_file = log.with_name(log.name + ".err")

    def __repr__(self) -> str:
        state = "running" if self.returncode is None else f"exit {self.returncode}"
        return f"<Process {self.pid} {shlex.join(self.command)[:80]!r}, {state}>"

    @property
    def returncode(self) -> int | None:
        """The exit status, the negated signal number if it was killed, or None while it runs."""
        return self._popen.poll()

    @property
    def stdout(self) -> str:
        """The output so far, decoded with `os.fsdecode`."""
        return os.fsdecode(self.stdout_file.read_bytes())

    @property
    def stderr(self) -> str:
        return without_progress(os.fsdecode(self.stderr_file.read_bytes()))

    def wait(self, timeout_s: float) -> int:
        """Return the exit status. Raises TimeoutError, with the tail of stderr."""
        try:
            return self._popen.wait(timeout_s)
        except subprocess.TimeoutExpired as error:
            raise TimeoutError(
                f"{self!r} did not end in {timeout_s:g} s: {self.stderr[-2000:]}"
            ) from error

    def wait_for_stderr(self, text: str, timeout_s: float) -> None:
        """Wait for `text` on stderr. Raises ChildProcessError if the process exits first."""

        def written() -> bool:
            ended = self.returncode is not None
            if text in self.stderr:
                return True
            if ended:
                raise ChildProcessError(f"{self!r} without {text!r}: {self.stderr[-2000:]}")
            return False

        wait_until(written, timeout_s, f"{text!r} on stderr of {self!r}")

    def signal(self, number: signal.Signals) -> None:
        """Signal the whole process group, unless its leader has exited."""
        if self.returncode is None:
            os.killpg(self.pid, number)


class Gate:
    """A start barrier: blocks processes just before `exec`, and releases them all together.

    `directory` is for this gate alone, and has the same path on the hosts. The processes block in
    opening a FIFO for reading (fifo(7)). Once open, the gate stays open until the `with` block
    ends.
    """

    _WAITS = "waits at the gate"

    def __init__(self, directory: Path) -> None:
        self._fifo = directory / "gate"
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Gate:
        os.mkfifo(self._fifo, 0o644)
        self._cleanup.callback(self._fifo.unlink)
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def before(self, command: Sequence[str]) -> list[str]:
        """Wrap `command` so that it waits at this gate first."""
        script = f'echo {self._WAITS} >&2; : < "$0"; exec "$@"'
        return ["sh", "-euc", script, str(self._fifo), *command]

    def open(self, processes: Iterable[Process]) -> float:
        """Wait for all processes to arrive, release them, and return `time.monotonic()`."""
        for process in processes:
            process.wait_for_stderr(self._WAITS, START_TIMEOUT_S)
        opened_s = time.monotonic()
        self._cleanup.callback(os.close, os.open(self._fifo, os.O_RDWR))  # never blocks
        return opened_s


@functools.cache
def libc() -> ctypes.CDLL:
    """The C library, with ``ctypes.get_errno`` enabled."""
    return ctypes.CDLL(None, use_errno=True)


def open_pidfd(pid: int) -> int:
    """``os.pidfd_open``, which some Pythons lack. The result is readable once the process exits."""
    return int(libc().syscall(SYS_PIDFD_OPEN, pid, 0))


def process_state(pid: int) -> str:
    """The state of a process as one letter of proc(5): R, S, D, T (stopped), Z ..."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
