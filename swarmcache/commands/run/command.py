"""The command line of ``run``, ``start`` and ``stop``."""

from __future__ import annotations

import os
import resource
import shutil
import time
from typing import Annotated

import typer

from swarmcache.client import prefetched
from swarmcache.client.local_socket import Connection, standing_sockets
from swarmcache.commands import EXIT_FAILED, report
from swarmcache.commands.options import timeout_option
from swarmcache.commands.run import background, job, slurm
from swarmcache.commands.run.job_processes import users_of_swarm
from swarmcache.commands.run.launcher import Launcher
from swarmcache.commands.run.launchers import find_launchers
from swarmcache.commands.run.messages import Options, Plan
from swarmcache.commands.run.places import socket_places
from swarmcache.commands.run.swarm import Swarm
from swarmcache.errors import DaemonUnavailable
from swarmcache.locations import (
    SWARM_SOCKET_NAME,
    SWARMS_DIRS,
    job_of,
    sockets_meant_by,
    swarm_owner,
    swarm_prefix,
)

START_TIMEOUT_S = 60.0

app = typer.Typer()

HostsOption = Annotated[
    str | None,
    typer.Option(metavar="A,B", help="Use these hosts, through ssh, instead of the job's nodes."),
]
CacheDirOption = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        help="Put the cache below DIR. Default: $SLURM_TMPDIR, $TMPDIR, /tmp or /var/tmp, if it is"
        " on a local disk.",
    ),
]
PrefetchOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        show_default=False,
        help="First copy this file or directory to all nodes. May be repeated.",
    ),
]
KeepCacheOption = Annotated[
    bool, typer.Option("--keep-cache", help="Keep the cache for your next job with this option.")
]
InterfaceOption = Annotated[
    str | None,
    typer.Option(metavar="NAME", help="The network interface between the nodes, such as ib0."),
]
StartTimeoutOption = Annotated[
    float, timeout_option("Stop waiting for a node that is silent so long.", min_s=1)
]


@app.command(context_settings={"allow_interspersed_args": False})
def run(
    command: Annotated[list[str], typer.Argument(metavar="-- COMMAND...", show_default=False)],
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    prefetch: PrefetchOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
) -> None:
    """Run COMMAND with a private swarm on the job's nodes.

    Starts a daemon on each node of the Slurm, PBS, Grid Engine or LSF job, or else on this machine,
    and removes everything when COMMAND ends. It needs no settings and no root. If this node has a
    daemon already, that one is used. COMMAND also runs if daemons cannot start; "get" then prints
    the original paths on those nodes. Problems of the daemons are reported on stderr.

    The exit code is COMMAND's, or 2: usage error, 126: COMMAND cannot be executed, 127: it was not
    found.
    """
    plan, launchers = _prepare(hosts, _options(prefetch, cache_dir, keep_cache, interface))
    if shutil.which(command[0]) is None and not os.path.exists(command[0]):
        report(f"cannot run {command[0]}: command not found")
        raise typer.Exit(job.EXIT_NOT_FOUND)
    environ, swarm, ending = dict(os.environ), Swarm(plan), job.Ending(EXIT_FAILED)
    if plan.name:
        environ["SWARMCACHE_SOCKET"] = _socket_of(plan)
        if any(launcher.exclusive for launcher in launchers):
            environ["SLURM_OVERLAP"] = "1"
    descriptors_max = _allow_descriptors()
    try:
        began_s = time.time()
        swarm.start(launchers, start_timeout, report)
        if paths := plan.options.prefetch:
            environ[prefetched.VARIABLE] = prefetched.describe(paths, began_s, time.time())
        ending = job.run_job(
            command, environ, descriptors_max, lambda: swarm.served_in_thread(report)
        )
    finally:
        # The scheduler ends what the command has left behind only once this process has exited.
        left_behind = (
            ending.terminated and bool(plan.name) and users_of_swarm(plan.name, plan.job).exist()
        )
        for line in swarm.stop(at_once=not ending.terminated, wait=not left_behind):
            report(line)
    if ending.status < 0:
        job.die_of(-ending.status)
    raise typer.Exit(ending.status)


@app.command()
def start(
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    prefetch: PrefetchOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
) -> None:
    """Start a private swarm on the job's nodes, as "run" does.

    It serves the following commands, until "stop" or the end of the job. If a daemon is running
    already, only --prefetch has an effect.

    Exit code 0: at least one node is ready. 1: none is. 2: usage error.
    """
    plan, launchers = _prepare(hosts, _options(prefetch, cache_dir, keep_cache, interface))
    swarm = Swarm(plan)
    _allow_descriptors()
    if plan.name:
        if any(each.exclusive for each in launchers) and "SLURM_OVERLAP" not in os.environ:
            report("before Slurm 22.05, srun waits for the swarm to end: export SLURM_OVERLAP=1")
        ready = background.start(swarm, lambda: swarm.start(launchers, start_timeout, report))
    else:
        report("using the daemon that is already running")
        ready = not launchers or swarm.start(launchers, start_timeout, report)
        swarm.stop()
    raise typer.Exit(0 if ready else EXIT_FAILED)


@app.command()
def stop() -> None:
    """Stop the swarm that "start" started in this job, on this host.

    Outside a job, that is the swarm of this session, or of one that has ended.

    Exit code 0, also if there is none.
    """
    lines = background.stop()
    if lines is None:
        report("nothing to stop: 'swarmcache start' has no swarm in this job and host")
    for line in lines or ():
        report(line)


def _options(
    prefetch: list[str] | None, cache_dir: str | None, keep_cache: bool, interface: str | None
) -> Options:
    def absolute(name: str, option: str) -> bytes:
        if not name:
            raise typer.BadParameter("is empty", param_hint=option)
        return os.fsencode(name if os.path.isabs(name) else os.path.join(os.getcwd(), name))

    if interface is not None and not (interface.isascii() and interface):
        raise typer.BadParameter("is not an interface name", param_hint="--interface")
    paths = [absolute(name, "--prefetch") for name in prefetch or []]
    base = None if cache_dir is None else absolute(cache_dir, "--cache-dir")
    return Options(paths, base, keep_cache, interface)


def _prepare(hosts: str | None, options: Options) -> tuple[Plan, list[Launcher]]:
    """The plan and its launchers, of which there are none if there is nothing to do."""
    uid = os.geteuid()
    if not sockets_meant_by(os.environ.get("SWARMCACHE_SOCKET", ""), os.environ, uid):
        del os.environ["SWARMCACHE_SOCKET"]  # another job's
    daemons = not _has_daemon()
    needed = daemons or bool(options.prefetch)
    # Invalid hosts are an error in any case.
    launchers = (
        find_launchers(hosts, os.environ, daemons=daemons) if needed or hosts is not None else []
    )
    name = f"{swarm_prefix(uid)}{swarm_owner(os.environ, os.getsid(0))}-{os.urandom(4).hex()}"
    plan = Plan(
        name=name if daemons else "",
        job=job_of(os.environ),
        secret=os.urandom(32).hex().encode(),
        options=options,
        alone=sum(len(launcher.nodes) for launcher in launchers) == 1,
        environ=[
            (variable, value)
            for variable, value in os.environb.items()
            if variable.startswith(b"SWARMCACHE_") or variable in (b"TMPDIR", b"SLURM_TMPDIR")
        ],
        memory_bytes=slurm.memory_bytes(os.environ),
        swarms_per_node=slurm.swarms_per_node(os.environ),
    )
    return plan, launchers if needed else []


def _socket_of(plan: Plan) -> str:
    """Its path on this node. Where it is in another of ``SWARMS_DIRS``, clients find it there."""
    parent = next((place.path for place in socket_places()), SWARMS_DIRS[0])
    return f"{parent}/{plan.name}/{SWARM_SOCKET_NAME}"


def _allow_descriptors() -> tuple[int, int]:
    """Raise the limit, because each host of ssh takes two. Returns the former one."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    return limits


def _has_daemon() -> bool:
    """Whether a daemon outlasts this command: the site's, the user's, or that of ``start``."""
    if (coordinator := background.connect()) is not None:
        coordinator.close()
        return True
    try:
        paths = standing_sockets(None, None)
    except DaemonUnavailable:  # invalid settings, which the agents report
        return False
    for path in paths:
        try:
            Connection(path).close()
        except DaemonUnavailable:
            continue
        return True
    return False
