"""Removes the index that a job has built for a file, when that file's path gets other bytes.

Example: samtools stores ``ref.fa.fai`` beside the copy of ``ref.fa``. Then the original changes,
and the next job gets the new version. samtools would trust the old index, and print wrong bases.

Only ``INDEX_SUFFIXES`` count. Any other file, such as ``last.pt.scores``, may be a job's result.

The decision (``logic/stale_indexes.py``) is made once, just before a user's path gets a copy, so a
crash leaves no old index beside new bytes. A hit that changes nothing decides nothing.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.errors import DiskFailed
from swarmcache.store.directories.dependents import listed_links_to
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.index.rows import Replica
from swarmcache.store.logic.stale_indexes import UNKNOWN, Arrival, Content, is_stale
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.values.ids import VersionId
from swarmcache.values.locations import INDEX_SUFFIXES
from swarmcache.values.paths import is_below, parent_of, with_ancestors

_LINKS_MAX = 8  # between a name and its copy; it ends a loop
# A directory of this size takes about as long to list as it takes to try each suffix for one file.
BYTES_PER_TRIAL = 4096
# The oldest alias is forgotten first, and its index then stays. A link has one or two.
ALIASES_MAX = 32_768
ALIASES_PER_FILE_MAX = 128  # each is examined under the disk's lock when the file gets a copy
REMOVALS_MAX = 16_384  # a request names at most so many


class Place(NamedTuple):
    """A path in a user's directory on one disk."""

    disk: Registry
    user: User
    path: bytes

    def visiting(self) -> AbstractContextManager[UserFiles]:
        return self.disk.visiting(self.user, f"look at {os.fsdecode(self.path)!r}")


class RemovedIndex(NamedTuple):
    """The index at ``path`` has gone because ``file`` got a copy. ``at_s`` is monotonic."""

    at_s: float
    user: User
    file: bytes
    path: bytes


class IndexSearch:
    """Finds the names of indexes for one request.

    It tries each suffix until that has cost as much as a listing of the directory, and then lists
    that once. So neither one file of a large directory nor all of them are slow.
    """

    def __init__(self, expected_files: int = 1) -> None:
        """``expected_files``: how many files of a directory it will probably be asked about."""
        self._expected_files = expected_files
        self._listed: dict[Place, set[bytes]] = {}  # by directory, the paths with such a suffix
        self._trials: Counter[Place] = Counter()

    def beside(self, file: Place) -> list[bytes]:
        """The paths that exist and are named like an index of a file."""
        directory = Place(file.disk, file.user, parent_of(file.path))
        paths = (file.path + suffix for suffix in INDEX_SUFFIXES)
        if directory not in self._listed:
            self._trials[directory] += 1
            trials = max(self._trials[directory], self._expected_files)
            with directory.visiting() as files:
                status = files.status(directory.path + b"/.")
                if status and status.st_size > BYTES_PER_TRIAL * trials:
                    return list(filter(files.status, paths))

                names = files.names(directory.path) if status else ()
            found = {directory.path + b"/" + it for it in names if it.endswith(INDEX_SUFFIXES)}
            self._listed[directory] = found

        listed = self._listed[directory]
        return [path for path in paths if path in listed] if listed else []


class JobIndexes:
    """Removes the stale indexes on all disks of a node. Paths are those of the sources.

    Thread-safe. Methods raise OSError and LocalError. They take no lock of a disk, so the caller
    may have one.
    """

    def __init__(self) -> None:
        # Clients make the aliases, and no record lists them. So these are from the requests.
        self._aliases: dict[tuple[User, bytes], list[bytes]] = {}
        self._alias_count = 0
        self._removals: deque[RemovedIndex] = deque(maxlen=REMOVALS_MAX)
        self._lock = threading.Lock()

    def watch(self, disk: Registry) -> None:
        """Act before each link that a user gets to a replica on a disk."""
        disk.editor.before_link = partial(self._before_link, disk)
        disk.editor.links.before_new_links = partial(self._before_new_links, disk)

    def note_alias(self, user: User, path: bytes, alias: bytes) -> None:
        """Remember that an alias may lead to the copy of a path."""
        with self._lock:
            earlier = self._aliases.pop((user, path), [])
            others = [each for each in earlier if each != alias]
            latest = self._aliases[user, path] = [*others, alias][-ALIASES_PER_FILE_MAX:]
            self._alias_count += len(latest) - len(earlier)
            while self._alias_count > ALIASES_MAX:
                self._alias_count -= len(self._aliases.pop(next(iter(self._aliases))))

    def removed_since(self, user: User, since_s: float) -> list[RemovedIndex]:
        """The removals of a user's indexes since a time by ``time.monotonic``."""
        with self._lock:
            recent = takewhile(lambda removal: removal.at_s >= since_s, reversed(self._removals))
            return [removal for removal in recent if removal.user == user]

    # --- the events -----------------------------------------------------------------------------

    def _before_link(self, disk: Registry, user: User, replica: Replica, replaces: bool) -> None:
        def arrival() -> Arrival:
            stored = disk.replicas.objects.manifest(replica.version_id)
            with closing_fd(disk.replicas.objects.open(replica.version_id)) as fd:
                content = content_of(fd, disk, replica.version_id)
            return Arrival(content, stored[0].changed_ns if stored else 0)

        self.before_copy(Place(disk, user, replica.path), replaces, arrival, IndexSearch())

    def _before_new_links(
        self, disk: Registry, user: User, versions: Sequence[FileVersion]
    ) -> None:
        """The paths of these versions show nothing yet."""
        directories = {parent_of(version.path) for version in versions}
        search = IndexSearch(len(versions) // max(len(directories), 1))
        for version in versions:
            place = Place(disk, user, version.path)
            arrival = partial(Arrival, Content(version.size_bytes), version.changed_ns)
            self._remove_stale(place, [place, *self._aliases_of(place)], arrival, search)

    def before_alias(self, copy: Place, aliases: Sequence[bytes], changed_ns: int) -> None:
        """Act before a client leads the first of these paths that it can use to this copy."""

        def arrival() -> Arrival:
            return Arrival(content_at(copy) or UNKNOWN, changed_ns)

        for alias in aliases:
            place = copy._replace(path=alias)
            with place.visiting() as files:
                text = files.link_text(alias)
                if text is None and files.status(alias) is not None:
                    continue  # a copy or a job's file is in the way
                if text is not None and _target_of(place, text) == copy:
                    return
                is_usable = _is_writable(files, parent_of(alias))

            self._remove_stale(place, [place], arrival, IndexSearch())  # root can use any
            if is_usable:
                return

    def before_copy(
        self, place: Place, replaces: bool, arrival: Callable[[], Arrival], search: IndexSearch
    ) -> None:
        """Act before a file or link is put at a path. ``replaces``: an entry is there.

        ``arrival`` is called only if a job has added an index.
        """
        links = _listed_links_to(place) if replaces else []
        self._remove_stale(place, [place, *links, *self._aliases_of(place)], arrival, search)

    def _aliases_of(self, place: Place) -> list[Place]:
        aliases = self._aliases.get((place.user, place.path), ())
        return [place._replace(path=alias) for alias in aliases]

    def _remove_stale(
        self, place: Place, names: list[Place], arrival: Callable[[], Arrival], search: IndexSearch
    ) -> None:
        """Remove the stale indexes of those ``names`` that are this place or lead there."""
        for name in names:
            with nullcontext() if name.disk is place.disk else suppress(DiskFailed):
                indexes = _added_by_jobs(name, search.beside(name))
                if not indexes or place not in _way_from(name):
                    continue

                former, new = content_at(place), arrival()
                for index, built_ns in indexes.items():
                    if is_stale(built_ns, former, new):
                        self._remove(name._replace(path=index), place.path)

    def _remove(self, index: Place, file: bytes) -> None:
        with index.visiting() as files:
            if not index.disk.editor.remove_added(files, index.path):
                return
        with self._lock:
            self._removals.append(RemovedIndex(time.monotonic(), index.user, file, index.path))


def _is_writable(files: UserFiles, directory: bytes) -> bool:
    """Whether the modes let the owner write in a directory, or create it if it is missing."""
    nearest = next(filter(None, map(files.status, with_ancestors(directory))), None)
    if nearest is None:
        return True
    return stat.S_ISDIR(nearest.st_mode) and bool(nearest.st_mode & stat.S_IWUSR)


def _added_by_jobs(beside: Place, paths: list[bytes]) -> dict[bytes, int]:
    """The ctime of each of these paths that a job has added. An edited copy is not added."""
    disk = beside.disk
    unlisted = [path for path in paths if (beside.user, path) not in disk.replicas.copies]
    if not unlisted:
        return {}

    with beside.visiting() as files:
        return {
            path: status.st_ctime_ns
            for path in unlisted
            if (status := files.status(path)) and not disk.editor.replica_at(path, status)
            if disk.editor.is_of_job(files, path, status)
        }


def _listed_links_to(place: Place) -> list[Place]:
    """The symbolic links in the user's cached directories that may lead to a place."""
    disk, user, path = place
    copies = {cached: other for other in disk.holds.disks for cached in other.covering(user, path)}
    if disk.holds.holders:  # a large file may be a link to a replica at another path
        holders = disk.holds.holders_of(disk.replicas.index.versions_of(path))
        copies |= {cached: other for cached, other in holders.items() if cached.record.user == user}

    found: set[Place] = set()
    for cached, its_disk in copies.items():
        with suppress(DiskFailed), its_disk.gate.visit():
            found.update(Place(its_disk, user, it) for it in (path, *listed_links_to(cached, path)))
    return list(found - {place})


def _way_from(start: Place) -> Iterator[Place]:
    """A place, and those in the cache through which its symbolic links lead."""
    place: Place | None = start
    for _ in range(_LINKS_MAX + 1):
        if place is None:
            return
        yield place
        with place.visiting() as files:
            text = files.link_text(place.path)
        place = None if text is None else _target_of(place, text)


def _target_of(link: Place, text: bytes) -> Place | None:
    """Where a symbolic link with this text leads; None if that is outside the user's cache."""
    directory = os.path.dirname(link.disk.replicas.tree.path(link.user, link.path))
    target = os.path.normpath(os.path.join(directory, text))
    for disk in link.disk.holds.disks:
        top = disk.replicas.tree.directory(link.user)
        if is_below(target, top):
            return Place(disk, link.user, target[len(top) :])
    return None


def content_at(start: Place) -> Content | None:
    """What a path shows; None if nothing. That of an original behind a link is ``UNKNOWN``."""
    *_, place = _way_from(start)
    editor = place.disk.editor
    with place.visiting() as files:
        status = files.status(place.path)
        if status is None:
            return None
        if not stat.S_ISREG(status.st_mode):
            return UNKNOWN
        if editor.is_of_job(files, place.path, status):
            return Content(status.st_size)
        if status.st_size > PACKED_FILE_MAX_BYTES:
            return _of_replica(status.st_size, place.disk, editor.linked_replica(files, place.path))

        data = files.read(place.path, status.st_size)
    return Content(status.st_size) if data is None else _of_data(data)


def content_behind(link: Place, text: bytes) -> Content:
    """What a symbolic link with this text would show."""
    target = _target_of(link, text)
    return (target and content_at(target)) or UNKNOWN


def content_of(fd: int, disk: Registry, version_id: VersionId | None = None) -> Content:
    """The content of an open file, which may be a replica.

    A small file is hashed, since it may be a replica at one time and from a pack at another.
    """
    size_bytes = os.fstat(fd).st_size
    if size_bytes > PACKED_FILE_MAX_BYTES:
        return _of_replica(size_bytes, disk, version_id)
    return _of_data(os.pread(fd, size_bytes, 0))


def _of_data(data: bytes) -> Content:
    return Content(len(data), blake3(data).digest())


def _of_replica(size_bytes: int, disk: Registry, version_id: VersionId | None) -> Content:
    stored = disk.replicas.objects.manifest(version_id) if version_id else None
    if stored is None:
        return Content(size_bytes)
    return Content(size_bytes, stored[1].root, stored[1].layout.chunk_size_bytes)
