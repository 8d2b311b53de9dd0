"""The agent: the program that srun or ssh starts on each node.

It creates the directories, forks the server, and has the job's inputs fetched. When its
``Lifetime`` is over, it saves what the job has added to them and removes the directories. As a
separate process it can do that whatever state the server is in.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NoReturn

import msgspec

from swarmcache.base.locations import SWARM_SOCKET_NAME, SWARMS_DIRS
from swarmcache.commands.run.agent.fetcher_process import FetcherProcess
from swarmcache.commands.run.agent.saving import save_added_files
from swarmcache.commands.run.job_processes import users_of_swarm
from swarmcache.commands.run.processes import die_with
from swarmcache.commands.run.reports import Pulse, send, send_problem
from swarmcache.commands.run.running_daemon import (
    UNCOVERED,
    finds_daemon,
    has_permanent_daemon,
    refusal_to_encrypt,
)
from swarmcache.commands.run.workspace import leftovers
from swarmcache.commands.run.workspace.added_files import Search
from swarmcache.commands.run.workspace.directories import Directories, cache_bases, make_directories
from swarmcache.commands.run.workspace.link_directories import make_links
from swarmcache.commands.run.workspace.owners import needed_by_jobs
from swarmcache.commands.run.workspace.places import socket_places
from swarmcache.commands.start_up import lasting_imports
from swarmcache.core.run.lifetime import Lifetime
from swarmcache.errors import SwarmcacheError
from swarmcache.protocol import run as messages
from swarmcache.protocol.run import Hello, Plan

_POLL_S = 0.25
# How long the server may take to exit. After SIGTERM, SIGKILL is near. The cache is crash-safe.
_SERVER_END_MAX_S, _SERVER_END_HURRIED_MAX_S = 35.0, 2.0


def main() -> None:
    """Serve the plan on stdin."""
    line, unread = _first_line()
    if not line:
        return
    try:
        plan = msgspec.json.decode(line, type=Plan)
    except msgspec.ValidationError:  # a coordinator of 0.3.0, which prints the last line
        os.write(1, f"{messages.OTHER_VERSION}\n".encode())
        return
    for name, value in plan.environ:
        os.environb.setdefault(name, value)
    send(Hello(socket.gethostname(), ""))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # an ignored signal need not become pending
    os.umask(0o022)
    has_daemon = not plan.daemons and finds_daemon()
    if plan.options.hands_over and not has_daemon:
        # The nodes that lack the daemon of the coordinator's host form a swarm of their own.
        plan = msgspec.structs.replace(plan, daemons=True)
    if has_daemon and plan.options.encrypt and (refusal := refusal_to_encrypt()):
        send(messages.Unfit(f"--encrypt: {refusal}"))
        send(messages.Ready())
        return
    with ExitStack() as stack:
        node = _Node(plan, stack, has_daemon=has_daemon)
        if plan.daemons and node.server is None and not plan.options.hands_over:
            return
        lifetime = _supervise(plan, node, unread)
        node.stop(_SERVER_END_HURRIED_MAX_S if lifetime.terminated else _SERVER_END_MAX_S)
    if node.server is not None:
        node.server.wait_for_tracker()


def _first_line() -> tuple[bytes, bytes]:
    """The first line of stdin and what was read beyond it; nothing if stdin ends before."""
    received = b""
    while b"\n" not in received:
        if not (data := os.read(0, 1 << 16)):
            return b"", b""
        received += data
    line, _, rest = received.partition(b"\n")
    return line, rest


def _supervise(plan: Plan, node: _Node, unread: bytes) -> Lifetime:
    """Return when the job is over. If the server dies, the job may still be using its copies."""
    lifetime, users = Lifetime(time.monotonic()), users_of_swarm(plan.name, plan.job)
    pulse = Pulse()
    while True:
        *lines, unread = unread.split(b"\n")
        for line in lines:
            order = msgspec.json.decode(line, type=messages.Order)
            if isinstance(order, messages.Join) and node.server is not None:
                node.server.tell(order)
            elif isinstance(order, messages.Activate) and order.host == socket.gethostname():
                from swarmcache.commands.run.node_activation import start_activation

                start_activation(order.request, plan.working_directory)
            lifetime.stopped |= isinstance(order, messages.Stop)
        if not lifetime.terminated and signal.SIGTERM in signal.sigpending():
            lifetime.terminated = True
            send(messages.Terminated())
        node.advance()
        if not plan.stays and (node.fetched or lifetime.stdin_ended or lifetime.terminated):
            return lifetime
        pulse.send(messages.Alive())
        if lifetime.is_over(time.monotonic(), users.exist):
            return lifetime
        stdin = [] if lifetime.stdin_ended else [0]
        if 0 in select.select([*stdin, *node.fds], [], [], _POLL_S)[0]:
            data = os.read(0, 1 << 16)
            lifetime.heard_s, lifetime.stdin_ended = time.monotonic(), not data
            unread += data


class _Node:
    """The links, the server and the fetcher. A node without a server still has the other two."""

    def __init__(self, plan: Plan, stack: ExitStack, *, has_daemon: bool) -> None:
        self._plan, self._fetcher, self._environ = plan, FetcherProcess(), dict(os.environ)
        bases = cache_bases(plan, os.environ) if plan.daemons else []
        parents, is_needed = socket_places(), needed_by_jobs(plan.name)
        searched = [each.path for each in parents + bases]
        leftovers.remove_in_background(searched, plan.name, is_needed, stack)
        self._links = make_links(plan, parents, stack)
        send(messages.Linked(list(map(os.fsdecode, self._links))))
        self.server: _Server | None = None
        self._editable, self._began_ns = b"", time.time_ns()
        self._has_daemon = has_daemon  # the permanent one, or the server until it exits
        if plan.daemons:
            # If no daemon comes up, the client must not turn to that of another run.
            self._environ["SWARMCACHE_SOCKET"] = f"{SWARMS_DIRS[0]}/{plan.name}/{SWARM_SOCKET_NAME}"
            if plan.options.encrypt and has_permanent_daemon():
                send_problem(UNCOVERED)
            try:
                directories = make_directories(plan, parents, bases, is_needed, stack)
                self._environ["SWARMCACHE_SOCKET"] = str(directories.own / SWARM_SOCKET_NAME)
                self.server = _Server(plan, directories)
                if plan.editable:
                    self._editable = bytes(directories.cache.resolve())
            except (SwarmcacheError, OSError) as error:
                send_problem(str(error), fatal=True)
        elif not has_daemon:
            send_problem("its permanent daemon does not answer", fatal=True)
        if plan.options.mounts and self._links:
            _hold_namespace(self._links[-1], stack)

    @property
    def fetched(self) -> bool:
        return self._fetcher.done

    @property
    def fds(self) -> list[int]:
        """Call ``advance`` when one of these is readable."""
        if self.server is None or self._fetcher.started:
            return self._fetcher.fds
        return [self.server.ready_fd]

    def advance(self) -> None:
        plan, starting = self._plan, False
        if self.server is not None:
            self._has_daemon = not self.server.check()
            starting = self._has_daemon and not self.server.is_ready()
        if not (starting or self._fetcher.started):
            # The daemon of a swarm evicts nothing that its job was given.
            hold = plan.options.hands_over and not plan.daemons
            order = messages.Fetch(plan.options, self._links, hold, plan.editable, self._has_daemon)
            self._fetcher.start(order, self._environ)
        self._fetcher.advance()

    def stop(self, wait_max_s: float) -> None:
        """Until the added files are saved, the fetcher holds the copies and the daemon serves."""
        search = Search(self._fetcher.copies, self._links, self._editable, self._began_ns)
        save_added_files(self._plan, search, self._environ)
        self._fetcher.close()
        if self.server is not None:
            self.server.stop(wait_max_s)


def _hold_namespace(directory: bytes, stack: ExitStack) -> None:
    from swarmcache.commands.run.mounts import namespace

    if obstacle := namespace.create(os.fsdecode(directory), stack):
        send_problem(f"--mount: {obstacle}, so the job reads the originals: use --data and --env")


class _Server:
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
