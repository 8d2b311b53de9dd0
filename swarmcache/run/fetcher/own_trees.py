"""Gives a job its own trees for the directories that it mounts whole from a shared cache.

Other jobs of the user can remove and update the entries of a shared copy, and a whole mount would
show that. So it comes from a tree of hard links in a view (``values/views.py``). Each round has
views of its own for them, to which the job gets no path, so nothing changes a tree that is mounted.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.run.fetcher.view import View, disk_of
from swarmcache.run.view_requests import OnProgress
from swarmcache.values.paths import is_below
from swarmcache.values.views import behind_view


class OwnTrees:
    """The trees of one round."""

    def __init__(self, link_directories: Sequence[bytes], on_progress: OnProgress) -> None:
        self._link_directories = link_directories
        self._on_progress = on_progress
        self._views: dict[bytes, View] = {}  # by the user's directory on each cache disk

    def add(self, copy: bytes) -> bytes:
        """Make the tree for a shared copy, and return its real path.

        That is empty if the copy has changed since its request. Raises OSError, SwarmcacheError.
        """
        view = self._view_in(disk_of(copy))
        news = view.add_copies([copy], ())
        if news.must_repeat:
            return b""

        for link, *_ in news.elsewhere:
            if is_below(target := os.readlink(link), view.user_directory):
                _make_relative(link, target)
        return os.path.realpath(view.path_of(copy))

    def _view_in(self, user_directory: bytes) -> View:
        if user_directory not in self._views:
            view = View(user_directory, self._link_directories, self._on_progress)
            self._views[user_directory] = view
        return self._views[user_directory]


def _make_relative(link: bytes, target: bytes) -> None:
    """Give the link to a large file the text that it has in the shared copy.

    From the mount point, that leads to the file's own mount instead of into the cache.
    """
    directory = os.path.dirname(link)
    status = os.stat(directory)
    replace_link(link, os.path.relpath(target, behind_view(directory)))
    os.utime(directory, ns=(status.st_atime_ns, status.st_mtime_ns))
