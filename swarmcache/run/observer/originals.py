"""Collects the evidence of what the job reads and writes on file servers.

Evidence comes from samples of the job's open files, which are *certain*, and from inotify events,
which name no process. So a read is *attributed* to the job only if a sample has shown it, or if the
path is in one of the job's command lines. The *head* of an event is its watch and its mask.
"""

from __future__ import annotations

from collections.abc import Container
from collections.abc import Set as AbstractSet
from itertools import filterfalse

from swarmcache.run.inotify import HEAD, IN_ISDIR, IN_OPEN, name_in, watch_of
from swarmcache.run.logic.observations import (
    ENTRIES_MIN,
    FINDINGS_MAX,
    WEIGHT_MIN_BYTES,
    DirectoryReads,
    ServerReads,
)
from swarmcache.run.observer.own_reads import is_own
from swarmcache.run.observer.sampling import OpenFile
from swarmcache.run.observer.scout import Scout
from swarmcache.run.observer.surveyor import Surveyor
from swarmcache.values.paths import parent_of, with_ancestors

_DIRECTORIES_MAX, _FILES_MAX, _WRITTEN_MAX = 1024, 20_000, 1024
_FOLLOWED_PER_DIRECTORY = 16
_BYTECODE = b"/__pycache__"


class Originals:
    """The evidence of one node. Nothing here accesses a file server.

    ``mount_points``: those of the job's copies, which may grow.
    """

    def __init__(self, scout: Scout, surveyor: Surveyor, mount_points: AbstractSet[bytes]) -> None:
        self._scout = scout
        self._surveyor = surveyor
        self._mount_points = mount_points
        self._opened: dict[bytes, set[bytes]] = {}  # the paths, by directory
        self._opened_count = 0
        self._written: set[bytes] = set()  # beyond the limit, a directory stands for its files
        self._sampled: set[bytes] = set()
        self._needless_heads: set[bytes] = set()  # of events that can tell nothing new
        self._known_opens: set[bytes] = set()  # the events that each further epoch repeats

    def note_sample(self, file: OpenFile) -> None:
        """Record a file that the job has open, if it is on a file server and not mounted over."""
        if not self._scout.server_mount_of(file.path):
            return
        if file.sees_mounts and any(it in self._mount_points for it in with_ancestors(file.path)):
            return

        if file.is_written:
            self._note_write(file.path)
            return

        if len(self._sampled) < _FILES_MAX:
            self._sampled.add(file.path)
        self._note_open(file.path, is_certain=True)

    def note_events(self, events: list[bytes], heads: set[bytes]) -> None:
        """Record the events in the directories that the scout watches.

        ``heads`` are their heads.
        """
        watched = self._scout.watched
        wanted = {head for head in heads - self._needless_heads if watch_of(head) in watched}
        for event in filterfalse(self._known_opens.__contains__, events) if wanted else ():
            head = event[: HEAD.size]
            if head in wanted and not self._note_event(event):
                wanted.remove(head)
                self._needless_heads.add(head)

    def _note_event(self, event: bytes) -> bool:
        """Record an event. Returns whether further ones of that kind in that directory matter."""
        watch, mask = HEAD.unpack_from(event)
        name = name_in(event)
        path = self._scout.watched[watch] + b"/" + name
        if not name or is_own(path):
            return True
        if not mask & IN_OPEN:
            return self._note_write(path)
        if path in self._scout.own_opens:
            self._scout.own_opens.remove(path)  # the next one is the job's
            return True
        if not mask & IN_ISDIR:
            self._known_opens.add(event)
            return self._note_open(path, is_certain=False)

        if not name.startswith(b"."):
            self._scout.follow_directory(path)
        return True

    def _note_open(self, path: bytes, *, is_certain: bool) -> bool:
        """Record an open, and have it followed. False if its directory takes no more."""
        directory = parent_of(path)
        is_new = directory not in self._opened
        if self._opened_count >= _FILES_MAX or (is_new and len(self._opened) >= _DIRECTORIES_MAX):
            return False
        if self._scout.is_in_environment(directory):
            return False

        paths = self._opened.setdefault(directory, set())
        if path not in paths and path not in self._written:
            paths.add(path)
            self._opened_count += 1
            self._scout.follow_directory(directory)
            self._surveyor.follow_file(path)
            if is_certain or len(paths) <= _FOLLOWED_PER_DIRECTORY:
                self._scout.follow_file(path)
        return True

    def _note_write(self, path: bytes) -> bool:
        """Record a write. Returns whether further ones in its directory matter."""
        if _BYTECODE in path:  # Python does without it where it cannot write
            return True

        has_room = len(self._written) < _WRITTEN_MAX
        self._written.add(path if has_room else parent_of(path))
        return has_room

    def result(self, fetched: Container[bytes], read_max_bytes: int) -> ServerReads:
        """Sum up what the job has read and written.

        ``fetched``: the files that swarmcache has read itself, as for ``get``.
        """
        reads = ServerReads(
            trees=self._surveyor.trees.copy(),
            environments=sorted(self._scout.environments.copy()),
            base_pythons=sorted(self._scout.base_pythons.copy()),
            written=sorted(self._written),
            read_max_bytes=read_max_bytes,
        )
        extents = self._surveyor.files
        sampled_directories = set(map(parent_of, self._sampled))
        for directory, opened in self._opened.items():
            paths = opened - self._written - self._scout.directories
            if directory not in sampled_directories:
                paths = {path for path in paths if path not in fetched}
            if not paths or directory in self._written:
                continue

            weights = {path: extents[path].weight_bytes for path in paths if path in extents}
            reads.directories.append(
                DirectoryReads(directory, len(paths), len(weights), sum(weights.values()))
            )
            large = sorted(path for path in weights if weights[path] >= WEIGHT_MIN_BYTES)
            large.sort(key=lambda path: path not in self._sampled)
            # One more than the report names shows that there are too many.
            reads.files |= {path: extents[path] for path in large[: FINDINGS_MAX + 1]}

        reads.attributed = sorted(self._attributed(reads))
        return reads

    def _attributed(self, reads: ServerReads) -> set[bytes]:
        """The paths of these reads that are the job's, with only a few files of each directory."""
        arguments = self._scout.arguments.copy()
        own = arguments | (self._sampled - self._scout.directories)

        own_places = {above for path in own for above in with_ancestors(path)}
        attributed = own_places.intersection(reads.environments) | own.intersection(reads.files)

        for directory in reads.directories:
            own_files = own & self._opened[directory.path]
            attributed.update(sorted(own_files)[:ENTRIES_MIN])
            attributed.update(arguments.intersection(with_ancestors(directory.path)))
        return attributed
