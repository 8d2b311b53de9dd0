"""Brings the ``--prefetch`` paths to this node.

All nodes do this at the same time, so they form one swarm per file. The client is a process of its
own, which runs this module, because it would compete with the daemon for the interpreter.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn

from swarmcache.commands.run.messages import Serving, send, send_problem
from swarmcache.commands.run.processes import die_with, python_module

if TYPE_CHECKING:
    from swarmcache.client.exchanges import Progress

HEARTBEAT_S = 0.5
_PROBLEMS_MAX = 5


def prefetch(paths: Sequence[bytes], wanted: Callable[[], bool] = lambda: True) -> None:
    """Get the paths while that is ``wanted``, send heartbeats, and report the client's messages."""
    if not paths:
        return
    steps, steps_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    command = [*python_module(__name__), str(os.getpid()), str(steps_end), *map(os.fsdecode, paths)]
    try:
        get = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[steps_end],
        )
        errors = None
        while errors is None and wanted():
            try:
                _, errors = get.communicate(timeout=HEARTBEAT_S)
            except subprocess.TimeoutExpired:
                send(Serving(advanced=_drain(steps)))
    finally:
        os.close(steps)
        os.close(steps_end)
    if errors is None:
        get.kill()  # without waiting for it, since its mount may hang
        return
    for line in errors.decode(errors="replace").splitlines()[-_PROBLEMS_MAX:]:
        send_problem(f"--prefetch: {line}")


def _drain(fd: int) -> bool:
    try:
        return bool(os.read(fd, 1 << 16))
    except BlockingIOError:
        return False


def _get(parent: int, steps_fd: int, paths: list[str]) -> NoReturn:
    """``swarmcache get``, which writes a byte to ``steps_fd`` whenever it has advanced.

    Its messages lack the program's name, since the parent adds its own words.
    """
    die_with(parent)
    from swarmcache.client.daemon_client import Client
    from swarmcache.commands import EXIT_FAILED, print_stderr
    from swarmcache.commands.get import run_get
    from swarmcache.errors import SwarmcacheError

    arrived: dict[int, int] = {}

    def on_progress(progress: Progress) -> None:
        size_bytes = progress.from_peers_bytes + progress.from_file_server_bytes
        size_bytes += progress.recovered_bytes
        if progress.waiting_for_slot or size_bytes != arrived.get(progress.index, 0):
            arrived[progress.index] = size_bytes
            with suppress(OSError):
                os.write(steps_fd, b".")

    try:
        code = run_get(paths, client=Client(), on_progress=on_progress, warn=print_stderr)
    except SwarmcacheError as error:
        print_stderr(str(error))
        code = EXIT_FAILED
    os._exit(code)


if __name__ == "__main__":
    _get(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
