"""A file server with latency, made of ``slowfs.c``, and nodes that each have their own mount of it.

With one shared mount, the nodes would share the kernel's caches and the server would see too few
operations. So each node is a thread in a mount namespace of its own, which its processes inherit.
"""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import TypeVar

ATTRIBUTE_CACHE_S = 3.1  # see slowfs.c
MOUNT_MAX_S = 10.0
_CLONE_NEWNS = 0x20000

Result = TypeVar("Result")


class SlowServerUnavailable(Exception):
    """This machine cannot run the server; the message says why."""


class SlowServer:
    """Serves ``backing`` at ``mount_point``, until ``stack`` is closed."""

    def __init__(
        self, directory: Path, latency_us: int, stack: ExitStack, *, writable: bool = False
    ) -> None:
        if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
            raise SlowServerUnavailable("needs root and /dev/fuse")
        self.backing, self.mount_point = directory / "backing", directory / "mount"
        self.backing.mkdir()
        self.mount_point.mkdir()
        program = compile_fuse_program(directory / "slowfs")
        self._command = [str(program), str(self.backing), str(self.mount_point), str(latency_us)]
        if writable:
            self._command.append("rw")
        self._stack = stack
        self._hosts: list[ThreadPoolExecutor] = []

    def add_host(self) -> ThreadPoolExecutor:
        """Return an executor whose tasks see a new mount of the server."""
        host = self._stack.enter_context(ThreadPoolExecutor(1))
        process = host.submit(self._mount).result()
        self._stack.callback(process.wait)
        self._stack.callback(process.terminate)  # libfuse then unmounts
        self._hosts.append(host)
        return host

    def _mount(self) -> subprocess.Popen[bytes]:
        unshare_mounts()
        process = subprocess.Popen(self._command, stderr=subprocess.DEVNULL)  # libfuse warns
        deadline_s = time.monotonic() + MOUNT_MAX_S
        while not (self.mount_point / ".counters").exists():
            if process.poll() is not None or time.monotonic() > deadline_s:
                process.kill()
                raise ChildProcessError("slowfs did not mount")
            time.sleep(0.01)
        return process

    def counting(self, work: Callable[[], Result]) -> tuple[Result, Counter[str]]:
        """Return the result of ``work`` and what all hosts did meanwhile, by kind of operation."""
        before = self._counters()
        result = work()
        return result, self._counters() - before

    def longest_chain(self, host: ThreadPoolExecutor) -> int:
        """The most operations of a host so far of which each began after the previous had ended."""
        return int(host.submit((self.mount_point / ".chain").read_text).result())

    def set_latency(self, latency_us: int) -> None:
        """Change the latency for the present hosts of a writable server."""
        for host in self._hosts:
            host.submit((self.mount_point / ".latency").write_text, str(latency_us)).result()

    def drop_caches(self) -> None:
        """Make all hosts forget the names and attributes of the files that are not in use."""
        remount = ["mount", "--internal-only", "-o", "remount", str(self.mount_point)]
        for host in self._hosts:
            host.submit(subprocess.run, remount, check=True).result()

    def _counters(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for host in self._hosts:
            total.update(
                json.loads(host.submit((self.mount_point / ".counters").read_text).result())
            )
        return total


def unshare_mounts() -> None:
    """Move this thread to a mount namespace of its own, for good."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise SlowServerUnavailable(f"no mount namespaces: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


def compile_fuse_program(program: Path) -> Path:
    """Build a program from the testbed's C file of the same name."""
    source = Path(__file__).with_name(f"{program.name}.c")
    script = 'cc -O2 -o "$0" "$1" $(pkg-config --cflags --libs fuse3)'
    done = subprocess.run(["sh", "-c", script, program, source], capture_output=True, check=False)
    if done.returncode:
        raise SlowServerUnavailable(
            f"cannot build {source.name}: it needs cc, pkg-config and libfuse3-dev"
        )
    return program
