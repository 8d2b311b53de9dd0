"""The inputs (events) and outputs (effects) of the node's state machine.

The daemon (``peer.py``) and the simulator both carry out effects and turn the results into events.
Each outcome of an operation has its own event. Chunks appear by number, never as bytes. Every
``reason`` is human-readable text, and every ``reason_code`` an ``errors.ReasonCode``.

Events and effects are read-only by convention. They are not frozen, because a frozen dataclass
takes three times as long to create and a simulation creates millions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from swarmcache.chunks import DIGEST_BYTES, FileVersion
from swarmcache.errors import ReasonCode
from swarmcache.protocol.control import (
    BetweenNodes,
    DiskStatus,
    Evictions,
    FailoverReport,
    FromTracker,
    GroupOfPacks,
    Holders,
    NodeAddress,
    SiteCopy,
    SnapshotId,
    ToTracker,
)

# --- events: local clients ----------------------------------------------------------------------


@dataclass(slots=True)
class FileWanted:
    """A local client wants a file version that is not cached.

    ``chunk_size_bytes``: this node's proposal. ``can_read``: the client passed an open file
    descriptor of the source. ``stall_factor`` lengthens the timeout of a new download.
    ``needs_client``: only a waiting client can read the source, as with a pack.
    """

    request: int
    version: FileVersion
    file_server: str
    user: str
    chunk_size_bytes: int
    can_read: bool = True
    stall_factor: int = 1
    needs_client: bool = False


@dataclass(slots=True)
class RequestGone:
    """The client has disconnected or was served otherwise.

    The download continues, unless ``cancel`` is set and no other request waits for it.
    """

    request: int
    cancel: bool = False


@dataclass(slots=True)
class ScanWanted:
    """A local client wants a snapshot of a directory from a scan at most ``max_age_s`` old."""

    request: int
    key: bytes
    max_age_s: float


@dataclass(slots=True)
class ScanEnded:
    """The scan of a request has ended, or the request is withdrawn. ``snapshot`` is a replica."""

    request: int
    snapshot: SnapshotId | None = None


@dataclass(slots=True)
class WriteWanted:
    """A local client wants to write a file to this file server. Ends with ``RequestGone``."""

    request: int
    file_server: str
    user: str
    scan: bool = False  # the client scans a directory instead


@dataclass(slots=True)
class WriterAnswered:
    """The client has acknowledged an ``AnswerSlot``, so it is not stopped.

    ``busy_s``: for how long it has completed no operation at the file server; None from a
    client of 0.3.0 or earlier.
    """

    request: int
    busy_s: float | None = None


@dataclass(slots=True)
class FallbacksCounted:
    """Local clients have fallen back to original paths. ``counts``: how often, by reason code."""

    counts: Mapping[str, int]


@dataclass(slots=True)
class StatusWanted:
    """A local client wants the state of the cluster."""

    request: int


@dataclass(slots=True)
class HoldersWanted:
    """A local client asks which other nodes hold these file versions.

    At most ``control.LOCATE_MAX`` of them. ``nodes_max``: how many holders to name for each.
    """

    request: int
    version_ids: list[bytes]
    nodes_max: int = 0


@dataclass(slots=True)
class PacksWanted:
    """A directory request asks in which groups to get its packs. Ends in ``AnswerPacks``."""

    request: int
    version_ids: list[bytes]


@dataclass(slots=True)
class FilesWanted:
    """A local client wants a batch of uncached files.

    Ends in ``AnswerFiles``. The client then requests the files that did not arrive one by one.
    ``file_server`` is set if all files are on it, and the driver can read them until the reply.
    Only then are they grouped.
    """

    request: int
    versions: list[FileVersion]
    file_server: str = ""
    user: str = ""


# --- events: the cache --------------------------------------------------------------------------


@dataclass(slots=True)
class SpaceReserved:
    """Space for the whole file is reserved. ``ChunksRecovered`` follows.

    ``older``: the digests of older copies on this node, from which the driver takes whole runs.
    """

    version_id: bytes
    chunk_size_bytes: int
    older: tuple[tuple[bytes, ...], ...] = ()


@dataclass(slots=True)
class SpaceRefused:
    """There is no space for the file, or the disk failed."""

    version_id: bytes
    reason: str
    reason_code: str = ReasonCode.NO_SPACE


@dataclass(slots=True)
class ChunksRecovered:
    """The chunks that an earlier attempt left on disk, each hashed again."""

    version_id: bytes
    digests: dict[int, bytes]


@dataclass(slots=True)
class FilePublished:
    """The file is complete, in place and servable."""

    version_id: bytes


@dataclass(slots=True)
class PublishFailed:
    """The complete file could not be put in place."""

    version_id: bytes
    reason: str
    reason_code: str = ReasonCode.DISK_FAILED


@dataclass(slots=True)
class WriteFailed:
    """A chunk could not be written, or the disk is lost: the download cannot continue on it.

    If an effect caused the write, this precedes the event that ends that effect
    (``PeerUnreachable`` or ``RangeReadFailed``).
    """

    version_id: bytes
    reason: str
    reason_code: str = ReasonCode.DISK_FAILED


@dataclass(slots=True)
class ReplicaDropped:
    """A cached copy is no longer there (evicted, tampered with, removed)."""

    version_id: bytes


@dataclass(slots=True)
class ReplicasLost:
    """A disk is lost with all its replicas. Only that disk's index could list them."""


@dataclass(slots=True)
class CopyWanted:
    """Repair a replica that was found corrupt. Follows ``ReplicaDropped``.

    No client waits for it and there is no file descriptor of the source, so the missing chunks must
    come from peers.
    """

    version: FileVersion
    file_server: str
    user: str
    chunk_size_bytes: int


@dataclass(slots=True)
class ReplicasRecovered:
    """Unverified replicas have passed verification."""

    version_ids: list[bytes]


@dataclass(slots=True)
class PacksArrived:
    """A group has brought packs, which this node can now serve under these ids too."""

    version_ids: list[bytes]


@dataclass(slots=True)
class PackUnpacked:
    """The pack with this index in a group is in its copy, and needs no more memory."""

    version_id: bytes
    member: int


@dataclass(slots=True)
class ReplicaOffered:
    """A local client offers its copy of a file that it has just written to the file server."""

    request: int
    version_id: bytes


@dataclass(slots=True)
class ReplicaAdded:
    """The offered replica is in place and servable."""

    version_id: bytes


@dataclass(slots=True)
class ReplicaNotAdded:
    """The offered replica could not be added."""

    version_id: bytes
    reason: str


@dataclass(slots=True)
class ManifestLoaded:
    """The chunk digests of a replica, in order; empty if the replica no longer exists."""

    version_id: bytes
    digests: tuple[bytes, ...]
    chunk_size_bytes: int


# --- events: the tracker ------------------------------------------------------------------------


@dataclass(slots=True)
class TrackerConnected:
    """An authenticated connection is up, to the tracker or (``stand_in``) an acting tracker.

    ``failover``: the acting trackers that this node has used, to be named when it registers.
    """

    stand_in: bool = False
    failover: FailoverReport | None = None


@dataclass(slots=True)
class TrackerLost:
    """The connection to the tracker was lost or could not be made."""

    reason: str


@dataclass(slots=True)
class TrackerMessage:
    """A message from the tracker."""

    message: FromTracker


# --- events: peers ------------------------------------------------------------------------------


@dataclass(slots=True)
class PeerConnected:
    """An authenticated control connection with this peer is up, dialled by either side."""

    address: NodeAddress


@dataclass(slots=True)
class PeerLost:
    """The control connection with this peer is gone, or dialling failed."""

    node: str
    reason: str


@dataclass(slots=True)
class NodesChanged:
    """Gossip reports these nodes as newly alive, or as dead or departed."""

    alive: list[str]
    dead: list[str]


@dataclass(slots=True)
class PeerMessage:
    """A message from a peer."""

    node: str
    message: BetweenNodes


# --- events: chunks fetched from peers ----------------------------------------------------------


@dataclass(slots=True)
class ChunkArrived:
    """The chunk requested from this peer has the expected checksum and is on disk.

    ``reused``: the driver took it from an older copy on this node, and the peer sent nothing.
    ``turnaround_s``: the connection's round trip time plus the time to hash and write the run.
    ``receive_s``: the time from its first byte to its last, or 0 if that is not known.
    """

    version_id: bytes
    chunk: int
    node: str
    reused: bool = False
    turnaround_s: float = 0.0
    receive_s: float = 0.0


@dataclass(slots=True)
class RunProgressed:
    """More bytes of a run that takes long have arrived from a peer. Not one of its final events."""

    version_id: bytes
    node: str


@dataclass(slots=True)
class ChunkCorrupt:
    """The chunk from this peer does not match the digest that the peer announced."""

    version_id: bytes
    chunk: int
    node: str


@dataclass(slots=True)
class ChunkAbsent:
    """This peer does not have a chunk that it announced."""

    version_id: bytes
    chunk: int
    node: str


@dataclass(slots=True)
class PeerBusy:
    """This peer has no free upload slot."""

    version_id: bytes
    chunk: int
    node: str


@dataclass(slots=True)
class UploadSlotFree:
    """This node has refused a request of ``node``, and now has a free upload slot."""

    version_id: bytes
    node: str


@dataclass(slots=True)
class PeerUnreachable:
    """The chunk request was refused, reset, stalled or missed its deadline."""

    version_id: bytes
    chunk: int
    node: str
    reason: str


# --- events: batches of small files; ``fetch`` identifies the ``FetchFiles`` ----------------------


@dataclass(slots=True)
class FilesArrived:
    """These of the requested files are in place and servable.

    The holder lacks the others, or the local disk already had data of them.
    """

    fetch: int
    node: str
    version_ids: list[bytes]
    size_bytes: int


@dataclass(slots=True)
class FilesCorrupt:
    """At least this file version does not match the holder's own digest. The whole reply is
    discarded."""

    fetch: int
    node: str
    version_id: bytes


@dataclass(slots=True)
class HolderBusy:
    """The holder has no free upload slot."""

    fetch: int
    node: str


@dataclass(slots=True)
class HolderFailed:
    """The request was refused, reset, stalled or missed its deadline."""

    fetch: int
    node: str
    reason: str


@dataclass(slots=True)
class FilesNotKept:
    """There is no space for the batch, or the disk failed."""

    fetch: int
    node: str
    reason: str


# --- events: chunks read from the file server ---------------------------------------------------


@dataclass(slots=True)
class ChunksRead:
    """Chunks of a leased range were read and are on disk. ``digests``: by chunk number."""

    version_id: bytes
    lease_id: int
    digests: Mapping[int, bytes]


@dataclass(slots=True)
class RangeReadDone:
    """The whole leased range was read."""

    version_id: bytes
    lease_id: int
    read_bytes: int
    elapsed_s: float


@dataclass(slots=True)
class RangeReadFailed:
    """The read ended early: the lease expired, an I/O error occurred, or the source changed.

    ``source_changed``: it is no longer this file version. ``unreadable``: a file of a pack could
    not be read.
    """

    version_id: bytes
    lease_id: int
    reason: str
    source_changed: bool = False
    unreadable: bool = False


@dataclass(slots=True)
class ReaderDetached:
    """The hung reader of this lease has stored its last file; see ``DetachReader``."""

    lease_id: int


@dataclass(slots=True)
class TimePassed:
    """The time returned by ``wake_at_s`` has been reached."""


@dataclass(slots=True)
class DiskMeasured:
    """Disk usage, to be sent to the tracker with the next heartbeat."""

    disk: DiskStatus
    lost: int = 0  # the number of cache directories that are out of use
    evictions: Evictions | None = None  # since the daemon started
    full: bool = False  # not even eviction would make room


@dataclass(slots=True)
class MountsProbed:
    """The mounts were probed. ``silent``: the file server and start time of each hung probe."""

    silent: list[tuple[str, float]]


@dataclass(slots=True)
class SiteReported:
    """The state of the site list has changed. The tracker is told with an early heartbeat."""

    copies: list[SiteCopy]


@dataclass(slots=True)
class KeysChanged:
    """The keyring has changed; the tracker is notified immediately."""


ClientEvent: TypeAlias = (
    FileWanted
    | RequestGone
    | WriteWanted
    | WriterAnswered
    | FallbacksCounted
    | StatusWanted
    | HoldersWanted
    | ScanWanted
    | ScanEnded
    | FilesWanted
    | PacksWanted
)
DiskEvent: TypeAlias = (
    SpaceReserved
    | SpaceRefused
    | ChunksRecovered
    | FilePublished
    | PublishFailed
    | WriteFailed
    | ReplicaDropped
    | ReplicasLost
    | CopyWanted
    | ReplicasRecovered
    | PacksArrived
    | PackUnpacked
    | ReplicaOffered
    | ReplicaAdded
    | ReplicaNotAdded
    | ManifestLoaded
    | DiskMeasured
)
NodeEvent: TypeAlias = (
    ClientEvent
    | DiskEvent
    | TrackerConnected
    | TrackerLost
    | TrackerMessage
    | PeerConnected
    | PeerLost
    | NodesChanged
    | PeerMessage
    | ChunkArrived
    | ChunkCorrupt
    | ChunkAbsent
    | PeerBusy
    | UploadSlotFree
    | PeerUnreachable
    | RunProgressed
    | FilesArrived
    | FilesCorrupt
    | HolderBusy
    | HolderFailed
    | FilesNotKept
    | ChunksRead
    | RangeReadDone
    | RangeReadFailed
    | ReaderDetached
    | TimePassed
    | KeysChanged
    | MountsProbed
    | SiteReported
)


# --- effects ------------------------------------------------------------------------------------


@dataclass(slots=True)
class SendToTracker:
    """Send a message to the tracker. It is dropped if the connection is lost."""

    message: ToTracker


@dataclass(slots=True)
class SendToPeer:
    """Send a message to a peer whose connection is up."""

    node: str
    message: BetweenNodes


@dataclass(slots=True)
class DialPeer:
    """Open a control connection. Ends in ``PeerConnected`` or ``PeerLost``."""

    address: NodeAddress


@dataclass(slots=True)
class HangUp:
    """Close the control connection with this peer. No ``PeerLost`` follows."""

    node: str


@dataclass(slots=True)
class ReserveSpace:
    """Reserve space for the file. Ends in ``SpaceRefused``, or in ``SpaceReserved`` followed by
    ``ChunksRecovered``."""

    version: FileVersion
    chunk_size_bytes: int


@dataclass(slots=True)
class FetchChunk:
    """Fetch, verify and write a run of chunks, from ``chunk`` on. Ends in exactly one of the five
    chunk events, which name the run by that chunk.

    ``digest``: the digests of its chunks, concatenated.
    ``held_chunks``: how many chunks of the file this node has. ``deadline_s``: the total timeout.
    ``stall_s``: the timeout between two bytes. ``stream``: requests with the same file version,
    address and stream are pipelined on one connection; the timeouts of each start at its turn.
    """

    version_id: bytes
    chunk: int
    length_bytes: int
    digest: bytes
    address: NodeAddress
    held_chunks: int
    deadline_s: float
    stall_s: float
    stream: int

    @property
    def count(self) -> int:
        return len(self.digest) // DIGEST_BYTES


@dataclass(slots=True)
class FetchFiles:
    """Fetch small files from one holder, verify them and put them in place; fsync follows later.

    ``request``: the ``FilesWanted`` whose user gets the links. Space is reserved for all files
    first. A file that already has data on the disk is skipped. Ends in exactly one of the five
    batch events. ``deadline_s`` and ``stall_s`` are as in ``FetchChunk``, counted from when a
    thread starts the request.
    """

    fetch: int
    request: int
    address: NodeAddress
    versions: list[FileVersion]
    deadline_s: float
    stall_s: float


@dataclass(slots=True)
class ReadRange:
    """Read a leased range from the file server through the client's file descriptor.

    Ends in ``RangeReadDone`` or ``RangeReadFailed``. The reader calls
    ``Leases.may_read`` before every piece, and ``Leases.progressed`` after it.
    """

    version_id: bytes
    lease_id: int
    first: int
    count: int


@dataclass(slots=True)
class PublishFile:
    """Put the complete file in place. Ends in ``FilePublished`` or ``PublishFailed``."""

    version_id: bytes


@dataclass(slots=True)
class DropPartial:
    """Discard a download, published or not. No other I/O is pending for this file version.

    ``keep``: leave the partial file on disk, so that a later attempt can resume.
    """

    version_id: bytes
    keep: bool


@dataclass(slots=True)
class LoadManifest:
    """Read a replica's digests. Ends in ``ManifestLoaded``."""

    version_id: bytes


@dataclass(slots=True)
class AddReplica:
    """Add the offered replica. Ends in ``ReplicaAdded`` or ``ReplicaNotAdded``."""

    request: int
    version_id: bytes


@dataclass(slots=True)
class RefuseReplica:
    """Reject an offered replica."""

    request: int
    reason: str


@dataclass(slots=True)
class CheckCopy:
    """Verify a replica, if it exists, because a peer received corrupt data from it.

    Ends in ``ReplicaDropped`` if it is corrupt, and in no event otherwise.
    """

    version_id: bytes


@dataclass(slots=True)
class AnnounceReplicas:
    """Send the tracker the complete list of replicas.

    It goes in ``Replicas`` messages with ``more`` set. The first is sent before the index is read.
    """


@dataclass(slots=True)
class AnswerCached:
    """Reply to this request with the cached copy."""

    request: int
    version_id: bytes


@dataclass(slots=True)
class AnswerOriginal:
    """Reply to this request with the original path.

    ``unreadable``: a file of a pack could not be read.

    ``regroup``: a group of packs has ended early, and its packs can be had in another way.
    """

    request: int
    version_id: bytes
    reason: str
    reason_code: str
    unreadable: bool = False
    regroup: bool = False

    @property
    def source_changed(self) -> bool:
        """Whether the client may retry with the current file version."""
        return self.reason_code == ReasonCode.SOURCE_CHANGED


@dataclass(slots=True)
class AnswerSlot:
    """Allow a client to write until ``until_s`` on this node's clock; None if it is still queued.

    The client acknowledges each one with ``WriterAnswered``. Earlier deadlines stay valid.
    Without a deadline and not ``queued``, it only asks whether the client has made progress.
    """

    request: int
    until_s: float | None
    queued: bool = True


@dataclass(slots=True)
class AnswerNoSlot:
    """The final reply to a writer: the tracker is unavailable, so continue without a slot."""

    request: int
    reason: str


@dataclass(slots=True)
class AnswerStatus:
    """Reply to ``StatusWanted``. ``cluster`` is None if the tracker is unavailable."""

    request: int
    cluster: dict[str, object] | None
    reason: str = ""


@dataclass(slots=True)
class AnswerScan:
    """Answer a ``ScanWanted`` with a snapshot whose scan began at ``began_s`` or later.

    Without one the client scans, under a slot if there is a ``tracker``; ``ScanEnded`` follows.
    """

    request: int
    snapshot: SnapshotId | None
    began_s: float
    tracker: bool = True


@dataclass(slots=True)
class AnswerHolders:
    """Reply to ``HoldersWanted`` with the holders of each file version, in request order.

    ``holders`` is None if the tracker is unavailable.
    """

    request: int
    holders: list[Holders] | None
    reason: str = ""


@dataclass(slots=True)
class AnswerPacks:
    """Reply to ``PacksWanted``. Without a tracker there are no groups. ``later``: ask again."""

    request: int
    groups: list[GroupOfPacks]
    later: bool = False


@dataclass(slots=True)
class AnswerFiles:
    """Reply to ``FilesWanted``: no more of its files are on their way.

    ``timed_out``: the files whose group made no progress for too long, for ``reason``. The client
    uses their original paths, where it would otherwise wait as long again for each.
    """

    request: int
    timed_out: tuple[bytes, ...] = ()
    reason: str = ""
    reason_code: str = ""


@dataclass(slots=True)
class DetachReader:
    """Keep the hung reader of a group from storing further files, so that they can be downloaded
    singly. Ends in ``ReaderDetached``, unless the read ends first."""

    lease_id: int


@dataclass(slots=True)
class KeepGroup:
    """Serve these replicas or ``packs`` as a group, until ``ForgetGroup``."""

    version_id: bytes
    member_ids: list[bytes]
    packs: bool = False


@dataclass(slots=True)
class ForgetGroup:
    """Stop serving a group. Its files stay."""

    version_id: bytes


@dataclass(slots=True)
class DistrustPeer:
    """Log that a peer delivered corrupt data.

    The state machine itself stops asking that peer for ``DISTRUST_S``; connections stay open.
    """

    node: str


@dataclass(slots=True)
class WarnUnreachable:
    """Log that a peer cannot be reached, although the tracker has introduced it.

    ``lost``: there was a connection, which has ended.
    """

    node: str
    reason: str
    lost: bool = False


@dataclass(slots=True)
class WarnHung:
    """Log that a file server has stopped responding on this node."""

    file_server: str


PeerEffect: TypeAlias = SendToPeer | DialPeer | HangUp | DistrustPeer | WarnUnreachable
TransferEffect: TypeAlias = (
    FetchChunk | ReadRange | ReserveSpace | PublishFile | DropPartial | LoadManifest
)
Reply: TypeAlias = (
    AnswerCached
    | AnswerOriginal
    | AnswerFiles
    | AnswerPacks
    | AnswerStatus
    | AnswerHolders
    | AnswerScan
    | AnswerSlot
    | AnswerNoSlot
    | AddReplica
    | RefuseReplica
)
NodeEffect: TypeAlias = (
    PeerEffect
    | TransferEffect
    | Reply
    | SendToTracker
    | FetchFiles
    | CheckCopy
    | AnnounceReplicas
    | DetachReader
    | KeepGroup
    | ForgetGroup
    | WarnHung
)
