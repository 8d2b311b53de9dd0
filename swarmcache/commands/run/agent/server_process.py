"""The part of an agent that forks the server, and stops it."""

from __future__ import annotations

import os
import select
import signal
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from swarmcache.commands.run.processes import die_with
from swarmcache.commands.run.reports import send_problem
from swarmcache.commands.run.workspace.directories import Directories
from swarmcache.commands.start_up import lasting_imports
from swarmcache.errors import SwarmcacheError
from swarmcache.protocol import run as messages
from swarmcache.protocol.run import Plan


class ServerProcess:
    """The child process with the daemon. It stops when its stdin ends."""

    def __init__(self, plan: Plan, directories: Directories) -> None:
        stdin, self._orders = os.pipe()
        self._alive, alive_end = os.pipe()  # ends when this node runs no tracker
        self.ready_fd, ready_end = os.pipe()  # it stays open here, so it never ends
        self._exited = False
        agent, self._pid = os.getpid(), os.fork()
        if self._pid == 0:
            die_with(agent)
            os.dup2(stdin, 0)
            os.close(self._orders)
            _become_server(plan, directories, alive_end, ready_end)
        os.close(stdin)
        os.close(alive_end)

    def tell(self, order: messages.Join) -> None:
        with suppress(BrokenPipeError):
            os.write(self._orders, messages.encode(order))

    def is_ready(self) -> bool:
        return bool(select.select([self.ready_fd], [], [], 0)[0])

    def check(self) -> bool:
        """Report a crash, and return whether the server has exited."""
        if not self._exited:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            self._exited = pid != 0
            if os.WIFSIGNALED(status):
                send_problem(f"the daemon died of signal {os.WTERMSIG(status)}", fatal=True)
        return self._exited

    def stop(self, wait_max_s: float) -> None:
        os.close(self._orders)
        if not _wait_until(self.check, wait_max_s):
            os.kill(self._pid, signal.SIGKILL)
            # A thread that waits for a hung FUSE mount delays the exit, but not the clean-up.
            _wait_until(lambda: os.waitpid(self._pid, os.WNOHANG)[0] != 0, 1.0)

    def wait_for_tracker(self) -> None:
        """Slurm kills what is left of a task, and other nodes may still need the tracker."""
        os.read(self._alive, 1)


def _wait_until(condition: Callable[[], bool], wait_max_s: float) -> bool:
    end_s = time.monotonic() + wait_max_s
    while not (met := condition()) and time.monotonic() < end_s:
        time.sleep(0.01)
    return met


def _become_server(plan: Plan, directories: Directories, alive_fd: int, ready_fd: int) -> NoReturn:
    """Never returns, because the caller's cleanup is the agent's job. SIGTERM stays blocked."""
    try:
        with lasting_imports():
            from swarmcache.commands.run.server.main import serve

        serve(plan, directories, alive_fd, ready_fd)
    except (SwarmcacheError, OSError) as error:
        send_problem(str(error), fatal=True)
    except BaseException as error:
        send_problem(traceback.format_exception_only(error)[-1].strip(), fatal=True)
    finally:
        os._exit(0)
