"""Reads from the file server, from the tracker's lease to the report of its end."""

from __future__ import annotations

from swarmcache.chunks import mask_to_bytes, range_mask
from swarmcache.engine.logic.groups import BaseGroup
from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.batched_files import BatchedFiles
from swarmcache.engine.logic.node.downloads import Downloads
from swarmcache.engine.logic.node.events import NodeEffect
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.leases import Leases, NodeLease
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.torrenting.spans import shortest_span_bytes
from swarmcache.engine.logic.node.torrents import Torrents
from swarmcache.engine.logic.node.writes import Writes
from swarmcache.engine.wire import control

HANGS = "the read hangs"


class LeasedReads:
    """Starts and ends the readers whose deadlines ``leases`` keeps."""

    def __init__(
        self,
        leases: Leases,
        downloads: Downloads,
        batched_files: BatchedFiles,
        session: Session,
        torrents: Torrents,
        writes: Writes,
    ) -> None:
        self._leases = leases
        self._downloads = downloads
        self._batched_files = batched_files
        self._session = session
        self._torrents = torrents
        self._writes = writes

    def begin(self, message: control.Lease, now_s: float, effects: list[NodeEffect]) -> None:
        """Start to read a leased range, or give the lease back if this node cannot use it."""
        fetching = self._downloads.wanted.get(message.version_id)
        self._leases.extend(message.until_s, now_s)
        download = fetching.download if fetching is not None and fetching.on_disk else None
        fits = download is not None and message.first + message.count <= download.chunk_count
        if (
            fetching is None
            or download is None
            or not fits
            or not self._downloads.can_read(fetching)
        ):
            failed = control.RangeFailed(
                message.lease_id, message.version_id, b"", "this node cannot read the range"
            )
            self._session.send(failed, effects)
            return

        if reason := _why_group_ends(fetching):
            # Leave first, or the tracker would grant the lease to this node again.
            self._downloads.abandon(message.version_id, reason, now_s, effects, regroup=True)
            failed = control.RangeFailed(message.lease_id, message.version_id, b"", reason)
            self._session.send(failed, effects)
            return

        self._leases.begin(message, fetching.file_server, fetching.interest.user, now_s)
        fetching.progress.read_began()
        download.read_begins(message.first, message.count)
        fetching.membership.set_waiting_for_slot(False)
        self._downloads.pending_io.begin(message.version_id)
        effects.append(
            ev.ReadRange(message.version_id, message.lease_id, message.first, message.count)
        )
        self._session.schedule_heartbeat(now_s)

    def handle(
        self,
        event: ev.ChunksRead | ev.RangeReadDone | ev.RangeReadFailed,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        """Record the chunks that a reader has stored, or the end of its range."""
        if isinstance(event, ev.ChunksRead):
            self._batched_files.chunks_received(event.version_id, event.digests, now_s, effects)
            fetching = self._downloads.wanted.get(event.version_id)
            if fetching is not None and fetching.download is not None:
                held = fetching.download.held
                fetching.download.chunks_read(event.digests)
                if fetching.download.held != held:  # a duplicate is no progress
                    fetching.progress.made(now_s)
        else:
            self._handle_reader_end(event, now_s, effects)
        self._downloads.advance(event.version_id, now_s, effects)

    def _handle_reader_end(
        self, event: ev.RangeReadDone | ev.RangeReadFailed, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Report the end of the lease to the tracker, unless it was already returned."""
        version_id, lease_id = event.version_id, event.lease_id
        lease = self._leases.end(lease_id, now_s)
        fetching = self._downloads.wanted.get(version_id)
        if fetching is not None:
            fetching.progress.read_ended(has_other_reader=self._leases.reads(version_id))
            if now_s >= lease.began_s + control.SLOW_READ_S:
                fetching.progress.read_was_slow(now_s)
            if isinstance(event, ev.RangeReadFailed) and not lease.returned:
                fetching.progress.read_failed(event.reason)

        if lease.hung:
            self.report_hung(now_s, effects)
            self._downloads.join_again(version_id, effects)
        if not lease.returned:
            self._range_ends(lease)
            self._report_end(event, lease, fetching, now_s, effects)

        if not lease.detached:
            self._downloads.end_io(version_id, effects)

    def _report_end(
        self,
        event: ev.RangeReadDone | ev.RangeReadFailed,
        lease: NodeLease,
        fetching: Fetching | None,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        """Tell the tracker that a range was cancelled, was read or has failed."""
        version_id, lease_id = event.version_id, event.lease_id
        if lease.cancelled is not None:
            cancelled = control.RangeFailed(lease_id, version_id, b"", lease.cancelled)
            self._session.send(cancelled, effects)
        elif isinstance(event, ev.RangeReadDone):
            done = control.RangeRead(lease_id, version_id, event.read_bytes, event.elapsed_s)
            span_bytes = shortest_span_bytes(self._downloads.flights.rate.bytes_per_s)
            if fetching is not None and span_bytes >= 2 * fetching.chunk_size_bytes:
                done.span_bytes = span_bytes
            self._session.send(done, effects)
        else:
            held = b"" if event.source_changed else self._held_of(lease)
            failed = control.RangeFailed(
                lease_id, version_id, held, event.reason, event.source_changed
            )
            if event.unreadable:
                failed.unreadable = True
            self._session.send(failed, effects)
            if event.source_changed:
                self._downloads.source_changed(failed, now_s, effects)

    def registered(self, message: control.Registered) -> None:
        """Give up the leases that the tracker has not adopted at a registration."""
        for lease in self._leases.not_adopted(message.adopted, message.until_s):
            self._range_ends(lease)

    def return_hung(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Free the slots and ranges of the readers that have just become hung.

        A group ends on every node, as when a read fails: the same file may hang for each of them.
        """
        hung = self._leases.take_hung(now_s)
        # First, so that the tracker counts the outstanding reads before it grants their slots.
        self.report_hung(now_s, effects)
        for lease_id, lease in hung.items():
            version_id, is_group = (
                lease.version_id,
                self._batched_files.groups.is_open(lease.version_id),
            )
            self._downloads.join_again(version_id, effects)
            if not lease.returned:
                self._range_ends(lease)
                held = self._held_of(lease) if lease.cancelled is None else b""
                # For a group this sets ``source_changed``, which makes the tracker revoke it.
                failed = control.RangeFailed(lease_id, version_id, held, HANGS, is_group, hung=True)
                self._session.send(failed, effects)
                self._downloads.advance(version_id, now_s, effects)
            if is_group:
                effects.append(ev.DetachReader(lease_id))
                self._downloads.abandon(version_id, HANGS, now_s, effects)

    def report_hung(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Tell the session all reads and writes that hang now."""
        reads = [(lease.file_server, lease.progress_at_s) for lease in self._leases.hung()]
        self._session.report_hung([*reads, *self._writes.hung()], now_s, effects)

    def _range_ends(self, lease: NodeLease) -> None:
        """The tracker no longer counts this lease: its unread chunks are missing again."""
        lease.returned = True
        fetching = self._downloads.wanted.get(lease.version_id)
        if lease.cancelled is None and fetching is not None and fetching.download is not None:
            fetching.download.read_ends(lease.first, lease.count)

    def _held_of(self, lease: NodeLease) -> bytes:
        """The encoded mask of the lease's chunks that this node holds."""
        held = self._torrents.held(lease.version_id)
        return mask_to_bytes(held & range_mask(lease.first, lease.count))


def _why_group_ends(fetching: Fetching) -> str:
    """Why a node leaves a group instead of reading under a lease; empty if it does not."""
    if isinstance(fetching.version, BaseGroup) and fetching.version.is_of_holders:
        return "the group has lost its seeds"
    if fetching.open_members is not None and fetching.open_members.overflows:
        return "the incomplete members of the group take too much memory"
    return ""
