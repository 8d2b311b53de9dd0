"""Warns of private files whose copies have a public mode, as those of a permanent daemon do."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress

from swarmcache.client.answers import Answer
from swarmcache.client.directories.get import DirectoryAnswer
from swarmcache.core.directories.snapshot import Snapshot
from swarmcache.core.run.mount_modes import READABLE_BY_ALL, exposes


def public_mode_warning(option: str, files: str) -> str:
    return (
        f"{option}: the job sees {files} as readable by all, and cp or tar would pass that on:"
        " use 'swarmcache cp', which keeps it private"
    )


def first_exposed(copies: Sequence[Answer]) -> str | None:
    """The first private original whose copy looks public, if there is one."""
    for copy in copies:
        with suppress(OSError):
            for suffix, mode in _private_files(copy):
                if exposes(os.stat(copy + suffix).st_mode, mode):
                    return copy.asked.rstrip("/") + suffix
    return None


def _private_files(copy: Answer) -> Iterator[tuple[str, int]]:
    """Yield the files of a copy whose originals are private: the path's suffix, and the mode."""
    if isinstance(copy, DirectoryAnswer) and copy.snapshot:
        for entry in Snapshot(copy.snapshot).entries():
            if entry.mode and exposes(READABLE_BY_ALL, entry.mode):
                yield "/" + os.fsdecode(entry.name), entry.mode
        return

    mode = os.stat(copy.asked).st_mode
    if stat.S_ISREG(mode) and exposes(READABLE_BY_ALL, mode):
        yield "", mode
