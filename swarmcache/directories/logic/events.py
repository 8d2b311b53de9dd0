"""The events and effects of ``DirectoryRequest``.

An ``Operation`` is an effect that takes time. It ends in the event that its docstring names or in
``OperationFailed``, unless ``Release`` cancels it. Times are on the daemon's clock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from swarmcache.directories.logic.revision import Revised, Revision
from swarmcache.engine.wire.control import GroupOfPacks, SnapshotId
from swarmcache.engine.wire.snapshot import Entry, Segment, Snapshot
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.ids import Digest


class Scanned(Struct, frozen=True):
    """A snapshot, and when its scan began. Without ``data`` it is a replica, here or on peers."""

    digest: Digest
    size_bytes: int
    began_s: float
    data: bytes | None = None


# --- events --------------------------------------------------------------------------------------


class Started(Struct):
    """The first event."""


class CopyReady(Struct):
    """The copy is complete, or *staged*: a prefetch has built all but its large files."""


class CopyMissing(Struct):
    """There is no copy that answers the request."""


class SnapshotFound(Struct):
    """A snapshot that is recent enough."""

    scanned: Scanned


class ScanRightGranted(Struct):
    """This node has the right to scan or to check access.

    ``use_slot``: that work needs a slot at the file server. False if there is no tracker.
    """

    use_slot: bool


class ScanBegun(Struct):
    """The client has been asked to scan."""


class ClientAdvanced(Struct):
    """The client has completed an operation at the file server, or waits for a slot."""


class SnapshotPublished(Struct):
    """Other nodes can get this snapshot; None if it could not be stored."""

    snapshot: SnapshotId | None


class SnapshotLoaded(Struct):
    """The snapshot is decoded and revised.

    ``needs_permit``: site copies have files that the copy lacks; see ``site.py``.
    """

    revised: Revised
    needs_permit: bool = False


class CheckAdvanced(Struct):
    """The check of access has opened files, or waits for a slot."""


class PermitSettled(Struct):
    """The request has a permit, or will get none. ``published``: one that this node has made."""

    published: SnapshotId | None = None


class Planned(Struct):
    """The room is reserved. The copy lacks these packs or subpacks, and ``large``.

    Further events know a pack by its number. That is the index of its segment, unless the segment
    has several. ``remote``: the packs that must come from peers or from the file server.
    """

    packs: Mapping[int, Segment]
    large: Sequence[Entry]
    remote: Sequence[int] = ()


class GroupsFound(Struct):
    """The tracker has divided the packs into groups. ``later``: it cannot yet, so ask again."""

    groups: Sequence[GroupOfPacks]
    later: bool = False


class GroupEnded(Struct):
    """No more packs of a group will be unpacked."""


class SegmentFilled(Struct):
    """A pack is unpacked. Its bytes came from these places, or else from the node's memory.

    ``reused_bytes``: from other cached files.
    """

    index: int
    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    reused_bytes: int = 0


class LargeFilesCached(Struct):
    from_peers_bytes: int
    from_file_server_bytes: int


class OperationFailed(Struct):
    """An operation has failed, or the request is withdrawn. The error's type is the cause."""

    error: Exception


class Released(Struct):
    """Nothing runs and nothing is held."""


BuildEvent = Planned | GroupsFound | GroupEnded | SegmentFilled | LargeFilesCached
RequestEvent = (
    Started
    | CopyReady
    | CopyMissing
    | SnapshotFound
    | ScanRightGranted
    | ScanBegun
    | ClientAdvanced
    | SnapshotPublished
    | SnapshotLoaded
    | CheckAdvanced
    | PermitSettled
    | BuildEvent
    | OperationFailed
    | Released
    | TimePassed
)


# --- effects -------------------------------------------------------------------------------------


class Recall(Struct):
    """Look for a copy that was scanned since ``oldest_s``.

    Ends in ``CopyReady``, in ``SnapshotFound`` if it needs a repair, or in ``CopyMissing``.
    """

    oldest_s: float


class FindSnapshot(Struct):
    """Ask the tracker for the snapshot of a scan that began at ``oldest_s`` or later.

    Ends in ``SnapshotFound`` or ``ScanRightGranted``.
    """

    oldest_s: float


class ScanSource(Struct):
    """Have the client scan; see ``Scan``. Ends in ``SnapshotFound``, after ``ScanBegun``."""

    use_slot: bool
    careful: bool


class PublishSnapshot(Struct):
    """Make the snapshot a replica. Ends in ``SnapshotPublished``."""

    scanned: Scanned


class EndScanRight(Struct):
    """Give the scan right back, with its result if there is one."""

    snapshot: SnapshotId | None


class LookUp(Struct):
    """Exclude other requests from the copy until ``Release``, and compare it with the snapshot.

    Ends in ``CopyReady`` or ``CopyMissing``.
    """

    scanned: Scanned


class LoadSnapshot(Struct):
    """Get the snapshot's data and apply the revision. Ends in ``SnapshotLoaded``."""

    scanned: Scanned
    revision: Revision


class FindPermit(Struct):
    """Ask the tracker for a permit. Ends in ``PermitSettled`` or ``ScanRightGranted``."""


class CheckAccess(Struct):
    """Open the files with the user's rights, and publish the permit. Ends in ``PermitSettled``."""

    use_slot: bool


class BeginBuild(Struct):
    """Find what the copy lacks, and reserve the room for it. Ends in ``Planned``."""

    snapshot: Snapshot
    began_s: float
    is_portion: bool = False


class FillSegment(Struct):
    """Get a segment's pack and unpack it. Ends in ``SegmentFilled``."""

    snapshot: Snapshot
    index: int


class FindGroups(Struct):
    """Have the tracker divide the packs of these segments. Ends in ``GroupsFound``."""

    snapshot: Snapshot
    segments: Sequence[int]


class FillGroup(Struct):
    """Get the packs of these segments as one group, and unpack them.

    Ends in ``GroupEnded``, after a ``SegmentFilled`` for each pack that has arrived.
    """

    snapshot: Snapshot
    segments: Sequence[int]
    split: bool


class GetLargeFiles(Struct):
    """Have the client get these files singly. Ends in ``LargeFilesCached``."""

    entries: Sequence[Entry]


class Commit(Struct):
    """End the build; ``stage``: without its large files. Ends in ``CopyReady``."""

    stage: bool


class Release(Struct):
    """Cancel all operations, withdraw from scans, abort the build and unlock the copy.

    Ends in ``Released``.
    """


class Finished(Struct):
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
RequestEffect = Operation | EndScanRight | Release | Finished
