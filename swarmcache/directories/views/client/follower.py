"""Makes the inputs in a job's *view* (``values/views.py``) follow that job's own requests.

- An input gets the new versions of its files, except where the job has changed them.
- The answer for a directory in an input is the job's own tree, so that it shows those changes. If
  that lacks a file or hides a newer one, the answer is the shared copy.
- The view gets a link to any other new copy, which the job may look for through ``..``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from swarmcache.directories.views.client.surroundings import (
    INPUT,
    REQUESTED,
    VIEW,
    Surroundings,
    create_link,
    link_missing_entries,
)
from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.local_socket import Connections
from swarmcache.errors import SwarmcacheError
from swarmcache.values.paths import is_below, is_within, parent_of, with_ancestors
from swarmcache.values.views import behind_view, view_of

_FAILURE = "cannot update the job's --data files: {}"


class Follower:
    """Follows the answers of one request. A failure becomes the ``reason`` of its answer."""

    def __init__(self, link_directory: bytes, connections: Connections) -> None:
        self._record = Surroundings([link_directory])
        self._inputs = self._record.paths[INPUT]
        self._connections = connections

    def follow(self, answer: Answer, get: Callable[[bytes], object]) -> None:
        """Update the single files and the links for a cached path. ``get`` caches one more file."""
        copy = answer.copy_path
        with suppress(OSError):  # a container may not see the record
            self._record.add(REQUESTED, b"/")

        try:
            path = self._path_for(copy)
            if path and not self._input_around(path):
                _show(path, self._inputs)
            for file in self._files_affected_by(copy):
                self._renew_file(file, get)
        except (OSError, SwarmcacheError) as error:
            answer.reason = _FAILURE.format(error)

    def in_own_trees(self, answers: Iterable[Answer]) -> Iterator[Answer]:
        """Yield the answers, with the job's own tree for each directory that is in an input."""
        for answer in answers:
            path = self._path_for(answer.copy_path)
            is_in_input = bool(self._input_around(path)) and os.path.isdir(answer.copy_path)
            try:
                is_current = is_in_input and self._link(path) and os.path.isdir(path)
            except SwarmcacheError as error:
                answer.reason, is_current = _FAILURE.format(error), False
            yield answer.at(path) if is_current else answer

    def _path_for(self, copy: bytes) -> bytes:
        """The path that stands for a shared copy in one of the job's views; empty if none does."""
        for view in self._record.paths[VIEW]:
            user_directory = parent_of(view)
            if is_below(copy, user_directory) and not view_of(copy):
                return view + copy.removeprefix(user_directory)
        return b""

    def _input_around(self, path: bytes) -> bytes:
        return next((above for above in with_ancestors(path) if above in self._inputs), b"")

    def _files_affected_by(self, copy: bytes) -> set[bytes]:
        """The job's file for a copy, and the inputs that are files within or beside that copy."""
        paths = {
            path
            for path in self._inputs
            if is_within(behind_view(path), copy) or parent_of(behind_view(path)) == parent_of(copy)
        }
        if self._input_around(path := self._path_for(copy)):
            paths.add(path)
        return {path for path in paths if not os.path.isdir(behind_view(path))}

    def _renew_file(self, path: bytes, get: Callable[[bytes], object]) -> None:
        shared = behind_view(path)
        with suppress(FileNotFoundError):
            if os.path.islink(shared):  # it was outdated, and a sibling has been renewed
                get(path.removeprefix(view_of(path)))
            if not (os.path.lexists(path) and os.path.samestat(os.lstat(path), os.lstat(shared))):
                self._link(path)

    def _link(self, path: bytes) -> bool:
        """Bring a path in an input up to date. Returns whether it can stand for the original."""
        from swarmcache.directories.views.client.requests import link_into_view

        top = self._input_around(path)
        news = link_into_view(self._connections, [path], _globs_at(path, top, self._inputs[top]))
        return not (news.must_repeat or news.has_conflict)


def _globs_at(path: bytes, top: bytes, globs: list[bytes]) -> list[bytes]:
    """The globs of the input at ``top``, for a request that names a path in it."""
    directory = path if os.path.isdir(behind_view(path)) else parent_of(path)
    prefix = directory[len(top) + 1 :] + b"/"
    return [glob.removeprefix(prefix) for glob in globs]


def _show(path: bytes, inputs: dict[bytes, list[bytes]]) -> None:
    """Link the outermost directory of a shared copy that a view lacks, or else the copy itself."""
    view = view_of(path)
    for name in reversed(list(with_ancestors(path.removeprefix(view)))):
        if not os.path.lexists(view + name):
            create_link(view + name, behind_view(view + name))
        if os.path.islink(view + name):
            return
    link_missing_entries(path, inputs)
