"""Runs many concurrent clients on one node: ``python -m tests.support.copy_clients PLAN``.

The clients are forked after all imports, so hundreds take little memory and each can be killed
separately. PLAN is a JSON file with a ``Plan``. Prints one ``Ended`` per client as a JSON line, in
the order in which they exit.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import msgspec

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.app import run
from swarmcache.writeback.copy import CopyProgress, copy_files

IN_QUEUE, IN_MIDDLE = "in the queue", "in the middle"


class Plan(msgspec.Struct):
    """The command lines of all clients.

    ``dies``: by index, the clients to kill and when: while waiting for a slot, or after writing
    some bytes. ``logs``: a directory for their output.
    """

    commands: list[list[str]]
    dies: dict[int, str]
    logs: str


class Ended(msgspec.Struct):
    """The outcome of one client. ``code``: the negated signal number if it was killed. Times are
    from ``time.monotonic()``."""

    number: int
    command: list[str]
    code: int
    began_s: float
    ended_s: float
    output: str


def run_clients(plan: Plan) -> None:
    """Run all clients concurrently and wait for them."""
    began_s = time.monotonic()
    running = {_start(plan, number): number for number in range(len(plan.commands))}
    while running:
        pid, status = os.wait()
        number = running.pop(pid)
        output = _log(plan, number).read_bytes().decode(errors="replace")
        code = os.waitstatus_to_exitcode(status)
        ended = Ended(number, plan.commands[number], code, began_s, time.monotonic(), output)
        print(msgspec.json.encode(ended).decode(), flush=True)


def _start(plan: Plan, number: int) -> int:
    pid = os.fork()
    if pid:
        return pid
    log = os.open(_log(plan, number), os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.dup2(log, 1)
    os.dup2(log, 2)
    code = 1
    try:
        if number in plan.dies:
            _copy_and_die(plan.commands[number], plan.dies[number])
        else:
            code = run(plan.commands[number])
    finally:
        sys.stdout.flush()
        os._exit(code)


def _copy_and_die(command: list[str], when: str) -> None:
    def die(progress: CopyProgress) -> None:
        if progress.waiting_for if when == IN_QUEUE else progress.done_bytes:
            os.kill(os.getpid(), signal.SIGKILL)

    *sources, destination = map(os.fsencode, command[1:])
    for outcome in copy_files(BaseClient(), sources, destination, on_progress=die):
        print(outcome)


def _log(plan: Plan, number: int) -> Path:
    return Path(plan.logs) / f"client-{number}"


if __name__ == "__main__":
    run_clients(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Plan))
