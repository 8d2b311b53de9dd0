"""How one user's processes, on any nodes, agree on a commit and do each task once.

They meet in a directory per repository, below ``.locks`` in the Hub cache, which the Hub's own
tools ignore. It holds locks, the outcome of each task and the commit of each job. All of it may be
deleted when no job runs.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from swarmcache.inputs.hub import files
from swarmcache.inputs.hub.lock import Lock
from swarmcache.inputs.hub.name import is_commit
from swarmcache.inputs.hub.repository import Repository
from swarmcache.inputs.hub.tasks import Outcome
from swarmcache.inputs.hub.variables import Variables

KEPT_S = 30 * 86400.0  # longer than a job lasts
PRUNE_EVERY_S = 86400.0


def own_directory(repository: Repository, variables: Variables) -> str:
    """Where this user keeps what a read-only Hub cache cannot take."""
    return f"{variables.user_caches}/swarmcache/hub/{files.digest(repository.path)}"


class Coordination:
    """The directory in which the processes meet. ``writable``: the Hub cache can hold it."""

    def __init__(self, repository: Repository, variables: Variables, *, writable: bool) -> None:
        self._job = variables.job
        self._directory = (
            f"{repository.cache}/.locks/swarmcache-{os.geteuid()}/{repository.folder}"
            if writable
            else own_directory(repository, variables)
        )

    # --- the job's commit -------------------------------------------------------------------------

    def job_commit(self, revision: str) -> str:
        """The commit that this job uses for a revision; empty if it has none yet."""
        if self._job:
            files.revalidate(path := self._job_path(revision))
            with suppress(OSError):
                if is_commit(commit := os.readlink(path)):
                    return commit
        return ""

    def propose(self, revision: str, commit: str) -> str:
        """Return the job's commit: that of the first process that has proposed one."""
        if not self._job:
            return commit
        try:
            os.makedirs(self._directory, exist_ok=True)
            os.symlink(commit, self._job_path(revision))  # exclusive and atomic, with its content
        except OSError:
            return self.job_commit(revision) or commit
        self._prune()
        return commit

    def _job_path(self, revision: str) -> str:
        return f"{self._directory}/job-{files.digest(self._job, revision)}"

    def _prune(self) -> None:
        """Remove the entries that are older than ``KEPT_S``, at most once a day."""
        marker, now_s = f"{self._directory}/pruned", time.time()
        with suppress(OSError):
            if os.path.exists(marker) and os.stat(marker).st_mtime > now_s - PRUNE_EVERY_S:
                return
            files.write(marker, b"")
            for name in files.names_in(self._directory):
                if os.lstat(path := f"{self._directory}/{name}").st_mtime < now_s - KEPT_S:
                    files.remove(path)

    # --- tasks ------------------------------------------------------------------------------------

    def outcome(self, task: str) -> Outcome | None:
        """How this task has last ended."""
        try:
            return msgspec.json.decode(files.read(f"{self._directory}/{task}"), type=Outcome)
        except (ValueError, msgspec.DecodeError):
            return None

    def once(
        self,
        lock_name: str,
        task: str,
        former: Outcome | None,
        work: Callable[[Lock], Outcome],
        pause: Callable[[float, int], None],
    ) -> Outcome:
        """Do ``work`` under a lock, unless another process finishes the same task first.

        Returns an outcome that is later than ``former``. A failure is shared too, so many processes
        cost the Hub one request. ``pause``: see ``Lock.wait``. Raises OSError.
        """
        lock = Lock(f"{self._directory}/{lock_name}.lock")
        while True:
            os.makedirs(self._directory, exist_ok=True)
            if lock.acquire():
                break
            lock.wait(pause)
            if (outcome := self.outcome(task)) and outcome != former:
                return outcome
        try:
            if not (outcome := self.outcome(task)) or outcome == former:
                outcome = work(lock)
                with suppress(OSError):  # the others then try for themselves
                    files.write(f"{self._directory}/{task}", msgspec.json.encode(outcome))
            return outcome
        finally:
            lock.release()
