"""Start-up and shutdown of the tracker and the daemon: keys, sockets, signals, systemd."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import signal
import socket
from collections.abc import Callable

from swarmcache.engine.config import Config, load_secrets
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.errors import ConfigError, DirectoryUnusable
from swarmcache.system.private_secret import read_secret
from swarmcache.system.service.logs import announce
from swarmcache.system.version import software_version
from swarmcache.values.locations import private_secret_dir
from swarmcache.values.units import HostPort

log = logging.getLogger(__name__)

END_S = 30  # under systemd, the units' TimeoutStopSec comes first
_NAME_SECRET = "set cluster.secret_file"  # noqa: S105 (a remedy)


def cluster_keys(config: Config, uid: int | None = None) -> list[ClusterKey]:
    """The keys of the secrets, in order. ``uid``: as in ``load_secrets``. Raises ConfigError."""
    file, label = config.cluster.secret_file, config.cluster.label
    if file is None:
        return [ClusterKey.from_secret(_private_secret(), label)]
    return [ClusterKey.from_secret(secret, label) for secret in load_secrets(file, uid)]


def _private_secret() -> bytes:
    """The secret that this user's servers on this machine have in common. Raises ConfigError."""
    directory = private_secret_dir(os.geteuid())
    try:
        return read_secret(directory)
    except DirectoryUnusable as error:
        raise ConfigError(error.problem, remedy=f"{error.remedy}, or {_NAME_SECRET}") from error
    except OSError as error:
        problem = f"cannot keep a secret in {directory}: {error.strerror}"
        raise ConfigError(problem, remedy=_NAME_SECRET) from error


def cluster_keyring(config: Config, uid: int | None = None) -> Keyring:
    """The keyring for all of a process's connections. Raises ConfigError."""
    check_encryption_usable(config)
    return Keyring(cluster_keys(config, uid), config.cluster.encryption, software_version())


def check_encryption_usable(config: Config) -> None:
    """Raise ConfigError if encryption is on, but its library cannot be used."""
    setting = f'cluster.encryption = "{config.cluster.encryption}"'
    if config.cluster.encryption == "off":
        return
    try:
        from swarmcache.engine.wire.noise import check_library  # noqa: PLC0415 (unless it is "off")

        check_library()
    except ImportError as error:
        raise ConfigError(
            f"{setting} cannot be used: {error}", remedy="pip install --upgrade cryptography"
        ) from error


def reread_on_hangup(
    config: Config,
    keyring: Keyring,
    on_change: Callable[[], None] = lambda: None,
    reread_site_list: Callable[[], None] | None = None,
) -> None:
    """Reload the secret file on SIGHUP, then call ``on_change``. An invalid file changes nothing.

    SIGHUP also calls ``reread_site_list``. With neither a secret file nor a site list, it keeps
    its default action.
    """
    file = config.cluster.secret_file
    if file is None and not (reread_site_list and config.site.paths):
        return

    def reread() -> None:
        if reread_site_list is not None:
            reread_site_list()
        if file is None:
            return

        try:
            keyring.replace(cluster_keys(config))
        except ConfigError as error:
            log.error("cannot reload the secret file; keeping the current secrets: %s", error)
        else:
            log.warning("read %s again: %r", file, keyring)
            on_change()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reread)


def raise_descriptor_limit() -> None:
    """Raise the file descriptor limit to the hard limit: every connection needs one."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def bind(address: HostPort) -> socket.socket:
    """A listening socket on the first address that the name resolves to. Raises OSError."""
    found = socket.getaddrinfo(
        address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    family, _, _, _, where = found[0]
    return socket.create_server(where[:2], family=family, backlog=4096)


def bind_datagrams(listener: socket.socket) -> socket.socket:
    """A UDP socket at the address of a listening socket. Raises OSError."""
    sock = socket.socket(listener.family, socket.SOCK_DGRAM)
    where = listener.getsockname()
    try:
        sock.bind(where)
    except OSError as error:
        sock.close()
        raise OSError(error.errno, f"{error.strerror} (UDP port {where[1]})") from error
    return sock


def notify_ready(server: str, address: HostPort) -> None:
    """Report readiness on stderr and to systemd."""
    announce(f"{server} ready on {address}")
    if "NOTIFY_SOCKET" in os.environ:
        _notify_systemd(os.environ["NOTIFY_SOCKET"])


def _notify_systemd(where: str) -> None:
    """Send ``READY=1`` as in sd_notify(3). A leading ``@`` marks an abstract socket."""
    if where.startswith("@"):
        where = "\0" + where[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        try:
            sock.sendto(b"READY=1", where)
        except OSError as error:  # the variable may be inherited from another service
            log.debug("cannot notify systemd at %s: %s", where, error)


def stop_on_signal() -> asyncio.Event:
    """Return an event that SIGTERM and SIGINT set.

    The process then has ``END_S`` to shut down before SIGALRM kills it. A disk or file server may
    hang, and a kill loses no data.
    """
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()

    def end() -> None:
        stopping.set()
        signal.alarm(END_S)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, end)
    return stopping
