"""The requests that fill and empty a job's view (``values/views.py``).

They raise DaemonUnavailable, DaemonRefused and BadMessage.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from swarmcache.engine.client import cache_client
from swarmcache.engine.client.cache_client import LISTED_MAX_BYTES, batches_of_paths
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.wire.local import (
    AboutViews,
    LinkIntoView,
    ListViews,
    ResetView,
    ViewNews,
    decode_view_answer,
    encode_request,
)
from swarmcache.errors import DaemonRefused, DaemonUnavailable

OnProgress = Callable[[], object]


def reset_view(connections: Connections, view: bytes, on_progress: OnProgress) -> None:
    """Make a view an empty directory."""
    _ask(connections, ResetView([view]), on_progress)


def list_views(connections: Connections) -> list[bytes]:
    """The user's views and the directories of killed jobs, on all disks."""
    return [reply.top for reply in _ask(connections, ListViews(), lambda: None)]


def link_into_view(
    connections: Connections,
    paths: Sequence[bytes],
    writable: Sequence[bytes],
    on_progress: OnProgress = lambda: None,
) -> ViewNews:
    """Send ``LinkIntoView`` for paths in one view, and return the sum of the replies."""
    replies = [
        reply
        for some in batches_of_paths(paths)
        for reply in _ask(connections, LinkIntoView(some, list(writable)), on_progress)
    ]
    return ViewNews(
        [link for reply in replies for link in reply.elsewhere],
        any(reply.has_conflict for reply in replies),
        any(reply.must_repeat for reply in replies),
    )


def _ask(
    connections: Connections, request: AboutViews | ListViews, on_progress: OnProgress
) -> list[ViewNews]:
    """Send a request, and repeat it if another job replaces the daemon meanwhile."""
    encoded = encode_request(request)
    while True:
        began_s = time.time()
        replies: list[ViewNews] = []
        try:
            for reply in cache_client.ask_stream(
                connections, encoded, decode_view_answer, LISTED_MAX_BYTES
            ):
                assert isinstance(reply, ViewNews)
                if reply == ViewNews():
                    on_progress()
                replies.append(reply)
            return replies
        except (DaemonUnavailable, DaemonRefused):
            if not connections.has_new_daemon(began_s):
                raise
