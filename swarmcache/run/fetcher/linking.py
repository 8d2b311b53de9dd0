"""Turns the links of a job's inputs from the originals to the copies."""

from __future__ import annotations

import os

from swarmcache.errors import NotCached
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.fetcher.placing import Placing
from swarmcache.run.fetcher.reporter import Reporter
from swarmcache.run.logic.protocol import Fetch, Kind, Placed
from swarmcache.run.reports import send
from swarmcache.run.workspace import links

_WRITTEN = "files were written or in use in or beside it, so the job keeps the original"


class Linking:
    """Points the links of a job's inputs on one node at their copies."""

    def __init__(self, order: Fetch, reporter: Reporter, placing: Placing) -> None:
        self._order = order
        self._reporter = reporter
        self._placing = placing
        self._targets: dict[int, bytes] = {}  # by the index of their input

    def switch(self, job_input: JobInput) -> None:
        """Point an input's link at its copy, or warn that the job keeps the original.

        Raises OSError, SwarmcacheError.
        """
        assert job_input.copy is not None, "switching an input without a copy"
        try:
            # Placing can already replace the links beside another input.
            if _is_written(job_input):
                raise NotCached(_WRITTEN)
            if self._order.options.promises_copy(job_input.given) and _lacks_member(job_input):
                raise NotCached("some of its files have no copy; using the original path")
            self._point_unless_written(job_input, self._placing.place(job_input))
        except NotCached as error:
            self._reporter.warn(job_input, str(error))

    def _point_unless_written(self, job_input: JobInput, target: bytes) -> None:
        """Turn a link, unless that would hide what the job has written. Raises NotCached.

        The check is repeated afterwards, since the job may write while the link is being turned.
        """
        if _is_written(job_input):
            raise NotCached(_WRITTEN)

        self._point(job_input, target)

        # Where a copy was promised, the link has led to nothing that the job could write.
        if not self._order.options.promises_copy(job_input.given) and _is_written(job_input):
            self._point(job_input, job_input.given.path)
            raise NotCached(_WRITTEN)
        send(Placed(job_input.index))

    def _point(self, job_input: JobInput, target: bytes) -> None:
        self._targets[job_input.index] = target
        inputs = self._order.options.inputs
        for directory in self._order.directories:
            links.point_at_copy(directory, inputs, self._targets, job_input.index)


def _lacks_member(job_input: JobInput) -> bool:
    """Whether a file of a prefix has no copy, so that the job would get its writable original."""
    cached = {os.fsencode(answer.asked) for answer in job_input.copies}
    return any(os.access(path, os.W_OK) for path in job_input.members if path not in cached)


def _is_written(job_input: JobInput) -> bool:
    """Whether the running job may have written to the original of an input."""
    writes = job_input.writes
    if writes is None:
        return False

    paths = list(job_input.paths)
    if job_input.given.kind is Kind.DATA:  # through the link, it may have written beside it too
        paths.append(os.path.dirname(job_input.given.path.rstrip(b"/")) + b"/.")
    return any(writes.touched(path) or writes.is_recent(path) for path in paths)
