"""The status document: the JSON of ``swarmcache status``, as typed dictionaries.

The keys are frozen. It travels as plain data and is not validated, so a reader must use ``get`` for
a key that an older daemon or tracker lacks.
"""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

Encryption = Literal["off", "prefer", "require"]  # the values of ``cluster.encryption``
SITE_PATHS_MAX = 128  # so that a node's report on all of them fits into one message
# The values of ``SiteNode.state``, besides those of ``errors.ReasonCode``.
UNREADABLE = "unreadable"  # the path is missing, empty or denied
INCOMPLETE = "incomplete"  # some of its files are only links to the original
FETCHING = "fetching"
UNLISTED = "unlisted"
DOWN = "down"


class Disk(TypedDict):
    capacity_bytes: int
    free_bytes: int
    used_bytes: int
    file_count: int


class Directory(TypedDict):
    """One cache directory of a node."""

    path: str
    disk: Disk
    lost: str  # why it is not in use; empty if it is
    unfinished_bytes: int  # the part of ``used_bytes`` that is for unfinished downloads


class Peer(TypedDict):
    node: str
    connected: bool
    distrusted: bool  # it has recently sent a corrupt chunk


class Download(TypedDict):
    version_id: str
    path: str  # empty if the client may not see it
    size_bytes: int
    done_bytes: int
    from_peers_bytes: int
    from_file_server_bytes: int
    waiting_for: str


class DirectoryDownload(TypedDict):
    """The total of a directory. Its sizes are 0 until it has been scanned."""

    path: str  # empty if the client may not see it
    files: int
    size_bytes: int
    done_bytes: int
    from_peers_bytes: int
    from_file_server_bytes: int
    waiting_for: str
    version_ids: list[str]  # those of the ``downloads`` that are its parts


class Gossip(TypedDict):
    others: int  # the other nodes that are alive
    refused: dict[str, int]  # rejected datagrams, by reason
    plain_nodes: dict[str, float]  # refused for not encrypting: seconds since each was last heard


class Histogram(TypedDict):
    bounds_s: list[float]
    counts: list[int]  # cumulative: up to each bound, and then the total
    sum_s: float


class Evictions(TypedDict):
    """Copies that were evicted for space. ``ages``: the times since their last use."""

    count: int
    evicted_bytes: int
    refetched_bytes: int  # fetched again after an eviction
    ages: Histogram


class TrackerSession(TypedDict):
    """A daemon's connection to the tracker."""

    tracker: str
    tracker_connected: bool
    tracker_mend: str  # the remedy if the tracker is unavailable
    stand_in: str | None  # the acting tracker, during a failover
    other_settings: list[str]  # the file servers whose slot limit differs on the tracker
    rejected_nodes: list[str]  # for not encrypting, as the tracker last said


class RunningSettings(TypedDict):
    """The settings that a daemon started with, by dotted name."""

    file: str | None
    values: dict[str, str]  # in TOML
    overrides: dict[str, str]  # the option or environment variable that set a value
    variables: dict[str, str]  # those that the file's paths use; empty if unset


class Shortage(TypedDict):
    """Recent fallbacks for lack of room. ``users``, who holds the space, is only for admins."""

    fallbacks: dict[str, int]  # by ``errors.ReasonCode``
    problem: str
    users: str
    remedy: str


class HungMount(TypedDict):
    """A file server at which this node's transfers hang, the oldest of them for ``hung_s``."""

    file_server: str
    transfers: int
    hung_s: float


class Node(TrackerSession):
    """The daemon that was asked."""

    address: str
    data_port: int
    name: str
    running_s: float
    received_bytes: dict[str, int]  # by peer
    read_bytes: int
    hit_bytes: int
    fallbacks: dict[str, int]  # by ``errors.ReasonCode``
    evictions: Evictions
    shortage: Shortage | None
    get_durations: dict[str, Histogram]  # by outcome
    uploaded_bytes: int
    uploads: int
    syncing: bool
    totals: dict[str, int]  # ``control.NodeTotals``
    peers: list[Peer]
    downloads: list[Download]
    directory_downloads: list[DirectoryDownload]
    hung: list[HungMount]
    key_tags: list[str]
    encryption: Encryption
    connections: dict[str, int]  # since its start: "encrypted", "plain" and "refused"
    gossip: Gossip | None
    disk: Disk
    directories: list[Directory]
    settings: RunningSettings | None  # None except for root and the daemon's user


class Member(TypedDict):
    """A node as known by gossip. A field is None until that node has reported or measured it."""

    node: str
    data_port: int
    name: str
    state: str
    age_s: float  # of its record
    rack: str
    version: str
    capacity_bytes: int
    disk: str | None
    free_bytes: int | None
    used_bytes: int | None
    pinned_bytes: int | None
    uploads: int | None
    downloads: int | None
    standing_in: bool  # it is an acting tracker


class ConnectedNode(Disk):
    """A node as known by the tracker."""

    node: str
    name: str
    connected_s: float
    disks_lost: int  # its cache directories that are out of use
    disk_full: bool  # not even eviction would make room
    version: str  # empty if the node does not report it
    replicas: int
    leases: int
    key_tags: list[str]
    encrypted: NotRequired[bool]  # its connection; added by the tracker's server
    encryption: NotRequired[Encryption]  # its setting; likewise


class LeaseScope(TypedDict):
    kind: str  # "read", "write" or "scan"; only a read has the other keys
    version_id: NotRequired[str]
    first: NotRequired[int]
    count: NotRequired[int]


class Lease(LeaseScope):
    lease_id: int
    node: str
    remaining_s: float


class HungNode(TypedDict):
    node: str
    transfers: int
    hung_s: float


class FileServer(TypedDict):
    name: str
    slots_max: int
    slots_used: int
    waiting: int
    read_bytes: int
    writes: int
    hung: list[HungNode]
    leases: list[Lease]


class Torrent(TypedDict):
    """The nodes that exchange one file version. ``complete`` of the ``members`` have all of it."""

    version_id: str
    size_bytes: int
    chunk_count: int
    members: int
    complete: int
    unread_chunks: int
    leased_chunks: int
    waiting: int


class LostNode(TypedDict):
    """A node that was connected to the tracker within the last day, but is not now."""

    node: str
    name: str


class CorruptNode(TypedDict):
    node: str
    reports: int


class RejectedNode(TypedDict):
    node: str
    reason: str
    remedy: str


class ServerReport(TypedDict):
    """The leases of one file server, and the waits for its slots. ``ran_out``: expired leases."""

    name: str
    reads: int
    read_bytes: int
    writes: int
    ran_out: int
    failed: int
    waits: int
    wait_s: float
    wait_max_s: float
    wait_mean_s: float
    waiting: int
    waiting_longest_s: float


class Statistics(TypedDict):
    """The tracker's counters over ``period_s``."""

    period_s: float
    requests: int
    hits: int
    hit_bytes: int
    fallbacks: dict[str, int]  # by ``errors.ReasonCode``
    evictions: Evictions
    from_peers_chunks: int
    from_peers_bytes: int
    nodes: int
    files: int
    replicas: int
    replicas_per_file_mean: float
    replicas_per_file_max: int
    file_servers: list[ServerReport]


class SiteNode(TypedDict):
    """A node that lacks a listed path, or cannot check its copy."""

    node: str
    name: str
    state: str
    reason: str  # empty if the client may not see it
    holds: bool  # it still has a complete copy
    gap: bool  # see ``core/site_list/coverage.py``
    failing_s: float | None  # for how long its checks have been failing


class SitePath(TypedDict):
    """A path of the site list. The figures of its content are those of the latest check."""

    path: str
    size_bytes: int | None  # None while no node has it, like ``files`` and ``oldest_check_s``
    files: int | None
    originals: int  # its entries that are not cached, but links to the source
    nodes: int  # connected, or lost within a day
    holders: int  # those with a complete, pinned copy that is not known to be outdated
    failing_holders: int  # those of them whose last check has failed
    oldest_check_s: float | None  # the age of the oldest check among the holders
    gaps: int
    states: dict[str, int]  # counts all of the ``others``
    others: list[SiteNode]  # in a large cluster only some, those with a gap first


class Cluster(TypedDict):
    """The tracker's part."""

    statistics: Statistics
    nodes: list[ConnectedNode]
    lost: list[LostNode]
    file_servers: list[FileServer]
    swarms: list[Torrent]
    corrupt: list[CorruptNode]
    turned_away: list[RejectedNode]
    site: list[SitePath]
    # Added by the tracker's server; as in ``Node``.
    key_tags: NotRequired[list[str]]
    encryption: NotRequired[Encryption]
    connections: NotRequired[dict[str, int]]


class Document(TypedDict):
    node: Node
    cluster: Cluster | None
    reason: str  # why ``cluster`` is None
    members: list[Member] | None  # None if gossip is off
