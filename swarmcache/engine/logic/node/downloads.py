"""The life cycle of every download, from request to reply.

The first request for a file version starts its download, and later ones wait for the same. The
download reserves disk space and joins the file's torrent. Its chunks then come from peers
(``torrenting/download.py``), or from the file server under a lease (``reads.py``). After the last
chunk the file is published, and every request gets the copy.

A download can outlive its requests. For example, a job that has waited too long gets the original
path, while the download goes on for the next job.

Invariants: a request gets exactly one reply; a download that a client waits for makes progress, or
waits for a slot, the file server, a busy peer or a pipeline, or falls back to the original path
within ``stall_s``.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from swarmcache.chunks import mask_to_bytes
from swarmcache.engine.logic.groups import BaseGroup, PackGroup, nominal_size_bytes
from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.events import NodeEffect
from swarmcache.engine.logic.node.fetching import Fetching, Interest, Progress
from swarmcache.engine.logic.node.leases import Leases
from swarmcache.engine.logic.node.pending_io import PendingIO
from swarmcache.engine.logic.node.phases import Phase, Step
from swarmcache.engine.logic.node.preemption import PipelineRotation, SpanCuts
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.stalls import why_stalled
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.open_members import NODE_MAX_BYTES
from swarmcache.engine.logic.node.torrenting.pipelines import FetchEnded, InFlight, PipelineId
from swarmcache.engine.logic.node.torrenting.spans import buffer_max_bytes
from swarmcache.engine.logic.node.torrents import Torrents
from swarmcache.engine.logic.timers import Timers
from swarmcache.engine.wire import control
from swarmcache.errors import ReasonCode
from swarmcache.values.ids import VersionId

DOWNLOADS_MAX = 4096  # half of this per user, since downloads outlive their clients
NODE = ""  # the user on whose behalf a repair runs, so that no real user can cancel it


class Downloads:
    """The downloads of one node. ``wanted`` has the state of each, by version id.

    ``on_group_ended`` is told whether the group is complete. ``on_idle`` gets each file version
    whose last I/O has ended while it has no download.
    """

    def __init__(
        self,
        wanted: dict[VersionId, Fetching],
        flights: InFlight,
        session: Session,
        torrents: Torrents,
        leases: Leases,
        stall_s: float,
        on_group_ended: Callable[[BaseGroup, bool, float, list[NodeEffect]], None],
        on_idle: Callable[[VersionId, list[NodeEffect]], None],
        file_workers: int,
    ) -> None:
        self._session = session
        self._torrents = torrents
        self._leases = leases
        self._stall_s = stall_s
        self._on_group_ended = on_group_ended
        self._on_idle = on_idle
        self._file_workers = file_workers
        self._requests: dict[int, VersionId] = {}
        self._in_memory: set[VersionId] = set()  # the downloads that have ``open_members``
        self._rotation = PipelineRotation(wanted, flights)
        self.wanted = wanted
        self.flights = flights
        self.cuts = SpanCuts(flights)
        self.pending_io = PendingIO()
        self.timers: Timers[VersionId] = Timers()

    # --- start ------------------------------------------------------------------------------------

    def want(self, event: ev.FileWanted, now_s: float, effects: list[NodeEffect]) -> None:
        """Attach a request to the download of its file, and start that if there is none."""
        if event.is_counted:
            self._session.count_misses(1)

        version_id = event.version.version_id
        fetching = self.wanted.get(version_id)
        if fetching is None:
            if self._fetches_too_many(event.user):
                reason = "this node has reached its limit of concurrent downloads"
                effects.append(
                    ev.AnswerOriginal(event.request, version_id, reason, ReasonCode.OVERLOADED)
                )
                return
            interest = Interest({event.user: None}, event.can_read, event.needs_client)
            fetching = self._begin_fetching(event, interest, now_s, effects)
        elif _changes_join(event, fetching.interest):
            fetching.interest.add_user(event.user, event.can_read)
            self.join_again(version_id, effects)  # or else once it has space
            self._revive(fetching, now_s, effects)

        if event.leaves_reference:
            fetching.interest.add_reference(event.user)
        fetching.interest.add_request(event.request, now_s)
        self._requests[event.request] = version_id
        self._session.schedule_heartbeat(now_s)
        self._arm(version_id, now_s)

    def _revive(self, fetching: Fetching, now_s: float, effects: list[NodeEffect]) -> None:
        """Go on with a download if it is cancelled. Its timeouts start again."""
        if fetching.interest.is_cancelled:
            fetching.interest.revive()
            fetching.progress.made(now_s)
            fetching.reports.postpone_reachability_check(now_s)
            self.advance(fetching.version.version_id, now_s, effects)

    def _fetches_too_many(self, user: str) -> bool:
        count, user_max = len(self.wanted), DOWNLOADS_MAX // 2
        if count < user_max:
            return False
        of_user = sum(each.interest.user == user for each in self.wanted.values())
        return count >= DOWNLOADS_MAX or of_user >= user_max

    def repair(self, event: ev.CopyWanted, now_s: float, effects: list[NodeEffect]) -> None:
        """Repair a copy from peers. At the download limit, leave that to the next request."""
        version_id = event.version.version_id
        if version_id not in self.wanted and len(self.wanted) < DOWNLOADS_MAX:
            self.begin_unrequested(event, False, now_s, effects)

        if (fetching := self.wanted.get(version_id)) is not None:
            fetching.interest.add_reference(NODE)
            self._revive(fetching, now_s, effects)

    def begin_unrequested(
        self, event: ev.CopyWanted, can_read: bool, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Start a download that has no request of its own: a repair, or a group."""
        self._begin_fetching(event, Interest({event.user: None}, can_read), now_s, effects)
        self._session.schedule_heartbeat(now_s)
        self._arm(event.version.version_id, now_s)

    def _begin_fetching(
        self,
        event: ev.FileWanted | ev.CopyWanted,
        interest: Interest,
        now_s: float,
        effects: list[NodeEffect],
    ) -> Fetching:
        version_id = event.version.version_id
        fetching = Fetching(
            event.version,
            event.file_server,
            event.chunk_size_bytes,
            self._stall_s * (event.stall_factor if isinstance(event, ev.FileWanted) else 1),
            interest,
            Progress(now_s, reading=self._leases.reads(version_id)),
        )
        self.wanted[version_id] = fetching
        self._torrents.stop_serving(version_id, now_s)
        self._reserve(fetching, effects)
        return fetching

    def _reserve(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        """Reserve disk space for a blocked download, unless earlier I/O of its file is pending."""
        version_id = fetching.version.version_id
        if version_id not in self.pending_io:
            fetching.take(Step.UNBLOCKED)
            self.pending_io.begin(version_id)
            effects.append(ev.ReserveSpace(fetching.version, fetching.chunk_size_bytes))

    def retry(self, former: Fetching, reason: str, now_s: float, effects: list[NodeEffect]) -> None:
        """Restart a download after a disk error, possibly on another disk."""
        version_id = former.version.version_id
        fetching = former.retry(now_s)
        self.abandon(version_id, reason, now_s, effects)
        self.wanted[version_id] = fetching
        self._reserve(fetching, effects)
        self._arm(version_id, now_s)

    # --- progress ---------------------------------------------------------------------------------

    def advance(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Request chunks, announce new ones, and publish the file once it is complete."""
        fetching = self.wanted.get(version_id)
        if fetching is None:
            return
        download = fetching.download
        if download is not None and fetching.on_disk:
            self._share_memory(fetching, effects)
            if not download.complete:
                if not fetching.interest.is_cancelled:
                    self._request(version_id, download, now_s, effects)
            elif fetching.phase is Phase.TRANSFERRING and not fetching.unpacking:
                fetching.take(Step.COMPLETED)
                self.pending_io.begin(version_id)
                self.cut_long_spans(version_id, effects)  # the duplicates of the endgame
                effects.append(ev.PublishFile(version_id))
            effects.extend(download.announcements(now_s))
        self._arm(version_id, now_s)

    def _share_memory(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        """Set a group's limit, and take no leases while its memory waits for the disk."""
        members = fetching.open_members
        if members is None:
            return
        version_id = fetching.version.version_id
        self._in_memory.add(version_id)
        members.limit_bytes = NODE_MAX_BYTES // len(self._in_memory)
        members.workers = self._file_workers

        paused = members.is_full and members.waits_for_disk
        # A holder's group is never read from the file server, so the tracker need not know.
        is_of_holders = isinstance(fetching.version, BaseGroup) and fetching.version.is_of_holders
        has_changed = paused != fetching.membership.paused
        if has_changed and self._session.is_registered and not is_of_holders:
            fetching.membership.set_paused(paused)
            self._session.send(control.PauseReading(version_id, paused), effects)

    def packs_unpacked(
        self, event: ev.PacksUnpacked, now_s: float, effects: list[NodeEffect]
    ) -> None:
        fetching = self.wanted.get(event.version_id)
        if fetching is not None and fetching.open_members is not None:
            for member in event.members:
                fetching.open_members.unpacked(member)
            fetching.progress.made(now_s)
            self.advance(event.version_id, now_s, effects)

    def _request(
        self, version_id: VersionId, download: Download, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Send as many chunk requests as the download and the node's buffers allow."""
        of_packs = isinstance(self.wanted[version_id].version, PackGroup)
        max_bytes = buffer_max_bytes(self._file_workers, of_packs=of_packs)
        max_bytes = min(max_bytes, self.flights.buffers_bytes_max)
        download.pace.set_rate(self.flights.rate.bytes_per_s, len(self.wanted), max_bytes)
        download.share_window(*self.flights.others_than(version_id))

        buffer_bytes = download.pace.buffer_bytes
        capacity = self.flights.capacity(buffer_bytes)
        requests = download.requests(now_s, capacity)
        if len(requests) >= capacity:
            self.flights.starve(version_id)
        waits = capacity <= 0 and any(map(download.lacks_pipeline_to, download.peers.values()))
        self.wanted[version_id].queueing.set_waiting_for_pipeline(waits, now_s)

        for request in requests:
            self.pending_io.begin(version_id)
            self.flights.begin(request, buffer_bytes, now_s)
            self.cuts.request_began(request, now_s)
        effects.extend(requests)

    def cut_late_spans(self, now_s: float, effects: list[NodeEffect]) -> None:
        """End the long spans that have taken too long; see ``preemption.py``."""
        self._cut(self.cuts.take_late(now_s, self._has_hedge), effects)

    def _has_hedge(self, pipeline: PipelineId) -> bool:
        version_id, number = pipeline
        fetching = self.wanted.get(version_id)
        return bool(fetching and fetching.download and fetching.download.has_hedge_on(number))

    def cut_long_spans(self, version_id: VersionId, effects: list[NodeEffect]) -> None:
        """End the long spans of a download that needs them no more."""
        self._cut(self.cuts.take_all_of(version_id), effects)

    def _cut(self, cuts: list[ev.CutPipeline], effects: list[NodeEffect]) -> None:
        for cut in cuts:
            fetching = self.wanted.get(cut.version_id)
            if fetching is not None and fetching.download is not None:
                fetching.download.drain(cut.pipeline)
        effects.extend(cuts)

    def span_progressed(self, event: ev.SpanProgressed, now_s: float) -> None:
        """Count the bytes of a span that is still under way, unless its peer keeps failing."""
        fetching = self.wanted.get(event.version_id)
        if fetching is not None and fetching.has_working_peer(event.node):
            fetching.progress.made(now_s)
            fetching.reports.postpone_reachability_check(now_s)
            self._torrents.busy.received(event.node, now_s)

    def span_late(self, event: ev.SpanLate, now_s: float, effects: list[NodeEffect]) -> None:
        """Let the endgame repeat the long spans that wait for this peer."""
        fetching = self.wanted.get(event.version_id)
        if fetching is not None and fetching.download is not None:
            fetching.download.span_late(event.chunk, event.node)
            self.advance(event.version_id, now_s, effects)

    def peer_delays(
        self, version_id: VersionId, node: str, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Handle a partner's notice that its responses are late."""
        fetching = self.wanted[version_id]
        download = fetching.download
        if download is None or not fetching.has_working_peer(node):
            return

        self._torrents.busy.answered(fetching, now_s)
        if download.peer_delays(node):
            effects.append(ev.KeepWaiting(version_id, download.peers[node].address))
        self._arm(version_id, now_s)

    def fetch_ended(
        self, event: FetchEnded, request: ev.FetchChunk, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Apply the outcome of a chunk request, and resume the downloads that lacked a pipeline."""
        was_cut = self.cuts.request_ended(request, now_s)
        if not isinstance(event, ev.PeerUnreachable):
            self._torrents.unreachable.reached(event.node, data_port=True)
        self.end_io(event.version_id, effects)
        if isinstance(event, ev.ChunkMismatched):
            self._torrents.distrust(event.node, event.version_id, now_s, effects)
        fetching = self.wanted.get(event.version_id)
        if fetching is not None and fetching.download is not None:
            download = fetching.download
            match event:
                case ev.ChunkArrived():
                    held = download.held
                    download.chunk_arrived(
                        event.chunk,
                        event.node,
                        now_s,
                        event.turnaround_s,
                        event.receive_s,
                        reused=event.reused,
                    )
                    fetching.reports.postpone_reachability_check(now_s)
                    if not event.reused:
                        self._torrents.delivered(fetching, event.node, now_s, effects)
                    if download.held != held:
                        fetching.progress.made(now_s)
                    self._rotation.delivered(fetching, request, now_s)
                case ev.SpanCut():
                    self._span_cut(fetching, download, event, now_s, effects)
                case ev.ChunkMismatched():
                    download.chunk_corrupt(event.chunk, event.node, now_s)
                case ev.PeerLacksChunk():
                    download.chunk_absent(event.chunk, event.node, now_s)
                case ev.PeerRefused():
                    download.peer_busy(event.chunk, event.node, now_s)
                    self._torrents.busy.answered(fetching, now_s)
                case ev.PeerUnreachable():
                    download.peer_failed(event.chunk, event.node, now_s, event.reason)

        if was_cut:
            self._rotation.choose_successor(request)
        if successor := self._rotation.hand_over(request, now_s):
            self.advance(successor, now_s, effects)
        self.advance(event.version_id, now_s, effects)
        for version_id in self.flights.take_starved():
            self.advance(version_id, now_s, effects)

    def _span_cut(
        self,
        fetching: Fetching,
        download: Download,
        event: ev.SpanCut,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        held = download.held
        download.span_cut(event.chunk, event.node, event.count, now_s)

        if event.count:
            fetching.reports.postpone_reachability_check(now_s)
            self._torrents.delivered(fetching, event.node, now_s, effects)
        if download.held != held:
            fetching.progress.made(now_s)

    def end_io(self, version_id: VersionId, effects: list[NodeEffect]) -> None:
        """One I/O operation has ended. After the last one, a blocked download starts."""
        if self.pending_io.end(version_id, effects):
            fetching = self.wanted.get(version_id)
            if fetching is not None and fetching.phase is Phase.BLOCKED:
                self._reserve(fetching, effects)
            elif fetching is None:
                self._on_idle(version_id, effects)

    # --- end --------------------------------------------------------------------------------------

    def published(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Finish a download whose file is in place: reply, tell the tracker, and seed it."""
        fetching = self.wanted.get(version_id)
        if fetching is None or fetching.phase is not Phase.PUBLISHING:
            self.end_io(version_id, effects)
            return
        assert fetching.download is not None, "published without a download"
        effects.extend(fetching.download.announcements(math.inf))
        fetching.take(Step.PUBLISHED)
        del self.wanted[version_id]
        if isinstance(fetching.version, BaseGroup):
            self._on_group_ended(fetching.version, True, now_s, effects)
        self.end_io(version_id, effects)
        self._answer_cached(fetching, effects)
        if fetching.version.size_bytes:
            self._session.send(control.Replicas([version_id]), effects)
        self._torrents.complete(version_id, fetching, now_s, effects)

    def answer_blocked(
        self, version_id: VersionId, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """The file has arrived by another route: reply to the requests of its blocked download.

        Partners introduced in the meantime have had no announcement yet.
        """
        fetching = self.wanted.get(version_id)
        if fetching is not None:
            fetching.take(Step.REPLICA_ADDED)
            del self.wanted[version_id]
            self._answer_cached(fetching, effects)
            self._torrents.greet_all(version_id, now_s, effects)

    def _answer_cached(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        version_id = fetching.version.version_id
        self._disarm(version_id)
        for request in fetching.interest.requests:
            del self._requests[request]
            effects.append(ev.AnswerCached(request, version_id))

    def withdraw(self, request: int, now_s: float) -> Fetching | None:
        """End a request without a reply. Returns the download that it waited for, if any."""
        if (version_id := self._requests.pop(request, None)) is None:
            return None
        fetching = self.wanted[version_id]
        fetching.interest.end_request(request)
        self._arm(version_id, now_s)
        return fetching

    def request_gone(self, event: ev.RequestGone, now_s: float, effects: list[NodeEffect]) -> None:
        if (fetching := self.withdraw(event.request, now_s)) is None:
            return
        if event.cancel and not fetching.must_finish:
            self.abandon(fetching.version.version_id, "the request was cancelled", now_s, effects)

    def abandon(
        self,
        version_id: VersionId,
        reason: str,
        now_s: float,
        effects: list[NodeEffect],
        reason_code: str = ReasonCode.OTHER,
        *,
        keep: bool = False,
        unreadable: bool = False,
        regroup: bool = False,
    ) -> None:
        """End a download without a copy; its requests get the original path.

        ``keep``: leave the partial file for a later attempt. ``unreadable`` and ``regroup`` are
        passed on in each ``AnswerOriginal``.
        """
        fetching = self.wanted.pop(version_id, None)
        if fetching is None:
            return
        has_partial_file = fetching.phase is not Phase.BLOCKED
        fetching.take(Step.GIVEN_UP)

        for request in fetching.interest.take_requests():
            del self._requests[request]
            effects.append(
                ev.AnswerOriginal(request, version_id, reason, reason_code, unreadable, regroup)
            )

        self._disarm(version_id)
        self.cut_long_spans(version_id, effects)
        self._leases.cancel(version_id, reason)
        # A group may have a claim before it has joined.
        if fetching.membership.joined or isinstance(fetching.version, BaseGroup):
            self._session.send(control.Leave(version_id), effects)
        self._torrents.leave(version_id, now_s, effects)
        if has_partial_file:
            self.pending_io.drop(version_id, effects, keep=keep)
        if isinstance(fetching.version, BaseGroup):
            self._on_group_ended(fetching.version, False, now_s, effects)

    def source_changed(
        self, cause: control.RangeFailed | control.Revoked, now_s: float, effects: list[NodeEffect]
    ) -> None:
        code, unreadable = ReasonCode.SOURCE_CHANGED, cause.unreadable
        self.abandon(cause.version_id, cause.reason, now_s, effects, code, unreadable=unreadable)

    # --- the tracker ------------------------------------------------------------------------------

    def join(self, fetching: Fetching, effects: list[NodeEffect]) -> None:
        """Tell the tracker that this node wants the file, and which chunks it has."""
        assert fetching.download is not None, "joining before space is reserved"
        fetching.membership.join()
        for user in fetching.interest.users:  # the torrent queues for a slot once per user
            join = control.Join(
                fetching.version.version_id,
                fetching.file_server,
                user,
                nominal_size_bytes(fetching.download.layout),
                fetching.chunk_size_bytes,
                mask_to_bytes(fetching.download.held),
                self.can_read(fetching),
            )
            if isinstance(fetching.version, PackGroup):
                join.pack_ends = mask_to_bytes(fetching.version.layout.last_chunks())
                if self._file_workers:
                    join.file_workers = self._file_workers
            self._session.send(join, effects)

    def join_again(self, version_id: VersionId, effects: list[NodeEffect]) -> None:
        """Repeat ``Join``, which says what this node holds and whether it can read the file."""
        fetching = self.wanted.get(version_id)
        if fetching is not None and fetching.membership.joined and fetching.on_disk:
            self.join(fetching, effects)

    def can_read(self, fetching: Fetching) -> bool:
        """Whether a client has passed the source, and no read of it hangs."""
        version_id = fetching.version.version_id
        return fetching.interest.can_read and all(
            lease.version_id != version_id for lease in self._leases.hung()
        )

    def joined(self, message: control.Joined, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle the tracker's reply to ``Join``, which names the torrent's chunk size."""
        fetching = self.wanted.get(message.version_id)
        if fetching is None or message.chunk_size_bytes == fetching.chunk_size_bytes:
            return
        # The torrent uses another chunk size (the settings differ): restart with that one.
        fetching.change_chunk_size(message.chunk_size_bytes)
        self._leases.cancel(message.version_id, "the torrent uses a different chunk size")
        self.pending_io.drop(message.version_id, effects, keep=False)
        self._reserve(fetching, effects)
        self._arm(message.version_id, now_s)

    def renewed(self, message: control.Renewed, now_s: float) -> None:
        """Note from a heartbeat's reply which downloads wait for a slot or for a slow read."""
        waiting, slow = set(message.waiting), set(message.slow or ())
        for version_id, fetching in self.wanted.items():
            fetching.membership.set_waiting_for_slot(version_id in waiting)
            if version_id in slow:
                fetching.progress.read_was_slow(now_s)
            if version_id in waiting:
                fetching.progress.made(now_s)
                self._arm(version_id, now_s)

    # --- time -------------------------------------------------------------------------------------

    def _arm(self, version_id: VersionId, now_s: float) -> None:
        """Schedule the next tick of one download."""
        self.timers.set_by(version_id, self.wanted[version_id].due_s(now_s))

    def _disarm(self, version_id: VersionId) -> None:
        """Cancel a download's timer and its requests for buffers and memory."""
        self.timers.set(version_id, None)
        self.flights.forget(version_id)
        self._in_memory.discard(version_id)

    def tick(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle one download's timeouts, and report the chunks that it cannot get."""
        fetching = self.wanted[version_id]
        if fetching.is_abandoned(now_s):
            self.abandon(version_id, "no client is waiting for the file", now_s, effects, keep=True)
            return
        for request in fetching.take_timed_out(now_s):
            del self._requests[request]
            reason, reason_code = why_stalled(fetching, self._session, self._torrents, now_s)
            effects.append(ev.AnswerOriginal(request, version_id, reason, reason_code))
        if missing := fetching.take_missing_report(now_s):
            self._session.send(control.Missing(version_id, mask_to_bytes(missing)), effects)
        if fetching.take_reachability_check(now_s):
            self._torrents.report_stranded(fetching, now_s, effects)
        self.advance(version_id, now_s, effects)

    def check(self) -> None:
        """Assert the invariants."""
        self.timers.check()
        self.flights.check()
        self.cuts.check()
        self._rotation.check()
        self.pending_io.check()
        for request, version_id in self._requests.items():
            assert request in self.wanted[version_id].interest.requests, "a request is lost"
        for version_id, fetching in self.wanted.items():
            for request in fetching.interest.requests:
                assert self._requests[request] == version_id, "a request would be answered twice"
            fetching.check()


def _changes_join(event: ev.FileWanted, interest: Interest) -> bool:
    """Whether a request revives a download, or brings it a new user or its first source."""
    brings_source = event.can_read and not interest.can_read
    return interest.is_cancelled or event.user not in interest.users or brings_source
