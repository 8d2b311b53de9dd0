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
from swarmcache.inputs.hub.name import is_commit
from swarmcache.inputs.hub.repository import Repository
from swarmcache.inputs.hub.tasks import Outcome
from swarmcache.inputs.hub.variables import Variables

KEPT_S = 30 * 86400.0  # longer than a job lasts
PRUNE_EVERY_S = 86400.0

RENEW_S = 1.0
STALE_S = 20.0
# A waiter's pause doubles between these, so that a crowd costs the file server little.
PAUSE_MIN_S = 0.05
PAUSE_MAX_S = 2.0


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


class Lock:
    """A lock file for processes on several nodes, which needs neither ``flock`` nor equal clocks.

    It is a lease: the holder creates the file exclusively and keeps rewriting it, and a waiter
    removes a file that has stopped changing. A holder that was only suspended then works beside its
    successor. That costs a second download but harms nothing, since every result is published by a
    rename.

    The file holds the owner's random token, a counter and the bytes that the owner has done.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._token = os.urandom(8).hex().encode()
        self._renewals = 0
        self._renewed_s = 0.0

    def acquire(self) -> bool:
        """Take the lock if it is free. Raises OSError."""
        if not _create(self._path):
            return False
        self._renewed_s = time.monotonic()
        self._write(0)
        return True

    def renew(self, done_bytes: int) -> None:
        """Rewrite the file to show that its holder is alive, at most once in ``RENEW_S``."""
        if time.monotonic() >= self._renewed_s + RENEW_S:
            self._renewed_s = time.monotonic()
            if self._is_ours():
                self._write(done_bytes)

    def release(self) -> None:
        if self._is_ours():
            files.remove(self._path)

    def wait(self, pause: Callable[[float, int], None]) -> None:
        """Return when the lock may be free. ``pause`` gets a duration and the holder's bytes."""
        seen, unchanged_s, pause_s = None, 0.0, PAUSE_MIN_S
        while True:
            words = (seen or b"").split()
            pause(pause_s, int(words[2]) if words[2:] and words[2].isdigit() else 0)
            if (content := self._read()) is None:
                return
            # Only pauses count: while the file server hangs, the holder cannot renew either.
            unchanged_s = unchanged_s + pause_s if content == seen else 0.0
            seen, pause_s = content, min(2 * pause_s, PAUSE_MAX_S)
            if unchanged_s >= STALE_S:
                self._break(content, int(unchanged_s / STALE_S))

    def _break(self, content: bytes, attempt: int) -> None:
        """Remove a stale lock that still has this content.

        Only the waiter that creates a marker file may do so, or a second one would remove the lock
        of the next holder. The marker stays for late waiters. If its owner dies here, the next
        ``attempt`` uses another name.
        """
        with suppress(OSError):
            identity = files.digest(content.hex(), str(os.stat(self._path).st_mtime_ns))
            if _create(f"{self._path}.{identity}.{attempt}") and self._read() == content:
                os.unlink(self._path)

    def _is_ours(self) -> bool:
        content = self._read()
        return content is not None and content.startswith(self._token)

    def _read(self) -> bytes | None:
        try:
            with open(self._path, "rb") as file:  # each open makes NFS revalidate the content
                return file.read()
        except OSError:
            return None

    def _write(self, done_bytes: int) -> None:
        self._renewals += 1
        with suppress(OSError), open(self._path, "r+b") as file:
            file.write(b"%s %20d %20d" % (self._token, self._renewals, done_bytes))


def _create(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        files.revalidate(path)  # an NFS client may remember that the name was missing
        return False
    return True
