"""``swarmcache doctor --clean``: remove the temporary files of killed ``cp`` commands.

Root removes the files of all users, other users only their own. The scan follows no symlinks and
crosses no mount points. Files that may still be written are kept (see ``writeback/temp_files.py``).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from swarmcache.engine.terminal.output import printing, shown_path
from swarmcache.system.console import report
from swarmcache.tools.doctor.tree_walk import walk
from swarmcache.values.units import rounded_size
from swarmcache.writeback.temp_files import LeftOver, remove_left_over


def clean(directories: Sequence[Path]) -> int:
    """Remove stale temporary files below these directories and print their paths.

    Returns the number of errors, each of which is reported on stderr. Raises LocalError if stdout
    cannot be written.
    """
    failed = 0

    def note(error: OSError, what: str = "scanned") -> None:
        nonlocal failed
        failed += 1
        report(f"{error.filename!r}: cannot be {what}: {error.strerror}")

    def note_file(error: OSError) -> None:
        note(error, "removed")

    with printing():
        for directory in directories:
            for path, each in _removed(directory, note, note_file):
                shown = shown_path(os.fsencode(os.path.join(path, each.name)))
                print(f"removed: {shown} ({rounded_size(each.size_bytes)})")
    return failed


def _removed(
    directory: Path, onerror: Callable[[OSError], None], on_file: Callable[[OSError], None]
) -> Iterator[tuple[str, LeftOver]]:
    """Remove stale temporary files below a directory, yielding each with its parent's path.

    ``onerror`` receives the errors for directories, ``on_file`` those for files.
    """
    path = ""

    def note_file(error: OSError) -> None:
        error.filename = os.path.join(path, error.filename)
        on_file(error)

    try:
        for path, names, fd in _below(directory, onerror):
            for each in remove_left_over(fd, names, _owner_filter(), time.time(), note_file):
                yield path, each
    except OSError as error:  # the directory itself
        error.filename = os.fspath(directory)
        onerror(error)


def _below(
    directory: Path, onerror: Callable[[OSError], None]
) -> Iterator[tuple[str, list[str], int]]:
    """Yield each directory, its entries, and a descriptor that is valid until the next step."""
    device = None
    # The trailing slash resolves the top directory if it is a symlink.
    for path, directories, names, fd in walk(os.path.join(directory, ""), onerror):
        found = os.fstat(fd).st_dev
        device = found if device is None else device
        if found != device:
            directories.clear()
            continue
        yield path, names + directories, fd


def _owner_filter() -> int | None:
    """The uid whose files may be removed; None for root, who removes everyone's."""
    return None if os.geteuid() == 0 else os.geteuid()
