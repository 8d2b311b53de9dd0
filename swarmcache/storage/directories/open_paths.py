"""Finds the directories of a cache disk that processes use.

A lease tells whether one file is open, but a directory may have a million. So this reads /proc:
open and mapped files, working directories and bind mounts. Only the text of the links is used,
because ``stat`` on a process's file could hang on a file server. Paths in containers are translated
through their mount tables. The daemon sees all processes only if it runs as root.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from swarmcache.storage.directories.record import is_within, with_ancestors
from swarmcache.storage.in_use import FileSystem

_ESCAPED = re.compile(rb"\\([0-7]{3})")


def paths_in_use(cache_path: bytes, file_system: FileSystem, *, named: bool) -> set[bytes]:
    """The paths below a cache directory that other processes use, and their ancestors.

    ``named``: also those in command lines and environments. Such a job may have no file open at the
    moment, as between two epochs or in a virtual environment without compiled modules.
    """
    pattern = re.compile(re.escape(cache_path) + rb"/[^\0:,;\s'\"]*")
    seen: set[bytes] = set()
    mounts: set[tuple[bytes, bytes]] = set()
    views: set[tuple[bytes, bytes]] = set()
    for pid in filter(bytes.isdigit, os.listdir(b"/proc")):
        process = b"/proc/" + pid
        if int(pid) == os.getpid():
            continue
        with suppress(OSError):  # the process has ended or is hidden
            view = os.readlink(process + b"/ns/mnt"), os.readlink(process + b"/root")
            if view not in views and (table := list(_mounts(process, file_system, view[1]))):
                views.add(view)
                mounts.update(table)
            seen.add(view[1])
            seen.update(_used_by(process))
            for name in (b"/cmdline", b"/environ") if named else ():
                seen.update(pattern.findall(_read(process + name)))
    # Translate to paths from the root of the file system, then back to the daemon's view.
    inside = {root for _, root in mounts}
    for point, root in mounts:
        inside.update(root + path[len(point) :] for path in seen if is_within(path, point))
    for point, root in _mounts(b"/proc/self", file_system, b""):
        seen.update(point + path[len(root) :] for path in inside if is_within(path, root))
    return {each for path in seen if is_within(path, cache_path) for each in with_ancestors(path)}


def _used_by(process: bytes) -> Iterator[bytes]:
    for link in (b"cwd", *(b"fd/" + name for name in os.listdir(process + b"/fd"))):
        with suppress(OSError):
            yield os.readlink(process + b"/" + link)
    for line in _read(process + b"/maps").splitlines():
        if (start := line.find(b"/")) >= 0:
            yield line[start:]


def _mounts(
    process: bytes, file_system: FileSystem, chroot: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """The mount points of a file system with the directory mounted on each; ``/`` is ``b""``."""
    for line in _read(process + b"/mountinfo").splitlines():
        _, _, device, root, point, _ = line.split(b" ", 5)
        if device == file_system:
            yield (
                (chroot.rstrip(b"/") + _unescape(point)).rstrip(b"/"),
                _unescape(root).rstrip(b"/"),
            )


def _unescape(field: bytes) -> bytes:
    return _ESCAPED.sub(lambda match: bytes([int(match[1], 8)]), field)


def _read(path: bytes) -> bytes:
    return Path(os.fsdecode(path)).read_bytes()
