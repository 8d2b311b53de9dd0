"""Collects the evidence of what the job reads and writes on file servers.

Evidence comes from samples of the job's open files, which are *certain*, and from inotify events,
which name no process. The *head* of an event is its watch and its mask.
"""

from __future__ import annotations

import os
from collections.abc import Container
from collections.abc import Set as AbstractSet

from swarmcache.base.paths import with_ancestors
from swarmcache.commands.run.observer import inotify
from swarmcache.commands.run.observer.inotify import HEAD, IN_ISDIR, IN_OPEN
from swarmcache.commands.run.observer.own_reads import is_own
from swarmcache.commands.run.observer.sampling import OpenFile
from swarmcache.commands.run.observer.scout import Scout
from swarmcache.core.run.observations import NAMES_MAX, DirectoryReads, ServerReads

_DIRECTORIES_MAX = 512  # with reads, and again with writes
_MEASURED_PER_DIRECTORY = 4
_BYTECODE = b"/__pycache__"


class Originals:
    """The evidence of one node. Nothing here accesses a file server.

    ``mount_points``: those of the job's copies, which may grow.
    """

    def __init__(self, scout: Scout, mount_points: AbstractSet[bytes]) -> None:
        self._scout = scout
        self._mount_points = mount_points
        self._opened: dict[bytes, set[bytes]] = {}  # the names, by directory
        self._written: dict[bytes, set[bytes]] = {}
        self._sampled_directories: set[bytes] = set()
        self._needless_heads: set[bytes] = set()  # of events that can tell nothing new

    def note_sample(self, file: OpenFile) -> None:
        """Record a file that the job has open, if it is on a file server and not mounted over."""
        if not self._scout.server_mount_of(file.path):
            return
        if file.sees_mounts and any(it in self._mount_points for it in with_ancestors(file.path)):
            return

        if file.is_written:
            self._note_write(file.path)
        else:
            self._note_open(file.path, is_certain=True)

    def note_events(self, events: list[bytes], heads: set[bytes]) -> None:
        """Record the events in the directories that the scout watches.

        ``heads`` are their heads.
        """
        watched = self._scout.watched
        wanted = {
            head for head in heads - self._needless_heads if inotify.watch_of(head) in watched
        }
        for event in events if wanted else ():
            head = event[: HEAD.size]
            if head in wanted and not self._note_event(event):
                wanted.remove(head)
                self._needless_heads.add(head)

    def _note_event(self, event: bytes) -> bool:
        """Record an event. Returns whether further ones of that kind in that directory matter."""
        watch, mask = HEAD.unpack_from(event)
        name = inotify.name_in(event)
        path = self._scout.watched[watch] + b"/" + name
        if not name or is_own(path):
            return True
        if not mask & IN_OPEN:
            return self._note_write(path)
        if path in self._scout.own_opens:
            self._scout.own_opens.remove(path)  # the next one is the job's
            return True
        if not mask & IN_ISDIR:
            return self._note_open(path, is_certain=False)

        if not name.startswith(b"."):
            self._scout.follow_directory(path)
        return True

    def _note_open(self, path: bytes, *, is_certain: bool) -> bool:
        """Record an open, and have the scout follow it. False if its directory takes no more."""
        directory, _, name = path.rpartition(b"/")
        if self._scout.is_in_environment(directory):
            return False

        names = _names_in(self._opened, directory)
        if names is None:
            return False
        if is_certain:
            self._sampled_directories.add(directory)
        # Some may turn out to be written.
        if len(names) >= 2 * NAMES_MAX:
            return False

        if name not in names:
            names.add(name)
            self._scout.follow_directory(directory)
            if is_certain or len(names) <= NAMES_MAX:
                is_urgent = is_certain or len(names) <= _MEASURED_PER_DIRECTORY
                self._scout.follow_file(path, is_urgent=is_urgent)
        return True

    def _note_write(self, path: bytes) -> bool:
        """Record a write. Returns False if its directory has no room for more names."""
        directory, _, name = path.rpartition(b"/")
        if _BYTECODE in path:  # Python does without it where it cannot write
            return True

        names = _names_in(self._written, directory)
        if names is None:  # the directories above it must still not be advised
            names = self._written.setdefault(os.path.dirname(directory), set())
            name = os.path.basename(directory)
        if len(names) >= 2 * NAMES_MAX:
            return False
        names.add(name)
        return True

    def result(self, fetched: Container[bytes]) -> ServerReads:
        """Sum up what the job has read and written.

        ``fetched``: the files that swarmcache has read itself, as for ``get``.
        """
        scout = self._scout
        sizes_by_directory: dict[bytes, dict[bytes, int]] = {}
        for directory, names in self._opened.items():
            written = self._written.get(directory, set())
            if len(written) >= 2 * NAMES_MAX:  # any other file there may be written too
                continue

            is_certain = directory in self._sampled_directories
            for name in sorted(names - written)[:NAMES_MAX]:
                path = directory + b"/" + name
                if path not in scout.directories and (is_certain or path not in fetched):
                    sizes = sizes_by_directory.setdefault(directory.removesuffix(_BYTECODE), {})
                    sizes[name] = scout.sizes.get(path, 0)

        environments = sorted(scout.environments.copy())
        points = set(map(scout.server_mount_of, [*sizes_by_directory, *environments]))
        return ServerReads(
            directories=[DirectoryReads(*each) for each in sizes_by_directory.items()],
            environments=environments,
            base_pythons=sorted(scout.base_pythons.copy()),
            written=[it + b"/" + name for it, names in self._written.items() for name in names],
            subdirectories=scout.subdirectories.copy(),
            mount_points=sorted(filter(None, points)),
            home=scout.home,
        )


def _names_in(names: dict[bytes, set[bytes]], directory: bytes) -> set[bytes] | None:
    """The names so far; None if there is no room for another directory."""
    if directory not in names and len(names) >= _DIRECTORIES_MAX:
        return None
    return names.setdefault(directory, set())
