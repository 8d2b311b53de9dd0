"""Runs all checks of ``doctor``: those for a node or a head, depending on what runs here.

The checks use the daemon's own code where possible, and work while the daemon is down. They change
nothing except a temporary directory. Some need root or the daemon's user; other users get a note
about what was skipped.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.local_socket import USE_RUN
from swarmcache.engine.config import Config
from swarmcache.engine.config.listing import differences
from swarmcache.engine.config.loading import Loaded, load_with_origins
from swarmcache.engine.daemon.local.listener import check_socket_directory
from swarmcache.engine.logic.networks import ranked
from swarmcache.engine.net import interfaces
from swarmcache.engine.net.direct import tracker_status
from swarmcache.engine.net.this_host import daemon_traces, is_head
from swarmcache.engine.wire.status import Cluster, Document, Node
from swarmcache.errors import (
    AuthenticationFailed,
    BadMessage,
    ConfigError,
    DaemonRefused,
    DaemonUnavailable,
    DirectoryUnusable,
    LocalError,
    LocalProtocolMismatch,
    RemoteError,
    SwarmcacheError,
)
from swarmcache.run.logic.protocol import NCCL_VARIABLE
from swarmcache.run.mounts import namespace
from swarmcache.run.workspace import places
from swarmcache.system.files.mount_table import MountEntry, MountTable
from swarmcache.system.service.process_setup import lack_of_address_space
from swarmcache.tools.doctor.cache_checks import check_directories, socket_owner
from swarmcache.tools.doctor.cluster_checks import (
    check_advertised,
    check_connections,
    check_daemon,
    check_disks,
    check_encryption_setting,
    check_file_servers,
    check_members,
    check_ports,
    check_rejected,
    check_secret,
    check_site_list,
    check_tracker,
    check_tracker_encryption,
    connect_error,
)
from swarmcache.tools.doctor.findings import (
    Finding,
    Found,
    NoInstallation,
    Note,
    Report,
    error_finding,
    name_list,
)
from swarmcache.tools.doctor.use_checks import check_fallbacks, check_pins, check_stuck_processes
from swarmcache.values.file_servers import file_server_of
from swarmcache.values.locations import NO_JOB, is_swarm_socket, job_of, swarm_prefix
from swarmcache.values.path_expansion import expand_path
from swarmcache.values.units import rounded_size

SOCKET_KEY = ("daemon", "socket")

RESTART = "restart the daemon, or undo the change"
RELOAD = "reload the daemon (systemctl reload swarmcache), or undo the change"

PROBE_MAX_S = 5.0
PROBES_MAX = 64  # they run concurrently

REMOUNT = (
    "if other nodes can read it, check the network and the kernel log there, or mount it again"
)


def examine(socket_path: Path | None, config_file: Path | None) -> Report:
    """Run all checks. Problems are returned in the report, not raised."""
    report = Report()
    client = BaseClient(socket_path, config_file)
    try:
        loaded = load_with_origins({"daemon.socket": socket_path}, os.environ, config_file)
    except ConfigError as error:
        report.add([Finding(str(error), str(config_file or "the settings"), "correct it")])
        return report
    config = loaded.config
    report.add(Finding(each.problem, each.place, each.remedy) for each in loaded.warnings)
    where = str(config.file) if config.file else "no file: all settings have their defaults"
    mount_obstacles = list(check_namespaces())
    report.add([Note("the source of the settings", where), *mount_obstacles])

    # ``listener_uid`` is set if the socket accepts, and ``daemon_uid`` if the daemon answers too.
    status: Document | None = None
    listener_uid: int | None = None
    daemon_uid: int | None = None
    try:
        with closing(client.connections.connect()) as connection:
            listener_uid, listens_at = connection.daemon_uid, Path(os.fsdecode(connection.path))
        status = cast(Document, client.connections.status(measure=True))
        daemon_uid = listener_uid
    except (DaemonUnavailable, BadMessage, DaemonRefused) as error:
        report.add(check_job(config))
        if listener_uid is None:
            report.add(_check_run(config, can_mount=not mount_obstacles))

        owner_uid = socket_owner(config.daemon.socket)
        if os.geteuid() == 0 != owner_uid:  # root does not trust another user's daemon
            what = f"this is the daemon of uid {owner_uid}, which serves only that user"
            report.add([Finding(what, str(config.daemon.socket), "run doctor as that user")])
            return report
        if listener_uid is None and (finding := _without_installation(error, loaded)):
            report.add([finding])
            return report
        is_named = socket_path or os.environ.get("SWARMCACHE_SOCKET")
        may_be_head = listener_uid is None and not is_named and is_head(config)
        if may_be_head and not daemon_traces(config):
            report.add(_check_head(config))
            return report
        # A listening socket means that the daemon runs, or that systemd failed to start it.
        remedy = _start_remedy(config, may_be_head) if listener_uid is None else "check its log"
        remedy = error.remedy if isinstance(error, LocalProtocolMismatch) else remedy
        report.add([Finding(error.problem, str(config.daemon.socket), remedy)])
        report.add(check_tracker(config))
    else:
        report.add(_check_node(config, client, status))
        if listens_at.parent.name.startswith(swarm_prefix(listener_uid)):
            what = "this is the swarm of a job, which sets its own secret, addresses and cache"
            report.add([Note(what, str(listens_at)), *check_job(config)])
            return report
        if os.geteuid() in (0, daemon_uid):
            report.add(_check_running_settings(config, status["node"], listener_uid))
            cluster = status.get("cluster")
            if cluster and status["node"]["tracker_connected"] and is_head(config):
                report.add(check_tracker_encryption(config, cluster))

    report.add(check_advertised(config, status["node"] if status else None))
    # Another user's daemon has its own settings.
    own = status if os.geteuid() in (0, daemon_uid) else None
    report.add(check_secret(config, own, own.get("cluster") if own else None))
    report.add(check_encryption_setting(config))
    report.add(check_file_servers(config))
    report.add(check_directories(config, status, daemon_uid))
    return report


def _check_node(config: Config, client: BaseClient, status: Document) -> Found:
    """The checks of a running daemon that any user can make."""
    yield from check_daemon(config, status)
    yield from check_mounts(config, status)
    yield from check_members(status)
    yield from check_ports(status)
    yield from check_connections(status["node"], status.get("cluster"))
    yield from check_fallbacks(status["node"], status.get("cluster"))
    yield from check_stuck_processes(status["node"])
    yield from check_pins(client, status["node"])


def _without_installation(error: SwarmcacheError, loaded: Loaded) -> Finding | None:
    """The finding if no permanent daemon is expected here, so that no other check applies."""
    socket = str(loaded.config.daemon.socket)
    if is_swarm_socket(socket, os.geteuid()):
        remedy = "the job's swarm has ended, or has no daemon on this node: see the job's output"
        return Finding(error.problem, socket, remedy)

    if _has_daemon_settings(loaded) or daemon_traces(loaded.config):
        return None

    remedy = f"{USE_RUN}, which needs no admin; 'swarmcache setup' installs a permanent daemon"
    return NoInstallation(error.problem, socket, remedy)


def _has_daemon_settings(loaded: Loaded) -> bool:
    """Whether the settings suggest a permanent daemon.

    The section ``run`` does not, and neither does a socket that an option or a variable names.
    """
    origins = {key: each.origin for key, each in loaded.given.items() if each.origin != "default"}
    if any(key != SOCKET_KEY and key[0] != "run" for key in origins):
        return True

    sections_in_file = {key[0] for key, origin in origins.items() if origin == "file"}
    return loaded.config.file is not None and sections_in_file != {"run"}


def _start_remedy(config: Config, may_be_head: bool) -> str:
    """What to do about a daemon that is not running."""
    try:
        check_socket_directory(config.daemon.socket)
    except DirectoryUnusable as error:
        return f"{error.remedy}; then restart the daemon"
    except OSError:
        pass  # the daemon creates the directory
    remedy = "start it: swarmcache daemon"
    if may_be_head:
        remedy += f"; if only the tracker is to run here, remove {name_list(daemon_traces(config))}"
    return f"{remedy}; without an admin, {USE_RUN}"


def _check_head(config: Config) -> Found:
    """Check a head node that runs the tracker and no daemon."""
    address = str(config.cluster.tracker)
    yield Note("this is the head, and it has no daemon: jobs here get the original paths", address)
    cluster = None
    if why := connect_error(config.cluster.tracker):
        remedy = "start it here (swarmcache tracker, or its unit), or correct tracker.listen"
        yield Finding(f"the tracker is unreachable: {why}", address, remedy)
    else:
        try:
            cluster = tracker_status(config)
        except ConfigError:
            pass  # ``check_secret`` or ``check_encryption_setting`` says why
        except AuthenticationFailed as error:
            remedy = "restart it, so that it reads the secret and cluster.label again"
            yield Finding(f"the tracker refuses these settings: {error.problem}", address, remedy)
        except RemoteError as error:
            yield error_finding(error, address, "check the tracker's log")
        else:
            yield from _check_cluster(config, cluster)
    yield from check_secret(config, None, cluster)
    yield from check_encryption_setting(config)


def _check_cluster(config: Config, cluster: Cluster) -> Found:
    """Check the status that the tracker has reported, also against this machine's settings."""
    if nodes := [each["node"] for each in cluster["nodes"]]:
        yield Note(f"nodes that are connected to the tracker: {len(nodes)}", name_list(nodes))
    else:
        yield Note("no node is connected to the tracker yet", str(config.cluster.tracker))
    yield from check_rejected(cluster)
    yield from check_connections(None, cluster)
    yield from check_tracker_encryption(config, cluster)
    yield from _check_hung_nodes(cluster)
    yield from check_disks(cluster)
    yield from check_fallbacks(None, cluster)
    yield from check_site_list(cluster)
    for server in cluster["file_servers"]:
        if server["slots_max"] != (configured := config.slots_max(server["name"])):
            yield Finding(
                f"the tracker runs with slots_max = {server['slots_max']} for"
                f" {name_list([server['name']])}, the settings have {configured}",
                str(config.file or "the environment"),
                "restart the tracker",
            )


def _check_running_settings(config: Config, node: Node, daemon_uid: int) -> Found:
    """Report the settings in which the running daemon differs from a settings file.

    That file is this command's or, if it has none, the one that the daemon has read.
    """
    running = node.get("settings")
    if running is None:
        what = "the daemon shows its settings only to root and its user, so they were not compared"
        yield Note(what, str(config.daemon.socket))
        return
    daemon_file = running["file"]
    file = (
        os.path.abspath(config.file) if config.file and os.path.isfile(config.file) else daemon_file
    )
    if file is None:
        return

    remedy = RESTART
    if daemon_file is None:
        remedy = "restart the daemon, which started without a settings file"
    elif os.path.realpath(daemon_file) != os.path.realpath(file):
        remedy = (
            f"the daemon reads {daemon_file}: give it and this command the same file (--config)"
        )

    try:
        found = list(differences(running, Path(file), os.environ, daemon_uid))
    except ConfigError as error:
        yield Note(f"the daemon's settings could not be compared: {error}", file)
        return
    for name, value, in_file, override in found:
        if override:
            yield Note(f"the daemon's {override} sets {name} to {value}, not {in_file}", file)
        else:
            is_reloaded = name.startswith("site.") and remedy == RESTART
            what = f"the daemon runs with {name} = {value}, the file gives {in_file}"
            yield Finding(what, file, RELOAD if is_reloaded else remedy)


def check_mounts(config: Config, status: Document) -> Found:
    """Report the hung mounts that this node's daemon or a probe finds; then the other nodes'."""
    node, cluster = status["node"], status.get("cluster")
    for each in node.get("hung", []):
        what = f"this node's mount of a file server has hung for {each['hung_s']:.0f} s"
        yield Finding(what, name_list([each["file_server"]]), REMOUNT)
    if cluster is None:
        return

    # Probe the file servers that the cluster uses, except those that were just reported.
    reported = {
        file_server_of(it["file_server"], config.file_servers) for it in node.get("hung", [])
    }
    used = {each["name"] for each in cluster.get("file_servers", [])} - reported
    if silent := _silent(_mounts_of(config, used)):
        what = f"these mounts did not respond within {PROBE_MAX_S:g} s"
        yield Finding(what, name_list(os.fsdecode(mount.point) for mount in silent), REMOUNT)
    yield from _check_hung_nodes(cluster, node.get("address", ""))


def _check_hung_nodes(cluster: Cluster, own: str = "") -> Found:
    """Report the nodes other than ``own`` that have a hung mount."""
    for server in cluster.get("file_servers", []):
        if nodes := [each["node"] for each in server.get("hung", []) if each["node"] != own]:
            what = f"the mount of {name_list([server['name']])} hangs on these nodes"
            yield Finding(what, name_list(nodes), REMOUNT)


def _mounts_of(config: Config, file_servers: Collection[str]) -> list[MountEntry]:
    """This node's network mounts of these file servers. Other mounts do not concern swarmcache."""
    with closing(MountTable()) as table:
        mounts = [mount for mount in table.current().values() if mount.remote]
    return [
        mount
        for mount in mounts
        if config.file_server_for_path(mount.point) in file_servers
        or file_server_of(mount.source, config.file_servers) in file_servers
    ][:PROBES_MAX]


def _silent(mounts: Iterable[MountEntry]) -> list[MountEntry]:
    """The mounts on which ``statfs``, which no client caches, does not return in time.

    Each probe is a process, since a thread that waits for FUSE would keep this one from exiting.
    """
    probes: dict[MountEntry, subprocess.Popen[bytes]] = {}
    for mount in mounts:
        with suppress(OSError):  # no ``stat`` or no process: nothing is known then
            probes[mount] = subprocess.Popen(
                [b"stat", b"-f", b"--", mount.point],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
            )
    end_s, silent = time.monotonic() + PROBE_MAX_S, []
    for mount, probe in probes.items():
        try:
            probe.wait(max(end_s - time.monotonic(), 0.0))
        except subprocess.TimeoutExpired:
            probe.kill()
            silent.append(mount)
    return silent


def check_job(config: Config) -> Found:
    """Inside a job, yield notes on the disk and the network that ``run`` would choose."""
    if (job := job_of(os.environ)) != NO_JOB:
        yield from _check_disk(config.run.cache_dir, job)
        yield from _check_network(config.run.interface)


def check_namespaces() -> Found:
    if obstacle := namespace.obstacle():
        yield Note(f"run --mount has no effect: {obstacle}; use --data and --env", "this node")


def _check_run(config: Config, *, can_mount: bool) -> Found:
    """Yield a note on whether ``run`` can start a daemon of its own here, and mount its copies."""
    if obstacle := _obstacle_to_run(config):
        yield Note(f"run will not cache: {obstacle}", "this node")
    elif can_mount:
        yield Note("run will work, also with --mount", "this node")
    else:
        yield Note("run will work with --data and --env, but not with --mount", "this node")


def _obstacle_to_run(config: Config) -> str | None:
    """Why the daemon of a job could not work on this node; None if it could."""
    if lack := lack_of_address_space():
        return lack

    if not places.socket_places():
        return str(places.lack_of_socket_place())

    candidates = _cache_places(config.run.cache_dir, job_of(os.environ))
    if all(each.problem or each.full for each in candidates):
        return "it finds no local directory with free space; name one with --cache-dir"
    return None


def _cache_places(setting: str | None, job: str) -> list[places.Place]:
    """The places that ``run`` considers for its cache, best first, also unusable ones."""
    found = places.ranked(places.cache_candidates(job, os.environ), job, os.environ, keep=False)
    if setting is not None:
        found.insert(0, _place_of(setting, job))
    return found


def _check_disk(setting: str | None, job: str) -> Found:
    found = _cache_places(setting, job)
    if best := next((each for each in found if not each.problem), None):
        what = f"run puts its cache {'in memory' if best.in_memory else 'on a disk'}"
        free = rounded_size(best.free_bytes)
        yield Note(f"without --cache-dir, {what} with {free} free", name_list([str(best.path)]))
    for each in found:
        if each.problem:
            yield Note(f"run cannot cache here: {each.problem}", name_list([str(each.path)]))


def _place_of(setting: str, job: str) -> places.Place:
    """Examine the directory that ``run.cache_dir`` names.

    ``run`` creates a missing directory, so the nearest one above it counts.
    """
    try:
        path = Path("/", expand_path(setting, os.environ, os.geteuid()))
    except ValueError as error:
        return places.Place(Path(setting), f"expected {error}")
    existing = next(filter(os.path.exists, [path, *path.parents]))
    return replace(places.examine(str(existing), job, os.environ), path=path)


def _check_network(setting: str | None) -> Found:
    found = interfaces.running()
    try:
        default = interfaces.of_host_name(found)
    except LocalError as error:
        yield Note(f"run works on one node only: {error.problem}", "the network interfaces")
        return
    best = ranked(default, found, setting, os.environ.get(NCCL_VARIABLE, ""))
    yield Note(
        "without --interface or --share, run uses the first of these that connects all nodes",
        ", ".join(f"{each.name} ({each.address})" for each in best),
    )
