"""The settings: their names, types and defaults.

Each field is annotated with its parser. A field's name is its TOML key plus a unit suffix;
``field(name=...)`` gives the key.

The docstring below a field is its description in ``docs/reference/settings.md``, and its links are
relative to that page. ``python -m tests.support.reference`` writes the page.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from msgspec import Struct, field

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, choose_chunk_size
from swarmcache.engine.config.parsers import (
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
from swarmcache.engine.wire.status import Encryption
from swarmcache.errors import ConfigError
from swarmcache.values.file_servers import file_server_of
from swarmcache.values.quantities import parse_duration
from swarmcache.values.units import (
    DiskLimit,
    HostPort,
    parse_count,
    parse_duration_above_zero,
    parse_rate,
    parse_truth,
)

MAX_AGE_DEFAULT_S = 14 * 86400.0


class Settings(Struct, frozen=True):
    """Base class of the TOML tables. Fields without a default get a per-user one in ``load``."""


class ClusterSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that must match on all nodes."""

    label: Annotated[str, parse_label] = "default"
    """The cluster's name. Clusters with different labels never mix, even with the same secret."""

    tracker: Annotated[HostPort, parse_tracker_address] = HostPort("127.0.0.1", TRACKER_PORT)
    """The address at which daemons reach the tracker."""

    secret_file: Annotated[Path | None, or_none(parse_path, "none")] = None
    """The file with the secret by which nodes authenticate each other. It may have several secrets,
    one per line. Without it, daemons and tracker listen only on the loopback interface, and use a
    [private secret](../administration/encryption.md#servers-without-a-secret-file).
    """

    encryption: Annotated[Encryption, parse_encryption] = "require"
    """[Encryption between nodes](../administration/encryption.md): `off`, `prefer` (encrypt if the
    other end can) or `require`.
    """


class TrackerSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Tracker settings."""

    listen: Annotated[HostPort, parse_tracker_address] = HostPort("127.0.0.1", TRACKER_PORT)
    """The tracker's listening address."""

    metrics: Annotated[HostPort | None, or_none(parse_address, *NEVER)] = None
    """The address of the tracker's [dashboard](../administration/monitoring.md#dashboard) and
    [metrics](metrics.md).
    """

    state_dir: Annotated[Path, parse_path]
    """The directory in which the tracker records the slots that it has granted, so that it keeps to
    the limit after a restart.
    """

    statistics_interval_s: Annotated[float | None, or_none(parse_duration_above_zero, *NEVER)] = (
        field(name="statistics_interval", default=600.0)
    )
    """The time between statistics lines in the log while the cluster is active; `none` for
    never.
    """

    show_site_paths: Annotated[bool, parse_truth] = False
    """Whether the dashboard and the metrics, which need no secret, name the paths of the
    [site list](#site-list) instead of numbering them.
    """


class DaemonSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Daemon settings."""

    listen: Annotated[HostPort, parse_daemon_address] = HostPort("127.0.0.1", DAEMON_PORT)
    """The address at which the daemon accepts requests of other nodes (TCP) and gossip (UDP). File
    data uses the next port, 7382 by default. Port 0 picks free ports.
    """

    advertise: Annotated[HostPort | None, or_none(parse_daemon_address, *NEVER)] = None
    """The address that other nodes connect to, by default `daemon.listen`. Required if
    `daemon.listen` is `0.0.0.0` or `[::]`.
    """

    rack: Annotated[str, parse_rack] = ""
    """A name for the node's [rack or switch](../administration/setup.md#racks). Nodes prefer peers
    with the same name.
    """

    metrics: Annotated[HostPort | None, or_none(parse_address, *NEVER)] = None
    """The address of the daemon's [metrics](metrics.md)."""

    socket: Annotated[Path, parse_path]
    """The Unix socket through which commands and Python programs on the node reach the daemon."""

    node_local_paths: Annotated[tuple[Path, ...], parse_prefixes_or_empty] = ()
    """Paths at which each node sees [a different file
    system](file-systems.md#share-another-file-system). Nodes never get these files from each other,
    even if `file_servers.NAME.paths` assigns the path to a common file server.
    """


class CacheSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The cache directories, their space and age limits, and the scrub rate."""

    dirs: Annotated[tuple[Path, ...], parse_paths] = field(name="dir")
    """Where the copies are stored: one directory, or a list with one per disk. Each directory of a
    list must exist already, and be a subdirectory of its disk's mount point: `/ssd1/cache`, not
    `/ssd1`.
    """

    min_free: Annotated[DiskLimit, DiskLimit.parse] = DiskLimit(None, 5.0)
    """The space that the cache leaves free on each disk. It leaves the same fraction of the inodes
    free.
    """

    max_usage: Annotated[DiskLimit, DiskLimit.parse] = DiskLimit(None, 50.0)
    """The most that the cache takes of each disk. Of this, 8 MiB is set aside for its database of
    copies. A percentage also limits the cache's part of the disk's inodes, at an estimated three
    inodes per copy.
    """

    max_usage_per_user: Annotated[DiskLimit | None, or_none(DiskLimit.parse, *UNLIMITED)] = None
    """The most that [one user](../administration/disk-space.md#fair-shares) other than root takes
    of each disk: a size, or a percentage of the disk.
    """

    min_age_s: Annotated[float, parse_duration] = field(name="min_age", default=3600.0)
    """A copy is protected from eviction for this long after its last use."""

    # Long enough for a job to start its interpreter and open the path that it was given.
    min_age_above_share_s: Annotated[float, parse_duration] = field(
        name="min_age_above_share", default=300.0
    )
    """A shorter `min_age` for heavy users, so that they cannot block the cache. It applies to a
    user who has reached `max_usage_per_user`, or has more than a [fair
    share](../administration/disk-space.md#fair-shares). A value above `min_age` has no effect.
    """

    max_age_s: Annotated[float | None, parse_max_age] = field(
        name="max_age", default=MAX_AGE_DEFAULT_S
    )
    """A copy that was unused for this long is removed; `none` or 0 for never."""

    # 5% of a spinning disk's throughput, or 2 TB in three days. HDFS started with the same rate per
    # node. Since HDFS-7430 it uses 1 MiB/s per disk, but its data lives longer than a cache's.
    scrub_rate_bytes_per_s: Annotated[int | None, or_none(parse_rate, *NEVER)] = field(
        name="scrub_rate", default=8 << 20
    )
    """The rate at which copies are verified in the background, each at most weekly; `none` for
    never.
    """


class SiteSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The site list."""

    paths: Annotated[tuple[Path, ...], parse_site_paths] = ()
    """The directories and files that each daemon keeps [cached and pinned for all
    users](../administration/site-copies.md): up to 128 absolute paths. Earlier ones get room first.
    Use the same list on all nodes. A daemon reads the table `site` again on a
    [reload](../administration/setup.md#systemd).
    """

    interval_s: Annotated[float, parse_duration_above_zero] = field(name="interval", default=3600.0)
    """The time after which a daemon compares each of `site.paths` with its source again."""

    max_stale_s: Annotated[float, parse_duration] = field(name="max_stale", default=0.0)
    """For how long after a check of a listed path the requests below it [skip their
    scan](../administration/site-copies.md#spare-jobs-the-scan). Set it only if you reload after
    every change.
    """


class FileServerSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one file server."""

    slots_max: Annotated[int, parse_count] = 8
    """The number of slots: how many transfers of all nodes may use this file server at once, reads
    and writes together.
    """

    paths: Annotated[tuple[Path, ...], parse_prefixes] = ()
    """Directories whose files [count as being on this file
    server](file-systems.md#which-mounts-share-slots), whatever is mounted there.
    """

    streams_max: Annotated[int, parse_count] = 32
    """The most read calls that one transfer from this file server has under way at once, and the
    most MiB in them together. Set 1 for a file system that wants sequential reads. For a mount of
    [rclone](file-systems.md#mounted-buckets), the default means 1. For a bucket, any value ends the
    [further requests](buckets.md#requests-in-flight). See
    [Tuning](../administration/tuning.md#streams).
    """


class TransferSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits for peer transfers. None means no limit, or an automatic chunk size."""

    uploads_max: Annotated[int, parse_count] = 4
    """How many chunks a node sends to peers at once. It is also the number of connections over
    which a node fetches one file, though that never exceeds 16. Use the same value on all nodes.
    """

    peers_max: Annotated[int, parse_count] = 40
    """The most peers with which a node [exchanges the
    chunks](../internals/torrents.md#exchanging-chunks) of one file.
    """

    upload_rate_max_bytes_per_s: Annotated[int | None, or_none(parse_rate, *UNLIMITED)] = field(
        name="upload_rate_max", default=None
    )
    """The most bytes per second that a node sends to its peers. Fewer chunks are uploaded at once
    if each would get less than 256 KiB/s.
    """

    download_rate_max_bytes_per_s: Annotated[int | None, or_none(parse_rate, *UNLIMITED)] = field(
        name="download_rate_max", default=None
    )
    """The most bytes per second that a node receives from its peers."""

    chunk_size_bytes: Annotated[int | None, or_none(parse_chunk_size, "auto")] = field(
        name="chunk_size", default=None
    )
    """The size of the chunks in which nodes exchange a file above 16 MiB. `auto` aims at 640 chunks
    per file, with a multiple of 128 KiB between 256 KiB and 16 MiB. Smaller files always have
    chunks of 256 KiB, so that several can share [one
    transfer](../internals/torrents.md#batches-and-groups). Nodes exchange a file only if they use
    the same chunk size, so permanent daemons and the jobs of one `--share` must all have the same
    value. Copies that were made with a former size are still used on their nodes, but are no longer
    sent to peers.
    """

    buffers_max_bytes: Annotated[int, parse_buffers] = field(name="buffers_max", default=256 << 20)
    """The most memory for chunks that a node is receiving; at least `16MiB`. Each chunk in transit
    needs a buffer of its size. Encryption takes up to 64 MiB more, and 8 MiB for each upload. The
    memory is allocated on demand, and freed within 4 s after the last transfer.
    """

    def cut_bytes(self, size_bytes: int) -> int:
        """Return the chunk size for a file of this size."""
        may_be_grouped = size_bytes <= CHUNK_SIZE_MAX_BYTES
        if may_be_grouped or self.chunk_size_bytes is None:
            return choose_chunk_size(size_bytes)
        return self.chunk_size_bytes


class GossipSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Gossip settings. A rate of None disables gossip."""

    rate_max_bytes_per_s: Annotated[float | None, or_none(parse_gossip_rate, "off")] = field(
        name="rate_max", default=13_500.0
    )
    """A node's bandwidth for [gossip](../internals/gossip.md), which tells who is alive; at least
    `2kB/s`. With `off` there is no gossip, and no daemon takes over when the tracker fails.
    """


class GetSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``get``."""

    stall_s: Annotated[float, parse_duration_above_zero] = field(name="stall", default=5.0)
    """How long a request [waits without
    progress](../concepts/slow-servers.md#how-long-a-request-waits) before it gets the original
    path. Daemons that `run` or `start` has started have a default of `30s`. Set it in the daemon's
    settings file or environment: a value that only the `get` command sees has no effect. Keep it at
    3 s or more, so that the daemon can detect an unreachable peer and try another before `get`
    gives up.
    """

    immutable: Annotated[tuple[Path, ...], parse_prefixes_or_empty] = ()
    """Paths below which you promise that directories never change. A directory there is scanned
    once, and [not checked again](../concepts/freshness.md).
    """


class RunSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``run`` and ``start``. None leaves the choice of disk or network to them."""

    cache_dir: Annotated[str | None, or_none(parse_job_path, "auto")] = None
    """The default of `--cache-dir` for `run` and `start`: [where the job's cache
    goes](run.md#disk-space). Variables such as `$TMPDIR` in it are expanded on each node. If one is
    unset, `run` warns and chooses a directory itself, as with `auto`.
    """

    interface: Annotated[str | None, or_none(parse_interface, "auto")] = None
    """The [network interface](run.md#the-network), such as `ib0`, that `run` and `start` prefer if
    you give no `--interface`.
    """

    launcher_hooks: Annotated[bool, parse_truth] = True
    """Whether `run --mount` sets the [hooks](../guides/launchers.md#turn-the-hooks-off) of Open
    MPI, MPICH and Flux. Without them, tasks on other nodes need `swarmcache exec`.
    """

    neighbour_links: Annotated[bool, parse_truth] = True
    """Whether `run --data` puts [a file's neighbours](run.md#indexes-and-other-neighbours)
    beside its copy. Each node reads this setting for itself.
    """

    observe: Annotated[bool, parse_truth] = True
    """Whether `run` observes which files the job opens, for its [closing
    report](run.md#the-closing-report). The value on the host where you call `run` applies to all
    nodes.
    """


class CfSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of ``cf``."""

    strict: Annotated[bool, parse_truth] = False
    """Whether [`cf`](../administration/cachemanager.md) exits with 3 if it cannot cache a path."""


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
