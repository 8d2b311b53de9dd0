"""The claims and the remains of one disk, and the journal with which they outlast the daemon.

A *linking* claim has links to the originals take the place of an evicted copy. A *keeping* claim
keeps the copy instead, because it has no original, or because links would endanger that.

The journal has one line of JSON for each change, and is rewritten when entries go. It is never
synced: no job outlives a power cut, and remains are recorded long after their copies were.

Invariant: a claim is in the journal before its path is handed out, and remains before they exist,
unless the disk is full.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

import msgspec
from msgspec import Struct

from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.records.record import copies_for
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import ClaimTable, Job, PathSet
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.errors import NoSpace
from swarmcache.system.clock import boot_uuid
from swarmcache.system.files.disk_calls import disk_errors, unlink_if_there
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within, with_ancestors

log = logging.getLogger(__name__)

JOURNAL_NAME = "claims"
_NEXT_NAME = "claims.new"


class _Claimed(Struct, tag="claim"):
    boot: str
    job: Job
    paths: list[bytes]
    keeps: bool = False


class Remains(Struct, tag="remains", frozen=True):
    """What eviction has left at and below a path.

    ``since_s``: for a whole directory, when its copy was made. What is newer there goes with it.
    ``unmarked``: the paths of the copy's empty directories and writable files. Unlike its links,
    they look like what a job has added.
    """

    user: User
    path: bytes
    since_s: float = 0.0
    size_bytes: int = 0
    inodes: int = 0
    unmarked: frozenset[bytes] = frozenset()

    @property
    def size(self) -> Size:
        return Size(self.size_bytes, self.inodes)


_decoder: msgspec.json.Decoder[_Claimed | Remains] = msgspec.json.Decoder(_Claimed | Remains)


def has_original(path: bytes) -> bool:
    """Whether a link can lead to the source of this path, unlike for an object or an extraction."""
    return not (is_bucket_path(path) or is_within(path, EXTRACTIONS_ROOT))


class Claims:
    """The ledger of one disk. Thread-safe. Methods that change it raise LocalError."""

    def __init__(self, own_fd: int) -> None:
        """Read the journal in the daemon's own directory, whose descriptor stays the caller's."""
        self._open = partial(os.open, mode=0o600, dir_fd=own_fd)
        self._own_fd = own_fd
        self._boot = boot_uuid()
        self._linking, self._keeping = ClaimTable(), ClaimTable()
        self._remains: dict[tuple[User, bytes], Remains] = {}
        self._places: dict[User, PathSet] = {}  # the keys of ``_remains``
        self._sizes: dict[User, Size] = {}
        self._lock = threading.Lock()  # never held during I/O
        self._writing = threading.Lock()  # taken before ``_lock``

        lines = self._read()
        for line in lines:
            with suppress(msgspec.DecodeError):  # it is empty, or a crash has cut it short
                self._replay(_decoder.decode(line))
        self._is_outdated = bool(lines)  # the journal differs from what a rewrite would give
        self.may_have_unclaimed_remains = bool(self._remains)

    def _read(self) -> list[bytes]:
        with (
            disk_errors("read the claims of jobs"),
            suppress(FileNotFoundError),
            open(JOURNAL_NAME, "rb", opener=self._open) as file,
        ):
            return file.read().splitlines()
        return []

    def _replay(self, line: _Claimed | Remains) -> None:
        if isinstance(line, Remains):
            self._put(line)
        elif line.boot == self._boot:
            table = self._keeping if line.keeps else self._linking
            table.add(line.job, line.paths)
            table.trim(line.job.uid)

    # --- claims ---------------------------------------------------------------------------------

    def claim(self, job: Job, user: User, paths: list[bytes], *, keeps: bool = False) -> None:
        """Record that a job is being given the copies of these paths.

        ``keeps``: no links may replace them, even if they have originals.
        """
        kept = [path for path in paths if keeps or not has_original(path)]
        if kept:
            self._claim(job, user, kept, keeps=True)
        if len(kept) < len(paths):
            self._claim(
                job, user, list(filter(has_original, paths)) if kept else paths, keeps=False
            )

    def _claim(self, job: Job, user: User, paths: list[bytes], *, keeps: bool) -> None:
        table = self._keeping if keeps else self._linking
        with self._lock:
            new_paths = table.add(job, paths)
            if table.trim(job.uid):
                self._is_outdated = self.may_have_unclaimed_remains = True
            for path in paths if self._remains else ():
                self._note_cached_again(user, path)
        if new_paths:
            self._append(_Claimed(self._boot, job, new_paths, keeps))

    def _note_cached_again(self, user: User, path: bytes) -> None:
        """A new copy is charged for the room of the remains that it has replaced."""
        remains = self._remains.get((user, path))
        if remains is not None and (remains.inodes or remains.unmarked):
            self._put(Remains(user, path, remains.since_s))
            self._is_outdated = True

    def jobs(self) -> list[Job]:
        with self._lock:
            return list({job for job, _ in (*self._linking, *self._keeping)})

    def end(self, jobs: Iterable[Job]) -> None:
        """Drop the claims of jobs that have ended."""
        with self._lock:
            for job in jobs:
                if self._linking.end(job) | self._keeping.end(job):
                    self._is_outdated = self.may_have_unclaimed_remains = True

    def covers(self, user: User, path: bytes) -> bool:
        """Whether a link must replace a path. In a kept directory, only a single file gets one."""
        with self._lock:
            return self._covers(user.uid, path)

    def _covers(self, uid: int, path: bytes) -> bool:
        if not self._keeping.covers(uid, path):
            return self._linking.covers(uid, path)
        return self._linking.has(uid, path) and not self._keeping.has(uid, path)

    def covers_all(self, user: User, top: bytes) -> bool:
        """Whether ``covers`` holds for a directory and for all below it."""
        with self._lock:
            return self._linking.covers(user.uid, top) and not self._keeping.jobs_at(user.uid, top)

    def wants_links_at(self, user: User, path: bytes) -> bool:
        """Whether there is a linking claim at, above or below a path."""
        with self._lock:
            return bool(self._linking.jobs_at(user.uid, path))

    def keepers_of(self, user: User, path: bytes) -> set[Job]:
        """The jobs whose claims keep the copy at a path.

        Objects that jobs have got singly keep the prefix that has them.
        """
        find = self._keeping.jobs_over if has_original(path) else self._keeping.jobs_at
        with self._lock:
            return find(user.uid, path)

    def within(self, user: User, top: bytes) -> set[bytes]:
        """The paths of the linking claims at or below a directory."""
        with self._lock:
            return self._linking.within(user.uid, top)

    def has_any_at(self, path: bytes, *, keeping: bool = False) -> bool:
        """Whether a job of any user has a linking or keeping claim at, above or below a path."""
        table = self._keeping if keeping else self._linking
        with self._lock:
            return any(claimed.overlaps(path) for _, claimed in table)

    # --- remains --------------------------------------------------------------------------------

    def remains(self) -> list[Remains]:
        with self._lock:
            return list(self._remains.values())

    def has_remains_at(self, user: User, path: bytes) -> bool:
        """Whether there are remains at, above or below a path."""
        with self._lock:
            return user in self._places and self._places[user].overlaps(path)

    def size_of_remains(self, user: User, path: bytes) -> Size:
        """What the remains with this very path are charged."""
        with self._lock:
            return self._remains.get((user, path), Remains(user, path)).size

    def end_charge(self, user: User, path: bytes) -> None:
        """Stop charging for remains, since a build has taken their entries over."""
        with self._lock:
            if (remains := self._remains.get((user, path))) and remains.inodes:
                self._put(msgspec.structs.replace(remains, size_bytes=0, inodes=0))
                self._is_outdated = True

    def is_unmarked_remnant(self, user: User, path: bytes) -> bool:
        """Whether a path is among the ``unmarked`` of any remains."""
        with self._lock:
            found = (self._remains.get((user, top)) for top in (*with_ancestors(path), b""))
            return any(path in remains.unmarked for remains in found if remains)

    def add_remains(self, remains: Remains) -> None:
        """Record remains, in place of earlier ones at their path, whose ``since_s`` they keep."""
        with self._lock:
            earlier = self._remains.get((remains.user, remains.path))
            if earlier is not None and earlier.since_s:
                remains = msgspec.structs.replace(remains, since_s=earlier.since_s)
            self._put(remains)
            self._is_outdated |= earlier is not None
            # Their job may have ended since the caller has looked.
            is_claimed = self._covers(remains.user.uid, remains.path)
            self.may_have_unclaimed_remains |= not is_claimed
        self._append(remains)

    def drop_remains(self, remains: Remains) -> None:
        """Forget remains, unless a later eviction has recorded others in their place."""
        user, path = remains.user, remains.path
        with self._lock:
            if self._remains.get((user, path)) is not remains:
                return
            del self._remains[user, path]
            self._places[user].remove(path)
            self._sizes[user] -= remains.size
            if not self._places[user]:
                del self._places[user], self._sizes[user]
            self._is_outdated = True

    def _put(self, remains: Remains) -> None:
        user, path = remains.user, remains.path
        earlier = self._remains.get((user, path), Remains(user, path))
        self._remains[user, path] = remains
        self._places.setdefault(user, PathSet()).add(path)
        self._sizes[user] = self._sizes.get(user, Size()) + remains.size - earlier.size

    def usage(self) -> list[tuple[str, int, int]]:
        """For each user with remains: the name, their inodes as copies, and their bytes."""
        with self._lock:
            sizes = list(self._sizes.items())
        return [(user.name, copies_for(size.inodes), size.size_bytes) for user, size in sizes]

    # --- the journal ----------------------------------------------------------------------------

    def _append(self, line: _Claimed | Remains) -> None:
        """A line also begins with a newline, in case a crash has cut the last one short."""
        was_written = False
        try:
            with (
                self._writing,
                disk_errors("record the claims of a job"),
                open(JOURNAL_NAME, "ab", opener=self._open) as file,
            ):
                file.write(b"\n" + msgspec.json.encode(line) + b"\n")
            was_written = True
        except NoSpace as error:  # the next ``flush`` may find room
            log.info("%s", error)
        finally:
            if not was_written:
                self._is_outdated = True

    def flush(self) -> None:
        """Rewrite the journal if entries have gone, or could not be appended."""
        with self._writing:
            with self._lock:
                if not self._is_outdated:
                    return
                self._is_outdated = False
                lines = list(self._lines())

            was_written = False
            try:
                with suppress(NoSpace), disk_errors("record the claims of jobs"):
                    self._rewrite(lines)
                    was_written = True
            finally:
                if not was_written:
                    self._is_outdated = True

    def _lines(self) -> Iterator[_Claimed | Remains]:
        for keeps, table in ((False, self._linking), (True, self._keeping)):
            for job, claimed in table:
                yield _Claimed(self._boot, job, list(claimed), keeps)
        yield from self._remains.values()

    def _rewrite(self, lines: list[_Claimed | Remains]) -> None:
        if not lines:
            unlink_if_there(JOURNAL_NAME, self._own_fd)
            return
        with open(_NEXT_NAME, "wb", opener=self._open) as file:
            file.write(msgspec.json.Encoder().encode_lines(lines))
        os.rename(_NEXT_NAME, JOURNAL_NAME, src_dir_fd=self._own_fd, dst_dir_fd=self._own_fd)
