"""The files of killed jobs beside the caches of ``run``, for ``ls`` and ``rm``.

No daemon knows of them (``run/workspace/killed_files.py``), so the command answers by itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.engine.wire.local import FileOutcome
from swarmcache.run.workspace import killed_directories
from swarmcache.run.workspace.places import socket_places
from swarmcache.run.workspace.walking import walk
from swarmcache.tools.cache.killed_outcomes import note, removal
from swarmcache.values.paths import is_within


def notes_at(paths: Sequence[bytes]) -> list[FileOutcome]:
    """A note for each directory at or below these paths."""
    found = (top for top in _directories() if any(is_within(top, path) for path in paths))
    return [note(top, _size_bytes(top)) for top in found]


def remove(paths: Sequence[bytes]) -> list[FileOutcome]:
    """Remove the directories that have exactly these paths."""
    outcomes = []
    for top in _directories():
        if top in paths:
            size_bytes, is_gone = _size_bytes(top), killed_directories.remove(top)
            outcomes.append(removal(top, size_bytes, is_gone=is_gone))
    return outcomes


def _directories() -> list[bytes]:
    return killed_directories.beside_caches(place.path for place in socket_places())


def _size_bytes(top: bytes) -> int:
    return sum(512 * status.st_blocks for _, status in walk(top, lambda _: True))
