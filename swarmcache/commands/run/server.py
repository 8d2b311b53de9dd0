"""An agent's server process: the node's daemon. On one node it forks the tracker."""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import NoReturn

import msgspec
import uvloop

from swarmcache.commands.run import messages
from swarmcache.commands.run.addresses import own_address
from swarmcache.commands.run.directories import Directories
from swarmcache.commands.run.limits import space_settings
from swarmcache.commands.run.messages import Plan, send, send_problem
from swarmcache.commands.run.server_log import FirstAttempts, start_logging
from swarmcache.config import Config, load
from swarmcache.config.loading import load_with_origins
from swarmcache.errors import LocalError
from swarmcache.locations import SWARM_SOCKET_NAME
from swarmcache.net.http import serving_on
from swarmcache.peer import Daemon
from swarmcache.procfs import memory_limit_bytes
from swarmcache.protocol.auth import Keyring
from swarmcache.runtime import lifecycle
from swarmcache.tracker import Tracker
from swarmcache.units import HostPort, rounded_size

_TRACKER_WAIT_MAX_S = 15.0
# Enough to see that nodes read the same files, and few enough for one line of srun.
_FILES_SAMPLED_MAX = 32


def serve(plan: Plan, directories: Directories, alive_fd: int, ready_fd: int) -> None:
    """Serve until stdin ends. Raises SwarmcacheError or OSError if the daemon cannot start.

    ``alive_fd`` stays open while a tracker runs on this node. ``ready_fd`` gets a byte when the
    daemon has reached the tracker, or has failed to.
    """
    lifecycle.raise_descriptor_limit()
    host = "127.0.0.1" if plan.alone else own_address(plan.options.interface)
    listener = lifecycle.bind(HostPort(host, 0))
    offer = str(HostPort(host, listener.getsockname()[1]))
    # A node with bad settings must not offer.
    options, given = _options(plan, host, offer, directories)
    send(messages.Hello(socket.gethostname(), offer))
    with open(0, "rb", closefd=False) as orders:
        if not (line := orders.readline()):
            return
    tracker = msgspec.json.decode(line, type=messages.Join).tracker
    config = load({**options, "cluster.tracker": tracker}, os.environ)
    keyring = Keyring(lifecycle.cluster_keys(config))
    attempts = start_logging(directories.own / "log", alone=plan.alone)
    if tracker == offer and os.fork() == 0:
        uvloop.new_event_loop().run_until_complete(_serve_tracker(config, keyring, listener))
    listener.close()
    os.close(alive_fd)
    daemon = _JobDaemon(config, keyring)
    serving = _serve(plan, config, daemon, directories, given, attempts, ready_fd)
    uvloop.new_event_loop().run_until_complete(serving)


def _options(
    plan: Plan, host: str, tracker: str, directories: Directories
) -> tuple[Mapping[str, object], set[str]]:
    """The swarm's own settings, and the keys that the user has set. Raises ConfigError."""
    secret, name = tempfile.mkstemp(dir=directories.own)
    os.unlink(name)  # before the secret is written, so that it cannot be left behind
    os.write(secret, plan.secret)
    options = {
        "cluster.label": "run",
        "cluster.tracker": tracker,
        "cluster.secret_file": f"/proc/self/fd/{secret}",
        "tracker.state_dir": directories.own / "tracker",
        "daemon.listen": str(HostPort(host, 0)),
        "daemon.advertise": "none",
        "daemon.socket": directories.own / SWARM_SOCKET_NAME,
        "cache.dir": directories.cache,
    }
    given = {".".join(key) for key in load_with_origins(options, os.environ).given}
    memory_bytes = None
    if directories.in_memory:
        memory_bytes = min(filter(None, [memory_limit_bytes(), plan.memory_bytes]))
        memory_bytes //= plan.swarms_per_node
    return options | space_settings(given, kept=directories.kept, memory_bytes=memory_bytes), given


async def _serve_tracker(config: Config, keyring: Keyring, listener: socket.socket) -> NoReturn:
    """Serve until stdin has ended and all nodes have left, since they may be saving checkpoints."""
    tracker = Tracker(config, keyring)
    async with serving_on(listener, tracker.application(), 4096):
        await _end_of_stdin()
        while len(tracker.view().nodes):  # noqa: ASYNC110 (it has no event)
            await asyncio.sleep(0.02)
        os._exit(0)  # without the tracker's shutdown, whose state is discarded


class _JobDaemon(Daemon):
    """A daemon whose cache belongs to one job."""

    def keep_what_is_used(self) -> None:
        """From now on evict no copy that the job has used, and any other at once."""
        for directory in self._context.cache.all_directories:
            directory.evictor.hooks.job_start_s = time.time()

    def sample_of_files(self) -> set[int]:
        """Checksums of the first paths in the cache."""
        with suppress(LocalError):
            entries = chain.from_iterable(self._context.cache.entries(b"/"))
            return {zlib.crc32(each.replica.path) for each in islice(entries, _FILES_SAMPLED_MAX)}
        return set()


async def _serve(
    plan: Plan,
    config: Config,
    daemon: _JobDaemon,
    directories: Directories,
    given: set[str],
    attempts: FirstAttempts,
    ready_fd: int,
) -> NoReturn:
    await daemon.start()
    if "cache.min_age" not in given:
        daemon.keep_what_is_used()
    if directories.in_memory:
        _warn_in_memory(config, directories)
    earlier_files = daemon.sample_of_files()
    send(messages.Serving())
    preparing = asyncio.create_task(_prepare(config, daemon, attempts, ready_fd))
    await _end_of_stdin()
    preparing.cancel()
    status = daemon.status()
    send(
        messages.Totals(
            file_server_bytes=status["read_bytes"],
            peers_bytes=sum(status["received_bytes"].values()),
            cache_bytes=status["hit_bytes"],
            uploaded_bytes=status["uploaded_bytes"],
            files=sorted(daemon.sample_of_files() - earlier_files),
        )
    )
    if directories.kept:
        with suppress(TimeoutError):
            await asyncio.wait_for(daemon.stop(), lifecycle.END_S)
    os._exit(0)


def _warn_in_memory(config: Config, directories: Directories) -> None:
    disk = os.statvfs(directories.cache)
    most = rounded_size(config.cache.max_usage.resolve_bytes(disk.f_blocks * disk.f_frsize))
    send_problem(
        f"the cache is in memory, because {directories.cache.parents[1]} is a tmpfs, and takes up"
        f" to {most} of the job's memory: name a disk with --cache-dir, or set cache.max_usage",
        kind="in memory",
    )


async def _end_of_stdin() -> None:
    await _in_thread(lambda: os.read(0, 1))  # nothing follows ``Join``


async def _prepare(config: Config, daemon: Daemon, attempts: FirstAttempts, ready_fd: int) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_TRACKER_WAIT_MAX_S):
            while not daemon.status()["tracker_connected"]:  # noqa: ASYNC110 (it has no event)
                await asyncio.sleep(0.02)
    connected = daemon.status()["tracker_connected"]
    attempts.end(connected=connected)
    if not connected:
        send_problem(f"cannot reach the tracker at {config.cluster.tracker}: try --interface")
    os.write(ready_fd, b"\n")


async def _in_thread(function: Callable[[], object]) -> None:
    """Like ``asyncio.to_thread``, without occupying the pool that the daemon uses."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def call() -> None:
        try:
            function()
        finally:
            loop.call_soon_threadsafe(done.set)

    threading.Thread(target=call, daemon=True).start()
    await done.wait()
