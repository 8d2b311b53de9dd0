"""Names the party that is to blame when a request times out."""

from __future__ import annotations

import math

from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S, Fetching
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.torrents import Torrents
from swarmcache.errors import ReasonCode


def why_stalled(
    fetching: Fetching, session: Session, torrents: Torrents, now_s: float
) -> tuple[str, str]:
    """Why a download makes no progress: a text for the user, and a reason code."""
    waited_s = fetching.timeout_s
    if fetching.waits_for_file_server(now_s):
        waited_s, code = FILE_SERVER_WAIT_S, ReasonCode.FILE_SERVER_HANGS
        cause = f"the file server {fetching.file_server} hangs or is too slow"
    elif fetching.waits_for_disk:
        code, cause = ReasonCode.DISK_FAILED, "the cache disk does not respond"
    elif fetching.is_queued(now_s):
        waited_s, code = FILE_SERVER_WAIT_S, ReasonCode.STALLED
        cause = "the peers that have the missing chunks are busy"
    elif not session.connected:
        code, cause = ReasonCode.NO_TRACKER, session.reason
    elif session.was_silent(now_s - waited_s / 2, now_s):
        code, cause = ReasonCode.NO_TRACKER, "the tracker did not respond"
    else:
        code, cause = ReasonCode.STALLED, _why_no_chunks(fetching, torrents, now_s)
    return f"no progress for {waited_s:g} s: {cause}", code


def _why_no_chunks(fetching: Fetching, torrents: Torrents, now_s: float) -> str:
    """Blame the first unreachable peer, or else silent peers, or else the lack of any source."""
    for node, outage in torrents.outages(fetching, now_s).items():
        return (
            f"peer {node} is unreachable ({outage.reason}), and the missing chunks could not be"
            " read from the file server; check the firewall and daemon.advertise"
        )
    download = fetching.download
    if download is not None and download.peers and not download.availability.unreachable(math.inf):
        return "the peers that have the missing chunks do not respond"
    error = f" ({fetching.progress.read_error})" if fetching.progress.read_error else ""
    return f"no peer has the missing chunks, and none could be read from the file server{error}"
