"""Converts what earlier releases have stored in a cache directory, before its first request.

A migration must be safe to repeat, also after it was killed half way, and must have synced its
changes when it returns. To add one, list it here and raise ``cache_root.FORM``.
"""

from __future__ import annotations

import logging
import os
import zlib
from array import array
from collections.abc import Callable

import msgspec

from swarmcache.directories.records.record import Record, Scope
from swarmcache.directories.store.extraction import entries_of, mark_of
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.store.cache_root import FORM
from swarmcache.errors import NoSpace
from swarmcache.system.files.disk_calls import disk_errors

log = logging.getLogger(__name__)


class _OldRecord(msgspec.Struct):
    contents: dict[bytes, list[int]] = {}  # by directory: the CRC-32 of each name


def _retire_extractions(registry: Registry) -> None:
    """Migration 1: retires the extractions of 0.14.0 and older, whose members lack their own modes.

    No request asks for them again (``UNPACKER_REVISION``). Each stays for the jobs that use it, and
    its pins pass to the next extraction of its source. Those of 0.3.0 also get a name and marks:
    that release named the directory after the archive, and recorded only the names of the entries.
    """
    for cached in registry.all():
        record = cached.record
        if record.scope is not Scope.EXTRACTION or record.passes_pins_on:
            continue

        if record.complete and not record.marks:
            old = msgspec.msgpack.decode(registry.records.encoded(record), type=_OldRecord)
            with registry.visiting(record.user, f"check {os.fsdecode(record.root)}") as files:
                record.marks = _marks(record, old, files)
        record.archive = record.archive or os.path.basename(record.root)
        record.passes_pins_on = True
        registry.save(cached)


def _marks(record: Record, old: _OldRecord, files: UserFiles) -> dict[bytes, bytes]:
    """The marks of the recorded names; none if one of those is missing."""
    marks = {}
    for directory in record.stamps:
        names = set(old.contents.get(directory, ()))
        found = [
            (base, status)
            for base, status in entries_of(record, files, directory)
            if not base or zlib.crc32(base) in names
        ]
        if names - {zlib.crc32(base) for base, _ in found} or not (found or directory):
            return {}
        marks[directory] = array("I", (mark_of(*item) for item in found)).tobytes()
    return marks


MIGRATIONS: dict[int, Callable[[Registry], None]] = {1: _retire_extractions}
assert list(MIGRATIONS) == list(range(1, FORM + 1)), "each form has its migration"


def migrate(registry: Registry) -> None:
    """Bring a newly opened cache directory to today's form. Raises LocalError."""
    root = registry.replicas.root
    for number in root.form_marks.pending():
        try:
            with disk_errors(f"convert {root.own} to form {number}"):
                root.form_marks.begin(number)
                MIGRATIONS[number](registry)
                root.form_marks.end(number)
        except NoSpace as error:  # a daemon must start on a full disk, to make room
            log.warning("%s; the next start tries again", error)
            return
