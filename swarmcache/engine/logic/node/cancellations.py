"""Ends the downloads that are no longer wanted, by reference counting.

A request leaves a *reference* of its user on the download. It outlives a timeout or a fallback.
Cancelling the request takes it back, and ``rm`` takes back all references of a user.

A download without references is *cancelled*. It takes no lease, requests no chunk and cuts its long
spans, but stays open for a while. Partners can still get its chunks, and a new request goes on
without a check.

For example, two jobs request one file, and the second is killed. If the first has timed out, its
reference remains, and the download completes. If the first is killed too, the download is
cancelled.

A killed client can send nothing, so it marks its requests as ``cancellable`` in advance. A
cancelled download closes the source as soon as its reads have ended, because NFS cannot remove the
directory of an open file.

Invariant: a download ends here only if it has neither a reference nor a waiting request.
"""

from __future__ import annotations

from swarmcache.engine.logic.groups import Group
from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.batched_files import BatchedFiles
from swarmcache.engine.logic.node.downloads import Downloads
from swarmcache.engine.logic.node.events import NodeEffect
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.logic.node.phases import Phase

# How long a cancelled download stays open. A slow read of it must end within a minute.
CANCELLED_OPEN_S = 45.0


class Cancellations:
    """Takes back references, and ends a download with its last one."""

    def __init__(self, downloads: Downloads, batched_files: BatchedFiles) -> None:
        self._downloads = downloads
        self._batched_files = batched_files

    def cancel(self, event: ev.RequestCancelled, now_s: float, effects: list[NodeEffect]) -> None:
        """Take back one request with its reference. The chunks stay for the next request."""
        fetching = self._downloads.withdraw(event.request, now_s)
        if fetching is None:
            self._batched_files.cancel(event.request, now_s, effects)
            return

        fetching.interest.drop_reference(event.user)
        if fetching.interest.references or fetching.must_finish:
            return

        version_id = fetching.version.version_id
        if fetching.phase is Phase.BLOCKED:  # it has no file yet
            self._downloads.abandon(version_id, "the request was cancelled", now_s, effects)
            return

        fetching.interest.cancel(now_s + CANCELLED_OPEN_S)
        fetching.queueing.set_waiting_for_pipeline(False, now_s)
        self._downloads.cut_long_spans(version_id, effects)
        self._downloads.join_again(version_id, effects)
        self._downloads.advance(version_id, now_s, effects)

    def may_remove(self, fetching: Fetching, user: str | None) -> bool:
        """Whether ``rm`` may end a download: it is this user's, and no client waits for it.

        A ``user`` of None is an admin, who may remove the downloads of all users.
        """
        if fetching.must_finish or self._is_in_awaited_group(fetching):
            return False
        owners = fetching.interest.references or fetching.interest.users
        return user is None or user in owners

    def remove(self, event: ev.DownloadRemoved, now_s: float, effects: list[NodeEffect]) -> None:
        """Take back the references of one user or all. The chunks are discarded with the last."""
        fetching = self._downloads.wanted.get(event.version_id)
        if fetching is None or not self.may_remove(fetching, event.user):
            return

        fetching.interest.drop_all_references(event.user)
        if not fetching.interest.references:
            self._downloads.abandon(event.version_id, "the download was removed", now_s, effects)

    def _is_in_awaited_group(self, fetching: Fetching) -> bool:
        """Whether it is, or arrives with, a group that a lookup waits for."""
        bringer = self._batched_files.awaited(fetching.version.version_id)
        assert bringer is not None, "the download has ended"
        if not isinstance(bringer.version, Group):
            return False
        return self._batched_files.batches.has_client(bringer.version.version_id)
