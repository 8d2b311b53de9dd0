"""Finds the directories of a cache disk that processes use.

A kernel lease tells whether one file is open, but a directory may have a million. So this goes by
paths: open and mapped files, working directories and bind mounts. Paths in containers are
translated through their mount tables.
"""

from __future__ import annotations

import os
import re
from collections.abc import Set

from swarmcache.system.files.process_scan import FileSystem, mounts_of, scan_processes
from swarmcache.values.paths import is_within, with_ancestors

# After a path in a text, these make it the start of another name: "data" is not in "data2".
_CONTINUES = re.compile(rb"[\w\x80-\xff]|[.-]+\w")


class UsedPaths:
    """Contains a path if a process uses it or something below it."""

    def __init__(self, paths: Set[bytes], words: Set[bytes]) -> None:
        """``paths`` are known to be in use; ``words`` are texts that may mention further paths."""
        self._paths = {above for path in paths for above in with_ancestors(path)}
        self._text = b"\0".join(words)

    def __contains__(self, path: bytes) -> bool:
        if path in self._paths:
            return True
        # A path may have any character, so a text does not tell where one ends.
        start = self._text.find(path)
        while start >= 0 and _CONTINUES.match(self._text, start + len(path)):
            start = self._text.find(path, start + 1)
        return start >= 0


def paths_in_use(cache_path: bytes, file_system: FileSystem, *, named: bool) -> UsedPaths:
    """The paths below a cache directory that other processes use. Raises OSError.

    ``named``: also those in command lines and environments. Such a job may have no file open at the
    moment, as between two epochs or in a virtual environment without compiled modules.
    """
    scan = scan_processes({file_system}, but=os.getpid(), naming=cache_path if named else None)
    seen = scan.paths

    # Translate to paths from the root of the file system, then back to the daemon's view.
    inside = {mount.root for mount in scan.mounts}
    for point, root in {(mount.point, mount.root) for mount in scan.mounts}:
        inside.update(root + path[len(point) :] for path in seen if is_within(path, point))
    for _, point, root in mounts_of("/proc/self", {file_system}):
        seen.update(point + path[len(root) :] for path in inside if is_within(path, root))
    return UsedPaths({path for path in seen if is_within(path, cache_path)}, scan.words)
