"""Runs the migrations that a cache directory lacks, before its first request.

A migration must be safe to repeat, also after it was killed half way, and must have synced its
changes when it returns. To add one, list it here and raise ``form_marks.FORM``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from swarmcache.directories.store.registry import Registry
from swarmcache.engine.store.form_marks import FORM
from swarmcache.engine.store.migrations.earlier_extractions import retire_extractions
from swarmcache.errors import NoSpace
from swarmcache.system.files.disk_calls import disk_errors

log = logging.getLogger(__name__)

MIGRATIONS: dict[int, Callable[[Registry], None]] = {1: retire_extractions}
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
