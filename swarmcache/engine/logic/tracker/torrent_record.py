"""What the tracker records of one torrent and its members. ``torrents.py`` has the rules."""

from __future__ import annotations

import math

from msgspec import Struct, field

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.tracker.partner_graph import PartnerGraph
from swarmcache.values.ids import VersionId

# The time that a re-read chunk gets to reach the other stranded members.
REREAD_SPREAD_S = 0.75


class Member(Struct):
    """One node in one torrent. All sets of chunks are bit masks."""

    can_read: bool  # a client has passed it the source, so it can use a lease
    complete: bool  # it has every chunk
    trusted: bool = True  # no peer has reported a corrupt chunk of this file from it
    guarded: int = 0  # the chunks whose guardian it is; none if it is not trusted
    own: int = 0  # if it is not trusted, the chunks that it is known to have
    failures: int = 0  # how many of its leases have failed in a row
    failed_s: float = 0.0  # when the last of them ended
    reading: int = 0  # how many leases it has now
    ranges_read: int = 0  # how many ranges it has completed
    range_bytes: int = 0  # the size of its latest range
    file_workers: int = 0  # how many processes it has for small files
    paused: bool = False  # it wants no lease for now
    joined_s: float = 0.0  # when its download began

    def lease_ended(self) -> None:
        self.reading = max(self.reading - 1, 0)  # an adopted lease was never counted

    def read_failed(self, granted_s: float, now_s: float) -> None:
        """Record a lease under which the member read nothing. Concurrent ones count once."""
        if not self.failures or granted_s >= self.failed_s:
            self.failures += 1
            self.failed_s = now_s


class Stranded(Struct):
    """The chunks that a member cannot get from their guardians, as of its last report."""

    chunks: int
    reported_s: float


class TorrentRecord(Struct):
    """The nodes that hold or download one file version. All sets of chunks are bit masks."""

    version_id: VersionId
    file_server: str
    users: dict[str, None]  # who wants the file; it is read in the turns of each
    layout: ChunkLayout
    unread: int  # the chunks that no member is known to have or to be reading
    partner_graph: PartnerGraph
    members: dict[str, Member] = field(default_factory=dict)
    order: list[str] = field(default_factory=list)  # the members, the next reader first
    downloading: int = 0  # members that are not complete
    searches: set[int] = field(default_factory=set)  # the query ids of its searches
    stranded: dict[str, Stranded] = field(default_factory=dict)  # by member
    reread: int = 0  # the chunks that were leased to a stranded member
    reread_s: float = -math.inf  # when ``reread`` last grew
    deferred: bool = False  # a group will bring the file, so it is not read yet (``groups.py``)
    pack_ends: int = 0  # in a group of packs, the chunks in which a pack ends
    span_bytes: int = 0  # the least that is worth one request to a peer, as a reader reported
    fastest_s: float = math.inf  # the shortest time in which a member has downloaded the file

    @property
    def needs_slot(self) -> bool:
        """Some chunks must be read from the file server."""
        return bool((self.unread and not self.deferred) or self.stranded)

    @property
    def left_bytes(self) -> int:
        """The size of the unread chunks, and of those that the first stranded member lacks."""
        stranded = next((each.chunks for each in self.stranded.values()), 0)
        return self.layout.mask_bytes(self.unread | stranded)

    @property
    def wanted(self) -> bool:
        """Whether any member is still downloading."""
        return self.downloading > 0

    @property
    def has_reader(self) -> bool:
        """Whether any member is able to read from the file server."""
        return any(each.can_read and not each.complete for each in self.members.values())

    def unread_by(self, member: Member) -> int:
        """The unread chunks that this member may read. An untrusted one reads only for itself."""
        return self.unread if member.trusted else self.unread & ~member.own

    def to_reread_by(self, name: str) -> int:
        """The chunks that a stranded member may read now; first those not yet re-read.

        If a firewall hides a guardian from 100 members, one of them reads each chunk again. The
        other 99 have ``REREAD_SPREAD_S`` to fetch it from that member.
        """
        stranded = self.stranded[name]
        has_spread = stranded.reported_s >= self.reread_s + REREAD_SPREAD_S
        return stranded.chunks & ~self.reread or (stranded.chunks if has_spread else 0)

    def unstrand(self, name: str, chunks: int) -> None:
        """A member no longer needs a lease for these chunks."""
        stranded = self.stranded.get(name)
        if stranded is not None:
            stranded.chunks &= ~chunks
            if not stranded.chunks:
                del self.stranded[name]
