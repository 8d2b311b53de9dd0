"""Reports the fetcher's copies and problems to its agent."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from swarmcache.api import Client
from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.bucket_mount_check import BucketMountCheck
from swarmcache.errors import SwarmcacheError
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.logic import protocol as messages
from swarmcache.run.reports import send, send_problem

_WARNINGS_MAX = 5
# Mounts are planned by recursion, which Python's limit ends at some depth beyond this.
_MOUNTED_LEVELS_MAX = 100


class Reporter:
    """Reports each copy and each warning once, however many rounds come across it.

    ``checks_mounts``: the daemon's log, which warns of mounted buckets, does not reach the job.
    """

    def __init__(self, *, has_daemon: bool, checks_mounts: bool = False) -> None:
        self.copies: dict[bytes, JobInput] = {}  # all that the job has got, each with its input
        self.warnings: set[str] = set()
        self.refused: set[JobInput] = set()
        self._has_daemon = has_daemon  # without one, the agent has reported the cause already
        self._announced: set[tuple[JobInput, bytes]] = set()
        self._mounts = BucketMountCheck() if checks_mounts else None

    def warn(self, job_input: JobInput, text: str) -> None:
        """Report a new warning about an input, up to ``_WARNINGS_MAX`` in all."""
        line = f"{job_input.given.option}: {text}"
        if line in self.warnings:
            return

        self.warnings.add(line)
        if self._has_daemon and len(self.warnings) <= _WARNINGS_MAX:
            send_problem(line)

    def refuse(self, job_input: JobInput, text: str) -> None:
        """Report that the node can neither cache nor read an input."""
        self.refused.add(job_input)
        send(messages.Unusable(job_input.index, text))

    @contextmanager
    def catching(self, inputs: Sequence[JobInput]) -> Iterator[None]:
        """Report any exception as a problem of these inputs, so that the others can proceed."""
        try:
            yield
        except Exception as error:
            text = _text_of(error)
            for job_input in inputs:
                if job_input.given.original is None:
                    self.refuse(job_input, text)
                else:
                    self.warn(job_input, f"{text}; using the original path")

    def announce_copy(self, job_input: JobInput, answer: Answer) -> None:
        """Report a copy under both of its paths: the stored one, and the one that the job gets."""
        if self._mounts is not None and (warning := self._mounts.warning(answer)):
            send_problem(f"warning: {warning}")

        since_ns = time.time_ns()
        for path in (answer.copy_path, os.fsencode(answer)):
            if path and (job_input, path) not in self._announced:
                self._announced.add((job_input, path))
                self.copies.setdefault(path, job_input)
                send(messages.Cached(job_input.index, path, since_ns))

    def announce_caches(self) -> None:
        """Report all cache directories, which a container needs for the copies that come later."""
        with suppress(SwarmcacheError, KeyError), Client() as client:
            for directory in client.status()["node"]["directories"]:
                if not directory["lost"]:
                    send(messages.Storing(os.fsencode(directory["path"])))


def _text_of(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return f"a directory is nested more than {_MOUNTED_LEVELS_MAX} levels deep"
    return str(error) if isinstance(error, SwarmcacheError | OSError) else repr(error)
