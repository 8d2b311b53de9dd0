"""Keeps a set of namespaces alive, and starts processes in them.

Each host's namespaces are kept alive by its *keeper*: process 1 of its PID namespace, which exits
when this process closes a pipe or dies. The kernel then kills the host's processes and frees its
links, mounts and disks, so even `kill -9` of the test run leaks nothing. Nothing has a name outside
the namespaces, so boxes on one machine cannot collide.
"""

from __future__ import annotations

import ctypes
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from testbed.box.availability import OWN, BoxUnavailable
from testbed.box.processes import libc
from testbed.box.waiting import START_TIMEOUT_S

CLONE_NEWPID = 0x20000000  # linux/sched.h


def _children_into(pid_namespace: Path) -> None:
    """Create this thread's future child processes in the given PID namespace."""
    with open(pid_namespace) as file:
        if libc().setns(file.fileno(), CLONE_NEWPID) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {pid_namespace}")


class Keeper:
    """The process that keeps a set of namespaces alive, and the means to enter them."""

    def __init__(self, script: str, *, whole_host: bool) -> None:
        """Run `script` (sh) as process 1 of new namespaces; `wait_ready` waits for its end."""
        own = OWN if whole_host else ("--net", "--pid", "--fork", "--kill-child")
        # Process 1 inherits orphans; with SIGCHLD ignored the kernel reaps them.
        script += "\necho ready\nexec env --ignore-signal=CHLD cat > /dev/null\n"
        self._popen = subprocess.Popen(
            ["unshare", *own, "sh", "-euc", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self.pid = self._popen.pid
        namespaces = ["net", "mnt", "uts"] if whole_host else ["net"]
        options = {"net": "--net", "mnt": "--mount", "uts": "--uts"}
        self._enter = [f"{options[name]}=/proc/{self.pid}/ns/{name}" for name in namespaces]

    def wait_ready(self) -> None:
        assert self._popen.stdout is not None
        line = self._popen.stdout.readline()
        if line != b"ready\n":
            raise BoxUnavailable(f"a host could not be set up (see stderr); it said {line!r}")

    def popen(
        self,
        arguments: Sequence[str],
        *,
        uid: int = 0,
        directory: Path = Path("/"),
        env: Mapping[str, str] | None = None,
        stdout: int = subprocess.DEVNULL,
        stderr: int | None = None,
        forked: bool = False,
        on_core: Sequence[str] = (),
    ) -> subprocess.Popen[bytes]:
        """Start a process in the namespaces. The returned PID is its own, not a wrapper's.

        `on_core`: the result of `Dilation.add_host`.
        """
        if forked:
            from testbed.fork_server import Forked  # the file server does not need it

            assert not on_core, "the fork server runs in real time"
            return Forked(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                cwd=directory,
                env=env,
                user=uid or None,
                start_new_session=True,
                namespaces=f"/proc/{self.pid}/ns",
            )
        identity = [f"--setuid={uid}", f"--setgid={uid}"] if uid else []
        enter = ["nsenter", *self._enter, *identity, f"--wdns={directory}", "--"]
        _children_into(Path(f"/proc/{self.pid}/ns/pid_for_children"))
        try:
            return subprocess.Popen(
                [*on_core, *enter, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                env=env,
                start_new_session=True,
            )
        finally:
            _children_into(Path("/proc/thread-self/ns/pid"))

    def call(self, arguments: Sequence[str], text: str = "") -> str:
        """Run an administrator's tool in the network namespace only. Returns its stdout."""
        return subprocess.run(
            ["nsenter", self._enter[0], "--", *arguments],
            input=text,
            text=True,
            stdout=subprocess.PIPE,
            check=True,
        ).stdout

    def terminate(self) -> None:
        """Make process 1 exit, so that the kernel kills all processes inside."""
        assert self._popen.stdin is not None
        self._popen.stdin.close()

    def end(self) -> None:
        """Call `terminate` and wait. The caller must have reaped the processes started inside."""
        self.terminate()
        try:
            self._popen.wait(START_TIMEOUT_S)
        finally:
            self._popen.kill()  # in case the script hangs; this also kills its process 1
            self._popen.wait()
            assert self._popen.stdout is not None
            self._popen.stdout.close()
