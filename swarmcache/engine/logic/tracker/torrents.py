"""The tracker's view of each torrent: members, partners and chunk availability.

This module queues a torrent's ticket for slots; ``grants.py`` chooses the readers.

The tracker does not know every member's chunks. It records one *guardian* per chunk: a connected
member that has it. When a guardian is lost, a *search* queries its partners (only they can have
fetched from it), and some other members if the partners are few. The chunk is read from the file
server again only if none has it. A replica holder that joins guards all unread chunks. A torrent
ends when no member is downloading.

For example, A reads chunks 0 to 9 and so becomes their guardian. B fetches 0 to 5, and then A dies.
The search makes B the guardian of 0 to 5, and only 6 to 9 are read again.

A member that gets nothing from a guardian (a firewall, no free upload slot) is *stranded*: it
gets leases for that guardian's chunks, although they have been read before. Each chunk is first
re-read by one stranded member, from which the others can usually fetch it. Only a member that is
still stranded ``REREAD_SPREAD_S`` later reads it once more.

Invariants: every chunk is unread, leased, in a search, or guarded by a connected member; every
search has a timeout; a torrent has a ticket in its file server's ledger exactly if it has chunks to
read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from random import Random

from msgspec import Struct

from swarmcache.chunks import ChunkLayout, full_mask, mask_from_bytes, mask_to_bytes
from swarmcache.engine.logic.timers import Timers
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.nodes import TrackerNodes
from swarmcache.engine.logic.tracker.partner_graph import PartnerGraph
from swarmcache.engine.logic.tracker.ranges import has_kept_up
from swarmcache.engine.logic.tracker.slot_ledger import SlotLedger
from swarmcache.engine.logic.tracker.torrent_record import Member, Stranded, TorrentRecord
from swarmcache.engine.logic.waits import patience
from swarmcache.engine.wire.control import (
    LOADS_MAX,
    Holding,
    Join,
    Joined,
    Missing,
    PauseReading,
    Peers,
    Query,
    RangeFailed,
    ReportCorrupt,
    Revoked,
    Suspected,
)
from swarmcache.values.ids import VersionId

QUERY_S = 1.0

# A search queries at least this many members, if the torrent has them. A few partners may fail
# together with the guardian after passing its chunks on.
QUERIED_MIN = 8
# A stranded member repeats its report twice a second. One whose last report is older than this has
# found a source, and is no longer reported as waiting for a slot.
STRANDED_REPORT_MAX_S = 2.0


class Search(Struct):
    """A query to some members for chunks that have no guardian."""

    version_id: VersionId
    wanted: int  # the mask of the chunks that are not found yet
    waiting: set[str]  # the queried nodes that have not replied
    # The guardian, if it is queried itself because a member cannot get its chunks. If it lacks
    # them, its partners are queried next.
    suspect: str | None = None


class TrackerTorrents:
    """All torrents. ``ledger`` returns a file server's ledger by name, and ``holders`` the nodes
    with a replica of a version.

    The caller grants free slots after each call that may leave chunks unread.
    """

    def __init__(
        self,
        rng: Random,
        nodes: TrackerNodes,
        ledger: Callable[[str], SlotLedger],
        holders: Callable[[VersionId], Collection[str]],
        *,
        peers_max: int,
        stall_s: float = 0.0,
    ) -> None:
        self._query_s = QUERY_S * patience(stall_s)
        self._rng = rng
        self._nodes = nodes
        self._ledger = ledger
        self._holders = holders
        self._peers_max = peers_max
        self._torrents: dict[VersionId, TorrentRecord] = {}
        self._of_node: dict[str, set[VersionId]] = {}
        self._searches: dict[int, Search] = {}
        self._next_query_id = 1
        self._timers: Timers[int] = Timers()  # by query

    def __len__(self) -> int:
        return len(self._torrents)

    def __iter__(self) -> Iterator[TorrentRecord]:
        return iter(self._torrents.values())

    def __getitem__(self, version_id: VersionId) -> TorrentRecord:
        return self._torrents[version_id]

    def get(self, version_id: VersionId) -> TorrentRecord | None:
        return self._torrents.get(version_id)

    def sorted(self) -> Iterator[TorrentRecord]:
        return (torrent for _, torrent in sorted(self._torrents.items()))

    def among(self, version_ids: list[VersionId]) -> list[VersionId]:
        """Those of these file versions that have a torrent."""
        return [version_id for version_id in version_ids if version_id in self._torrents]

    def of(self, node: str) -> Collection[VersionId]:
        """The file versions whose torrents a node belongs to."""
        return self._of_node.get(node, ())

    def downloads_of(self, node: str) -> int:
        """In how many torrents a node is not complete."""
        return sum(not self[each].members[node].complete for each in self.of(node))

    # --- joining ----------------------------------------------------------------------------------

    def create(self, message: Join, layout: ChunkLayout) -> TorrentRecord:
        """Create a torrent, seeded with a sample of the version's holders."""
        version_id = message.version_id
        unread = full_mask(layout.chunk_count)
        partner_graph = PartnerGraph(self._rng, self._peers_max)
        users = {message.user: None}
        torrent = TorrentRecord(
            version_id, message.file_server, users, layout, unread, partner_graph
        )
        torrent.pack_ends = mask_from_bytes(message.pack_ends or b"")
        self._torrents[version_id] = torrent
        chosen = sorted(self._holders(version_id))
        if len(chosen) > self._peers_max // 2:
            chosen = self._rng.sample(chosen, self._peers_max // 2)
        for holder in chosen:
            self._add_member(torrent, holder, complete=True)
        return torrent

    def join(
        self,
        torrent: TorrentRecord,
        name: str,
        message: Join,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Add a downloading member, or update one that joins again, with the chunks that it
        holds."""
        member = torrent.members.get(name)
        if member is None:
            member = self._add_member(torrent, name, complete=False)
            member.joined_s = now_s
        torrent.users[message.user] = None
        member.can_read = message.can_read
        member.file_workers = message.file_workers or 0
        member.paused = False
        torrent.downloading += member.complete
        member.complete = False

        layout = ChunkLayout(message.size_bytes, message.chunk_size_bytes)
        held = mask_from_bytes(message.held) if layout == torrent.layout else 0
        if not member.trusted:
            member.own, held = held, 0

        # The member now guards those of its chunks that had no guardian. The chunks that it guarded
        # and no longer has need a new one.
        lost = member.guarded & ~held
        found = held & torrent.unread
        torrent.unread ^= found
        for query_id in sorted(torrent.searches):  # the queried nodes may be gone
            search = self._searches[query_id]
            found |= held & search.wanted
            search.wanted &= ~held
            if not search.wanted:
                self._end_search(query_id, now_s, effects)
        member.guarded = (member.guarded | found) & held
        if lost:
            self._take_over(torrent, lost, self._likely_holders(torrent, name), now_s, effects)

        joined = Joined(torrent.version_id, torrent.layout.chunk_size_bytes)
        self._nodes.send(name, joined, effects)
        self._introduce(torrent, name, effects)
        self.update_ticket(torrent)

    def completed(
        self, torrent: TorrentRecord, name: str, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """A member finished its download, or another node announced a replica."""
        member = torrent.members.get(name)
        if member is None:
            self._add_member(torrent, name, complete=True)
            self._introduce(torrent, name, effects)
        else:
            if not member.complete:
                self._download_ended(torrent, name, now_s - member.joined_s)
            member.complete = True
            torrent.stranded.pop(name, None)
            if member.trusted:
                member.guarded |= torrent.unread
                torrent.unread = 0
        if torrent.wanted:
            self.update_ticket(torrent)
        else:
            self._dissolve(torrent)

    def _download_ended(self, torrent: TorrentRecord, name: str, download_s: float) -> None:
        """Note whether a member has kept up, unless there is no other download to compare with."""
        torrent.downloading -= 1
        is_alone = not torrent.downloading and torrent.fastest_s == math.inf
        torrent.fastest_s = min(torrent.fastest_s, download_s)
        if not is_alone:
            self._nodes[name].has_kept_up = has_kept_up(download_s, torrent.fastest_s)

    def _add_member(self, torrent: TorrentRecord, name: str, *, complete: bool) -> Member:
        member = Member(can_read=False, complete=complete)
        torrent.members[name] = member
        torrent.downloading += not complete
        torrent.order.append(name)
        torrent.partner_graph.add(name, self._nodes[name].address.rack)
        self._of_node.setdefault(name, set()).add(torrent.version_id)
        if complete:
            member.guarded |= torrent.unread
            torrent.unread = 0
        return member

    # --- partners ---------------------------------------------------------------------------------

    def _introduce(
        self,
        torrent: TorrentRecord,
        name: str,
        effects: list[TrackerEffect],
        *,
        only_new: bool = False,
    ) -> None:
        """Give a member new partners, and notify both sides of each pair, new or existing."""
        known = [] if only_new else sorted(torrent.partner_graph.of(name))
        familiar = reversed(self._nodes[name].familiar)
        downloads = self.downloads_of(name)
        chosen = known + torrent.partner_graph.choose(name, torrent.order, familiar, downloads)
        for other in chosen:
            self._link(torrent, name, other, effects)
        addresses = [self._nodes[other].address for other in chosen]
        for start in range(0, len(addresses), LOADS_MAX):
            part = addresses[start : start + LOADS_MAX]
            peers = Peers(torrent.version_id, part, torrent.layout.chunk_size_bytes)
            self._nodes.send(name, peers, effects)

    def _link(
        self, torrent: TorrentRecord, name: str, other: str, effects: list[TrackerEffect]
    ) -> None:
        """Make two members partners, and notify ``other``."""
        torrent.partner_graph.link(name, other)
        self._nodes[name].met(other, self._peers_max)
        self._nodes[other].met(name, self._peers_max)
        address = self._nodes[name].address
        peers = Peers(torrent.version_id, [address], torrent.layout.chunk_size_bytes)
        self._nodes.send(other, peers, effects)

    # --- leaving ----------------------------------------------------------------------------------

    def leave(
        self, version_id: VersionId, name: str, now_s: float, effects: list[TrackerEffect]
    ) -> TorrentRecord | None:
        """Remove a node from a torrent. Returns None if it was not a member."""
        torrent = self._torrents.get(version_id)
        if torrent is None or name not in torrent.members:
            return None
        self._remove_member(torrent, name, 0, now_s, effects)
        return torrent

    def lose_node(
        self,
        name: str,
        reading: Mapping[VersionId, int],
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Remove a lost node from all torrents. ``reading``: its leased chunks, by version."""
        for version_id in sorted(self.of(name)):
            orphaned = reading.get(version_id, 0)
            self._remove_member(self._torrents[version_id], name, orphaned, now_s, effects)
        for query_id, search in list(self._searches.items()):
            if name in search.waiting:
                self._handle_reply(query_id, name, 0, now_s, effects)

    def _remove_member(
        self,
        torrent: TorrentRecord,
        name: str,
        orphaned: int,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Remove a member and find new guardians for its chunks.

        At this point a lost node may still be a member of other torrents.
        """
        member = torrent.members.pop(name)
        torrent.downloading -= not member.complete
        torrent.order.remove(name)
        torrent.stranded.pop(name, None)
        self._forget_membership(name, torrent.version_id)
        likely = self._likely_holders(torrent, name)
        partners = torrent.partner_graph.remove(name)
        if not torrent.wanted:
            self._dissolve(torrent)
            return
        self._take_over(torrent, member.guarded | orphaned, likely, now_s, effects)
        for other in partners:
            if torrent.partner_graph.lacks(other):
                self._introduce(torrent, other, effects, only_new=True)
        self.update_ticket(torrent)

    def revoke(
        self, torrent: TorrentRecord, cause: RangeFailed, effects: list[TrackerEffect]
    ) -> None:
        """The source has changed: make all downloading members discard their chunks.

        Replicas stay valid, because all of their chunks were read before the change.
        """
        for name, member in sorted(torrent.members.items()):
            if not member.complete:
                revoked = Revoked(torrent.version_id, cause.reason, cause.unreadable)
                self._nodes.send(name, revoked, effects)
        self._dissolve(torrent)

    def _dissolve(self, torrent: TorrentRecord) -> None:
        del self._torrents[torrent.version_id]
        for user in torrent.users:
            self._ledger(torrent.file_server).withdraw(torrent.version_id, user)
        for query_id in torrent.searches:
            del self._searches[query_id]
            self._timers.set(query_id, None)
        for name in torrent.members:
            self._forget_membership(name, torrent.version_id)

    def _forget_membership(self, name: str, version_id: VersionId) -> None:
        of_node = self._of_node[name]
        of_node.discard(version_id)
        if not of_node:
            del self._of_node[name]

    # --- reads from the file server ---------------------------------------------------------------

    def update_ticket(self, torrent: TorrentRecord) -> None:
        """Queue or withdraw the torrent's ticket, depending on whether it has chunks to read."""
        ledger = self._ledger(torrent.file_server)
        for user in torrent.users:
            if torrent.needs_slot:
                ledger.enqueue(torrent.version_id, user, left_bytes=torrent.left_bytes)
            else:
                ledger.withdraw(torrent.version_id, user)

    def pause_reading(self, name: str, message: PauseReading) -> TorrentRecord | None:
        """Record whether a member takes leases. Returns None if it is not a member."""
        torrent = self._torrents.get(message.version_id)
        if torrent is None or name not in torrent.members:
            return None
        torrent.members[name].paused = message.paused
        return torrent

    def reading_begins(self, torrent: TorrentRecord, name: str, chunks: int, now_s: float) -> None:
        """A member has a lease for chunks that were unread, or that it cannot get from peers."""
        torrent.members[name].reading += 1
        if chunks & ~torrent.unread & ~torrent.reread:
            torrent.reread |= chunks
            torrent.reread_s = now_s
        torrent.unstrand(name, chunks)
        torrent.unread &= ~chunks
        self.update_ticket(torrent)

    def reading_ends(self, torrent: TorrentRecord, name: str, chunks: int, held: int) -> None:
        """A member released its lease for ``chunks``, of which it holds ``held``."""
        member = torrent.members.get(name)
        read = 0
        if member is not None:
            member.lease_ended()
            if member.trusted:
                read = chunks & held
                member.guarded |= read
            else:
                member.own |= chunks & held
        torrent.unstrand(name, chunks & held)  # a report may have crossed the lease
        torrent.unread &= ~read
        self._orphan(torrent, chunks & ~read)
        self.update_ticket(torrent)

    def reading_ran_out(
        self,
        torrent: TorrentRecord,
        name: str,
        chunks: int,
        granted_s: float,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """A read lease expired. Other members may have fetched some of its chunks."""
        member = torrent.members.get(name)
        likely: list[str] = []
        if member is not None:
            member.lease_ended()
            member.read_failed(granted_s, now_s)
            likely = self._likely_holders(torrent, name)
        self._take_over(torrent, chunks, likely, now_s, effects)
        self.update_ticket(torrent)

    # --- guardians ------------------------------------------------------------------------------

    def _take_over(
        self,
        torrent: TorrentRecord,
        chunks: int,
        likely: list[str],
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Find a new guardian for chunks: a complete member, or else one among ``likely``."""
        if not chunks:
            return
        reliable = self._complete_member(torrent) is not None or self._enlist_holder(
            torrent, effects
        )
        if reliable or not likely:
            self._orphan(torrent, chunks)
            return
        self._search(torrent, chunks, likely, now_s, effects)

    def _likely_holders(self, torrent: TorrentRecord, name: str) -> list[str]:
        """The members to query for the chunks that ``name`` guarded."""
        partners = torrent.partner_graph.of(name)
        others: list[str] = []
        if len(partners) < QUERIED_MIN:
            others = [
                other
                for other, member in torrent.members.items()
                if other != name and other not in partners
                if member.trusted and not self._nodes[other].silent
            ]
            others = self._rng.sample(others, min(len(others), QUERIED_MIN - len(partners)))
        return sorted(partners) + others

    def _enlist_holder(self, torrent: TorrentRecord, effects: list[TrackerEffect]) -> bool:
        """Add another replica holder to the torrent. Returns whether there was one."""
        for name in sorted(self._holders(torrent.version_id)):
            if name not in torrent.members and not self._nodes[name].silent:
                self._add_member(torrent, name, complete=True)
                self._introduce(torrent, name, effects)
                return True
        return False

    def _complete_member(self, torrent: TorrentRecord) -> Member | None:
        """A trusted, responsive member that has every chunk."""
        for name, member in torrent.members.items():
            if member.complete and member.trusted and not self._nodes[name].silent:
                return member
        return None

    def _orphan(self, torrent: TorrentRecord, chunks: int) -> None:
        """Assign unguarded chunks to a complete member, or else mark them unread."""
        member = self._complete_member(torrent)
        if member is not None:
            member.guarded |= chunks
        else:
            torrent.unread |= chunks

    def missing(
        self,
        name: str,
        message: Missing,
        now_s: float,
        effects: list[TrackerEffect],
        leased: int = 0,
    ) -> TorrentRecord | None:
        """A member cannot get chunks: query their guardians, and introduce these to the member.

        ``leased``: the chunks that are being read. Returns None if it is not a member.
        """
        torrent = self._torrents.get(message.version_id)
        if torrent is None or name not in torrent.members:
            return None
        wanted = mask_from_bytes(message.wanted)
        if message.unreachable and self._strand(torrent, name, wanted, message.unreachable, now_s):
            return torrent
        # Ignore a report of chunks that no node has read yet. While the file server pauses, every
        # member sends one each second.
        if not wanted & (torrent.reread | ~(torrent.unread | leased)):
            return torrent

        searches = [self._searches[query_id] for query_id in sorted(torrent.searches)]
        suspect: dict[str, None] = {
            search.suspect: None
            for search in searches
            if search.suspect is not None and search.wanted & wanted
        }
        for other in list(torrent.order):
            member = torrent.members[other]
            chunks = member.guarded & wanted
            if not chunks or other == name:
                continue
            member.guarded ^= chunks
            wanted ^= chunks
            self._search(torrent, chunks, [other], now_s, effects, suspect=other)
            suspect[other] = None

        # Introduce existing partners again too: the dialling side may have given up while the
        # other still waits. Include guardians that are already being queried for another member.
        found = [other for other in suspect if other != name and other in torrent.members]
        if not torrent.partner_graph.of(name).isdisjoint(found):
            # A partner has the chunks but did not deliver. Another one may be less busy.
            found += torrent.partner_graph.choose_one(name, torrent.order)
        for other in found:
            self._link(torrent, name, other, effects)
            self._link(torrent, other, name, effects)
        return torrent

    def _strand(
        self, torrent: TorrentRecord, name: str, wanted: int, unreachable: list[str], now_s: float
    ) -> bool:
        """Queue a member for the wanted chunks whose guardians it cannot reach, if it can read.

        Returns whether there are any.
        """
        guarded = 0
        for other in unreachable:
            if other in torrent.members:
                guarded |= torrent.members[other].guarded
        for query_id in torrent.searches:  # a guardian guards nothing while it is being queried
            if self._searches[query_id].suspect in unreachable:
                guarded |= self._searches[query_id].wanted
        member = torrent.members[name]
        if wanted & guarded and member.can_read and not member.complete:
            torrent.stranded[name] = Stranded(wanted & guarded, now_s)
        else:
            torrent.stranded.pop(name, None)
        self.update_ticket(torrent)
        return name in torrent.stranded

    def distrust(
        self, message: ReportCorrupt, now_s: float, effects: list[TrackerEffect]
    ) -> TorrentRecord | None:
        """Handle a report of a corrupt chunk: in this torrent the sender no longer guards chunks,
        and reads only for itself.

        One report is enough, because the reporter will not ask that node again and needs another
        source. It applies to this torrent only, or a reporter with faulty memory could exclude the
        whole cluster. Returns None if the sender is not a member.
        """
        if message.node in self._nodes:
            self._nodes.send(message.node, Suspected(message.version_id), effects)
        torrent = self._torrents.get(message.version_id)
        member = torrent.members.get(message.node) if torrent is not None else None
        if torrent is None or member is None:
            return None
        member.trusted = False
        chunks, member.guarded = member.guarded, 0
        member.own |= chunks
        likely = self._likely_holders(torrent, message.node)
        self._take_over(torrent, chunks, likely, now_s, effects)
        self.update_ticket(torrent)
        return torrent

    # --- searches -------------------------------------------------------------------------------

    def _search(
        self,
        torrent: TorrentRecord,
        chunks: int,
        nodes: list[str],
        now_s: float,
        effects: list[TrackerEffect],
        suspect: str | None = None,
    ) -> None:
        """Ask nodes which of these chunks they have."""
        query_id = self._next_query_id
        self._next_query_id += 1
        self._searches[query_id] = Search(torrent.version_id, chunks, set(nodes), suspect)
        torrent.searches.add(query_id)
        self._timers.set(query_id, now_s + self._query_s)
        query = Query(torrent.version_id, query_id, mask_to_bytes(chunks))
        for node in nodes:
            self._nodes.send(node, query, effects)

    def holding(
        self, name: str, message: Holding, now_s: float, effects: list[TrackerEffect]
    ) -> TorrentRecord | None:
        """Handle a reply to a query. Returns None if the search no longer waits for it."""
        search = self._searches.get(message.query_id)
        if search is None or name not in search.waiting:
            return None
        held = mask_from_bytes(message.held)
        self._handle_reply(message.query_id, name, held, now_s, effects)
        return self._torrents.get(search.version_id)

    def _handle_reply(
        self,
        query_id: int,
        name: str,
        held: int,
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Make a queried node the guardian of the wanted chunks that it holds."""
        search = self._searches[query_id]
        search.waiting.discard(name)
        torrent = self._torrents[search.version_id]
        member = torrent.members.get(name)
        if member is not None and member.trusted:
            member.guarded |= held & search.wanted
            search.wanted &= ~held
        if not search.wanted or not search.waiting:
            self._end_search(query_id, now_s, effects)

    def _end_search(self, query_id: int, now_s: float, effects: list[TrackerEffect]) -> None:
        """End a search. Chunks that were not found must be read again."""
        search = self._searches.pop(query_id)
        self._timers.set(query_id, None)
        torrent = self._torrents[search.version_id]
        torrent.searches.discard(query_id)
        if search.suspect in torrent.members:
            likely = self._likely_holders(torrent, search.suspect)
            self._take_over(torrent, search.wanted, likely, now_s, effects)
        else:
            self._orphan(torrent, search.wanted)
        self.update_ticket(torrent)

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``end_searches`` is next due."""
        return self._timers.next_at_s()

    def end_searches(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """End the searches that timed out, and mark the nodes that did not reply as silent."""
        for query_id in self._timers.pop_due(now_s):
            for name in self._searches[query_id].waiting:
                self._nodes[name].silent = True
            self._end_search(query_id, now_s, effects)

    def check(self, leased: Mapping[VersionId, int]) -> None:
        """Assert the invariants. ``leased``: the chunks being read, by version."""
        self._timers.check()
        for version_id, torrent in self._torrents.items():
            assert version_id == torrent.version_id, "a torrent is indexed under the wrong id"
            self._check_torrent(torrent, leased.get(version_id, 0))
            waiting = self._ledger(torrent.file_server).waiting()
            queued = {user for ticket, user in waiting if ticket == version_id}
            wanted = torrent.users.keys() if torrent.needs_slot else set()
            assert queued == wanted, "a ticket without unread chunks, or none with some"
        for query_id, search in self._searches.items():
            assert query_id in self._torrents[search.version_id].searches, "a search has no torrent"
        for name, version_ids in self._of_node.items():
            for version_id in version_ids:
                assert name in self._torrents[version_id].members, "a stale membership entry"

    def _check_torrent(self, torrent: TorrentRecord, leased: int) -> None:
        known = torrent.unread | leased
        for query_id in torrent.searches:
            known |= self._searches[query_id].wanted
            ends = self._timers.at_s(query_id) is not None
            assert ends, "a search has no timeout"
        for node, member in torrent.members.items():
            assert node in self._nodes, "a member is not connected"
            assert torrent.version_id in self._of_node[node], "a membership is not indexed"
            known |= member.guarded
        for node, stranded in torrent.stranded.items():
            assert stranded.chunks and not torrent.members[node].complete, "stranded without a need"
        torrent.partner_graph.check()
        assert torrent.downloading == sum(
            not member.complete for member in torrent.members.values()
        )
        assert known == full_mask(torrent.layout.chunk_count), "a chunk is lost"
        assert sorted(torrent.order) == sorted(torrent.members), "members and their order differ"
