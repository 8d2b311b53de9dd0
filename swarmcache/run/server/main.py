"""An agent's server process: the node's daemon. Without ``--share``, one has the tracker too."""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
import zlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import chain, islice
from typing import NoReturn, TypeVar

import uvloop

from swarmcache.engine.config import Config, load
from swarmcache.engine.config.loading import load_with_origins
from swarmcache.engine.logic.networks import Interface
from swarmcache.engine.net import lifecycle
from swarmcache.engine.net.http import serving_on
from swarmcache.errors import LocalError
from swarmcache.membership.logic import sharing
from swarmcache.membership.meeting_place import MeetingPlace
from swarmcache.peer import Daemon, JobOptions
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.reports import send, send_problem
from swarmcache.run.server.log import FirstAttempts, start_logging
from swarmcache.run.server.network import Networks, find_tracker, next_join
from swarmcache.run.server.upkeep import follow_members, free_memory_when_due
from swarmcache.run.workspace.directories import Directories
from swarmcache.system.procfs import memory_limit_bytes
from swarmcache.system.service.executor import ThreadPool
from swarmcache.tracker import Tracker
from swarmcache.values.locations import SWARM_SOCKET_NAME
from swarmcache.values.units import HostPort, rounded_size

_TRACKER_WAIT_MAX_S = 15.0
# What a job spends at its end on the old copies of a kept cache. The next job does the rest.
_TIDY_UP_MAX_S = 1.0
# Enough to see that nodes read the same files, and few enough for one line of srun.
_FILES_SAMPLED_MAX = 32
_LOOPBACK = Networks.only(Interface("", "127.0.0.1"))

Result = TypeVar("Result")
# A tmpfs counts against the job's memory, and the job needs the rest.
MEMORY_SHARE = 0.5


def serve(plan: Plan, directories: Directories, alive_fd: int, ready_fd: int) -> None:
    """Serve until stdin ends. Raises SwarmcacheError or OSError if the daemon cannot start.

    ``alive_fd`` stays open while a tracker runs on this node. ``ready_fd`` gets a byte when the
    daemon has reached the tracker, or has failed to.
    """
    lifecycle.raise_descriptor_limit()
    if plan.meeting_root is not None and (networks := _networks_for_other_jobs(plan)):
        os.close(alive_fd)
        host = networks.default.address
        _announce(directories, networks, networks.default)
        uvloop.new_event_loop().run_until_complete(_serve_shared(plan, host, directories, ready_fd))

    # ``_serve_shared`` never returns. A private swarm first agrees on a tracker and a network.
    networks = _LOOPBACK if plan.alone else Networks.find(plan.options.interface)
    # A node with bad settings must not offer.
    options, given = _options(plan, networks.default.address, directories)
    if (found := find_tracker(networks)) is None:
        return
    tracker, listener = found
    own = networks.toward(tracker) or networks.default
    _announce(directories, networks, own)
    addresses = {"cluster.tracker": tracker, "daemon.listen": str(HostPort(own.address, 0))}
    config = load({**options, **addresses}, os.environ)
    attempts = start_logging(directories.own / "log", alone=plan.alone)

    if listener is not None and not plan.alone:  # other nodes may need it after this one has left
        if os.fork() == 0:
            uvloop.new_event_loop().run_until_complete(_serve_tracker(config, listener))
        listener.close()
    os.close(alive_fd)

    loop = uvloop.new_event_loop()
    if listener is not None and plan.alone:
        tracker_here = _tracker(config, listener)  # it serves until the process exits
        loop.run_until_complete(tracker_here.__aenter__())
    daemon = loop.run_until_complete(_start(plan, config, directories, given, None))
    loop.run_until_complete(_serve(daemon, directories, attempts, ready_fd))


def _announce(directories: Directories, networks: Networks, own: Interface) -> None:
    """Report the chosen disk and interface, and a better interface if one goes unused."""
    best = networks.best_first[0]
    send(directories.chosen(own.name, "" if best == own else best.name))


def _networks_for_other_jobs(plan: Plan) -> Networks | None:
    """The interfaces for a shared swarm. None if a one-node job has none, and so runs alone."""
    try:
        return Networks.find(plan.options.interface, shared=True)
    except LocalError as error:
        if not plan.alone:
            raise
        send_problem(f"{messages.ALONE}: {error}")
        return None


async def _serve_shared(plan: Plan, host: str, directories: Directories, ready_fd: int) -> NoReturn:
    """Run the daemon of a ``--share`` swarm, and then exit.

    The daemon starts before it offers its address, so a refused connection means its end.
    """
    assert plan.meeting_root is not None and plan.options.share is not None
    options, given = _options(plan, host, directories)
    # The meeting place names the tracker, so no gossip is needed.
    config = load({**options, "gossip.rate_max": "off"}, os.environ)
    attempts = start_logging(directories.own / "log", alone=False)
    encrypted = config.cluster.encryption == "require"
    place = MeetingPlace(os.fsdecode(plan.meeting_root), plan.options.share, encrypted=encrypted)
    daemon = await _start(plan, config, directories, given, place)
    assert daemon.shared is not None
    send(messages.Hello(socket.gethostname(), daemon.address.node))
    if (join := await _in_thread(next_join)) is None:
        os._exit(0)
    daemon.shared.meet(join.tracker or daemon.address.node)
    await _serve(daemon, directories, attempts, ready_fd)


def _options(
    plan: Plan, host: str, directories: Directories
) -> tuple[Mapping[str, object], set[str]]:
    """The swarm's own settings, and the keys that the user has set. Raises ConfigError."""
    secret, name = tempfile.mkstemp(dir=directories.own)
    os.unlink(name)  # before the secret is written, so that it cannot be left behind
    os.write(secret, plan.secret)
    options = {
        "cluster.label": "run",
        "cluster.tracker": str(HostPort(host, 1)),  # never dialled
        "cluster.secret_file": f"/proc/self/fd/{secret}",
        "tracker.state_dir": directories.own / "tracker",
        "daemon.listen": str(HostPort(host, 0)),
        "daemon.advertise": "none",
        "daemon.socket": directories.own / SWARM_SOCKET_NAME,
        "cache.dir": directories.cache,
    }
    if directories.shared is not None:  # its own path may be too long for a socket
        options["daemon.socket"] = f"/proc/self/fd/{directories.shared.fd}/{SWARM_SOCKET_NAME}"

    loaded = load_with_origins(options, os.environ)
    given = {".".join(key) for key in loaded.given}
    own_mode = loaded.config.cluster.encryption if "cluster.encryption" in given else None
    insists = own_mode == "require" and plan.options.encrypt is not False
    options["cluster.encryption"] = "require" if insists else plan.encryption
    # The nodes of a job are all busy at once, and a job can afford to wait for a slow one.
    if "get.stall" not in given:
        options["get.stall"] = f"{sharing.STALL_S:g}s"
    memory_bytes = None
    if directories.in_memory:
        memory_bytes = memory_limit_bytes() // plan.swarms_per_node
    return options | space_settings(given, kept=directories.kept, memory_bytes=memory_bytes), given


def space_settings(
    given: Collection[str], *, kept: bool, memory_bytes: int | None
) -> dict[str, str]:
    """The space limits to add to the settings with the keys in ``given``, which the user has set.

    The defaults suit a cache that lasts and that users share. A job's own cache may fill its disk,
    as ``cp -r`` may.
    ``kept``: the cache outlasts the job. ``memory_bytes``: the job's limit, if the cache is in
    memory.
    """
    settings = {} if kept else {"cache.max_usage": "100%", "cache.min_free": "0B"}
    if memory_bytes is not None:
        settings["cache.max_usage"] = f"{int(memory_bytes * MEMORY_SHARE)}B"
    return {key: value for key, value in settings.items() if key not in given}


@asynccontextmanager
async def _tracker(config: Config, listener: socket.socket) -> AsyncIterator[Tracker]:
    tracker = Tracker(config, lifecycle.cluster_keyring(config))
    async with serving_on(listener, tracker.application(), 4096):
        yield tracker


async def _serve_tracker(config: Config, listener: socket.socket) -> NoReturn:
    """Serve until stdin has ended and all nodes have left, since they may be saving checkpoints."""
    async with _tracker(config, listener) as tracker:
        await _end_of_stdin()
        while len(tracker.view().nodes):  # noqa: ASYNC110 (it has no event)
            await asyncio.sleep(0.02)
        os._exit(0)  # without the tracker's shutdown, whose state is discarded


async def _start(
    plan: Plan,
    config: Config,
    directories: Directories,
    given: set[str],
    place: MeetingPlace | None,
) -> Daemon:
    """Start the daemon. ``given`` has the keys of the settings that the user has set."""
    keeps_used = "cache.min_age" not in given
    job = JobOptions(
        keeps_used,
        plan.editable,
        place,
        durability=directories.durability,
        is_kept=directories.kept,
    )
    if directories.shared is not None:
        job = job._replace(start_s=min(directories.shared.starts_s(), default=0.0))
    daemon = Daemon(config, lifecycle.cluster_keyring(config), job=job)
    await daemon.start()
    if directories.in_memory:
        _warn_in_memory(config, directories)
    return daemon


def _sample_of_files(daemon: Daemon) -> set[int]:
    """Checksums of the first paths in the cache."""
    with suppress(LocalError):
        entries = chain.from_iterable(daemon.cache.entries(b"/"))
        return {zlib.crc32(each.replica.path) for each in islice(entries, _FILES_SAMPLED_MAX)}
    return set()


async def _serve(
    daemon: Daemon, directories: Directories, attempts: FirstAttempts, ready_fd: int
) -> NoReturn:
    """Serve until stdin ends, report the totals, and exit."""
    earlier_files = _sample_of_files(daemon)
    send(messages.Serving())
    preparing = asyncio.create_task(_prepare(daemon, attempts, ready_fd))
    following = asyncio.create_task(follow_members(daemon.cache, directories))
    freeing = asyncio.create_task(free_memory_when_due(daemon, directories.own))
    await _end_of_stdin()
    freeing.cancel()
    preparing.cancel()
    following.cancel()
    status = daemon.status()
    send(
        messages.Totals(
            file_server_bytes=status["read_bytes"],
            peers_bytes=sum(status["received_bytes"].values()),
            cache_bytes=daemon.command_hit_bytes,
            uploaded_bytes=status["uploaded_bytes"],
            files=sorted(_sample_of_files(daemon) - earlier_files),
        )
    )
    if daemon.shared is not None:
        await daemon.shared.leave()

    # Only a cache that is kept, or that has another member, needs an orderly stop.
    has_other_members = bool(directories.shared and directories.shared.starts_s()[1:])
    if directories.kept or has_other_members:
        with suppress(TimeoutError):
            async with asyncio.timeout(lifecycle.END_S):
                if not has_other_members:  # one of them may be about to ask for an old copy
                    await daemon.tidy_up(_TIDY_UP_MAX_S)
                await daemon.stop()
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


async def _prepare(daemon: Daemon, attempts: FirstAttempts, ready_fd: int) -> None:
    """Wait a limited time for the tracker, and then tell the agent that fetching can begin."""
    with suppress(TimeoutError):
        async with asyncio.timeout(sharing.STALL_S if daemon.shared else _TRACKER_WAIT_MAX_S):
            while not daemon.status()["tracker_connected"]:  # noqa: ASYNC110 (it has no event)
                await asyncio.sleep(0.02)
    status = daemon.status()
    attempts.end(connected=status["tracker_connected"])
    if not status["tracker_connected"]:
        send_problem(f"cannot reach the tracker at {status['tracker']}: try --interface")
    os.write(ready_fd, b"\n")


async def _in_thread(function: Callable[[], Result]) -> Result:
    """Like ``asyncio.to_thread``, without occupying the pool that the daemon uses."""
    return await asyncio.wrap_future(ThreadPool(1, "stdin").submit(function))
