"""Handles the requests with which ``run`` builds a job's view (``values/views.py``)."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from swarmcache.disk import Cache
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import acting_as
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import AboutViews, Answer, End, ListViews, ResetView, ViewNews
from swarmcache.engine.wire.snapshot import is_safe_name
from swarmcache.errors import CacheDirUnusable, LocalError
from swarmcache.store.views.merging import FillOptions
from swarmcache.store.views.relinking import CopyChanged
from swarmcache.store.views.store import Views
from swarmcache.system.clock import now_s
from swarmcache.values.batches import batches
from swarmcache.values.views import view_of

_PROGRESS_S = 0.5
_PATHS_PER_REPLY = 100  # they fit on a line at any length


async def answer_view_request(
    context: Context, connection: LocalConnection, request: AboutViews, _fds: list[int]
) -> list[Answer]:
    user = connection.user
    sent_s = now_s()

    def on_progress() -> None:
        """In the thread: tell the client, or stop filling a view whose client has left."""
        nonlocal sent_s
        if not (connection.is_open or isinstance(request, ResetView)):
            raise LocalError("the client has gone")
        if now_s() >= sent_s + _PROGRESS_S:
            sent_s = now_s()
            context.loop.call_soon_threadsafe(connection.send, ViewNews())

    as_user = partial(acting_as, connection.credentials)
    change = partial(change_view, context.cache, user, request, as_user, on_progress)
    return [*await context.on_directory(user.uid, view_of(request.paths[0]), change), End()]


async def list_views(
    context: Context, connection: LocalConnection, _request: ListViews, _fds: list[int]
) -> list[Answer]:
    user = connection.user

    def find() -> list[Answer]:
        return [
            ViewNews(top=disk.store.tree.path(user, top))
            for disk in context.cache.disks.in_use
            for top in disk.views.tops(user)
        ]

    return [*await context.on_disk(find), End()]


def change_view(
    cache: Cache,
    user: User,
    request: AboutViews,
    as_user: Callable[[], AbstractContextManager[None]] = nullcontext,
    on_progress: Callable[[], None] = lambda: None,
) -> list[ViewNews]:
    """Carry out a request, and return its replies. Blocks. Raises LocalError."""
    view = view_of(request.paths[0])
    views = _views_with(cache, user, view, request.paths)
    top = b"/" + os.path.basename(view)
    if isinstance(request, ResetView):
        views.reset(user, top, on_progress)
        return []

    sources = [path.removeprefix(view) for path in request.paths]
    try:
        findings = views.fill(
            user, top, sources, FillOptions(request.writable, as_user, on_progress)
        )
    except CopyChanged:
        return [ViewNews(must_repeat=True)]

    elsewhere = [(view + source, size, mtime_ns) for source, size, mtime_ns in findings.elsewhere]
    links = batches(elsewhere, _PATHS_PER_REPLY)
    conflict = [ViewNews(has_conflict=True)] if findings.has_conflict else []
    return [*(ViewNews(list(some)) for some in links), *conflict]


def _views_with(cache: Cache, user: User, view: bytes, paths: list[bytes]) -> Views:
    """The views of the disk that has this one. Raises unless it is the user's and has all paths."""
    by_user_directory = {
        directory.store.tree.directory(user): directory.views for directory in cache.disks.in_use
    }

    views = by_user_directory.get(os.path.dirname(view))
    for path in paths:
        if views is None or view_of(path) != view or not is_safe_name(path[1:]):
            raise CacheDirUnusable(f"{os.fsdecode(path)!r} is in none of your views")
    assert views is not None, "a request without paths"
    return views
