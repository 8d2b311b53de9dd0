"""Notices where a running job has written into the originals, so that no late copy hides that.

The order matters: ``watch`` a directory, update its copy with an exact scan, and ``examine`` that.
The scan finds all earlier writes, and inotify the later ones of this node. Ask ``touched`` just
before the switch and just after it.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress

from swarmcache.engine.client.threads import side_by_side
from swarmcache.run import system_calls
from swarmcache.run.inotify import events_in, name_in, watch_of
from swarmcache.system.procfs import descriptors_of, is_open_for_writing, processes_of
from swarmcache.values.paths import with_ancestors

FILE_CLOCK_LAG_S = 0.01  # the clock of file times lags by up to this much


class WrittenOriginals:
    """The originals that the job may have written to.

    ``since_ns``: a time of the wall clock from before the job began.
    """

    def __init__(self, since_ns: int) -> None:
        self._since_ns = since_ns
        self._reading = threading.Lock()
        self._fd = system_calls.open_inotify()
        self._watched: dict[int, list[bytes]] = {}
        self._touched: set[bytes] = set()  # with all their parents

    def close(self) -> None:
        os.close(self._fd)

    def watch(self, copy: bytes, source: bytes) -> None:
        """Watch each directory of ``source`` that its copy has.

        Raises OSError, as at the limit ``fs.inotify.max_user_watches``.
        """
        for directory, _, _ in os.walk(copy):
            with suppress(FileNotFoundError, NotADirectoryError):
                original = source + directory[len(copy) :]
                number = system_calls.watch_writes(self._fd, original)
                self._watched.setdefault(number, []).append(original)

    def examine(self, copy: bytes, source: bytes) -> None:
        """Mark as touched the originals that were modified since the job began.

        Their mtimes are read from the copy, in which a file that keeps changing is a link to its
        source.
        """
        self._examine(source, source)
        for directory, below, files in os.walk(copy):
            below[:] = [each for each in below if not each.startswith(b".swarmcache-")]
            for path in (os.path.join(directory, name) for name in [*below, *files]):
                self._examine(path, source + path[len(copy) :])

    def examine_processes(self, sources: Sequence[bytes]) -> None:
        """Mark as touched the user's working directories, and the files open for writing."""
        by_real_path = dict(zip(side_by_side(os.path.realpath, sources), sources, strict=True))
        for path in {*_working_directories(), *paths_open_for_writing()}:
            for top in with_ancestors(path):
                if top in by_real_path:
                    self._add(by_real_path[top] + path[len(top) :])

    def _examine(self, path: bytes, original: bytes) -> None:
        if self.is_recent(path):
            self._add(original)

    def is_recent(self, path: bytes) -> bool:
        """Whether a path was modified since the job began, allowing for times in whole seconds."""
        try:
            mtime_ns = os.stat(path).st_mtime_ns
        except OSError:
            return False
        return mtime_ns >= self._since_ns or mtime_ns == self._since_ns // 10**9 * 10**9

    def touched(self, original: bytes) -> bool:
        """Whether anything was written at or below this path."""
        with self._reading, suppress(BlockingIOError):
            while received := os.read(self._fd, 1 << 16):
                for event in events_in(received, len(received)):
                    self._take(event)
        return original in self._touched

    def _take(self, event: bytes) -> None:
        """Mark the paths of an inotify event as touched."""
        number = watch_of(event)
        # An unknown number means that the queue has overflowed.
        watches = [self._watched[number]] if number in self._watched else self._watched.values()
        for directory in (each for originals in watches for each in originals):
            self._add(directory + b"/" + name_in(event))

    def _add(self, path: bytes) -> None:
        while path and path not in self._touched:
            self._touched.add(path)
            path = path.rpartition(b"/")[0]


def _working_directories() -> Iterator[bytes]:
    for process in processes_of(os.geteuid()):
        with suppress(OSError):
            yield os.readlink(b"/proc/%d/cwd" % process.pid)


def paths_open_for_writing() -> Iterator[bytes]:
    """The files that this user's processes have opened for writing."""
    for process in processes_of(os.geteuid()):
        directory = f"/proc/{process.pid}"
        with suppress(OSError):
            for fd, path in descriptors_of(directory):
                with suppress(OSError):
                    if is_open_for_writing(fd, directory):
                        yield path
