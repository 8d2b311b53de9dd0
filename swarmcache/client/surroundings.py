"""Makes the ``--data`` files of a job, and the names around them, follow that job's own requests.

A file is either in the job's *view* (``base/views.py``) or at the path that ``get`` prints.

- A view is apart from that path. So it gets the new version of its file, and a link to any other
  new copy, which the job may look for through ``..``.
- At that path, a new copy may have replaced the link to a neighbouring directory by a directory
  with just this copy. That directory gets links to its other entries.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from swarmcache.base.copies import user_directory_of
from swarmcache.base.paths import is_below, is_within, parent_of, with_ancestors
from swarmcache.base.surroundings import (
    HARD_LINK,
    LINKED,
    REQUESTED,
    VIEW,
    WHOLE,
    Surroundings,
    create_link,
    first_names,
    identity_of,
)
from swarmcache.base.views import behind_view, view_of
from swarmcache.client.answers import Answer
from swarmcache.client.connection.local_socket import SILENCE_MAX_S, Connections
from swarmcache.errors import SwarmcacheError


class Follower:
    """Follows the answers of one request. ``get`` caches one more file."""

    def __init__(
        self, link_directory: bytes, connections: Connections, get: Callable[[bytes], object]
    ) -> None:
        self._record = Surroundings([link_directory])
        self._paths = self._record.paths
        self._connections = connections
        self._get = get
        self._completed: set[bytes] = set()  # the directories of the copies so far

    def follow(self, answer: Answer) -> None:
        """Update the surroundings for a cached path. A failure becomes its ``reason``."""
        copy = answer.copy_path
        with suppress(OSError):  # a container may not see the record
            self._record.add(REQUESTED, b"/")

        try:
            for view in self._paths[VIEW]:
                _show(view, copy)
            for path in list(self._paths[HARD_LINK]):
                if is_within(shared := behind_view(path), copy) or _are_siblings(shared, copy):
                    self._renew(path)
            if self._paths[LINKED] and not answer.hit:
                self._complete_directories(copy)
        except (OSError, SwarmcacheError) as error:
            answer.reason = f"cannot update the job's --data files: {error}"

    def _renew(self, path: bytes) -> None:
        """Let a file in a view be the shared copy again, unless the job has changed it."""
        from swarmcache.client.connection.cache_client import ask
        from swarmcache.protocol.local import LinkIntoView

        shared = behind_view(path)
        with suppress(FileNotFoundError):
            given = self._paths[HARD_LINK][path]
            if identity_of(path) != given or identity_of(shared) == given:
                return

            if os.path.islink(shared):  # it was outdated, and a sibling has been renewed
                self._get(path.removeprefix(view_of(path)))
            if stat.S_ISREG(os.lstat(shared).st_mode):
                list(ask(self._connections, LinkIntoView([path]), SILENCE_MAX_S))
                self._record.add(HARD_LINK, path)

    def _complete_directories(self, copy: bytes) -> None:
        """Fill the directories that the daemon has made in place of links."""
        if os.path.isdir(copy):
            self._record.add(WHOLE, copy)
        elif parent_of(copy) in self._completed or parent_of(copy) in self._paths[LINKED]:
            return
        self._completed.add(parent_of(copy))

        pending = list(self._paths[LINKED])
        while pending:
            directory = pending.pop()
            for below in self._new_directories_in(directory):
                original = below.removeprefix(user_directory_of(below))
                for name in first_names(original):
                    create_link(below + b"/" + name, original + b"/" + name)
                self._record.add(LINKED, below)
                pending.append(below)

    def _new_directories_in(self, directory: bytes) -> list[bytes]:
        """The directories that stand for an original, and have neither all entries nor links."""
        if any(above in self._paths[WHOLE] for above in with_ancestors(directory)):
            return []

        known = self._paths[LINKED].keys() | self._paths[WHOLE].keys()
        with suppress(FileNotFoundError), os.scandir(directory) as entries:
            found = [entry for entry in entries if entry.is_dir(follow_symlinks=False)]
            new = [entry.path for entry in found if entry.path not in known]
            top = user_directory_of(directory)
            return [path for path in new if os.path.isdir(path.removeprefix(top))]
        return []


def _show(view: bytes, copy: bytes) -> None:
    """Link the outermost directory of a shared copy that a view lacks, or else the copy itself."""
    user_directory = parent_of(view)
    if not is_below(copy, user_directory) or view_of(copy):
        return

    for name in reversed(list(with_ancestors(copy.removeprefix(user_directory)))):
        if not os.path.lexists(view + name):
            create_link(view + name, user_directory + name)
        if os.path.islink(view + name):
            return


def _are_siblings(first: bytes, second: bytes) -> bool:
    return parent_of(first) == parent_of(second)
