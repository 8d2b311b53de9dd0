"""Finds the directories of a cache disk that processes use.

A kernel lease tells whether one file is open, but a directory may have a million. So this goes by
paths: open and mapped files, working directories and bind mounts. Paths in containers are
translated through their mount tables.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from swarmcache.system.files.process_scan import FileSystem, mounts_of, scan_processes
from swarmcache.values.paths import is_within, with_ancestors

# After a path in a text, these make it the start of another name: "data" is not in "data2".
_CONTINUES = re.compile(rb"[\w\x80-\xff]|[.-]+\w")


class UsedPaths:
    """Contains a path if a process uses it or something below it."""

    def __init__(
        self, paths: Mapping[bytes, int], words: Mapping[bytes, int], cpu_s: float = 0.0
    ) -> None:
        """``paths`` are known to be in use; ``words`` are texts that may mention further paths.

        Each has the id of a process, or 0 for a mount. ``cpu_s``: the cost of their scan.
        """
        self.cpu_s = cpu_s
        by_pid = sorted(paths, key=paths.__getitem__)
        self._paths = {above: paths[path] for path in by_pid for above in with_ancestors(path)}
        self._words = words
        self._text = b"\0".join(words)

    def __contains__(self, path: bytes) -> bool:
        return path in self._paths or _mentions(self._text, path)

    def process_of(self, path: bytes) -> int | None:
        """A process that uses a path, if one is known."""
        naming = (pid for word, pid in self._words.items() if _mentions(word, path))
        return self._paths.get(path) or min(naming, default=None)


def _mentions(text: bytes, path: bytes) -> bool:
    """A path may have any character, so a text does not tell where one ends."""
    start = text.find(path)
    while start >= 0 and _CONTINUES.match(text, start + len(path)):
        start = text.find(path, start + 1)
    return start >= 0


def paths_in_use(cache_path: bytes, file_system: FileSystem, *, named: bool) -> UsedPaths:
    """The paths below a cache directory that other processes use. Raises OSError.

    ``named``: also those in command lines and environments. Such a job may have no file open at the
    moment, as between two epochs or in a virtual environment without compiled modules.
    """
    scan = scan_processes({file_system}, but=os.getpid(), naming=cache_path if named else None)
    seen = {path: scan.pids.get(path, 0) for path in scan.paths}

    # Translate to paths from the root of the file system, then back to the daemon's view.
    inside = {mount.root: 0 for mount in scan.mounts}
    for point, root in {(mount.point, mount.root) for mount in scan.mounts}:
        inside |= _moved(seen, point, root)
    for _, point, root in mounts_of("/proc/self", {file_system}):
        seen |= _moved(inside, root, point)
    words = {word: scan.pids[word] for word in scan.words}
    return UsedPaths(_moved(seen, cache_path, cache_path), words, scan.cpu_s)


def _moved(pids: Mapping[bytes, int], old: bytes, new: bytes) -> dict[bytes, int]:
    """The paths within the directory ``old``, as they are called if that is ``new``."""
    return {new + path[len(old) :]: pid for path, pid in pids.items() if is_within(path, old)}
