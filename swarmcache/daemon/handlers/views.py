"""Handles the requests with which ``run`` builds a job's view (``base/views.py``)."""

from __future__ import annotations

import os

from swarmcache.base.views import view_of
from swarmcache.core.directories.snapshot import is_safe_name
from swarmcache.disk import Cache, User
from swarmcache.errors import CacheDirUnusable
from swarmcache.protocol.local import AboutViews, ResetView


def change_view(cache: Cache, user: User, request: AboutViews, path: bytes) -> None:
    """Carry out a request for one of its paths. Blocks. Raises LocalError."""
    view = view_of(path)
    user_directory = os.path.dirname(view)
    usable = cache.trees.disks()
    directories = {
        directory.store.tree.directory(user): directory
        for directory in cache.all_directories
        if directory.registry in usable
    }
    if user_directory not in directories or not is_safe_name(path[1:]):
        raise CacheDirUnusable(f"{os.fsdecode(path)!r} is in none of your views")

    views = directories[user_directory].views
    if isinstance(request, ResetView):
        views.reset(user, view.removeprefix(user_directory))
    else:
        views.link(user, path.removeprefix(user_directory))
