"""Marks a destination that ``cp -r`` has created with only a part of its source.

``cp -r SRC DST`` writes ``DST/SRC`` if DST exists, so a retry would nest a second copy in the
first. The *mark* prevents that: an empty file in DST, named after the real path of SRC. It arrives
with DST in one rename, and the copy that completes DST removes it.
"""

from __future__ import annotations

import os
from contextlib import suppress

from blake3 import blake3

from swarmcache.engine.client.calls.threads import current_names
from swarmcache.engine.client.connection.local_socket import reason_of
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback.run import CopyOutcome
from swarmcache.writeback.temp_files import CREATE
from swarmcache.writeback.tree.ledger import Ledger


def is_unfinished_copy(directory: bytes, source: bytes) -> bool:
    """Whether a directory has the mark of this source. One that another user has put is ignored."""
    try:
        mark = current_names().lstat(_mark_in(directory, source))
        return mark.st_uid == os.stat(directory).st_uid
    except (OSError, ValueError):
        return False


def mark_unfinished(ledger: Ledger) -> list[CopyOutcome]:
    """Mark a staged destination that lacks a part of its source. Returns the failure, if any."""
    if not ledger.units:
        return []

    unit = ledger.units[0]
    is_new_destination = unit.is_directory and unit.target == ledger.destination
    if is_new_destination and not unit.lacks and not names_content(unit.source):
        try:
            os.close(os.open(_mark_in(unit.staged, unit.source), CREATE, 0o644))
            ledger.is_marked = True
        except OSError as error:
            return [ledger.fail(unit.source, unit.target, reason_of(error), unit)]
    return []


def unmark(ledger: Ledger) -> None:
    """Remove the marks from the directories that this copy has completed."""
    pairs = set(ledger.pairs)
    for directory in ledger.directories.values():
        may_have_mark = directory.unit is None or ledger.is_marked
        if may_have_mark and (directory.source, directory.target) in pairs:
            with suppress(OSError):  # most have no mark
                os.unlink(_mark_in(directory.target, directory.source))


def names_content(source: bytes) -> bool:
    """Whether a source, like ``out/.``, goes into the destination itself even if that exists."""
    return os.path.basename(source.rstrip(b"/")) in (b".", b"..")


def _mark_in(directory: bytes, source: bytes) -> bytes:
    digest = blake3(real_path_of(source)).hexdigest()[:16]
    return os.path.join(directory, os.fsencode(f"{COPY_PREFIX}unfinished-{digest}"))
