"""The settings: their names, types and defaults.

Each field is annotated with its parser. A field's name is its TOML key plus a unit suffix;
``field(name=...)`` gives the key.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from msgspec import Struct, field

from swarmcache.base.file_servers import file_server_of
from swarmcache.base.quantities import parse_duration
from swarmcache.base.units import (
    DiskLimit,
    HostPort,
    parse_count,
    parse_duration_above_zero,
    parse_rate,
    parse_truth,
)
from swarmcache.chunks import choose_chunk_size
from swarmcache.config.parsers import (
    DAEMON_PORT,
    NEVER,
    TRACKER_PORT,
    UNLIMITED,
    or_none,
    parse_address,
    parse_buffers,
    parse_chunk_size,
    parse_daemon_address,
    parse_encryption,
    parse_gossip_rate,
    parse_interface,
    parse_job_path,
    parse_label,
    parse_max_age,
    parse_path,
    parse_paths,
    parse_prefixes,
    parse_prefixes_or_empty,
    parse_rack,
    parse_site_paths,
    parse_tracker_address,
)
from swarmcache.errors import ConfigError
from swarmcache.protocol.status import Encryption


class Settings(Struct, frozen=True):
    """Base class of the TOML tables. Fields without a default get a per-user one in ``load``."""


class ClusterSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that must match on all nodes. Clusters with different labels never mix."""

    label: Annotated[str, parse_label] = "default"
    tracker: Annotated[HostPort, parse_tracker_address] = HostPort("127.0.0.1", TRACKER_PORT)
    secret_file: Annotated[Path | None, or_none(parse_path, "none")] = None
    encryption: Annotated[Encryption, parse_encryption] = "off"


class TrackerSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Tracker settings.

    ``state_dir`` holds the lease journal, ``metrics`` is the address of the Prometheus endpoint,
    and ``statistics_interval`` is the time between statistics lines in the log. With
    ``show_site_paths``, the dashboard and the metrics name the paths of the site list.
    """

    listen: Annotated[HostPort, parse_tracker_address] = HostPort("127.0.0.1", TRACKER_PORT)
    metrics: Annotated[HostPort | None, or_none(parse_address, *NEVER)] = None
    state_dir: Annotated[Path, parse_path]
    statistics_interval_s: Annotated[float | None, or_none(parse_duration_above_zero, *NEVER)] = (
        field(name="statistics_interval", default=600.0)
    )
    show_site_paths: Annotated[bool, parse_truth] = False


class DaemonSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Daemon settings.

    ``advertise`` is the address that other nodes connect to (default: ``listen``). Nodes with the
    same ``rack`` count as close to each other. ``metrics`` is the address of the Prometheus
    endpoint.
    """

    listen: Annotated[HostPort, parse_daemon_address] = HostPort("127.0.0.1", DAEMON_PORT)
    advertise: Annotated[HostPort | None, or_none(parse_daemon_address, *NEVER)] = None
    rack: Annotated[str, parse_rack] = ""
    metrics: Annotated[HostPort | None, or_none(parse_address, *NEVER)] = None
    socket: Annotated[Path, parse_path]
    # Paths at which nodes see different file systems. Their files are never shared between nodes.
    node_local_paths: Annotated[tuple[Path, ...], parse_prefixes_or_empty] = ()


class CacheSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The cache directories, their space and age limits, and the scrub rate."""

    dirs: Annotated[tuple[Path, ...], parse_paths] = field(name="dir")
    min_free: Annotated[DiskLimit, DiskLimit.parse] = DiskLimit(None, 5.0)
    max_usage: Annotated[DiskLimit, DiskLimit.parse] = DiskLimit(None, 50.0)
    max_usage_per_user: Annotated[DiskLimit | None, or_none(DiskLimit.parse, *UNLIMITED)] = None
    min_age_s: Annotated[float, parse_duration] = field(name="min_age", default=3600.0)
    # Long enough for a job to start its interpreter and open the path that it was given.
    min_age_above_share_s: Annotated[float, parse_duration] = field(
        name="min_age_above_share", default=300.0
    )
    max_age_s: Annotated[float | None, parse_max_age] = field(name="max_age", default=14 * 86400.0)
    # 5% of a spinning disk's throughput, or 2 TB in three days. HDFS started with the same rate per
    # node. Since HDFS-7430 it uses 1 MiB/s per disk, but its data lives longer than a cache's.
    scrub_rate_bytes_per_s: Annotated[int | None, or_none(parse_rate, *NEVER)] = field(
        name="scrub_rate", default=8 << 20
    )


class SiteSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The site list: the ``paths`` that each daemon keeps cached and pinned for all users.

    ``interval`` is the time after which a copy is compared with its source again. For
    ``max_stale`` after that, requests below the path may rely on it instead of scanning.
    """

    paths: Annotated[tuple[Path, ...], parse_site_paths] = ()
    interval_s: Annotated[float, parse_duration_above_zero] = field(name="interval", default=3600.0)
    max_stale_s: Annotated[float, parse_duration] = field(name="max_stale", default=0.0)


class FileServerSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one file server. ``paths`` identifies it if its mount source does not."""

    slots_max: Annotated[int, parse_count] = 8
    paths: Annotated[tuple[Path, ...], parse_prefixes] = ()
    streams_max: Annotated[int, parse_count] = 32  # parallel reads of one slot, and the MiB in them


class TransferSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits for peer transfers. None means no limit, or an automatic chunk size."""

    uploads_max: Annotated[int, parse_count] = 4
    peers_max: Annotated[int, parse_count] = 40
    upload_rate_max_bytes_per_s: Annotated[int | None, or_none(parse_rate, *UNLIMITED)] = field(
        name="upload_rate_max", default=None
    )
    download_rate_max_bytes_per_s: Annotated[int | None, or_none(parse_rate, *UNLIMITED)] = field(
        name="download_rate_max", default=None
    )
    chunk_size_bytes: Annotated[int | None, or_none(parse_chunk_size, "auto")] = field(
        name="chunk_size", default=None
    )
    # Receive buffers of all downloads together, allocated on demand.
    buffers_max_bytes: Annotated[int, parse_buffers] = field(name="buffers_max", default=256 << 20)

    def cut_bytes(self, size_bytes: int) -> int:
        """Return the chunk size for a file of this size."""
        return self.chunk_size_bytes or choose_chunk_size(size_bytes)


class GossipSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Gossip settings. A rate of None disables gossip."""

    rate_max_bytes_per_s: Annotated[float | None, or_none(parse_gossip_rate, "off")] = field(
        name="rate_max", default=13_500.0
    )


class GetSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``get``. After ``stall`` without progress, it prints the original path."""

    stall_s: Annotated[float, parse_duration_above_zero] = field(name="stall", default=5.0)
    # Paths below which directories never change, so that a snapshot of any age is used.
    immutable: Annotated[tuple[Path, ...], parse_prefixes_or_empty] = ()


class RunSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``run`` and ``start``. None leaves the choice of disk or network to them."""

    cache_dir: Annotated[str | None, or_none(parse_job_path, "auto")] = None
    interface: Annotated[str | None, or_none(parse_interface, "auto")] = None
    launcher_hooks: Annotated[bool, parse_truth] = True
    neighbour_links: Annotated[bool, parse_truth] = True
    observe: Annotated[bool, parse_truth] = True


class CfSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``cf``. With ``strict``, it exits 3 if the printed path is not cached."""

    strict: Annotated[bool, parse_truth] = False


class Config(Struct, frozen=True, kw_only=True):
    """All settings.

    ``file`` is the file that was read, or None. ``file_servers`` always has the entry "default".
    ``streams_given`` has those of its names for which ``streams_max`` was set, to whatever value.
    """

    cluster: ClusterSettings
    tracker: TrackerSettings
    daemon: DaemonSettings
    cache: CacheSettings
    file_servers: dict[str, FileServerSettings]
    transfer: TransferSettings
    gossip: GossipSettings
    get: GetSettings
    cf: CfSettings
    run: RunSettings = RunSettings()
    site: SiteSettings = SiteSettings()
    file: Path | None = None
    streams_given: frozenset[str] = frozenset()

    @property
    def advertised(self) -> HostPort:
        """The address that other nodes connect to, which is also this node's identity.

        Raises ConfigError if it is not unique to this node, or if other nodes cannot reach it.
        """
        listen, tracker = self.daemon.listen, self.cluster.tracker
        address = self.daemon.advertise or listen
        if listen.is_loopback and not tracker.is_loopback:
            raise ConfigError(
                f'daemon.listen = "{listen}" is reachable only from this host, while the tracker '
                f'is {tracker}: expected an address such as "0.0.0.0:{listen.port}", and '
                "daemon.advertise (--advertise HOST:PORT), at which other nodes reach it"
            )
        if address.is_unspecified:
            what = "is a wildcard address"
        elif address.is_loopback and not tracker.is_loopback:
            what = f"is a loopback address, while the tracker is {tracker}"
        else:
            return address
        name = "advertise" if self.daemon.advertise else "listen"
        raise ConfigError(
            f'daemon.{name} = "{address}" {what}: expected '
            "daemon.advertise (--advertise HOST:PORT), at which other nodes reach it"
        )

    @property
    def tracker_listens(self) -> HostPort:
        """The tracker's listening address. Raises ConfigError if nodes could not reach it."""
        address = self.tracker.listen
        if address.is_loopback and not self.cluster.tracker.is_loopback:
            raise ConfigError(
                f'tracker.listen = "{address}" is reachable only from this host, while nodes look '
                f'for the tracker at {self.cluster.tracker}: expected an address such as "0.0.0.0:'
                f'{self.cluster.tracker.port}"'
            )
        return address

    def file_server_settings(self, source: str) -> FileServerSettings:
        """The settings for a file server's name or a mount source."""
        name = file_server_of(source, self.file_servers)
        return self.file_servers.get(name, self.file_servers["default"])

    def sets_streams_max(self, source: str) -> bool:
        """Whether ``streams_max`` is set for a file server, or for all of them."""
        if self.file_server_settings(source).streams_max != FileServerSettings().streams_max:
            return True
        name = file_server_of(source, self.file_servers)
        return (name if name in self.file_servers else "default") in self.streams_given

    def slots_max(self, file_server: str) -> int:
        """Return how many nodes may transfer with this file server concurrently."""
        return self.file_server_settings(file_server).slots_max

    def slots_table(self) -> dict[str, int]:
        """Return ``slots_max`` for each configured file server, including ``default``."""
        return {name: server.slots_max for name, server in self.file_servers.items()}

    def file_server_for_path(self, path: bytes) -> str | None:
        """Return the file server configured for the longest prefix of a real path, if any.

        Prefixes match whole components: "/work" does not match "/works".
        """
        longest, found = -1, None
        for name, settings in self.file_servers.items():
            for prefix in settings.paths:
                directory = os.fsencode(prefix).rstrip(b"/")
                if (path + b"/").startswith(directory + b"/") and len(directory) > longest:
                    longest, found = len(directory), name
        return found


SECTIONS: dict[str, type[Settings]] = {
    "cluster": ClusterSettings,
    "tracker": TrackerSettings,
    "daemon": DaemonSettings,
    "cache": CacheSettings,
    "site": SiteSettings,
    "file_servers": FileServerSettings,
    "transfer": TransferSettings,
    "gossip": GossipSettings,
    "get": GetSettings,
    "cf": CfSettings,
    "run": RunSettings,
}
