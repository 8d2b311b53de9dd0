"""Tells swarmcache's own reads from those of the job."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache

from swarmcache.run import code_archive
from swarmcache.system.copies import is_user_directory

_OWN_PROGRAMS = (b"swarmcache", b"swarmcache-main", b"cf")
# In the path of a task's starter, and in the script of the installed ``cf``.
_OWN_CODE = re.compile(rb"/swarmcache/run/task/|from swarmcache\.cf import run_cf")
_PYTHON = re.compile(rb"python[\d.]*")


def is_swarmcache(words: list[bytes]) -> bool:
    """Whether a command is one of swarmcache's own, possibly after an interpreter and its flags."""
    operands = [word for word in words[:5] if not word.startswith(b"-")]
    if len(operands) > 1 and _is_python(operands[1]):  # a wrapper script, after its shell
        del operands[0]

    if len(operands) == 1 and _is_python(operands[0]) and words[-1] == b"-V":
        return True  # ``bin/swarmcache`` checks that its Python starts
    return any(
        os.path.basename(word) in _OWN_PROGRAMS or _OWN_CODE.search(word) for word in operands[:2]
    )


def _is_python(program: bytes) -> bool:
    return _PYTHON.fullmatch(os.path.basename(program)) is not None


def is_own(path: bytes) -> bool:
    """Whether a path belongs to swarmcache or its Python.

    The job may use that Python too, but only a sample can show that: inotify names no process.
    """
    return (path + b"/").startswith(own_places())


@cache
def own_places() -> tuple[bytes, ...]:
    """The real paths of swarmcache and its Python. The first call may wait for a file server."""
    parts = ("bin", "lib", "pyvenv.cfg")
    places = [f"{prefix}/{part}" for prefix in (sys.prefix, sys.base_prefix) for part in parts]
    places += [f"{code_archive.SITE_DIRECTORY}/swarmcache", code_archive.directory_path()]
    return tuple(os.fsencode(os.path.realpath(place)) + b"/" for place in places)


class FetchedFiles:
    """The originals that have a copy. ``caches``: cache directories, or the user's in them."""

    def __init__(self, caches: Sequence[bytes]) -> None:
        self._disks = [disk for each in caches for disk in _user_directories(each)]

    def __contains__(self, path: object) -> bool:
        return isinstance(path, bytes) and any(_has_copy(disk, path) for disk in self._disks)


def _user_directories(directory: bytes) -> list[bytes]:
    if is_user_directory(directory):
        return [directory]
    with suppress(OSError):
        return list(filter(is_user_directory, (entry.path for entry in os.scandir(directory))))
    return []


def _has_copy(disk: bytes, path: bytes) -> bool:
    """Whether ``disk`` has a copy of a path. It follows no link, which may lead to a server."""
    place = disk
    for name in path.split(b"/")[1:]:
        place += b"/" + name
        if os.path.islink(place) or not os.path.lexists(place):
            return False
    return True
