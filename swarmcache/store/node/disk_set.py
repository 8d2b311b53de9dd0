"""The cache directories of a node, and which of them are in use.

Disk faults affect only the directory on that disk:

* A disk that fails, turns read-only or is unmounted is *lost* until the daemon restarts, because it
  cannot be trusted before an admin has checked it.
* A disk that hangs is skipped until it responds (``disk_gate.py``,
  ``daemon/upkeep/maintenance.py``). If it hangs at start-up, it is opened when it responds.
* A directory that a tmp cleaner has emptied on a healthy disk is created again (``reopen``).

Invariant: a lost directory is never written again, and no result is read from it.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from pathlib import Path
from typing import TypeVar

from swarmcache.engine.logic.claims import Job
from swarmcache.errors import DiskFailed, DiskHangs, LocalError
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.downloads.partial import Partial
from swarmcache.store.node.directory_store import DirectoryStore
from swarmcache.store.replicas.eviction_hooks import EvictionHooks
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.in_use import OpenFiles
from swarmcache.values.ids import CopyId, VersionId

log = logging.getLogger("swarmcache.disk")  # the public name, by which admins may filter

Result = TypeVar("Result")
Opening = dict[str, Future[CacheDir]]  # by path

# How long start-up, and therefore jobs, wait for a hung disk.
OPEN_S = 5.0
# The cleaner may still be at work while a directory is opened again.
REOPEN_ATTEMPTS_MAX = 10


def wait_until_open(opening: Opening) -> tuple[list[CacheDir], dict[str, str], Opening]:
    """The directories that open within ``OPEN_S``, why the others do not, and those that hang."""
    opened: list[CacheDir] = []
    lost: dict[str, str] = {}
    done, hanging = wait(opening.values(), OPEN_S)
    with ExitStack() as stack:
        for future in done:
            if future.exception() is None:
                stack.callback(future.result().close)
        for path, future in opening.items():
            try:
                if future in done:
                    opened.append(future.result())
            except DiskFailed as error:
                lost[path] = str(error)
        if len(lost) == len(opening):
            raise DiskFailed("; ".join(lost.values()))
        stack.pop_all()
    for reason in lost.values():
        log.error("%s. The daemon starts without it; restart it after fixing this", reason)
    late = {path: future for path, future in opening.items() if future in hanging}
    for path in late:
        lost[path] = f"its disk has not answered for {OPEN_S:g} s"
        log.error("%s: %s. It is skipped until it responds", path, lost[path])
    return opened, lost, late


class DiskSet:
    """Runs calls on all usable cache directories, and handles their failures. Thread-safe.

    ``all`` has the open directories, and ``in_use`` those that neither hang nor are lost. ``Cache``
    describes the arguments.
    """

    def __init__(
        self,
        directories: Sequence[CacheDir],
        lost: dict[str, str],
        opening: Opening,
        open_directory: Callable[[Path], CacheDir] | None,
    ) -> None:
        self.hooks = EvictionHooks()
        self.trees = DirectoryStore(lambda: self.in_use)
        self._several = len(directories) + len(lost) > 1
        self._take_over(directories)
        self._use(directories)
        self.why_lost = dict(lost)
        self.opening = dict(opening)
        # Lost directories that ``reopen`` can replace, with the number of failed attempts.
        self.emptied: dict[CacheDir, int] = {}
        self.held: Counter[CopyId] = Counter()  # also applies to directories that open later
        self._open_directory = open_directory
        # Called in any thread when a directory goes out of use, with the reason and its open
        # partial files.
        self.on_lost: Callable[[str, list[Partial]], None] = lambda reason, partials: None
        self._suspects: set[CacheDir] = set()
        self._lock = threading.Lock()

    def close(self) -> None:
        for directory in self.all:
            if directory.gate.shut:
                continue  # closing would hang; the next start recovers as after a crash
            try:
                directory.close()
            except LocalError as error:  # the next start copes without the unwritten state
                log.error("while closing %s: %s", directory.path, error)

    def hold(self, version_id: CopyId, holders: Sequence[Job | None] = ()) -> None:
        """Protect a file version, cached or not, from eviction until ``release``.

        ``holders``: the job of the client that has asked for the hold, if any has.
        """
        with self._lock:
            if holders:
                self.hooks.holders.setdefault(version_id, []).extend(holders)
            self.held[version_id] += 1
            for directory in self.all:
                directory.store.uses.hold(version_id)

    def release(self, version_id: CopyId, holders: Sequence[Job | None] = ()) -> None:
        with self._lock:
            for job in holders:
                self.hooks.holders[version_id].remove(job)
                if not self.hooks.holders[version_id]:
                    del self.hooks.holders[version_id]
            self.held[version_id] -= 1
            if not self.held[version_id]:
                del self.held[version_id]
            for directory in self.all:
                directory.store.uses.release(version_id)

    def opened(
        self,
        disk: CacheDir,
        rows: Iterable[tuple[VersionId, int, float]],
        open_files: OpenFiles | None = None,
    ) -> set[VersionId]:
        """The replicas that a process has open, given each one's id, inode and time of creation."""
        open_files = open_files or self.open_files
        ids, created_s = {}, {}
        for version_id, inode, row_created_s in rows:
            file = (disk.root.file_device, inode)
            ids[file], created_s[file] = version_id, row_created_s
        with disk_errors("find out which files are in use"):
            return {ids[file] for file in open_files.among(created_s)} if ids else set()

    # --- calling all directories ------------------------------------------------------------------

    def ask(self, call: Callable[[CacheDir], Result]) -> Iterator[Result]:
        """Yield ``call(directory)`` for each directory in use, and skip a disk that fails."""
        return self._results(call, self.suspect)

    def require(self, call: Callable[[CacheDir], Result]) -> Iterator[Result]:
        """Like ``ask``, but raises the failure of a disk unless that turns out to be lost."""
        return self._results(call, self._probe_or_raise)

    def _results(
        self, call: Callable[[CacheDir], Result], failed: Callable[[CacheDir, DiskFailed], None]
    ) -> Iterator[Result]:
        for directory in self.in_use:
            try:
                with directory.gate.visit():
                    result = call(directory)
            except DiskFailed as error:
                failed(directory, error)
            else:
                yield result

    def for_each(self, call: Callable[[CacheDir], object]) -> None:
        """Like ``require``, for a call without a result."""
        for _ in self.require(call):
            pass

    def chain(self, call: Callable[[CacheDir], Iterator[Result]]) -> Iterator[Result]:
        """Concatenate the iterators that ``call`` returns; failures are as in ``require``."""
        for directory in self.in_use:
            results = call(directory)
            while True:
                try:
                    with directory.gate.visit():  # not held across the yield
                        result = next(results)
                except StopIteration:
                    break
                except DiskFailed as error:
                    self._probe_or_raise(directory, error)
                    break
                yield result

    # --- disk failures ----------------------------------------------------------------------------

    def suspect(self, directory: CacheDir, error: DiskFailed) -> None:
        """Mark a disk for a later probe, on paths that have no time to probe it now."""
        log.debug("the disk of %s may have failed: %s", directory.path, error)
        self._suspects.add(directory)

    def probe_suspects(self) -> None:
        for directory in list(self._suspects):
            self._suspects.discard(directory)
            self.probe(directory)

    def _probe_or_raise(self, directory: CacheDir, error: DiskFailed) -> None:
        """After a failure, stop using the directory if it is lost; otherwise re-raise ``error``."""
        self.probe(directory)
        if directory in self.in_use:
            raise error

    def probe(self, directory: CacheDir) -> None:
        """Test a disk, and give its directory up if the test fails."""
        try:
            with directory.gate.visit():
                directory.root.probe()
        except DiskHangs:
            pass  # undecided while the disk hangs
        except DiskFailed as error:
            self._lose(directory, str(error))

    def _lose(self, directory: CacheDir, reason: str) -> None:
        """Take a failed directory out of use, and end its downloads."""
        try:
            with directory.gate.visit():
                emptied = self._open_directory is not None and directory.root.was_emptied()
        except DiskHangs:
            return
        if not self._stop_using(directory, reason, emptied=emptied):
            return
        if emptied:
            log.warning("%s. The disk works, so the cache directory is created again", reason)
        else:
            rest = ", ".join(disk.path for disk in self.in_use)
            log.error(
                "lost the cache directory %s: %s. Its files are no longer in the cache; %s. Restart"
                " the daemon when the disk is repaired",
                directory.path,
                reason,
                f"new ones go to {rest}"
                if rest
                else "none is left, so jobs get the original paths",
            )
        self.on_lost(reason, directory.abandon())
        directory.partials.close()

    def reopen(self, old: CacheDir) -> CacheDir | None:
        """Replace a directory in ``emptied`` with a newly opened one. Slow.

        Returns None if that is not possible yet. After ``REOPEN_ATTEMPTS_MAX`` failures the
        directory is removed from ``emptied``.
        """
        assert self._open_directory is not None, "only a cache from open() has emptied directories"
        if not self.emptied[old]:
            # On the first attempt, keep all threads out of the old directory before closing it.
            if old.gate.empty:
                old.gate.shut_out(self.why_lost[old.path])
            if not (old.gate.shut and old.gate.empty):
                return None  # a thread still uses its descriptors
        try:
            if not self.emptied[old]:
                old.close_emptied()
            if not old.root.on_same_disk():
                raise DiskFailed(f"the disk of {old.path} is no longer mounted")
            directory = self._open_directory(Path(old.path))
        except LocalError as error:
            self.why_lost[old.path] = str(error)
            self.emptied[old] += 1
            if self.emptied[old] == REOPEN_ATTEMPTS_MAX:
                del self.emptied[old]
                log.error("cannot create %s again: %s. Then restart the daemon", old.path, error)
            return None
        self._put_to_use(directory, old.path, replaced=old)
        del self.emptied[old]
        return directory

    def shut_out(self, directory: CacheDir, why: str) -> None:
        """Stop using a hung disk until ``take_back``, and abandon the calls in progress on it."""
        if not self._stop_using(directory, why):
            return
        log.error("%s: %s. It is skipped until it responds", directory.path, why)
        partials = directory.partials.opened()
        directory.gate.shut_out(why)
        self.on_lost(why, partials)

    def lost(self, directory: CacheDir) -> bool:
        """Whether the directory is permanently out of use; ``reopen`` may replace it."""
        return directory.path in self.why_lost and not directory.gate.shut

    def take_back(self, directory: CacheDir) -> None:
        """Use a disk again that responds and has no call in progress. Raises LocalError."""
        directory.gate.open()
        directory.partials.close()  # these downloads were restarted on other disks
        with self._lock:
            del self.why_lost[directory.path]
            in_use = {*self.in_use, directory}
            self._use(disk for disk in self.all if disk in in_use)
        log.warning("the disk of %s responds again and is back in use", directory.path)

    def add(self, path: str) -> CacheDir | None:
        """Start using a directory in ``opening`` whose disk has responded; None if unusable."""
        try:
            directory = self.opening.pop(path).result()
        except LocalError as error:
            self.why_lost[path] = str(error)
            log.error("%s. Restart the daemon after fixing this", error)
            return None
        self._put_to_use(directory, path)
        log.warning("the disk of %s responds and is now in use", directory.path)
        return directory

    def _put_to_use(self, directory: CacheDir, path: str, replaced: CacheDir | None = None) -> None:
        """Use a newly opened directory that was listed as lost under ``path``."""
        with self._lock:
            for version_id in self.held.elements():
                directory.store.uses.hold(version_id)
            self._take_over([*(d for d in self.all if d is not replaced), directory])
            del self.why_lost[path]
            self._use([*self.in_use, directory])

    def _take_over(self, directories: Iterable[CacheDir]) -> None:
        """Set the open directories, whether in use or not."""
        self.all = tuple(directories)
        for directory in self.all:
            directory.store.hooks = self.hooks
            self.trees.job_indexes.watch(directory.registry)
            if self._several:
                directory.account.is_one_of_several = True
        self.trees.holds.set_disks([disk.registry for disk in self.all])
        self.roots = tuple(os.fsencode(disk.path) + b"/" for disk in self.all)

    def _stop_using(self, directory: CacheDir, why: str, *, emptied: bool = False) -> bool:
        """Stop using a directory. False if it was already out of use."""
        with self._lock:
            if directory not in self.in_use:
                return False
            if emptied:
                self.emptied[directory] = 0
            self.why_lost[directory.path] = why
            self._use(disk for disk in self.in_use if disk is not directory)
        return True

    def _use(self, directories: Iterable[CacheDir]) -> None:
        """Set the directories in use. Needs the lock, except in the constructor."""
        self.in_use = tuple(directories)  # replaced whole, so readers need no lock
        # A new object, because a thread stuck on a hung disk may hold the old one's lock.
        self.open_files = OpenFiles(disk.store.use_check.file_system for disk in self.in_use)

    def nothing_left(self) -> DiskFailed:
        """The error to raise when no directory is in use."""
        return DiskFailed(f"no cache directory is left: {'; '.join(self.why_lost.values())}")
