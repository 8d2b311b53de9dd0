"""Turns the links of a job's inputs from the originals to the copies."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from swarmcache.api import Client
from swarmcache.client.answers import Answer
from swarmcache.client.calls.names import may_be_bundle
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.commands.run.fetcher import neighbours
from swarmcache.commands.run.workspace import links
from swarmcache.commands.run.writes import Writes
from swarmcache.errors import NotCached
from swarmcache.protocol.run import Fetch, Kind

_TOO_MANY = (
    f"it has many neighbours, so only the {neighbours.LINKS_MAX:,} most similar names are beside"
    " the copy"
)
_WRITTEN = "files were written or in use in or beside it, so the job keeps the original"


class Linking:
    """``members``: the files of each input that is a prefix. ``current``: all copies."""

    def __init__(self, order: Fetch, warn: Callable[[int, str], None]) -> None:
        self._inputs, self._directories, self._warn = order.options.inputs, order.directories, warn
        self.members: dict[int, list[bytes]] = {}
        self.current: set[bytes] = set()
        self._copies: dict[int, bytes] = {}  # by the index of their input
        self._lock = threading.Lock()

    def has_neighbours(self, index: int, answer: Answer) -> bool:
        """Such an input is switched last, since other inputs may be among them."""
        each = self._inputs[index]
        is_special = each.pinned or may_be_bundle(each.path, None)
        return bool(each.name) and os.path.isfile(answer) and not is_special

    def switch(self, index: int, answer: Answer, writes: Writes | None) -> None:
        """``writes``: those of a job that is running."""
        each, copy = self._inputs[index], os.fsencode(answer)
        sources = self.members.get(index, [each.path])
        if each.kind is Kind.DATA:  # through the link, the job may have written beside it too
            sources = [*sources, os.path.dirname(each.path.rstrip(b"/")) + b"/."]
        try:
            if self.has_neighbours(index, answer):
                copy = self._complete_file(index, answer)
            _check_untouched(writes, sources)
            self._point(index, copy)
            try:
                _check_untouched(writes, sources)
            except NotCached:
                self._point(index, each.path)
                raise
        except NotCached as error:
            self._warn(index, str(error))

    def _complete_file(self, index: int, answer: Answer) -> bytes:
        """Return the path for a file or a prefix. Raises NotCached."""
        path, copy = self._inputs[index].path, os.fsencode(answer)
        directory, name = os.path.split(path)
        given = os.path.join(os.path.dirname(copy), name)
        sources = {given: os.path.join(os.path.realpath(directory), name)}
        if index not in self.members:  # a program may resolve a link first
            sources.setdefault(answer.copy_path, os.path.realpath(path))
        if journal := os.fsdecode(neighbours.journal_of(path)):
            raise NotCached(f"{journal!r} has changes to it; using the original path")
        try:
            with Client() as client:
                for ours, theirs in sources.items():
                    if not neighbours.link_neighbours(
                        client.connections, ours, theirs, self.current
                    ):
                        self._warn(index, _TOO_MANY)
        except OSError as error:
            text = f"cannot link its neighbours: {reason_of(error)}; using the original path"
            raise NotCached(text) from error
        return given if index in self.members else copy

    def _point(self, index: int, target: bytes) -> None:
        with self._lock:
            self._copies[index] = target
            for directory in self._directories:
                links.point_at_copy(directory, self._inputs, self._copies, index)


def _check_untouched(writes: Writes | None, sources: list[bytes]) -> None:
    if writes and any(writes.touched(each) or writes.is_recent(each) for each in sources):
        raise NotCached(_WRITTEN)
