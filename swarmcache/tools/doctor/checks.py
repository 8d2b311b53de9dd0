"""Runs all checks of ``doctor``.

The checks use the daemon's own code where possible, and work while the daemon is down. They change
nothing except a temporary directory. Some need root or the daemon's user; other users get a note
about what was skipped.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import cast

from swarmcache.engine.client.connection.local_socket import USE_RUN
from swarmcache.engine.client.daemon_client import Client
from swarmcache.engine.config import Config
from swarmcache.engine.config.loading import Loaded, load_with_origins
from swarmcache.engine.daemon.local.socket_directory import check_socket_directory
from swarmcache.engine.net.direct import daemon_traces, is_head
from swarmcache.engine.wire.status import Document
from swarmcache.errors import (
    BadMessage,
    ConfigError,
    DaemonRefused,
    DaemonUnavailable,
    DirectoryUnusable,
    LocalProtocolMismatch,
    SwarmcacheError,
)
from swarmcache.tools.doctor.address_checks import check_advertised
from swarmcache.tools.doctor.cache_checks import check_directories, socket_owner
from swarmcache.tools.doctor.cluster_checks import (
    check_daemon,
    check_file_servers,
    check_members,
    check_ports,
    check_secret,
    check_tracker,
)
from swarmcache.tools.doctor.encryption_checks import (
    check_connections,
    check_encryption_setting,
    check_tracker_encryption,
)
from swarmcache.tools.doctor.findings import Finding, NoInstallation, Note, Report, name_list
from swarmcache.tools.doctor.head_checks import check_head
from swarmcache.tools.doctor.job_checks import check_job, check_namespaces, check_run
from swarmcache.tools.doctor.mount_checks import check_mounts
from swarmcache.tools.doctor.running_checks import check_running_settings
from swarmcache.values.locations import is_swarm_socket, swarm_prefix

SOCKET_KEY = ("daemon", "socket")


def examine(socket_path: Path | None, config_file: Path | None) -> Report:
    """Run all checks. Problems are returned in the report, not raised."""
    report = Report()
    client = Client(socket_path, config_file)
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
        status, daemon_uid = cast(Document, client.status()), listener_uid
    except (DaemonUnavailable, BadMessage, DaemonRefused) as error:
        report.add(check_job(config))
        if listener_uid is None:
            report.add(check_run(config, can_mount=not mount_obstacles))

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
            report.add(check_head(config))
            return report
        # A listening socket means that the daemon runs, or that systemd failed to start it.
        remedy = _start_remedy(config, may_be_head) if listener_uid is None else "check its log"
        remedy = error.remedy if isinstance(error, LocalProtocolMismatch) else remedy
        report.add([Finding(error.problem, str(config.daemon.socket), remedy)])
        report.add(check_tracker(config))
    else:
        report.add(check_daemon(config, status))
        report.add(check_mounts(config, status))
        report.add(check_members(status))
        report.add(check_ports(status))
        report.add(check_connections(status["node"], status.get("cluster")))
        if listens_at.parent.name.startswith(swarm_prefix(listener_uid)):
            what = "this is the swarm of a job, which sets its own secret, addresses and cache"
            report.add([Note(what, str(listens_at)), *check_job(config)])
            return report
        if os.geteuid() in (0, daemon_uid):
            report.add(check_running_settings(config, status["node"], listener_uid))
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
