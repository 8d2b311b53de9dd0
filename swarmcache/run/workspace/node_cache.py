"""The one cache that the overlapping jobs of a ``--share`` name have on a node.

    files/              the daemon's cache directory
    daemon.sock         its socket, to which each job's own links
    .member-KEY-SWARM   one for each job: as old as the job, locked by its agent, and read-only once
                        the job has its inputs
    .daemon             locked by the member that runs the daemon
    .joining            locked while a member joins or leaves; as old as the latest member
    .saved              the paths of the files that members have added and saved
    .unsaved-SWARM      one for each job that may have written into a copy (``get_writes``)

Members also hold a shared ``flock`` on the directory, so that it is no ``leftover``.

Invariant: all members have one KEY, and the directory stays while any of their jobs runs.

A *member* is a job that uses the cache, and its *mark* is its ``.member-`` file. KEY is equal for
jobs that can use each other's daemon.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from swarmcache.run.reports import clean_up_pulse, start_up_pulse
from swarmcache.run.workspace import leftovers, owners
from swarmcache.run.workspace.killed_files import remove_cache, rescue_from_kept_cache
from swarmcache.system.files.own_directory import open_own_directory
from swarmcache.system.locks import try_lock
from swarmcache.values.locations import SWARM_SOCKET_NAME

# A job that looks for leftovers has the directory's lock for a moment.
_JOIN_ATTEMPTS, _JOIN_PAUSE_S = 20, 0.05


class NodeCache:
    """One job's membership. ``kept``: the directory outlasts its last member."""

    def __init__(self, path: Path, key: str, swarm: str, *, kept: bool) -> None:
        self.path, self._swarm, self._kept = path, swarm, kept
        self._prefix = f"{owners.MEMBER_PREFIX}{key}-"
        self.fd = self._daemon_fd = -1
        self._was_served = False  # another member has run the daemon for this job
        self._found_members = False
        self._joined_ns = 0

    def join(self, stack: ExitStack) -> bool:
        """Be a member until ``stack`` ends. False if other jobs have the directory.

        Raises DirectoryUnusable, OSError.
        """
        for _ in range(_JOIN_ATTEMPTS):
            with ExitStack() as held, suppress(BlockingIOError, FileNotFoundError):
                self.fd = open_own_directory(self.path, "--cache-dir")
                held.callback(os.close, self.fd)
                fcntl.flock(self.fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
                with self._others() as others:
                    if not os.path.samestat(os.fstat(self.fd), self.path.lstat()):
                        continue  # the last member has just removed it
                    if not all(name.startswith(self._prefix) for name in others):
                        return False

                    self._found_members = bool(others)
                    self._drop_killed(others, start_up_pulse())
                    os.utime(".joining", dir_fd=self.fd)
                    self._joined_ns = self._last_join_ns()
                    owners.clear_owner(self.path)
                    self._daemon_fd = self._open(".daemon", held)
                    fcntl.flock(self._open(self._prefix + self._swarm, held), fcntl.LOCK_EX)
                stack.enter_context(held.pop_all())
                stack.callback(self._leave)
                return True
            time.sleep(_JOIN_PAUSE_S)
        return False

    def _drop_killed(self, others: list[str], on_progress: Callable[[], None]) -> None:
        """Set aside what killed members have written, and only then remove their marks.

        The daemon keeps a job's copies for as long as its mark exists. Raises OSError.
        """
        killed = owners.ended_members(self.fd, others)
        if killed or not others:
            running = [owners.swarm_of_member(mark) for mark in others]
            rescue_from_kept_cache(self.path, on_progress, running)
            owners.remove_members(self.fd, killed)

    def had_other_members(self) -> bool:
        """Whether another job has been a member at any time since this one joined."""
        with suppress(OSError):
            return self._found_members or self._last_join_ns() != self._joined_ns
        return False

    def _last_join_ns(self) -> int:
        return os.stat(".joining", dir_fd=self.fd).st_mtime_ns

    def lead(self) -> bool:
        """Try to become the member that runs the daemon, until ``resign``."""
        if not try_lock(self._daemon_fd):
            self._was_served = True
            return False
        if os.path.lexists(self.path / SWARM_SOCKET_NAME):
            # A daemon that was killed has not stored its last uses. Its jobs may need any copy.
            # Backdating their marks protects all copies from eviction.
            for mark in self.path.glob(f"{self._prefix}*"):
                with suppress(OSError):
                    if self._was_served or not mark.name.endswith(self._swarm):
                        os.utime(mark, (0, 0))
        return True

    def resign(self) -> None:
        fcntl.flock(self._daemon_fd, fcntl.LOCK_UN)

    def settle(self) -> None:
        """Record that the job has its inputs."""
        with suppress(OSError):
            os.chmod(self._prefix + self._swarm, 0o400, dir_fd=self.fd)

    def has_settled_member(self) -> bool:
        return any(not mark.st_mode & 0o200 for mark in self._marks())

    def starts_s(self) -> list[float]:
        """When each member has joined, since the epoch."""
        return [mark.st_mtime for mark in self._marks()]

    def _marks(self) -> Iterator[os.stat_result]:
        for path in self.path.glob(f"{self._prefix}*"):
            with suppress(OSError):
                yield path.stat()

    def remove_in_the_end(self, paths: Iterable[bytes]) -> None:
        """Have the last member remove these files, which the others may still be using."""
        with suppress(OSError), open(self.path / ".saved", "ab", 0) as file:
            file.write(b"".join(path + b"\0" for path in paths))

    def _leave(self) -> None:
        """End the membership. The last member removes the cache, or a kept cache's saved files."""
        removed = None
        with suppress(OSError):
            os.unlink(self._prefix + self._swarm, dir_fd=self.fd)
            with self._others() as others:
                if not os.path.samestat(os.fstat(self.fd), self.path.lstat()):
                    return
                if others:
                    self._drop_killed(others, clean_up_pulse())
                    return
                if self._kept:
                    saved = self.path / ".saved"
                    leftovers.remove_files([*saved.read_bytes().split(b"\0"), bytes(saved)])
                elif (removed := leftovers.renamed(self.path)) == self.path:
                    remove_cache(self.path, clean_up_pulse())  # no job may join meanwhile
                    return
        if removed is not None:
            remove_cache(removed, clean_up_pulse())

    @contextmanager
    def _others(self) -> Iterator[list[str]]:
        """The marks of the jobs that need the directory. None joins during the block."""
        with ExitStack() as stack:
            fcntl.flock(self._open(".joining", stack), fcntl.LOCK_EX)
            yield owners.reservations(self.fd, owners.needed_by_jobs(self._swarm))

    def _open(self, name: str, stack: ExitStack) -> int:
        fd = os.open(name, os.O_RDWR | os.O_CREAT, 0o600, dir_fd=self.fd)
        stack.callback(os.close, fd)
        return fd
