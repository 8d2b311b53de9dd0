"""The events and effects of ``DirectoryRequest``.

An ``Operation`` is an effect that takes time. It ends in the event that its docstring names or in
``Failed``, unless ``Release`` cancels it. Times are on the daemon's clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from swarmcache.core.directories.revision import Revised, Revision
from swarmcache.core.directories.snapshot import Entry, Snapshot
from swarmcache.protocol.control import GroupOfPacks, SnapshotId


@dataclass(frozen=True, slots=True)
class Scanned:
    """A snapshot, and when its scan began. Without ``data`` it is a replica, here or on peers."""

    digest: bytes
    size_bytes: int
    began_s: float
    data: bytes | None = None


# --- events --------------------------------------------------------------------------------------


@dataclass(slots=True)
class Started:
    """The first event."""


@dataclass(slots=True)
class CopyReady:
    """The copy is complete, or *staged*: a prefetch has built all but its large files."""


@dataclass(slots=True)
class CopyMissing:
    """There is no copy that answers the request."""


@dataclass(slots=True)
class SnapshotFound:
    """A snapshot that is recent enough."""

    scanned: Scanned


@dataclass(slots=True)
class TurnGranted:
    """It is this node's turn to scan or to check access.

    ``use_slot``: that work needs a slot at the file server. False if there is no tracker.
    """

    use_slot: bool


@dataclass(slots=True)
class ScanBegun:
    """The client has been asked to scan."""


@dataclass(slots=True)
class ClientAdvanced:
    """The client has completed an operation at the file server, or waits for a slot."""


@dataclass(slots=True)
class SnapshotPublished:
    """Other nodes can get this snapshot; None if it could not be stored."""

    snapshot: SnapshotId | None


@dataclass(slots=True)
class SnapshotLoaded:
    """The snapshot is decoded and revised.

    ``needs_permit``: site copies have files that the copy lacks; see ``site.py``.
    """

    revised: Revised
    needs_permit: bool = False


@dataclass(slots=True)
class CheckAdvanced:
    """The check of access has opened files, or waits for a slot."""


@dataclass(slots=True)
class PermitSettled:
    """The request has a permit, or will get none. ``published``: one that this node has made."""

    published: SnapshotId | None = None


@dataclass(slots=True)
class Planned:
    """The room is reserved. The copy lacks the small files of these segments, and ``large``.

    ``remote``: those segments whose packs must come from peers or from the file server.
    """

    segments: Sequence[int]
    large: Sequence[Entry]
    remote: Sequence[int] = ()


@dataclass(slots=True)
class GroupsFound:
    """The tracker has divided the packs into groups. ``later``: it cannot yet, so ask again."""

    groups: Sequence[GroupOfPacks]
    later: bool = False


@dataclass(slots=True)
class GroupEnded:
    """No more packs of a group will be unpacked."""


@dataclass(slots=True)
class SegmentFilled:
    """A pack is unpacked. Its bytes came from these places, or else from the node's memory.

    ``reused_bytes``: from other cached files.
    """

    index: int
    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    reused_bytes: int = 0


@dataclass(slots=True)
class LargeFilesCached:
    from_peers_bytes: int
    from_file_server_bytes: int


@dataclass(slots=True)
class Failed:
    """An operation has failed, or the request is withdrawn. The error's type is the cause."""

    error: Exception


@dataclass(slots=True)
class Released:
    """Nothing runs and nothing is held."""


@dataclass(slots=True)
class TimePassed:
    """The time returned by ``wake_at_s`` has been reached."""


BuildEvent = Planned | GroupsFound | GroupEnded | SegmentFilled | LargeFilesCached
RequestEvent = (
    Started
    | CopyReady
    | CopyMissing
    | SnapshotFound
    | TurnGranted
    | ScanBegun
    | ClientAdvanced
    | SnapshotPublished
    | SnapshotLoaded
    | CheckAdvanced
    | PermitSettled
    | Planned
    | GroupsFound
    | GroupEnded
    | SegmentFilled
    | LargeFilesCached
    | Failed
    | Released
    | TimePassed
)


# --- effects -------------------------------------------------------------------------------------


@dataclass(slots=True)
class Recall:
    """Look for a copy that was scanned since ``oldest_s``.

    Ends in ``CopyReady``, in ``SnapshotFound`` if it needs a repair, or in ``CopyMissing``.
    """

    oldest_s: float


@dataclass(slots=True)
class FindSnapshot:
    """Ask the tracker for the snapshot of a scan that began at ``oldest_s`` or later.

    Ends in ``SnapshotFound`` or ``TurnGranted``.
    """

    oldest_s: float


@dataclass(slots=True)
class ScanSource:
    """Have the client scan; see ``Scan``. Ends in ``SnapshotFound``, after ``ScanBegun``."""

    use_slot: bool
    careful: bool


@dataclass(slots=True)
class PublishSnapshot:
    """Make the snapshot a replica. Ends in ``SnapshotPublished``."""

    scanned: Scanned


@dataclass(slots=True)
class EndTurn:
    """Give the turn back, with its result if there is one."""

    snapshot: SnapshotId | None


@dataclass(slots=True)
class LookUp:
    """Exclude other requests from the copy until ``Release``, and compare it with the snapshot.

    Ends in ``CopyReady`` or ``CopyMissing``.
    """

    scanned: Scanned


@dataclass(slots=True)
class LoadSnapshot:
    """Get the snapshot's data and apply the revision. Ends in ``SnapshotLoaded``."""

    scanned: Scanned
    revision: Revision


@dataclass(slots=True)
class FindPermit:
    """Ask the tracker for a permit. Ends in ``PermitSettled`` or ``TurnGranted``."""


@dataclass(slots=True)
class CheckAccess:
    """Open the files with the user's rights, and publish the permit. Ends in ``PermitSettled``."""

    use_slot: bool


@dataclass(slots=True)
class BeginBuild:
    """Find what the copy lacks, and reserve the room for it. Ends in ``Planned``."""

    snapshot: Snapshot
    began_s: float
    is_portion: bool = False


@dataclass(slots=True)
class FillSegment:
    """Get a segment's pack and unpack it. Ends in ``SegmentFilled``."""

    snapshot: Snapshot
    index: int


@dataclass(slots=True)
class FindGroups:
    """Have the tracker divide the packs of these segments. Ends in ``GroupsFound``."""

    snapshot: Snapshot
    segments: Sequence[int]


@dataclass(slots=True)
class FillGroup:
    """Get the packs of these segments as one group, and unpack them.

    Ends in ``GroupEnded``, after a ``SegmentFilled`` for each pack that has arrived.
    """

    snapshot: Snapshot
    segments: Sequence[int]
    split: bool


@dataclass(slots=True)
class GetLargeFiles:
    """Have the client get these files singly. Ends in ``LargeFilesCached``."""

    entries: Sequence[Entry]


@dataclass(slots=True)
class Commit:
    """End the build; ``stage``: without its large files. Ends in ``CopyReady``."""

    stage: bool


@dataclass(slots=True)
class Release:
    """Cancel all operations, withdraw from scans, abort the build and unlock the copy.

    Ends in ``Released``.
    """


@dataclass(slots=True)
class Answer:
    """The last effect. Without an ``error`` the request has succeeded."""

    error: Exception | None


Operation = (
    Recall
    | FindSnapshot
    | ScanSource
    | PublishSnapshot
    | LookUp
    | LoadSnapshot
    | FindPermit
    | CheckAccess
    | BeginBuild
    | FillSegment
    | FindGroups
    | FillGroup
    | GetLargeFiles
    | Commit
)
RequestEffect = Operation | EndTurn | Release | Answer
