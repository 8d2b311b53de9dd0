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

from swarmcache.errors import SwarmcacheError
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.processes import die_with
from swarmcache.run.reports import send_problem
from swarmcache.run.workspace.directories import Directories
from swarmcache.system.service.start_up import lasting_imports


class ServerProcess:
    """The child process with the daemon. It stops when its stdin ends."""

    def __init__(self, plan: Plan, directories: Directories) -> None:
        server_stdin_fd, self._orders_fd = os.pipe()
        # The agent reads end-of-file here once no tracker runs on this node.
        self._tracker_alive_fd, alive_write_fd = os.pipe()
        # The server writes a byte here when it is ready. The agent keeps the write end open too,
        # so that the server's exit does not make the pipe readable.
        self.ready_fd, ready_write_fd = os.pipe()
        self._exited = False

        agent_pid = os.getpid()
        self._pid = os.fork()
        if self._pid == 0:
            die_with(agent_pid)
            os.dup2(server_stdin_fd, 0)
            os.close(self._orders_fd)
            _become_server(plan, directories, alive_write_fd, ready_write_fd)

        os.close(server_stdin_fd)
        os.close(alive_write_fd)

    def tell(self, order: messages.Join) -> None:
        with suppress(BrokenPipeError):
            os.write(self._orders_fd, messages.encode(order))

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
        """Close the server's stdin, and kill the server if it has not exited in time."""
        os.close(self._orders_fd)
        if not _wait_until(self.check, wait_max_s):
            os.kill(self._pid, signal.SIGKILL)
            # A thread that waits for a hung FUSE mount delays the exit, but not the clean-up.
            _wait_until(lambda: os.waitpid(self._pid, os.WNOHANG)[0] != 0, 1.0)

    def wait_for_tracker(self) -> None:
        """Block until this node's tracker, if any, has exited.

        Slurm would kill it when the agent exits, and other nodes may still need it.
        """
        os.read(self._tracker_alive_fd, 1)


def _wait_until(condition: Callable[[], bool], wait_max_s: float) -> bool:
    end_s = time.monotonic() + wait_max_s
    while not condition():
        if time.monotonic() >= end_s:
            return False
        time.sleep(0.01)
    return True


def _become_server(plan: Plan, directories: Directories, alive_fd: int, ready_fd: int) -> NoReturn:
    """Run the server in the forked child, then exit. SIGTERM stays blocked.

    A return or an exception would run the agent's clean-up in the child.
    """
    try:
        with lasting_imports():
            from swarmcache.run.server.main import serve

        serve(plan, directories, alive_fd, ready_fd)
    except (SwarmcacheError, OSError) as error:
        send_problem(str(error), fatal=True)
    except BaseException as error:
        send_problem(traceback.format_exception_only(error)[-1].strip(), fatal=True)
    finally:
        os._exit(0)
