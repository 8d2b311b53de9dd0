"""The progress of a download, as clients and ``status`` are told it."""

from __future__ import annotations

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.local.source_waits import file_server
from swarmcache.engine.logic.groups import Group
from swarmcache.engine.logic.node.events import DiskProgressed, DiskWork
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.local import Progress
from swarmcache.system.clock import now_s
from swarmcache.values.quantities import rounded_size


def progress_of(state: NodeState, version: FileVersion) -> Progress:
    """The progress of a wanted file. One that comes with a group arrives all at once."""
    progress = Progress(version.size_bytes, 0, 0, 0, 0)
    fetching = state.batched_files.awaited(version.version_id)
    if fetching is None:
        return progress

    if fetching.progress.disk_work is not None:
        progress.waiting_for = waiting_for(state, fetching)
        progress.disk_work_done = fetching.progress.disk_work.done
    if (download := fetching.download) is not None:
        progress.peers = len(download.peers)
        progress.waiting_for = waiting_for(state, fetching)
        progress.waiting_for_slot = state.session.connected and fetching.membership.waiting_for_slot
        if not isinstance(fetching.version, Group):
            progress.from_peers_bytes = download.from_peers_bytes
            progress.from_file_server_bytes = download.from_file_server_bytes
            progress.recovered_bytes = download.recovered_bytes
    return progress


def waiting_for(state: NodeState, fetching: Fetching) -> str:
    """What blocks a download, for display; empty if nothing does."""
    if fetching.progress.disk_work is not None:
        return _disk_work(fetching.progress.disk_work)
    if fetching.is_delayed_by_file_server(now_s()):
        return file_server(fetching.file_server)
    if not state.session.connected:
        return "the tracker"
    return f"a slot of {fetching.file_server}" if fetching.membership.waiting_for_slot else ""


def _disk_work(report: DiskProgressed) -> str:
    match report.work:
        case DiskWork.EVICTING:
            return f"the eviction of other copies ({report.done:,} files so far)"
        case DiskWork.CHECKING:
            return f"the check of an earlier copy ({rounded_size(report.done)} so far)"
        case DiskWork.COPYING:
            return f"the caching of what cp wrote ({rounded_size(report.done)} so far)"
