"""Finds and removes the directories that ``killed_files.py`` has put beside the caches."""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from swarmcache.run.workspace.places import socket_places
from swarmcache.run.workspace.removal import remove_tree
from swarmcache.values.locations import KILLED_PREFIX


def beside_caches(places: Iterable[Path]) -> list[bytes]:
    """This user's directories of killed jobs that are in these places, or have a link there."""
    return sorted({directory for _, directory in _entries_in(places) if directory})


def remove_stale_links(places: Iterable[Path]) -> None:
    """Remove this user's links to directories of killed jobs that are gone."""
    for path, directory in _entries_in(places):
        if not directory and os.path.islink(path):
            with suppress(OSError):
                os.unlink(path)


def _entries_in(places: Iterable[Path]) -> Iterator[tuple[bytes, bytes]]:
    """Each entry of this user that is named after a killed job, with its ``_directory_at``."""
    for place in {os.path.realpath(bytes(place)) for place in places}:
        for path in glob.glob(os.path.join(glob.escape(place), KILLED_PREFIX + b"*")):
            with suppress(OSError):
                if os.lstat(path).st_uid == os.geteuid():
                    yield path, _directory_at(path)


def _directory_at(path: bytes) -> bytes:
    """The user's directory at a path or behind the link there; or empty. Raises OSError."""
    target = os.readlink(path) if os.path.islink(path) else path
    has_same_name = os.path.basename(target) == os.path.basename(path)
    return target if has_same_name and is_own_directory(target) else b""


def is_own_directory(path: bytes) -> bool:
    """Whether a directory of this user is at a path, and no link to one. Raises OSError."""
    try:
        status = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def remove(directory: bytes, on_progress: Callable[[], None] = lambda: None) -> bool:
    """Remove one of ``beside_caches`` with its link. Returns whether it is gone."""
    remove_tree(Path(os.fsdecode(directory)), on_progress)
    remove_stale_links(place.path for place in socket_places())
    return not os.path.lexists(directory)
