"""Turns the links of a job's inputs from the originals to the copies."""

from __future__ import annotations

import os

from swarmcache.api import Client
from swarmcache.client.answers import Answer
from swarmcache.client.calls.names import may_be_bundle
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.commands.run.fetcher import neighbours
from swarmcache.commands.run.fetcher.job_input import JobInput
from swarmcache.commands.run.fetcher.reporter import Reporter
from swarmcache.commands.run.workspace import links
from swarmcache.errors import NotCached
from swarmcache.protocol.run import Fetch, Kind

_TOO_MANY = (
    f"it has many neighbours, so only the {neighbours.LINKS_MAX:,} most similar names are beside"
    " the copy"
)
_WRITTEN = "files were written or in use in or beside it, so the job keeps the original"


def has_neighbours(job_input: JobInput) -> bool:
    """Whether the copy of an input gets links to the files beside its original."""
    given = job_input.given
    if not given.name or given.pinned or may_be_bundle(given.path, None):
        return False
    return job_input.copy is not None and os.path.isfile(job_input.copy)


class Linking:
    """The links of one node."""

    def __init__(self, order: Fetch, reporter: Reporter) -> None:
        self._order = order
        self._reporter = reporter
        self._targets: dict[int, bytes] = {}  # by the index of their input

    def switch(self, job_input: JobInput) -> None:
        """Turn the link of an input to its copy, or warn that it stays. Raises OSError."""
        assert job_input.copy is not None, "switching an input without a copy"
        try:
            target = os.fsencode(job_input.copy)
            if has_neighbours(job_input):
                target = self._link_neighbours(job_input, job_input.copy)
            self._point_unless_written(job_input, target)
        except NotCached as error:
            self._reporter.warn(job_input, str(error))

    def _link_neighbours(self, job_input: JobInput, copy: Answer) -> bytes:
        """Complete the directory of a file or prefix, and return its path. Raises NotCached."""
        path = job_input.given.path
        journal = neighbours.journal_of(path)
        if journal:
            raise NotCached(f"{os.fsdecode(journal)!r} has changes to it; using the original path")

        directory, name = os.path.split(path)
        path_in_cache = os.path.join(os.path.dirname(os.fsencode(copy)), name)
        originals = {path_in_cache: os.path.join(os.path.realpath(directory), name)}
        if not job_input.members:  # a program may resolve a link first
            originals.setdefault(copy.copy_path, os.path.realpath(path))

        try:
            with Client() as client:
                for cached, original in originals.items():
                    is_complete = neighbours.link_neighbours(
                        client.connections, cached, original, self._reporter.copies
                    )
                    if not is_complete:
                        self._reporter.warn(job_input, _TOO_MANY)
        except OSError as error:
            text = f"cannot link its neighbours: {reason_of(error)}; using the original path"
            raise NotCached(text) from error

        return path_in_cache if job_input.members else os.fsencode(copy)

    def _point_unless_written(self, job_input: JobInput, target: bytes) -> None:
        """Turn a link, unless that would hide what the job has written. Raises NotCached."""
        if _is_written(job_input):
            raise NotCached(_WRITTEN)

        self._point(job_input, target)

        if _is_written(job_input):
            self._point(job_input, job_input.given.path)
            raise NotCached(_WRITTEN)

    def _point(self, job_input: JobInput, target: bytes) -> None:
        self._targets[job_input.index] = target
        inputs = self._order.options.inputs
        for directory in self._order.directories:
            links.point_at_copy(directory, inputs, self._targets, job_input.index)


def _is_written(job_input: JobInput) -> bool:
    """Whether the running job may have written to the original of an input."""
    writes = job_input.writes
    if writes is None:
        return False

    paths = list(job_input.paths)
    if job_input.given.kind is Kind.DATA:  # through the link, it may have written beside it too
        paths.append(os.path.dirname(job_input.given.path.rstrip(b"/")) + b"/.")
    return any(writes.touched(path) or writes.is_recent(path) for path in paths)
