"""One download: its phase, and the timeouts that follow from what it waits for.

The classes in ``node/`` keep the facts. ``torrenting/download.py`` schedules the chunks.

A request times out after ``stall_s`` without progress, however long the whole download takes. With
a ``stall_s`` of 5 s, a download that gets a chunk every 4 s never times out. Three waits may be
longer:

* While the local disk works on the file, the timeout is ``DISK_TIMEOUT_FACTOR`` times as long, and
  each step of that work is progress.
* A wait for the file server may last ``FILE_SERVER_WAIT_S``. A fallback would not help, because the
  original is on that server too.
* The same limit applies while the download is *queued*: its peers answer that they are busy, or
  other downloads have all of the node's pipelines.

A download without requests continues as long as it makes progress or is queued, unless it is
cancelled (``cancellations.py``). A group has no requests of its own, and is abandoned when a
request would time out.

Invariant: ``due_s`` is never later than the next timeout of a request or of the download.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic import waits
from swarmcache.engine.logic.groups import Group
from swarmcache.engine.logic.node.events import DiskProgressed, SpaceReserved
from swarmcache.engine.logic.node.phases import Phase, Step, phase_after
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers
from swarmcache.engine.logic.node.torrenting.upload_slots import DELAYED_S
from swarmcache.engine.wire.control import PROGRESS_MAX, SLOW_READ_S
from swarmcache.values.ids import VersionId

# The timeout is this many times longer while the local disk reserves, recovers or publishes the
# file, since nothing else can make progress then.
DISK_TIMEOUT_FACTOR = 12
FILE_SERVER_WAIT_S = waits.FILE_SERVER_WAIT_S
# A download without requests is abandoned after this long without progress. Its chunks stay on disk
# for the next request.
ABANDON_S = 60.0
# Busy peers answer more often than this. After a longer gap the node has had nothing to ask for, as
# behind a slow file server, and its wait starts again.
ANSWER_GAP_MAX_S = 2 * DELAYED_S
# A stalled download reports the chunks that it cannot get to the tracker at this interval.
REPORT_MISSING_S = 1.0
# A peer is unreachable once connections or chunk requests have failed for this long, or for this
# fraction of ``stall_s`` if that is shorter: the rest must suffice to get a lease and read a chunk.
UNREACHABLE_AFTER_MAX_S = 2.0
UNREACHABLE_AFTER_FRACTION = 0.4
# For this multiple of that time after a chunk, a download expects the peers that it has not tried
# to work. So the peer that replaces a failed one has time to reply.
UNTRIED_FACTOR = 1.5
REACHABILITY_INTERVAL_S = 0.5


class Fetching:
    """The state of one wanted file version, apart from its chunks."""

    def __init__(
        self,
        version: FileVersion,
        file_server: str,
        chunk_size_bytes: int,
        stall_s: float,
        interest: Interest,
        progress: Progress,
        failures: int = 0,
    ) -> None:
        self.version = version
        self.file_server = file_server
        self.chunk_size_bytes = chunk_size_bytes
        self.stall_s = stall_s  # how long a request waits without progress
        self.failures = failures  # how many earlier attempts a disk error has ended
        self.download: Download | None = None  # schedules the chunks, once space is reserved
        self._phase = Phase.BLOCKED
        self._checks_copy = False  # as in ``SpaceReserved``

        self.interest = interest
        self.progress = progress
        self.membership = Membership()
        self.queueing = Queueing()
        self.reports = Reports(unreachable_after_s(stall_s))

    # --- the phase ------------------------------------------------------------------------------

    @property
    def phase(self) -> Phase:
        return self._phase

    def take(self, step: Step) -> None:
        """Go to the phase that ``phases.TRANSITIONS`` names for this step."""
        self._phase = phase_after(self._phase, step)

    def space_reserved(self, event: SpaceReserved, download: Download) -> None:
        """Begin to recover the partial file, whose chunks ``download`` will track."""
        self.take(Step.SPACE_RESERVED)
        self.chunk_size_bytes = event.chunk_size_bytes
        self.download = download
        self._checks_copy = event.checks_copy

    def change_chunk_size(self, chunk_size_bytes: int) -> None:
        """Start again without any chunk."""
        self.take(Step.CHUNK_SIZE_CHANGED)
        self.chunk_size_bytes = chunk_size_bytes
        self.download = None

    def retry(self, now_s: float) -> Fetching:
        """A new attempt after a disk error. It takes over the waiting requests."""
        return Fetching(
            self.version,
            self.file_server,
            self.chunk_size_bytes,
            self.stall_s,
            self.interest.hand_over(),
            Progress(now_s, self.progress.reading),
            self.failures + 1,
        )

    @property
    def on_disk(self) -> bool:
        """The partial file exists, and ``download`` knows which chunks it has."""
        return self._phase is Phase.TRANSFERRING or self._phase is Phase.PUBLISHING

    @property
    def must_finish(self) -> bool:
        """A request waits for the download, or its file is being put in place."""
        return bool(self.interest.requests) or self._phase is Phase.PUBLISHING

    # --- its chunks and peers -------------------------------------------------------------------

    @property
    def has_read(self) -> bool:
        """This node is reading, or has read, a part of it from the file server."""
        read_bytes = 0 if self.download is None else self.download.from_file_server_bytes
        return self.progress.reading or read_bytes > 0

    @property
    def open_members(self) -> OpenMembers | None:
        """The memory accounting of a group whose members pass through memory; otherwise None."""
        return None if self.download is None else self.download.open_members

    @property
    def unpacking(self) -> bool:
        """A pack of this group has arrived, and is not in its copy yet."""
        members = self.open_members
        return members is not None and members.waits_for_disk

    def has_working_peer(self, node: str) -> bool:
        """Whether this node is a partner whose requests are not failing."""
        peer = self.download.peers.get(node) if self.download is not None else None
        return peer is not None and not peer.error

    # --- what it waits for ----------------------------------------------------------------------

    @property
    def waits_for_disk(self) -> bool:
        """Progress depends on the local disk alone."""
        disk_works = self._phase is not Phase.TRANSFERRING or self.unpacking
        return disk_works and not self._waits_for_reader

    def disk_progressed(self, report: DiskProgressed, now_s: float) -> None:
        """Count a step of disk work as progress, unless the download waits for something else."""
        if self.waits_for_disk:
            self.progress.disk_work_advanced(report, now_s)

    def waits_for_file_server(self, now_s: float) -> bool:
        """Progress depends on a read of this node, or on a slow read of another."""
        slow = self._phase is Phase.TRANSFERRING and now_s < self.progress.slow_at_s + self.stall_s
        return slow or self._waits_for_reader

    def is_delayed_by_file_server(self, now_s: float) -> bool:
        """Whether the download has waited for the file server long enough to tell the user."""
        return now_s >= self.progress.at_s + SLOW_READ_S and self.waits_for_file_server(now_s)

    def is_queued(self, now_s: float) -> bool:
        """Whether the download waits for busy peers, or for one of the node's pipelines."""
        return now_s < self._queued_until_s

    def waits_for_pipeline_to(self, node: str) -> bool:
        """Whether it could go on if another download's pipeline to this peer ended."""
        if self.download is None or self.interest.is_cancelled:
            return False
        peer = self.download.peers.get(node)
        is_refused = peer is not None and peer.choked and self.download.lacks_pipeline_to(peer)
        return is_refused or self.queueing.waits_for_pipeline

    @property
    def _waits_for_reader(self) -> bool:
        needs_reader = self._phase is Phase.TRANSFERRING or self._phase is Phase.BLOCKED
        return needs_reader and self.progress.reading

    @property
    def _queued_until_s(self) -> float:
        if self._phase is not Phase.TRANSFERRING:
            return -math.inf
        return self.queueing.queued_until_s(self.stall_s)

    # --- time -----------------------------------------------------------------------------------

    @property
    def timeout_s(self) -> float:
        """How long a request waits without progress, unless it waits for the file server."""
        return self.stall_s * (DISK_TIMEOUT_FACTOR if self.waits_for_disk else 1)

    def due_s(self, now_s: float) -> float:
        """When the next tick is due, unless an event comes first."""
        if requests := self.interest.requests:
            at_s = self._deadline_s(next(iter(requests.values())))
        else:
            at_s = max(self._abandon_at_s(), now_s)
        if self._expects_chunks():
            at_s = min(at_s, self.reports.due_s(self.progress.at_s))
        if self.download is None or not self.on_disk:
            return at_s
        if self.interest.is_cancelled:
            return min(at_s, self.download.announce_at_s())

        wake_at_s = self.download.wake_at_s(now_s)
        return at_s if wake_at_s is None else min(at_s, wake_at_s)

    def is_abandoned(self, now_s: float) -> bool:
        """The download has had no requests and no progress for too long."""
        return not self.interest.requests and now_s >= self._abandon_at_s()

    def take_timed_out(self, now_s: float) -> list[int]:
        """Remove and return the requests that have timed out."""
        requests = self.interest.requests.items()
        timed_out = [number for number, since_s in requests if now_s >= self._deadline_s(since_s)]
        for request in timed_out:
            self.interest.end_request(request)
        return timed_out

    def take_missing_report(self, now_s: float) -> int:
        """Mask of the chunks that no partner supplies, if a report is due.

        The tracker may not know yet that their holder is gone.
        """
        if not self._expects_chunks():
            return 0
        if not self.reports.take_missing_report(self.progress.at_s, now_s):
            return 0
        return self.download.availability.unreachable(now_s) if self.download is not None else 0

    def take_reachability_check(self, now_s: float) -> bool:
        """Whether it is time to look for unreachable peers. Schedules the next check."""
        return self._expects_chunks() and self.reports.take_reachability_check(now_s)

    def _abandon_at_s(self) -> float:
        """When the download ends if it has no requests and makes no progress."""
        # A check that ended early would leave a copy as a partial file.
        is_checking_copy = self._checks_copy and self._phase is Phase.RECOVERING
        becomes_copy = is_checking_copy or self._phase is Phase.PUBLISHING
        if self.interest.ends_at_s is not None and not becomes_copy:
            return self.interest.ends_at_s

        progress_at_s = self.progress.at_s
        if isinstance(self.version, Group):
            return self._deadline_s(progress_at_s)
        # Without its client it would fail every lease, and the tracker's backoff would then delay
        # the next request.
        if self.interest.needs_client and self._phase is not Phase.PUBLISHING:
            return progress_at_s
        limit_s = progress_at_s + FILE_SERVER_WAIT_S
        return max(progress_at_s + ABANDON_S, min(self._queued_until_s, limit_s))

    def _deadline_s(self, since_s: float) -> float:
        """When a request that began at ``since_s`` times out."""
        idle_since_s, timeout_s = max(self.progress.at_s, since_s), self.timeout_s
        limit_s = idle_since_s + max(FILE_SERVER_WAIT_S, timeout_s)
        if self._waits_for_reader:
            return limit_s
        stalls_at_s = max(idle_since_s, self.progress.slow_at_s) + timeout_s
        return min(max(stalls_at_s, self._queued_until_s), limit_s)

    def _expects_chunks(self) -> bool:
        is_wanted = not self.interest.is_cancelled
        return is_wanted and self.membership.joined and self._phase is not Phase.PUBLISHING

    def check(self) -> None:
        """Assert the invariants of a download that has not ended."""
        assert self._phase not in (Phase.CACHED, Phase.ABANDONED), "an ended download is wanted"
        self.interest.check()
        if self.download is not None:
            self.download.check()


def progress_of(downloads: Mapping[VersionId, Fetching]) -> dict[VersionId, int]:
    """The percentage of the chunks that each of the largest downloads has, by version id."""
    started = [each.download for each in downloads.values() if each.download is not None]
    return {
        download.version.version_id: 100 * download.held.bit_count() // download.chunk_count
        for download in heapq.nlargest(PROGRESS_MAX, started, key=lambda it: it.layout.size_bytes)
        if download.chunk_count
    }


class Interest(Struct):
    """Who wants a download: its users, their waiting requests, and their references.

    ``cancellations.py`` explains references, and decides when a download is cancelled.

    Invariant: the requests are in order of arrival, and a cancelled download has none.
    """

    users: dict[str, None]  # in order of arrival
    can_read: bool  # a client has passed the source
    needs_client: bool = False  # only a waiting client can read the source
    requests: dict[int, float] = field(default_factory=dict)  # when each began to wait
    references: Counter[str] = field(default_factory=Counter)  # by user
    ends_at_s: float | None = None  # set while the download is cancelled

    @property
    def user(self) -> str:
        """The first user that wanted the file."""
        return next(iter(self.users))

    @property
    def is_cancelled(self) -> bool:
        """No request wants it. It stays open until ``ends_at_s``, but gets no further chunks."""
        return self.ends_at_s is not None

    def add_user(self, user: str, can_read: bool) -> None:
        """Note a further user, whose client may have passed the source."""
        self.users[user] = None
        self.can_read = self.can_read or can_read

    def add_request(self, request: int, now_s: float) -> None:
        self.requests[request] = now_s

    def end_request(self, request: int) -> None:
        del self.requests[request]

    def take_requests(self) -> list[int]:
        """Remove and return all waiting requests."""
        requests, self.requests = self.requests, {}
        return list(requests)

    def add_reference(self, user: str) -> None:
        self.references[user] += 1

    def drop_reference(self, user: str) -> None:
        """Take back one reference of this user, if there is any."""
        self.references -= Counter([user])

    def drop_all_references(self, user: str | None) -> None:
        """Take back all references of this user, or with None those of all users."""
        if user is None:
            self.references.clear()
        else:
            del self.references[user]

    def cancel(self, ends_at_s: float) -> None:
        """Cancel the download. It no longer reads the source."""
        self.can_read = False
        self.ends_at_s = ends_at_s

    def revive(self) -> None:
        """End the cancellation."""
        self.ends_at_s = None

    def hand_over(self) -> Interest:
        """A copy for the next attempt, which takes the waiting requests with it."""
        successor = replace(self)
        self.requests = {}
        return successor

    def check(self) -> None:
        """Assert the invariant."""
        since_s = list(self.requests.values())
        assert since_s == sorted(since_s), "requests are out of order"
        assert not (self.is_cancelled and self.requests), "a cancelled download has a request"


class Membership(Struct):
    """A download's standing with the tracker. It changes independently of the download's phase.

    Invariant: only a download that has joined waits for a slot.
    """

    joined: bool = False  # ``Join`` was sent on the current tracker connection
    waiting_for_slot: bool = False  # by the tracker's last reply to a heartbeat
    paused: bool = False  # the tracker was told to grant this download no lease

    def join(self) -> None:
        """``Join`` is sent, which also ends a pause."""
        self.joined = True
        self.paused = False

    def tracker_lost(self) -> None:
        self.joined = False
        self.waiting_for_slot = False

    def set_waiting_for_slot(self, waiting: bool) -> None:
        """Record whether the download is queued for a slot. Ignored unless it has joined."""
        self.waiting_for_slot = waiting and self.joined

    def set_paused(self, paused: bool) -> None:
        self.paused = paused


class Progress(Struct):
    """The facts from which the timeouts of one download are counted."""

    at_s: float  # the time of the last progress
    reading: bool = False  # this node has a reader of the file version, hung or not
    slow_at_s: float = -math.inf  # when it was last known to wait for a slow file server
    read_error: str = ""  # why this node's last read failed
    disk_work: DiskProgressed | None = None  # the last report of the disk work that it waits for

    def made(self, now_s: float) -> None:
        """The download has come further, or its timeouts start again for another reason."""
        self.at_s = now_s

    def disk_work_advanced(self, report: DiskProgressed, now_s: float) -> None:
        self.at_s = now_s
        self.disk_work = report

    def disk_work_ended(self, now_s: float) -> None:
        self.at_s = now_s
        self.disk_work = None

    def read_began(self) -> None:
        self.reading = True

    def read_ended(self, *, has_other_reader: bool) -> None:
        self.reading = has_other_reader

    def read_failed(self, reason: str) -> None:
        self.read_error = reason

    def read_was_slow(self, now_s: float) -> None:
        """A read of this file version is slow, on this node or on another."""
        self.slow_at_s = now_s


class Queueing(Struct):
    """A download's waits for its turn: at busy peers, and for one of the node's pipelines.

    Such a download is *queued*, which is no stall. ``BusyPeers`` decides when it stops waiting
    for busy peers, and ``preemption.py`` when it hands a pipeline over to another download.
    """

    queued_at_s: float = -math.inf  # when it was last known to be queued
    busy_since_s: float = math.inf  # since when it has had busy answers without a gap
    waits_for_pipeline: bool = False  # other downloads have all pipelines
    slice_began_s: float = -math.inf  # the start of its latest time slice

    def queued_until_s(self, stall_s: float) -> float:
        """Until when the download counts as queued, unless an event comes first."""
        return math.inf if self.waits_for_pipeline else self.queued_at_s + stall_s

    def peer_was_busy(self, now_s: float) -> None:
        """A peer has refused a request, or reported a delay."""
        if now_s > self.queued_at_s + ANSWER_GAP_MAX_S:
            self.busy_since_s = now_s
        self.busy_since_s = min(self.busy_since_s, now_s)  # after a wait for a pipeline
        self.queued_at_s = now_s

    def set_waiting_for_pipeline(self, waiting: bool, now_s: float) -> None:
        """Record whether it waits for a pipeline. The stall timeout starts after that wait."""
        if self.waits_for_pipeline:
            self.queued_at_s = now_s
        self.waits_for_pipeline = waiting

    def begin_slice(self, now_s: float) -> None:
        self.slice_began_s = now_s


def unreachable_after_s(stall_s: float) -> float:
    """How long a peer must have been failing to count as unreachable."""
    most_s = UNREACHABLE_AFTER_MAX_S * waits.patience(stall_s)
    return min(most_s, UNREACHABLE_AFTER_FRACTION * stall_s)


class Reports(Struct):
    """When a download tells the tracker of chunks that it cannot get, and what it last said.

    The tracker then leases those chunks to this node, although a peer has them. ``torrents.py``
    finds the unreachable and busy peers, and sends the reports that name them.
    """

    unreachable_after_s: float  # how long a peer must fail to count as unreachable
    named: Sequence[str] = ()  # the peers that were last named as unreachable or busy
    bypasses: bool = False  # all ``named`` peers are merely busy
    _missing_sent_at_s: float = 0.0  # when a report of missing chunks was last due
    _reachability_due_s: float = 0.0  # when to look for unreachable peers
    _reachability_checked: bool = False  # the download has looked for them at least once
    _delivered_at_s: float = -math.inf  # when the last chunk came from a peer

    def due_s(self, progress_at_s: float) -> float:
        """When the next report or check is due, unless an event comes first."""
        return min(self._missing_due_s(progress_at_s), self._reachability_due_s)

    # --- chunks that no partner offers ----------------------------------------------------------

    def take_missing_report(self, progress_at_s: float, now_s: float) -> bool:
        """Whether it is time to report the missing chunks. Schedules the next report."""
        if now_s < self._missing_due_s(progress_at_s):
            return False
        self._missing_sent_at_s = now_s
        return True

    def _missing_due_s(self, progress_at_s: float) -> float:
        return max(progress_at_s, self._missing_sent_at_s) + REPORT_MISSING_S

    # --- peers that do not deliver --------------------------------------------------------------

    def postpone_reachability_check(self, now_s: float) -> None:
        """The download is about to join its torrent, or a peer is delivering."""
        self._reachability_due_s = now_s + self.unreachable_after_s

    def skip_reachability_timeout(self, now_s: float) -> None:
        """Earlier downloads have found its partners unreachable or busy: check that now.

        Only once, since the tracker may answer a report with another introduction.
        """
        if not self._reachability_checked:
            self._reachability_due_s = now_s

    def take_reachability_check(self, now_s: float) -> bool:
        """Whether it is time to look for unreachable peers. Schedules the next check."""
        if now_s < self._reachability_due_s:
            return False
        interval_s = min(REACHABILITY_INTERVAL_S, self.unreachable_after_s / 4)
        self._reachability_checked = True
        self._reachability_due_s = now_s + interval_s
        return True

    def chunk_delivered(self, now_s: float) -> None:
        self._delivered_at_s = now_s

    def trusts_untried_peers(self, now_s: float) -> bool:
        """Whether to expect that untried peers work: a recent chunk rules out a local firewall."""
        return now_s < self._delivered_at_s + UNTRIED_FACTOR * self.unreachable_after_s

    def sent(self, named: Sequence[str], *, bypasses: bool) -> None:
        """A report has named these peers. It replaces the last one."""
        self.named = named
        self.bypasses = bypasses

    def withdrawn(self) -> None:
        """The tracker has been told that no chunk is stranded."""
        self.sent((), bypasses=False)
