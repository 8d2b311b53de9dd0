"""The status document: the JSON of ``swarmcache status``, as typed dictionaries.

The keys are documented, so they stay. It travels as plain data and is not validated. A new
key needs no new protocol number if its readers use ``get``. Docstrings and comments go into the
manual, as in ``json_output.py``.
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
    """The space of one or several cache disks."""

    capacity_bytes: int  # the size of the disks
    free_bytes: int  # their free space
    used_bytes: int  # the space that the cache uses or has reserved
    file_count: int  # the number of cached files
    occupied_bytes: int  # the space that all files take, as df shows it


class Directory(TypedDict):
    """One cache directory of a node."""

    path: str  # the directory
    disk: Disk  # its space
    lost: str  # why it is out of use; otherwise empty
    unfinished_bytes: int  # the part of ``disk.used_bytes`` that is for unfinished downloads


class Peer(TypedDict):
    """Another node with which this one exchanges chunks."""

    node: str  # the node's address, as ``HOST:PORT``
    connected: bool  # this node has a connection to it
    distrusted: bool  # it has recently sent a corrupt chunk


class Download(TypedDict):
    """A running download of a file, or of files that travel together."""

    version_id: str  # identifies the file's version, in hex
    path: str  # the original; empty if it is another user's and you are not root
    size_bytes: int  # its whole size
    done_bytes: int  # how much of it the node has
    from_peers_bytes: int  # how much has come from peers
    from_file_server_bytes: int  # how much has come from the file server
    waiting_for: str  # what blocks it, as text for people; otherwise empty


class DirectoryDownload(TypedDict):
    """The total of a directory that is being cached. Its sizes are 0 until it has been scanned."""

    path: str  # the original; empty if it is another user's and you are not root
    files: int  # the number of its files
    size_bytes: int  # their total size
    done_bytes: int  # how much of that the node has
    from_peers_bytes: int  # how much has come from peers
    from_file_server_bytes: int  # how much has come from the file server
    waiting_for: str  # what blocks it, as text for people; otherwise empty
    version_ids: list[str]  # the ``version_id`` of each download that is a part of it


class Gossip(TypedDict):
    """A daemon's part in the gossip."""

    others: int  # the number of other nodes that are alive
    refused: dict[str, int]  # the rejected datagrams, by reason
    # the nodes that are refused for not encrypting, with the seconds since each was last heard
    plain_nodes: dict[str, float]


class Histogram(TypedDict):
    """A cumulative histogram of times."""

    bounds_s: list[float]  # the upper bounds of the buckets
    counts: list[int]  # the number of times up to each bound, and last the number of all
    sum_s: float  # the sum of all times


class Evictions(TypedDict):
    """The copies that were evicted for space."""

    count: int  # their number
    evicted_bytes: int  # their disk space
    refetched_bytes: int  # an estimate of what was fetched again after its eviction
    ages: Histogram  # the times from their last use to their eviction


class TrackerSession(TypedDict):
    """A daemon's connection to the tracker."""

    tracker: str  # the address of the configured tracker
    tracker_connected: bool  # the daemon is connected to that tracker
    tracker_mend: str  # the remedy if the tracker is unavailable
    stand_in: str | None  # the address of the acting tracker during a failover; otherwise null
    other_settings: list[str]  # the file servers whose slot limit differs on the tracker
    rejected_nodes: list[str]  # the nodes that the tracker has rejected for not encrypting


class RunningSettings(TypedDict):
    """The settings that a daemon has started with."""

    file: str | None  # its settings file; null if there is none
    values: dict[str, str]  # each value in TOML, by the setting's dotted name
    overrides: dict[str, str]  # the option or variable that has set a value, by the same name
    variables: dict[str, str]  # the variables in the file's paths; empty if unset


class Shortage(TypedDict):
    """A recent lack of room in a node's cache."""

    fallbacks: dict[str, int]  # the requests that got the original path for that, by reason
    problem: str  # which limit was reached
    users: str  # who holds the space; empty unless you are root or the daemon's user
    remedy: str  # what to do


class HungMount(TypedDict):
    """A file server at which this node's transfers hang."""

    file_server: str  # its name
    transfers: int  # the number of transfers that hang
    hung_s: float  # for how long the oldest of them has hung


class StuckProcess(TypedDict):
    """A process that waits in the kernel, so that the daemon cannot see which files it maps."""

    pid: int  # its process id
    user: str  # its owner
    program: str  # the short name of its program
    stuck_s: float  # for how long the daemon has been waiting for it


class Totals(TypedDict):
    """A daemon's counters since its start."""

    life: int  # a number that differs after each start of the daemon
    requests: int  # the number of files that clients have requested
    hits: int  # the number of those requests that were cache hits
    from_peers_chunks: int  # the number of chunks from peers
    from_peers_bytes: int  # their total size


class Node(TrackerSession):
    """The daemon that was asked. Its counters begin with its start."""

    address: str  # the node's address, as ``HOST:PORT``
    data_port: int  # the port on which it sends chunks
    name: str  # the node's host name
    running_s: float  # the time since its start
    received_bytes: dict[str, int]  # the bytes from each peer, by its address
    read_bytes: int  # the bytes from file servers
    hit_bytes: int  # the total size of the cache hits
    fallbacks: dict[str, int]  # the requests that got the original path, by reason
    recent_fallbacks: dict[str, int]  # those of the last hour, for the reasons that had any
    evictions: Evictions  # what it has evicted
    shortage: Shortage | None  # null unless requests have recently lacked room
    # the times of requests, by ``hit``, ``miss`` and ``fallback``
    get_durations: dict[str, Histogram]
    uploaded_bytes: int  # the bytes to peers
    uploads: int  # the number of running uploads
    syncing: bool  # some new copy is not yet safely on the disk
    totals: Totals  # further counters
    peers: list[Peer]  # its current peers
    downloads: list[Download]  # its running downloads
    directory_downloads: list[DirectoryDownload]  # the directories that it is caching
    hung: list[HungMount]  # the file servers whose mounts hang
    # the processes that it cannot examine; only your own unless you are an admin
    stuck_processes: list[StuckProcess]
    key_tags: list[str]  # the fingerprints of its cluster secrets
    encryption: Encryption  # its setting ``cluster.encryption``
    # its authenticated connections so far: ``encrypted``, ``plain`` and ``refused``
    connections: dict[str, int]
    gossip: Gossip | None  # null if gossip is off
    disk: Disk  # the sum of all its cache disks
    usage: dict[str, int]  # the bytes in its cache directories, by reason
    # the same for each user who has any, by name; only your own unless you are an admin
    usage_by_user: dict[str, dict[str, int]]
    directories: list[Directory]  # its cache directories
    permanent: bool  # false for the daemon of a job
    settings: RunningSettings | None  # null unless you are root or the daemon's user


class Member(TypedDict):
    """A node as gossip knows it. A value is null until that node has reported it."""

    node: str  # the node's address, as ``HOST:PORT``
    data_port: int  # the port on which it sends chunks
    name: str  # the node's host name
    state: str  # ``alive``, ``suspect``, ``dead`` or ``left``
    age_s: float  # the age of its last report
    rack: str  # its setting ``daemon.rack``
    version: str  # its version of swarmcache
    capacity_bytes: int  # the size of its cache disks
    disk: str | None  # ``ok``, ``full``, or ``sick`` if it can cache nothing
    free_bytes: int | None  # the free space on its cache disks
    used_bytes: int | None  # the space that its cache uses or has reserved
    pinned_bytes: int | None  # the size of its pinned copies
    uploads: int | None  # the number of its running uploads
    downloads: int | None  # the number of its running downloads
    standing_in: bool  # it is an acting tracker


class ConnectedNode(Disk):
    """A node that is connected to the tracker."""

    node: str  # the node's address, as ``HOST:PORT``
    name: str  # the node's host name
    connected_s: float  # for how long it has been connected
    disks_lost: int  # the number of its cache directories that are out of use
    disk_full: bool  # not even eviction would make room in its cache
    usage: dict[str, int]  # the bytes in its cache directories, by reason
    recent_fallbacks: dict[str, int]  # its requests that got the original path in the last hour
    version: str  # its version of swarmcache; empty if it reports none
    replicas: int  # the number of items that it offers to peers; many small files can be one
    leases: int  # the number of slots that it holds
    key_tags: list[str]  # the fingerprints of its cluster secrets
    encrypted: NotRequired[bool]  # its connection to the tracker is encrypted
    encryption: NotRequired[Encryption]  # its setting ``cluster.encryption``


class LeaseScope(TypedDict):
    """What a lease is for."""

    kind: str  # ``read``, ``write`` or ``scan``
    version_id: NotRequired[str]  # for a read, identifies the file's version
    first: NotRequired[int]  # for a read, the index of its first chunk
    count: NotRequired[int]  # for a read, the number of its chunks


class Lease(LeaseScope):
    """A slot that a node holds for a limited time."""

    lease_id: int  # identifies the lease
    node: str  # the node's address, as ``HOST:PORT``
    remaining_s: float  # the time until it expires, unless it is renewed


class HungNode(TypedDict):
    """A node whose transfers hang at a file server."""

    node: str  # the node's address, as ``HOST:PORT``
    transfers: int  # the number of transfers that hang
    hung_s: float  # for how long the oldest of them has hung


class FileServer(TypedDict):
    """The current use of one file server."""

    name: str  # its name, such as ``nfs01:/export``
    slots_max: int  # the number of its slots
    slots_used: int  # the number of those in use
    waiting: int  # the number of transfers and writes that wait for a slot
    read_bytes: int  # the bytes that nodes have read from it since the tracker's start
    writes: int  # the number of running writes
    hung: list[HungNode]  # the nodes whose mount of it hangs
    leases: list[Lease]  # the slots in use


class Torrent(TypedDict):
    """The nodes that exchange one version of a file, or files that travel together."""

    version_id: str  # identifies the file's version, in hex
    size_bytes: int  # its size
    chunk_count: int  # the number of its chunks
    members: int  # the number of nodes that take part
    complete: int  # the number of those that have all chunks
    unread_chunks: int  # the number of chunks that must still be read from the file server
    leased_chunks: int  # the number of chunks that are leased for reading
    waiting: bool  # unread chunks wait, usually for a slot


class LostNode(TypedDict):
    """A node that the tracker has lost since its start, within the last day."""

    node: str  # the node's address, as ``HOST:PORT``
    name: str  # the node's host name


class CorruptNode(TypedDict):
    """A node that its peers have reported for sending corrupt chunks."""

    node: str  # the node's address, as ``HOST:PORT``
    reports: int  # the number of reports


class RejectedNode(TypedDict):
    """A node that the tracker has rejected."""

    node: str  # the node's address, as ``HOST:PORT``
    reason: str  # why it was rejected
    remedy: str  # what to do


class ServerReport(TypedDict):
    """The leases of one file server, and the waits for its slots."""

    name: str  # its name, such as ``nfs01:/export``
    reads: int  # the number of leases for reading
    read_bytes: int  # the bytes that were read under them
    writes: int  # the number of leases for writing
    ran_out: int  # the number of leases that have expired, or whose read hung
    failed: int  # the number of leases that have ended with an error
    waits: int  # the number of completed waits for a slot
    wait_s: float  # their total duration
    wait_max_s: float  # the longest of them
    wait_mean_s: float  # their mean duration
    waiting: int  # the number of current waits
    waiting_longest_s: float  # the longest of those so far


class Statistics(TypedDict):
    """The counters of the whole cluster, since the tracker's start."""

    period_s: float  # the time since that start
    requests: int  # the number of files that clients have requested
    hits: int  # the number of those requests that were cache hits
    hit_bytes: int  # the total size of the hits
    fallbacks: dict[str, int]  # the requests that got the original path, by reason
    evictions: Evictions  # what the nodes have evicted
    from_peers_chunks: int  # the number of chunks that nodes have got from peers
    from_peers_bytes: int  # their total size
    nodes: int  # the number of connected nodes
    files: int  # the number of distinct files of which some node has a complete copy
    replicas: int  # the number of those copies on all nodes
    replicas_per_file_mean: float  # the mean number of copies of a file
    replicas_per_file_max: int  # the largest number of copies of a file
    file_servers: list[ServerReport]  # the counters of each file server


class SiteNode(TypedDict):
    """A node that lacks a path of the site list, or cannot check its copy."""

    node: str  # the node's address, as ``HOST:PORT``
    name: str  # the node's host name
    # ``fetching``, ``down``, ``unlisted``, ``unreadable``, ``incomplete`` or a fallback's reason
    state: str
    reason: str  # the cause; empty unless you are root or the daemon's user
    holds: bool  # it still has a complete copy
    gap: bool  # it counts as a gap, which ``doctor`` and an alert report
    failing_s: float | None  # for how long its checks have been failing; otherwise null


class SitePath(TypedDict):
    """A path of the site list. The figures of its content are those of the latest check."""

    path: str  # the listed path
    size_bytes: int | None  # its size; null while no node has it
    files: int | None  # the number of its files; null while no node has it
    originals: int  # the number of its entries that are only links to the original
    nodes: int  # the number of nodes that are connected, or were lost within a day
    # the number of those with a complete, pinned copy that is not known to be outdated
    holders: int
    failing_holders: int  # the number of holders whose last check has failed
    oldest_check_s: float | None  # the age of the holders' oldest check; null without holders
    gaps: int  # the number of nodes that count as a gap
    # the number of nodes that lack the path or cannot check it, by their ``state``
    states: dict[str, int]
    others: list[SiteNode]  # those nodes; in a large cluster only some, those with a gap first


class Cluster(TypedDict):
    """The tracker's view of the cluster."""

    statistics: Statistics  # what ``status --tracker`` prints
    nodes: list[ConnectedNode]  # the connected nodes
    lost: list[LostNode]  # the nodes that were lost within a day
    file_servers: list[FileServer]  # the file servers that nodes have used
    swarms: list[Torrent]  # the running transfers
    corrupt: list[CorruptNode]  # the nodes that have sent corrupt chunks
    turned_away: list[RejectedNode]  # the nodes that the tracker has rejected
    site: list[SitePath]  # the paths of the site list
    key_tags: NotRequired[list[str]]  # the fingerprints of the tracker's cluster secrets
    encryption: NotRequired[Encryption]  # the tracker's setting ``cluster.encryption``
    # the tracker's connections so far: ``encrypted``, ``plain`` and ``refused``
    connections: NotRequired[dict[str, int]]


class Document(TypedDict):
    """A daemon's answer to ``status``."""

    node: Node
    cluster: Cluster | None
    reason: str  # why ``cluster`` is None
    members: list[Member] | None  # None if gossip is off
