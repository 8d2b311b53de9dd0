"""The settings file that ``setup`` writes, and whether an existing one can stay.

Invariant: ``--head`` and ``--join`` give the same file for the same cluster, so that machines can
share a home directory or an image. A node's own name is therefore in its unit, not in this file.
"""

from __future__ import annotations

import os
from pathlib import Path

from msgspec import Struct

from swarmcache.engine.config import Config, load
from swarmcache.engine.config.keys import toml_value
from swarmcache.engine.config.origins import without_settings
from swarmcache.engine.config.parsers import TRACKER_PORT, parse_address
from swarmcache.errors import ConfigError
from swarmcache.tools.setup.machine import Machine
from swarmcache.values.units import HostPort

SYSTEM_METRICS_PORT = 9381
# Each user has four ports: tracker, daemon, data and metrics. All are below 32768, where Linux's
# ephemeral ports begin.
PORTS_PER_CLUSTER = 4
USER_PORT_MIN = 20000
USER_PORT_RANGES = 3000

TEXT = """\
# Written by swarmcache setup, and yours to edit. Use the same file on all machines, and restart the
# servers after a change. "swarmcache config" lists all settings.

[cluster]
tracker = {tracker}
secret_file = {secret_file}
{encryption}
[tracker]
listen = {tracker_listen}
# The dashboard and the Prometheus metrics. They need no password, and name no file or user.
metrics = {metrics}

[daemon]
listen = {daemon_listen}

[cache]
{cache_dir}
# A job keeps its copies until it ends, so one user can fill a node's cache and lock others out.
# This leaves them half of it: a percentage is of the disk, of which the cache takes up to 50%.
# max_usage_per_user = "25%"

# To give a file server a limit of its own, name its mount source as findmnt shows it:
# [file_servers."nfs01:/export"]
# slots_max = 4
"""


class Request(Struct, frozen=True):
    """The options that describe the cluster. ``join`` is None on the head.

    ``join`` is the head's address. In ``advertise``, ``%H`` stands for the host name.
    """

    join: str | None
    runs_daemon: bool
    advertise: str = "%H"
    port: int | None = None
    cache_dirs: tuple[Path, ...] = ()
    metrics: str | None = None

    @property
    def is_head(self) -> bool:
        return self.join is None


def new_settings(machine: Machine, request: Request, old: Config | None = None) -> Config:
    """The settings that the request stands for. Raises ConfigError.

    The secret and the encryption of ``old`` stay in use.
    """
    secret_file = old.cluster.secret_file if old else None
    tracker = _tracker_address(machine, request)
    wildcard = "::" if ":" in tracker.host else "0.0.0.0"  # noqa: S104 (peers must authenticate)
    metrics_port = SYSTEM_METRICS_PORT if tracker.port == TRACKER_PORT else tracker.port + 3
    options = {
        "cluster.tracker": str(tracker),
        "cluster.secret_file": secret_file or machine.settings_file.with_name("secret"),
        "cluster.encryption": old.cluster.encryption if old else None,
        "tracker.listen": str(HostPort(wildcard, tracker.port)),
        "tracker.metrics": request.metrics or f"127.0.0.1:{metrics_port}",
        "daemon.listen": str(HostPort(wildcard, tracker.port + 1)),
        "cache.dir": list(map(str, request.cache_dirs)) or None,
    }
    return _load(machine, options, Path(os.devnull))


def existing_settings(machine: Machine) -> Config:
    """The settings in the machine's file. Raises ConfigError."""
    return _load(machine, {}, machine.staged(machine.settings_file))


def disagreements(old: Config, new: Config, request: Request) -> list[str]:
    """The reasons why ``old`` does not serve the request as ``new`` would."""
    compared: list[tuple[str, object, object]] = [
        ("cluster.tracker", old.cluster.tracker, new.cluster.tracker)
    ]
    if request.cache_dirs:
        compared.append(("cache.dir", old.cache.dirs, new.cache.dirs))
    if request.metrics:
        compared.append(("tracker.metrics", old.tracker.metrics, new.tracker.metrics))
    problems = [
        f"{name} is {_toml(found)}, not {_toml(wanted)}"
        for name, found, wanted in compared
        if found != wanted
    ]
    if old.cluster.secret_file is None:
        problems.append("cluster.secret_file is not set")
    for name, listen, is_used in (
        ("tracker.listen", old.tracker.listen, request.is_head),
        ("daemon.listen", old.daemon.listen, request.runs_daemon),
    ):
        if is_used and listen.is_loopback:
            problems.append(f"{name} is a loopback address")
    return problems


def settings_text(config: Config, request: Request) -> str:
    """The file for the result of ``new_settings``."""
    mode = config.cluster.encryption
    return TEXT.format(
        encryption="" if mode == "require" else f"encryption = {_toml(mode)}\n",
        tracker=_toml(config.cluster.tracker),
        secret_file=_toml(config.cluster.secret_file),
        tracker_listen=_toml(config.tracker.listen),
        metrics=_toml(config.tracker.metrics),
        daemon_listen=_toml(config.daemon.listen),
        cache_dir=("" if request.cache_dirs else "# ") + f"dir = {_toml(config.cache.dirs)}",
    )


def advertised(request: Request, host_name: str, port: int) -> HostPort:
    """The address in ``--advertise`` for a host with this name. Raises ConfigError."""
    host = request.advertise.replace("%H", host_name).removeprefix("[").removesuffix("]")
    try:
        return _reachable(HostPort.parse(str(HostPort(host, port))))
    except ValueError as error:
        raise ConfigError(
            f'option --advertise: "{host}": expected a host name or IP address, without a port'
        ) from error


def _tracker_address(machine: Machine, request: Request) -> HostPort:
    """The address in ``--join``, or on the head its own. Raises ConfigError."""
    user_port = USER_PORT_MIN + machine.uid % USER_PORT_RANGES * PORTS_PER_CLUSTER
    port = TRACKER_PORT if machine.is_system else user_port
    own = advertised(request, machine.host_name, port)
    if request.join is None:
        address = HostPort(own.host, port if request.port is None else request.port)
    else:
        text = request.join.strip()
        if text.count(":") > 1 and "[" not in text and "/" not in text:  # a bare IPv6 address
            text = f"[{text}]"
        try:
            address = _reachable(parse_address(text, port))
        except ValueError as error:
            raise ConfigError(
                f'option --join: "{request.join}": expected the head\'s name or address, such as'
                " head or head:7380"
            ) from error
    port_max = 65536 - PORTS_PER_CLUSTER
    if not 1024 <= address.port <= port_max:  # the tracker has no capabilities, even as root
        raise ConfigError(f"port {address.port}: expected a port from 1024 to {port_max}")
    return address


def _reachable(address: HostPort) -> HostPort:
    """Raises ValueError for an address that cannot be connected to."""
    if address.is_unspecified:
        raise ValueError("a wildcard address")
    return address


def _load(machine: Machine, options: dict[str, object], file: Path) -> Config:
    """Load settings as a unit would: without this shell's ``SWARMCACHE_`` variables."""
    return load(options, without_settings(machine.environ), file, machine.uid)


def _toml(value: object) -> str:
    """Format an address, a path or several paths. Raises ConfigError."""
    if isinstance(value, tuple):
        return _toml(value[0]) if len(value) == 1 else f"[{', '.join(map(_toml, value))}]"
    text = "none" if value is None else str(value)
    if not text.isprintable():
        raise ConfigError(f"{text!r}: expected a printable path")
    return toml_value(text.replace("$", "$$"))
