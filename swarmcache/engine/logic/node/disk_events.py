"""The node's response to its cache: reserved space, disk errors, replicas that come and go."""

from __future__ import annotations

from collections.abc import Callable

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.logic.groups import BaseGroup, layout_of
from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.batched_files import BatchedFiles
from swarmcache.engine.logic.node.downloads import Downloads
from swarmcache.engine.logic.node.events import NodeEffect
from swarmcache.engine.logic.node.phases import Phase, Step
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrents import Torrents
from swarmcache.engine.wire import control
from swarmcache.errors import ReasonCode
from swarmcache.values.ids import VersionId
from swarmcache.values.usage import Use

# Retries after a disk error. A disk that is lost or unexpectedly full may be replaced by one that
# works, but the client's wait must stay bounded.
FAILURES_MAX = 1


class DiskEvents:
    """Applies the events of the cache to the downloads, the seeds and the tracker session.

    ``new_download`` makes the chunk scheduler of a file version once it has space.
    """

    def __init__(
        self,
        downloads: Downloads,
        batched_files: BatchedFiles,
        session: Session,
        torrents: Torrents,
        new_download: Callable[[FileVersion, ChunkLayout], Download],
    ) -> None:
        self._downloads = downloads
        self._batched_files = batched_files
        self._session = session
        self._torrents = torrents
        self._new_download = new_download

    def handle(self, event: ev.DiskEvent, now_s: float, effects: list[NodeEffect]) -> None:
        match event:
            case ev.SpaceReserved() | ev.ChunksRecovered():
                self._handle_space(event, now_s, effects)
            case ev.DiskProgressed():
                if (fetching := self._downloads.wanted.get(event.version_id)) is not None:
                    fetching.disk_progressed(event, now_s)
            case ev.FilePublished():
                self._downloads.published(event.version_id, now_s, effects)
            case ev.SpaceRefused() | ev.PublishFailed() | ev.WriteFailed():
                self._handle_disk_failed(event, now_s, effects)
            case ev.DownloadEvicted():
                self._handle_evicted(event.version_id, now_s, effects)
            case ev.ReplicaDropped():
                self._handle_dropped(event.version_id, now_s, effects)
            case ev.ReplicasLost():
                self._batched_files.forget_groups(
                    self._batched_files.groups.take_all(), now_s, effects
                )
                self._torrents.lose_replicas(now_s)
                if self._session.connected:
                    effects.append(ev.AnnounceReplicas())
            case ev.CopyWanted():
                self._downloads.repair(event, now_s, effects)
            case ev.ReplicasRecovered():
                self._session.send(control.Replicas(event.version_ids), effects)
            case ev.PacksArrived():
                # A few early holders of each pack suffice. The others announce it with their group.
                is_reader = any(each.has_read for each in self._downloads.wanted.values())
                self._session.announce_later(event.version_ids, with_heartbeat=is_reader)
            case ev.PacksUnpacked():
                self._downloads.packs_unpacked(event, now_s, effects)
            case ev.ReplicaOffered():
                self._handle_offered(event, effects)
            case ev.ReplicaAdded():
                self._handle_added(event.version_id, now_s, effects)
            case ev.ReplicaNotAdded():
                self._downloads.end_io(event.version_id, effects)
            case ev.ManifestLoaded():
                self._torrents.load(event, now_s, effects)
            case ev.DiskMeasured():
                self._session.disk, self._session.disks_lost = event.disk, event.lost
                self._session.disk_full = event.full
                usage = {Use(key): size for key, size in (event.usage or {}).items() if size}
                self._session.report_usage(usage, event.usage_outdated_since_s, now_s)
                self._session.evictions = event.evictions or self._session.evictions

    def _handle_space(
        self, event: ev.SpaceReserved | ev.ChunksRecovered, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Take a download to its next phase: to recovery once it has space, then to transfer."""
        fetching = self._downloads.wanted.get(event.version_id)
        if fetching is not None and fetching.phase is Phase.BLOCKED:
            fetching = None  # the event belongs to the previous attempt
        if isinstance(event, ev.ChunksRecovered):
            self._downloads.end_io(event.version_id, effects)
        if fetching is None:
            return

        fetching.progress.disk_work_ended(now_s)
        fetching.reports.postpone_reachability_check(now_s)
        if isinstance(event, ev.SpaceReserved):
            layout = layout_of(fetching.version, event.chunk_size_bytes)
            download = self._new_download(fetching.version, layout)
            download.span_picker.older = event.older
            fetching.space_reserved(event, download)
            return

        assert fetching.download is not None, "recovered chunks before space is reserved"
        fetching.download.recovered(event.digests)
        fetching.take(Step.CHUNKS_RECOVERED)
        if self._session.is_loss_lasting and not fetching.download.complete:
            reason, code = self._session.reason, ReasonCode.NO_TRACKER
            self._downloads.abandon(event.version_id, reason, now_s, effects, code, keep=True)
            return

        if self._session.connected and not fetching.download.complete:
            self._downloads.join(fetching, effects)
        self._torrents.greet_all(event.version_id, now_s, effects)
        self._downloads.advance(event.version_id, now_s, effects)

    def _handle_disk_failed(
        self,
        event: ev.SpaceRefused | ev.PublishFailed | ev.WriteFailed,
        now_s: float,
        effects: list[NodeEffect],
    ) -> None:
        """Retry a download after a disk error, or abandon it."""
        fetching = self._downloads.wanted.get(event.version_id)
        # A blocked attempt has started no disk I/O, so the failure belongs to an earlier one.
        if fetching is not None and fetching.phase is not Phase.BLOCKED:
            final = fetching.failures >= FAILURES_MAX or isinstance(fetching.version, BaseGroup)
            if final or isinstance(event, ev.SpaceRefused):
                self._downloads.abandon(
                    event.version_id, event.reason, now_s, effects, event.reason_code
                )
            else:
                self._downloads.retry(fetching, event.reason, now_s, effects)
        if not isinstance(event, ev.WriteFailed):
            self._downloads.end_io(event.version_id, effects)

    def _handle_evicted(
        self, version_id: VersionId, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """End a download that has lost its file, or restart it if a request has come meanwhile."""
        fetching = self._downloads.wanted.get(version_id)
        if fetching is None or fetching.phase is Phase.BLOCKED:
            return

        reason = "the unfinished download was evicted"
        if fetching.interest.requests:
            self._downloads.retry(fetching, reason, now_s, effects)
        else:
            self._downloads.abandon(version_id, reason, now_s, effects)

    def _handle_dropped(
        self, version_id: VersionId, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Stop serving a replica that is gone, and the groups that contain it."""
        self._batched_files.forget_groups(
            self._batched_files.groups.take_broken(version_id), now_s, effects
        )
        self._torrents.drop_replica(version_id, now_s, effects)
        self._downloads.join_again(version_id, effects)  # a new download must stay in the torrent

    def _handle_offered(self, event: ev.ReplicaOffered, effects: list[NodeEffect]) -> None:
        """Add a replica that ``cp`` has written. Requests for it block until that ends."""
        version_id = event.version_id
        if version_id in self._downloads.wanted or version_id in self._downloads.pending_io:
            effects.append(ev.RefuseReplica(event.request, "the file is already being fetched"))
        else:
            self._downloads.pending_io.begin(version_id)
            effects.append(ev.AddReplica(event.request, version_id))

    def _handle_added(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        self._session.send(control.Replicas([version_id]), effects)
        self._downloads.answer_blocked(version_id, now_s, effects)
        self._downloads.end_io(version_id, effects)
