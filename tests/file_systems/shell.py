"""A shell on a node, which runs one script after the other."""

from __future__ import annotations

import os
import re
import secrets
import select
import shlex
import subprocess
import tempfile
import time
from contextlib import suppress

SCRIPT_MAX_S = 600.0
EXIT_MAX_S = 120.0


class Failure(Exception):
    """A script has failed, or a check has seen a wrong result."""


class Shell:
    """A ``bash`` that ``launcher`` starts, and that ends with the ``with`` block.

    All commands travel on its stdin, so it does not matter how the launcher quotes arguments.
    ``prelude``: commands for the shell itself, which may replace it with another shell.
    """

    def __init__(self, launcher: list[str], prelude: str = "") -> None:
        self._launcher = launcher
        self._prelude = prelude
        self._mark = secrets.token_hex(8)
        self._stderr_at_start = 0

    def __enter__(self) -> Shell:
        self._stderr = tempfile.TemporaryFile()
        # In its own session, so that it can still clean up after Ctrl-C.
        self._process = subprocess.Popen(
            [*self._launcher, "bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            bufsize=0,
            start_new_session=True,
        )
        self.tell(self._prelude)
        return self

    def __exit__(self, *_: object) -> None:
        with self._stderr, self._process:
            try:
                self._process.communicate(timeout=EXIT_MAX_S)
            except subprocess.TimeoutExpired:
                self._process.kill()

    @property
    def stderr(self) -> str:
        """All that the shell and its programs have written to stderr."""
        fd = self._stderr.fileno()
        return os.pread(fd, os.fstat(fd).st_size, 0).decode(errors="replace")

    def tell(self, commands: str) -> None:
        """Run commands in the shell itself, without waiting for them."""
        with suppress(BrokenPipeError):  # the next script reports it
            self._process.stdin.write(os.fsencode(commands) + b"\n")

    def start(self, script: str) -> None:
        """Start a script in a subshell, which stops at the first command that fails."""
        self._mark = secrets.token_hex(8)
        self._stderr_at_start = len(self.stderr)
        subshell = f"(set -eo pipefail; eval {shlex.quote(script)}) </dev/null"
        self.tell(f'echo {self._mark}; {subshell}; echo "{self._mark} $?"')

    def finish(self) -> str:
        """Wait for the started script, and return its output. Raises Failure."""
        framed = re.compile(rf"{self._mark}\n(.*){self._mark} (\d+)\n", re.DOTALL)
        deadline_s = time.monotonic() + SCRIPT_MAX_S
        received = b""
        while not (found := framed.search(os.fsdecode(received))):
            received += self._receive(deadline_s)

        output, exit_code = found.groups()
        if exit_code != "0":
            said = output + self.stderr[self._stderr_at_start :]
            raise Failure(f"exit code {exit_code}: {said.strip()}")
        return output.strip()

    def run(self, script: str) -> str:
        self.start(script)
        return self.finish()

    def _receive(self, deadline_s: float) -> bytes:
        left_s = max(0.0, deadline_s - time.monotonic())
        if not select.select([self._process.stdout], [], [], left_s)[0]:
            raise Failure(f"a script has not ended in {SCRIPT_MAX_S:.0f} s: {self.stderr.strip()}")

        data = self._process.stdout.read(1 << 16)
        if not data:
            raise Failure(f"the shell of '{shlex.join(self._launcher)}' has ended: {self.stderr}")
        return data
